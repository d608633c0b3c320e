//! Measures cycles per packet for one workload and batch size on a pinned core, with hot and cold
//! caches, and records the thread's CPU share.

use std::time::{Duration, Instant};
use std::{iter, thread};

use dataplane::alloc;
use dataplane::cpu::tsc;
use rustix::thread::CpuSet;
use rustix::time::{ClockId, clock_gettime};

use super::Error;
use super::harness::Harness;
use super::report::{Cache, Row};
use super::workload::{Frames, Workload};
use crate::document::Conditions;
use crate::spread::Repeats;
use crate::threads::join;

/// The number of repeats and packets to measure.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SampleCounts {
    /// Repeats, of which the median and the spread are shown.
    pub repeats: usize,
    /// Packets per repeat with hot caches.
    pub packets: usize,
    /// Batches per repeat with cold caches. All caches are evicted before each batch.
    pub sweeps: usize,
}

/// Pins the calling thread to a core.
///
/// # Errors
///
/// [`Error::Pin`] when there is no such core.
pub fn pin(core: usize) -> Result<(), Error> {
    let mut cores = CpuSet::new();
    cores.set(core);
    rustix::thread::sched_setaffinity(None, &cores).map_err(|source| Error::Pin { core, source })
}

/// Runs `work` on a new thread that is pinned to `core`. Threads and processes that it starts
/// inherit the affinity.
///
/// # Errors
///
/// [`Error::Pin`] when there is no such core.
pub fn on_core<T: Send>(core: usize, work: impl FnOnce() -> T + Send) -> Result<T, Error> {
    let run_pinned = || {
        pin(core)?;
        Ok(work())
    };
    thread::scope(|scope| join(scope.spawn(run_pinned)))
}

/// Returns `core` and another core that this thread may use, or `core` twice if there is no other.
pub fn pair(core: usize) -> Result<[usize; 2], Error> {
    let affinity =
        rustix::thread::sched_getaffinity(None).map_err(|source| Error::Pin { core, source })?;
    let mut cores = (0..CpuSet::MAX_CPU).filter(|&number| affinity.is_set(number));
    Ok([core, cores.find(|&number| number != core).unwrap_or(core)])
}

/// The last core and one other core that this thread may use, as [`pair`] returns them.
pub(crate) fn default_cores() -> Result<[usize; 2], Error> {
    pair(thread::available_parallelism().map_or(0, |cores| cores.get() - 1))
}

/// Measures a workload at one batch size.
///
/// # Errors
///
/// [`Error::Lossy`] if frames were dropped, which would invalidate the measurement.
pub fn row(
    harness: &mut Harness,
    workload: &Workload,
    (batch, cache): (usize, Cache),
    counts: SampleCounts,
    sweep: &mut Sweep,
) -> Result<Row, Error> {
    let packets = packet_count(workload, batch, cache, counts);
    let dropped_before = harness.totals().dropped;
    let mut timer =
        BatchTimer { harness, batch, packets, timer_overhead: timer_overhead(), allocations: 0 };
    timer.repeat(&mut Sweep::default());
    let meter = CpuShareMeter::start();
    let (mut cycles, mut cycles_with_io, mut longest) = (Vec::new(), Vec::new(), 0);
    for _ in 0..counts.repeats {
        let sweep = if cache == Cache::Cold { &mut *sweep } else { &mut Sweep::default() };
        let (per_packet, gap) = timer.repeat(sweep);
        cycles.push(per_packet);
        longest = longest.max(gap);
        if cache == Cache::Hot {
            cycles_with_io.push(timer.cycles_with_io());
        }
    }
    let conditions = meter.stop(longest);
    let allocations = timer.allocations as f64 / (packets * (counts.repeats + 1)) as f64;
    Error::check_drops(workload.name, harness.totals().dropped - dropped_before)?;
    Ok(Row {
        workload: workload.name,
        steps: Vec::new(),
        cache,
        batch,
        packets,
        clocks: Repeats::of(cycles).ok_or(Error::NoRepeats)?,
        clocks_with_ends: Repeats::of(cycles_with_io),
        allocations,
        conditions,
    })
}

/// Runs a measurement of `N` quantities `count` times, and returns the values of each quantity.
pub(super) fn measure_repeatedly<const N: usize>(
    count: usize,
    measure: impl FnMut() -> Result<[f64; N], Error>,
) -> Result<[Repeats; N], Error> {
    let rows: Vec<_> = iter::repeat_with(measure).take(count).collect::<Result<_, _>>()?;
    let columns = (0..N).filter_map(|column| Repeats::of(rows.iter().map(|row| row[column])));
    Vec::from_iter(columns).try_into().map_err(|_| Error::NoRepeats)
}

fn packet_count(workload: &Workload, batch: usize, cache: Cache, counts: SampleCounts) -> usize {
    let batches = match cache {
        Cache::Hot => (counts.packets / batch).max(1),
        Cache::Cold => counts.sweeps,
    };
    // Measure fewer GSO packets, because each costs as much as all its segments and needs a 64 KiB
    // buffer.
    match workload.frames {
        Frames::Super => batch * (batches / 64).clamp(1, 64),
        _ => batch * batches,
    }
}

