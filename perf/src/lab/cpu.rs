//! CPU accounting around a measurement, for the whole machine and for one process.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use dataplane::procfs;
use serde::Serialize;

use super::{Cancel, Error, Result};
use crate::cancel::CANCEL_POLL_INTERVAL;

/// The CPU time used in an interval, in seconds over all cores.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Usage {
    /// The whole machine's user, system and interrupt time.
    pub busy_seconds: f64,
    /// Steal time. A measurement with much of it is unreliable.
    pub stolen_seconds: f64,
    /// The time of all threads of the metered process.
    pub process_seconds: Option<f64>,
}

/// Measures CPU usage. The kernel counts in ticks of 10 ms, so measure long intervals.
#[derive(Clone, Debug)]
pub struct Meter {
    pid: Option<u32>,
    machine: CpuTimes,
    process_time: Option<Duration>,
}

impl Meter {
    /// Starts metering the machine, and optionally one process.
    pub fn start(pid: Option<u32>) -> Self {
        Self { pid, machine: CpuTimes::read(), process_time: pid.and_then(procfs::cpu_time) }
    }

    /// The usage since the start. `process_seconds` is `None` if the process has exited.
    pub fn read(&self) -> Usage {
        let now = Self::start(self.pid);
        let process_cpu =
            now.process_time.zip(self.process_time).map(|(now, then)| now.saturating_sub(then));
        Usage {
            busy_seconds: now.machine.busy.saturating_sub(self.machine.busy).as_secs_f64(),
            stolen_seconds: now.machine.steal.saturating_sub(self.machine.steal).as_secs_f64(),
            process_seconds: process_cpu.map(|spent| spent.as_secs_f64()),
        }
    }
}

/// CPU seconds per gigabit (10^9 bits) of payload.
pub fn per_gigabit(cpu_seconds: f64, bytes: u64) -> f64 {
    cpu_seconds / (bytes as f64 * 8e-9)
}

/// Waits for `window`, and returns the percentage of a core that each process has used in that
/// time.
pub(crate) fn percent_of_core(pids: &[u32], window: Duration, cancel: &Cancel) -> Result<Vec<f64>> {
    let read_times = || pids.iter().copied().map(threads_cpu_time).collect::<Result<Vec<_>, _>>();
    let (started, before) = (Instant::now(), read_times()?);
    let mut is_over = || Ok(started.elapsed() >= window);
    let elapsed =
        cancel.poll("the end of the window", CANCEL_POLL_INTERVAL, Duration::MAX, &mut is_over)?;
    let cpu_times =
        read_times()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
    Ok(cpu_times.map(|time| time.div_duration_f64(elapsed) * 100.0).collect())
}

/// The CPU time of a process's current threads, from `schedstat`, which is more precise than clock
/// ticks.
fn threads_cpu_time(pid: u32) -> Result<Duration> {
    let path = format!("/proc/{pid}/task");
    let threads = fs::read_dir(&path).map_err(|e| Error::file_io("list", Path::new(&path), e))?;
    let schedstats =
        threads.flatten().flat_map(|task| fs::read_to_string(task.path().join("schedstat")));
    let nanos = schedstats.filter_map(|text| text.split(' ').next()?.parse::<u64>().ok());
    match nanos.sum() {
        0 => Err(Error::Unavailable("the kernel has no /proc/PID/schedstat".to_owned())),
        ns => Ok(Duration::from_nanos(ns)),
    }
}

/// The first line of `/proc/stat` (proc_stat(5)): time of all cores since the machine's start.
#[derive(Clone, Copy, Debug, Default)]
struct CpuTimes {
    busy: Duration,
    steal: Duration,
}

impl CpuTimes {
    /// Returns zero if `/proc/stat` cannot be read.
    fn read() -> Self {
        fs::read_to_string("/proc/stat").map(|text| Self::parse(&text)).unwrap_or_default()
    }

    fn parse(text: &str) -> Self {
        let line = text.lines().next().unwrap_or_default();
        let fields: Vec<u64> = line.split_whitespace().skip(1).flat_map(str::parse).collect();
        let [user, nice, system, _idle, _iowait, irq, softirq, steal, ..] = fields[..] else {
            return Self::default();
        };
        // The kernel already includes guest time in `user`, so it is not added.
        let busy = user + nice + system + irq + softirq;
        Self { busy: procfs::ticks(busy), steal: procfs::ticks(steal) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_stat_is_parsed_into_busy_and_steal_time() {
        let times = CpuTimes::parse("cpu  100 20 30 4000 500 6 7 80 90 9\ncpu0 1 2 3\n");
        assert_eq!(times.busy, Duration::from_millis(1630));
        assert_eq!(times.steal, Duration::from_millis(800));
    }

    #[test]
    fn cpu_work_is_counted_for_the_process_and_the_machine() {
        let meter = Meter::start(Some(std::process::id()));
        while meter.read().process_seconds.unwrap() < 0.03 {
            std::hint::black_box(crate::machine::load_average());
        }
        assert!(meter.read().busy_seconds > 0.0);
        assert!((per_gigabit(3.0, 250_000_000) - 1.5).abs() < 1e-9);
    }
}
