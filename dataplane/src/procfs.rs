//! A process's CPU time, memory use and start time from `/proc`, for the metrics and for `perf`.

use std::fs;
use std::time::Duration;

/// Clock ticks per second in `/proc`: `USER_HZ`, 100 on every supported architecture.
const TICKS_PER_SECOND: u32 = 100;

/// The CPU time of all of a process's threads, or `None` if it does not exist.
pub fn cpu_time(pid: u32) -> Option<Duration> {
    let [user, system] = stat_fields(pid, [14, 15])?;
    Some(ticks(user? + system?))
}

/// A process's resident private memory in bytes (`RssAnon` in `/proc/PID/status`,
/// proc_pid_status(5)), or `None` if it does not exist.
pub fn own_memory(pid: u32) -> Option<u64> {
    let proc_status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = proc_status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kibibytes * 1024)
}

/// A process's start time in clock ticks since boot, or `None` if it does not exist.
pub fn start_ticks(pid: u32) -> Option<u64> {
    stat_fields(pid, [22])?[0]
}

/// A number of clock ticks as a duration.
pub fn ticks(count: u64) -> Duration {
    Duration::from_secs(count) / TICKS_PER_SECOND
}

/// Numeric fields of `/proc/PID/stat`, by their numbers in proc_pid_stat(5).
fn stat_fields<const N: usize>(pid: u32, numbers: [usize; N]) -> Option<[Option<u64>; N]> {
    let proc_stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // Split at the last parenthesis, because the process name before it may contain any character.
    // Field 3 comes next.
    let fields: Vec<&str> = proc_stat.rsplit_once(')')?.1.split_whitespace().collect();
    Some(numbers.map(|number| fields.get(number - 3)?.parse().ok()))
}
