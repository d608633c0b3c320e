//! Process identity, CPU time and memory use from `/proc`, and a helper that runs a command.

use std::process::{Child, Command};
use std::time::Duration;
use std::{env, io};

use dataplane::procfs;
pub use dataplane::procfs::{cpu_time, own_memory};
use netdev::netns::Netns;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

use super::{Error, Result};

/// A process, identified by its pid and start time so that a reused pid does not match.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The process id.
    pub pid: u32,
    /// The start time, in clock ticks since boot.
    pub start: u64,
}

impl Identity {
    /// The identity of the calling process.
    pub fn own() -> Option<Self> {
        Self::of(std::process::id())
    }

    /// The process that has this pid now, or `None` if none has.
    pub fn of(pid: u32) -> Option<Self> {
        Some(Self { pid, start: procfs::start_ticks(pid)? })
    }

    /// Whether this process still exists, running or as a zombie.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }
}

/// Sends a signal. That fails only if the process has exited, which is no error.
pub(crate) fn send_signal(pid: u32, signal: Signal) {
    let _ = pid.try_into().ok().and_then(Pid::from_raw).map(|pid| kill_process(pid, signal));
}

/// Waits for a process to exit, without reaping it. Returns false on timeout.
pub(crate) fn wait_for_exit(pid: u32, timeout: Duration) -> io::Result<bool> {
    let pid = pid.try_into().ok().and_then(Pid::from_raw);
    let fd = match pidfd_open(pid.ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty()) {
        // Its parent has reaped it.
        Err(Errno::SRCH) => return Ok(true),
        opened => opened?,
    };
    let timeout = Timespec::try_from(timeout).map_err(|_| io::ErrorKind::InvalidInput)?;
    let ready = retry_on_intr(|| poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&timeout)))?;
    Ok(ready > 0)
}

pub(crate) fn set_paused(pid: u32, is_paused: bool) {
    send_signal(pid, if is_paused { Signal::STOP } else { Signal::CONT });
}

/// Fails with [`Error::Unavailable`] unless a program of this name is in `PATH`.
pub(crate) fn require_program(program: &str) -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    if env::split_paths(&path).any(|directory| directory.join(program).is_file()) {
        return Ok(());
    }
    Err(Error::Unavailable(format!("`{program}` is not installed, or not in PATH")))
}

/// Starts a program in a network namespace, which a child inherits from the spawning thread.
pub(crate) fn spawn_in(netns: &Netns, command: &mut Command) -> Result<Child> {
    let child = netns.run(|| command.spawn())?;
    child.map_err(|e| Error::file_io("start", command.get_program().as_ref(), e))
}

/// Runs a program and waits for it to exit.
pub fn run(command: &mut Command) -> Result<()> {
    stdout_of(command).map(drop)
}

/// As [`run`], and returns the standard output without surrounding white space.
pub(crate) fn stdout_of(command: &mut Command) -> Result<String> {
    let stderr = match command.output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    let argv = [command.get_program()].into_iter().chain(command.get_args());
    let words: Vec<_> = argv.map(|word| word.to_string_lossy()).collect();
    Err(Error::Command { command: words.join(" "), said: stderr })
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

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
}
