//! Checks that a process is idle by what its threads do, which unlike their CPU time does not
//! depend on the machine. `heddle perf deadlines` bounds the CPU time.

use std::collections::BTreeSet;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use crate::wait_until;

/// An idle switch with four ports has about 60. Load can only lower the rate.
const MAX_WAKEUPS_PER_SECOND: f64 = 100.0;
const SAMPLE_PERIOD: Duration = Duration::from_secs(1);

/// Waits for a period in which no thread of a process spins, and all together rarely wake up.
/// Returns its wake-ups per second.
#[track_caller]
pub fn wait_until_idle(pid: u32) -> f64 {
    let mut rate = f64::INFINITY;
    wait_until("the process is idle", || {
        let started = Instant::now();
        let before = wakeups(pid);
        let mut always_running = running_threads(pid);
        while started.elapsed() < SAMPLE_PERIOD {
            thread::sleep(SAMPLE_PERIOD / 20);
            always_running = &always_running & &running_threads(pid);
        }
        rate = f64::from(wakeups(pid).saturating_sub(before)) / started.elapsed().as_secs_f64();
        println!("{rate:.0} wake-ups per second; threads that never slept: {always_running:?}");
        always_running.is_empty() && rate < MAX_WAKEUPS_PER_SECOND
    });
    rate
}

fn wakeups(pid: u32) -> u32 {
    let count = |status: String| field(&status, "voluntary_ctxt_switches:").parse::<u32>().unwrap();
    thread_statuses(pid).map(count).sum()
}

fn running_threads(pid: u32) -> BTreeSet<String> {
    let running = thread_statuses(pid).filter(|status| field(status, "State:").starts_with('R'));
    running
        .map(|status| format!("{} {}", field(&status, "Pid:"), field(&status, "Name:")))
        .collect()
}

/// The `status` file of each thread: see proc_pid_status(5).
fn thread_statuses(pid: u32) -> impl Iterator<Item = String> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the process").flatten();
    threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok())
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status.lines().find_map(|line| line.strip_prefix(name)).expect(name).trim()
}
