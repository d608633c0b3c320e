//! The conditions that affect a measurement: the machine, its load and a thread's scheduling delay.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, thread};

use serde::{Deserialize, Serialize};

/// The properties of the machine that affect measurements.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Machine {
    /// The kernel's release.
    pub kernel: String,
    /// Cores that this process may use.
    pub cores: usize,
    /// The one-minute load average before the run. Other load disturbs measurements.
    pub load: Option<f64>,
}

impl Machine {
    /// Describes this machine and its current load.
    pub fn current() -> Self {
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        Self {
            kernel: kernel.trim().to_owned(),
            cores: thread::available_parallelism().map_or(1, usize::from),
            load: load_average(),
        }
    }
}

/// A forwarding thread whose scheduling delay is measured.
#[derive(Clone, Debug)]
pub struct Worker {
    /// The process ID.
    pub pid: u32,
    /// The thread's name.
    pub thread: &'static str,
}

impl Worker {
    /// The thread's total time on a run queue.
    pub fn waited(&self) -> Duration {
        waited(self.pid, self.thread).unwrap_or_default()
    }

    /// Waits for at most a second until the thread has ended, or a SIGSTOP has taken effect.
    pub(crate) fn wait_until_stopped(&self) {
        let Some(directory) = thread_directory(self.pid, self.thread) else { return };
        let status = || fs::read_to_string(directory.join("status"));
        for _ in 0..10_000 {
            if !status().is_ok_and(|status| !status.contains("State:\tT")) {
                return;
            }
            thread::sleep(Duration::from_micros(100));
        }
    }
}

/// The load average of the last minute (`/proc/loadavg`), or `None` where it can't be read.
pub fn load_average() -> Option<f64> {
    fs::read_to_string("/proc/loadavg").ok()?.split_whitespace().next()?.parse().ok()
}

/// The time that a process's first thread named `thread` has spent runnable but not running, or
/// `None` if it does not exist (`/proc/PID/task/TID/schedstat`, the kernel's sched-stats.rst).
pub fn waited(pid: u32, thread: &str) -> Option<Duration> {
    let schedstat = fs::read_to_string(thread_directory(pid, thread)?.join("schedstat")).ok()?;
    schedstat.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

fn thread_directory(pid: u32, thread: &str) -> Option<PathBuf> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    // Open vSwitch appends a core and an ID to the names of its polling threads, as in
    // `pmd-c01/id:9`.
    let is_match = |name: &str| name == thread || name.contains("/id:") && name.starts_with(thread);
    let has_name = |path: &PathBuf| {
        fs::read_to_string(path.join("comm")).is_ok_and(|name| is_match(name.trim_end()))
    };
    threads.map(|entry| entry.path()).find(has_name)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;
    use crate::pipeline::measure::pin;

    #[test]
    fn run_queue_delay_grows_when_two_threads_share_a_core() {
        let pid = std::process::id();
        assert_eq!(waited(pid, "no such thread"), None);
        let stop = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&stop);
        let spin = move || {
            pin(0).unwrap();
            while !should_stop.load(Relaxed) {}
        };
        let thread = std::thread::Builder::new().name("worker-67".to_owned()).spawn(spin).unwrap();
        pin(0).unwrap();
        while waited(pid, "worker-67").is_none_or(|waited| waited < Duration::from_millis(5)) {}
        stop.store(true, Relaxed);
        thread.join().unwrap();
    }
}
