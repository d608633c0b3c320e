//! Process identity, CPU time and memory use from `/proc`, and a helper that runs a command.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::Error;

/// Clock ticks per second in `/proc`: `USER_HZ`, 100 on every architecture that heddle knows.
const TICKS_PER_SECOND: u32 = 100;

/// A process, told from a later one that got the same pid by the time of its start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The process id.
    pub pid: u32,
    /// When it started, in clock ticks after the machine's start.
    pub start: u64,
}

impl Identity {
    /// This process.
    pub fn own() -> Option<Self> {
        Self::of(std::process::id())
    }

    /// The process that has this pid now, or `None` if none has.
    pub fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, start: Stat::read(pid)?.start })
    }

    /// Whether this very process still runs (or waits for its parent to notice its end).
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }
}

/// Runs a program to its end.
///
/// # Errors
/// [`Error::Command`] if it can't be started, or fails.
pub fn run(command: &mut Command) -> Result<(), Error> {
    let said = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let words = [command.get_program()].into_iter().chain(command.get_args());
    let words: Vec<_> = words.map(|word| word.to_string_lossy()).collect();
    Err(Error::Command { command: words.join(" "), said })
}

/// The CPU time that a process has used so far, all threads, or `None` if there is none.
pub fn cpu_time(pid: u32) -> Option<Duration> {
    Stat::read(pid).map(|stat| ticks(stat.cpu))
}

/// Bytes of memory that a process has for itself alone and uses (`RssAnon` in `/proc/PID/status`,
/// proc_pid_status(5)), or `None` if there is none.
pub fn own_memory(pid: u32) -> Option<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
    Some(kibibytes * 1024)
}

/// For how long the first thread of a process that is called `thread` could have run so far, and another
/// one did; `None` if there is none (`/proc/PID/task/TID/schedstat`, scheduler/sched-stats.rst of the
/// kernel's documentation).
pub fn waited(pid: u32, thread: &str) -> Option<Duration> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let is_called = |path: &PathBuf| {
        fs::read_to_string(path.join("comm")).is_ok_and(|name| name.trim_end() == thread)
    };
    let path = threads.map(|entry| entry.path()).find(is_called)?;
    let text = fs::read_to_string(path.join("schedstat")).ok()?;
    text.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}

/// A number of clock ticks as a duration.
pub(super) fn ticks(count: u64) -> Duration {
    Duration::from_secs(count) / TICKS_PER_SECOND
}

/// The fields of `/proc/PID/stat` that matter here (proc_pid_stat(5)).
struct Stat {
    cpu: u64,
    start: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The name in brackets may hold anything, so count from the last bracket: field 3.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_whitespace().collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let (user, system) = (field(14)?, field(15)?);
        Some(Self { cpu: user + system, start: field(22)? })
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

    use super::*;
    use crate::pipeline::measure::pin;

    #[test]
    fn a_process_is_alive_until_it_is_reaped() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let identity = Identity::of(child.id()).unwrap();
        assert!(identity.is_alive());
        assert!(!Identity { start: identity.start + 1, ..identity }.is_alive());
        drop(child.stdin.take());
        child.wait().unwrap();
        assert!(!identity.is_alive());
    }

    #[test]
    fn cpu_time_rises_with_work() {
        let before = cpu_time(std::process::id()).unwrap();
        let mut spun = 0_u64;
        while cpu_time(std::process::id()).unwrap() == before {
            spun = std::hint::black_box(spun + 1);
        }
        assert!(spun > 0);
    }

    #[test]
    fn a_thread_waits_while_another_has_its_core() {
        let pid = std::process::id();
        assert_eq!(waited(pid, "no such thread"), None);
        let done = Arc::new(AtomicBool::new(false));
        let other = Arc::clone(&done);
        let work = move || {
            pin(0).unwrap();
            while !other.load(Relaxed) {}
        };
        let thread = std::thread::Builder::new().name("worker-67".to_owned()).spawn(work).unwrap();
        pin(0).unwrap();
        while waited(pid, "worker-67").is_none_or(|waited| waited < Duration::from_millis(5)) {}
        done.store(true, Relaxed);
        thread.join().unwrap();
    }
}