struct BatchTimer<'a> {
    harness: &'a mut Harness,
    batch: usize,
    packets: usize,
    /// The cycles that two consecutive reads of the time-stamp counter take.
    timer_overhead: u64,
    allocations: u64,
}

impl BatchTimer<'_> {
    /// Measures one repeat. Returns the pipeline's cycles per packet, and the cycles of the slowest
    /// batch.
    fn repeat(&mut self, sweep: &mut Sweep) -> (f64, u64) {
        let (mut cycles, mut longest) = (0, 0);
        for _ in 0..self.packets / self.batch {
            let port = self.harness.load(self.batch);
            sweep.evict_caches();
            let allocations = alloc::allocations();
            let start_tsc = tsc();
            self.harness.process(port);
            let batch_cycles = tsc() - start_tsc;
            self.allocations += alloc::allocations() - allocations;
            self.harness.settle();
            cycles += batch_cycles.saturating_sub(self.timer_overhead);
            longest = longest.max(batch_cycles);
        }
        (cycles as f64 / self.packets as f64, longest)
    }

    /// The cycles per packet including I/O: allocating a buffer, copying the frame, transmitting
    /// and freeing.
    fn cycles_with_io(&mut self) -> f64 {
        let start_tsc = tsc();
        for _ in 0..self.packets / self.batch {
            self.harness.run_batch(self.batch);
        }
        (tsc() - start_tsc) as f64 / self.packets as f64
    }
}

/// The median cycles between two consecutive reads of the time-stamp counter.
fn timer_overhead() -> u64 {
    let mut samples = [0; 257].map(|_| {
        let start_tsc = tsc();
        tsc() - start_tsc
    });
    samples.sort_unstable();
    samples[samples.len() / 2]
}

/// A large buffer that is read to evict all other data from the CPU caches.
#[derive(Default)]
pub struct Sweep(Vec<u64>);

impl Sweep {
    /// Allocates twice the size of the last-level cache, which is assumed to be 32 MiB if sysfs
    /// lacks it.
    pub fn of_this_machine() -> Self {
        const LLC_SIZE_FILE: &str = "/sys/devices/system/cpu/cpu0/cache/index3/size";
        let text = std::fs::read_to_string(LLC_SIZE_FILE).unwrap_or_default();
        let kib = text.trim().trim_end_matches('K').parse().unwrap_or(32 << 10);
        Self(vec![1; kib * 1024 * 2 / size_of::<u64>()])
    }

    /// The buffer's size in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len() * size_of::<u64>()
    }

    fn evict_caches(&mut self) {
        const WORDS_PER_LINE: usize = 64 / size_of::<u64>();
        let sum =
            self.0.iter().step_by(WORDS_PER_LINE).fold(0u64, |sum, word| sum.wrapping_add(*word));
        std::hint::black_box(sum);
    }
}

/// Measures the share of a core that the calling thread gets.
pub struct CpuShareMeter {
    wall_start: Instant,
    cpu_start: Duration,
}

impl CpuShareMeter {
    /// Starts the measurement.
    pub fn start() -> Self {
        Self { wall_start: Instant::now(), cpu_start: thread_time() }
    }

    /// Ends the measurement. `longest` is the longest stall that the caller observed, in cycles.
    pub fn stop(self, longest: u64) -> Conditions {
        let wall_seconds = self.wall_start.elapsed().as_secs_f64();
        let cpu_seconds = thread_time().saturating_sub(self.cpu_start).as_secs_f64();
        let cycles_per_us = dataplane::cpu::tsc_frequency() as f64 / 1e6;
        Conditions {
            share: (cpu_seconds / wall_seconds).min(1.0),
            longest_gap_us: longest as f64 / cycles_per_us,
        }
    }
}

/// The CPU time that the calling thread has had.
pub fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    const COUNTS: SampleCounts = SampleCounts { repeats: 3, packets: 1024, sweeps: 1 };

    #[test]
    fn benchmark_reports_cycles_per_repeat_with_hot_and_cold_caches() {
        let workload = Workload::named("bridge-learned-64").unwrap();
        let mut harness = Harness::new(workload).unwrap();
        let mut sweep = Sweep(vec![0; 67]);
        for cell in [(67, Cache::Hot), (256, Cache::Cold)] {
            let row = row(&mut harness, workload, cell, COUNTS, &mut sweep).unwrap();
            assert!(row.clocks.spread.low > 0.0 && row.clocks.values.len() == 3);
            assert_eq!(row.clocks_with_ends.is_some(), cell.1 == Cache::Hot);
            assert_eq!(row.packets % cell.0, 0);
            assert!((0.0..=1.0).contains(&row.conditions.share));
        }
    }

    #[test]
    fn busy_thread_has_a_positive_cpu_share() {
        let meter = CpuShareMeter::start();
        while thread_time().saturating_sub(meter.cpu_start) < Duration::from_millis(2) {
            std::hint::black_box(timer_overhead());
        }
        assert!(meter.stop(0).share > 0.0);
    }
}
