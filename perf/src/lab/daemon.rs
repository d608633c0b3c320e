//! A program that runs in the background, in a namespace of the lab.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use netdev::netns::Netns;
use rustix::process::Signal;

use super::host::Lab;
use super::process::{self, Identity};
use super::{Error, Result};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A running program, which is killed when this value or the lab is dropped.
#[derive(Debug)]
pub(crate) struct Daemon {
    child: Child,
    program: String,
    log: PathBuf,
}

impl Daemon {
    pub(crate) fn spawn(lab: &Lab, netns: &Netns, mut command: Command) -> Result<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        let log = (0..).map(|number| lab.directory().join(format!("daemon-{number}.log")));
        let log = { log }.find(|path| !path.exists()).unwrap_or_default();
        let open = || File::options().create(true).append(true).open(&log);
        let open = || open().map_err(|e| Error::file_io("create", &log, e));
        command.stdin(Stdio::null()).stdout(open()?).stderr(open()?);
        let daemon = Self { child: process::spawn_in(netns, &mut command)?, program, log };
        Identity::of(daemon.pid()).map_or(Ok(()), |identity| lab.record(identity))?;
        Ok(daemon)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends `signal` repeatedly until the program exits or a timeout passes. Once is not enough:
    /// wrk exits only if its main thread gets it.
    pub(crate) fn stop(&mut self, signal: Signal) {
        let started = Instant::now();
        while self.check_running().is_ok() && started.elapsed() < START_TIMEOUT {
            process::send_signal(self.pid(), signal);
            thread::sleep(Duration::from_millis(5));
        }
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Fails if the program has exited. The error contains the last line of its output.
    pub(crate) fn check_running(&mut self) -> Result<()> {
        let Ok(Some(status)) = self.child.try_wait() else { return Ok(()) };
        let message = format!("{status}: {}", self.output().lines().last().unwrap_or_default());
        Err(Error::Command { command: self.program.clone(), said: message })
    }

    /// Waits until the program has created the file `path`. If it exits first, the error contains
    /// the last line of its output.
    pub(crate) fn wait_for_file(&mut self, path: &Path) -> Result<()> {
        let started = Instant::now();
        while !path.exists() {
            self.check_running()?;
            if started.elapsed() > START_TIMEOUT {
                return Err(Error::file_io("wait for", path, io::ErrorKind::TimedOut.into()));
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Killing fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
