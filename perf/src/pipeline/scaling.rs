//! Throughput of two workers against one. Each has its own core and memory; they share ports,
//! tables and the learned FDB.

use std::fmt;
use std::sync::Barrier;

use dataplane::cpu::{tsc, tsc_frequency};

use super::harness::{Harness, SharedTables};
use super::measure::{self, CpuShareMeter};
use super::workload::Workload;
use super::{Error, Options};
use crate::document::{Conditions, MIN_CPU_SHARE};
use crate::spread::Repeats;
use crate::threads::parallel_map;

/// The throughput gain from a second worker.
#[derive(Clone, PartialEq, Debug)]
pub struct Scaling {
    /// The workload's name.
    pub workload: &'static str,
    /// One worker's rate in Mpps, including the generator and the sink.
    pub one_mpps: Repeats,
    /// The total rate of two concurrent workers, in Mpps.
    pub two_mpps: Repeats,
    /// The ratio of the two-worker rate to the one-worker rate, for each repeat.
    pub ratio: Repeats,
    /// The lowest CPU share of any worker, per repeat.
    pub share: Repeats,
}

/// One worker's result in one repeat.
struct Run {
    packets_per_second: f64,
    conditions: Conditions,
}

const WORKLOADS: [&str; 3] = ["bridge-learned-1k", "esp-out-64", "esp-in-64"];
const BATCH_SIZE: usize = 256;
/// The multiplier for the packet count of a run. A longer run makes a slightly late start of one
/// worker negligible.
const RUN_LENGTH_FACTOR: usize = 16;

impl Scaling {
    /// Whether each worker had its core to itself.
    pub fn undisturbed(&self) -> bool {
        self.share.spread.median >= MIN_CPU_SHARE
    }
}

/// Measures one and two workers alternately, for bridging, encryption and decryption.
pub fn measure(options: &Options, cores: [usize; 2]) -> Result<Vec<Scaling>, Error> {
    WORKLOADS.iter().map(|name| compare(Workload::named(name)?, options, cores)).collect()
}

fn compare(workload: &Workload, options: &Options, cores: [usize; 2]) -> Result<Scaling, Error> {
    let packets = options.packets * RUN_LENGTH_FACTOR;
    let mut tables = SharedTables::new(workload, 2)?;
    let mut harnesses = vec![tables.rig(workload)?, tables.rig(workload)?];
    let [one_mpps, two_mpps, ratio, share] = measure::measure_repeatedly(options.repeats, || {
        let single_run = run_concurrently(&mut harnesses[..1], cores, packets)?;
        let dual_run = run_concurrently(&mut harnesses, cores, packets)?;
        let total_rate = |runs: &[Run]| runs.iter().map(|run| run.packets_per_second).sum::<f64>();
        let (single_rate, dual_rate) = (total_rate(&single_run), total_rate(&dual_run));
        let shares = single_run.iter().chain(&dual_run).map(|run| run.conditions.share);
        let lowest_share = shares.fold(1.0, f64::min);
        Ok([single_rate / 1e6, dual_rate / 1e6, dual_rate / single_rate, lowest_share])
    })?;
    Ok(Scaling { workload: workload.name, one_mpps, two_mpps, ratio, share })
}

/// Runs each harness on its own thread, all starting together.
fn run_concurrently(
    harnesses: &mut [Harness],
    cores: [usize; 2],
    packets: usize,
) -> Result<Vec<Run>, Error> {
    let barrier = Barrier::new(harnesses.len());
    parallel_map(harnesses.iter_mut().zip(cores), |(harness, core)| {
        let pin_result = measure::pin(core);
        barrier.wait();
        pin_result.map(|()| run_worker(harness, packets))
    })
}

fn run_worker(harness: &mut Harness, packets: usize) -> Run {
    let meter = CpuShareMeter::start();
    let (begin, mut last, mut longest) = (tsc(), tsc(), 0);
    for _ in 0..packets / BATCH_SIZE {
        harness.run_batch(BATCH_SIZE);
        let now = tsc();
        longest = longest.max(now - last);
        last = now;
    }
    let seconds = (last - begin) as f64 / tsc_frequency() as f64;
    Run { packets_per_second: packets as f64 / seconds, conditions: meter.stop(longest) }
}

impl fmt::Display for Scaling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { workload, one_mpps, two_mpps, ratio, share } = self;
        let disturbed_suffix = if self.undisturbed() { "" } else { " DISTURBED" };
        writeln!(
            f,
            "Two workers, {workload}, generator and sink on the workers' own cores: {} Mpps \
             against {} Mpps with one: speed-up {:.2}, CPU share {:.3}{disturbed_suffix}",
            two_mpps.spread, one_mpps.spread, ratio.spread, share.spread.median
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_workers_forward_with_the_same_tables() {
        let options = Options { repeats: 1, packets: 257, ..Options::default() };
        let scaling = measure(&options, super::measure::pair(0).unwrap()).unwrap();
        for (scaling, name) in scaling.iter().zip(WORKLOADS) {
            assert!(scaling.ratio.spread.median > 0.0);
            assert!(scaling.to_string().contains(name));
        }
    }
}
