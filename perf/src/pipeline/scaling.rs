//! Throughput of two workers against one. Each has its own core and memory; they share ports,
//! tables and the learned FDB.

use std::sync::{Arc, Barrier};
use std::{fmt, thread};

use dataplane::cpu::{tsc, tsc_frequency};

use super::harness::{Harness, SharedTables};
use super::measure::{self, CpuShareMeter};
use super::workload::Workload;
use super::{Error, Options};
use crate::document::{Conditions, MIN_CPU_SHARE};
use crate::spread::Repeats;

/// What a second worker adds.
#[derive(Clone, PartialEq, Debug)]
pub struct Scaling {
    /// The workload.
    pub workload: &'static str,
    /// Million packets per second of one worker, ends included.
    pub one_mpps: Repeats,
    /// Million packets per second of both together, at the same time.
    pub two_mpps: Repeats,
    /// The ratio, repeat by repeat.
    pub ratio: Repeats,
    /// How undisturbed the workers were, each repeat's worst.
    pub share: Repeats,
}

/// Of one worker, from one repeat.
struct Run {
    packets_per_second: f64,
    conditions: Conditions,
}

const WORKLOADS: [&str; 3] = ["bridge-learned-1k", "esp-out-64", "esp-in-64"];
const BATCH: usize = 256;
/// Long enough that a worker that starts a little later does not count.
const PACKETS_FACTOR: usize = 16;

impl Scaling {
    /// Whether both workers had their cores.
    pub fn undisturbed(&self) -> bool {
        self.share.spread.median >= MIN_CPU_SHARE
    }
}

/// Measures one worker, then two, in turn: by bridging, and with encryption in both directions.
///
/// # Errors
///
/// [`Error`](enum@Error) when threads or memory can't be had.
pub fn measure(options: &Options, cores: [usize; 2]) -> Result<Vec<Scaling>, Error> {
    WORKLOADS.iter().map(|name| measure_one(Workload::named(name)?, options, cores)).collect()
}

fn measure_one(
    workload: &Workload,
    options: &Options,
    cores: [usize; 2],
) -> Result<Scaling, Error> {
    let packets = options.packets * PACKETS_FACTOR;
    let mut world = SharedTables::new(workload, 2)?;
    let mut rigs = vec![world.rig(workload)?, world.rig(workload)?];
    let (mut one, mut two, mut ratio, mut share) = (vec![], vec![], vec![], vec![]);
    for _ in 0..options.repeats {
        let alone = together(&mut rigs[..1], cores, packets)?;
        let both = together(&mut rigs, cores, packets)?;
        let rate = |runs: &[Run]| runs.iter().map(|run| run.packets_per_second).sum::<f64>();
        one.push(rate(&alone) / 1e6);
        two.push(rate(&both) / 1e6);
        ratio.push(rate(&both) / rate(&alone));
        let shares = alone.iter().chain(&both).map(|run| run.conditions.share);
        share.push(shares.fold(1.0, f64::min));
    }
    let repeats = |values| Repeats::of(values).ok_or(Error::NoRepeats);
    Ok(Scaling {
        workload: workload.name,
        one_mpps: repeats(one)?,
        two_mpps: repeats(two)?,
        ratio: repeats(ratio)?,
        share: repeats(share)?,
    })
}

/// Runs every rig on a thread of its own, from the same moment on.
fn together(rigs: &mut [Harness], cores: [usize; 2], packets: usize) -> Result<Vec<Run>, Error> {
    let start = Arc::new(Barrier::new(rigs.len()));
    thread::scope(|scope| {
        let threads: Vec<_> = rigs
            .iter_mut()
            .zip(cores)
            .map(|(rig, core)| {
                let start = Arc::clone(&start);
                scope.spawn(move || {
                    let pinned = measure::pin(core);
                    start.wait();
                    pinned.map(|()| drive(rig, packets))
                })
            })
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or(Err(Error::ThreadEnded))).collect()
    })
}

fn drive(rig: &mut Harness, packets: usize) -> Run {
    let watch = CpuShareMeter::start();
    let (begin, mut last, mut longest) = (tsc(), tsc(), 0);
    for _ in 0..packets / BATCH {
        let port = rig.load(BATCH);
        rig.process(port);
        rig.settle();
        let now = tsc();
        longest = longest.max(now - last);
        last = now;
    }
    let seconds = (last - begin) as f64 / tsc_frequency() as f64;
    Run { packets_per_second: packets as f64 / seconds, conditions: watch.stop(longest) }
}

impl fmt::Display for Scaling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { workload, one_mpps, two_mpps, ratio, share } = self;
        let mark = if self.undisturbed() { "" } else { " DISTURBED" };
        writeln!(
            f,
            "Two workers, {workload}, generator and sink on the workers' own cores: {} Mpps \
             against {} Mpps with one: speed-up {:.2}, CPU share {:.3}{mark}",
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
