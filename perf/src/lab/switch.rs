//! Runs heddle as a child process in a host's namespace: start, wait for readiness, reload, stop.

use std::fs::{self, File};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::host::{Container, Lab};
use super::process::{self, Identity};
use super::{Error, Result};
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};

/// The startup timeout, which allows for hundreds of ports.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

const LOG_TAIL_LINES: usize = 20;

/// A running heddle. Dropping it kills it at once.
#[derive(Debug)]
pub struct Switch {
    child: Child,
    /// The new heddle process after a hot restart; `None` while the original child is running.
    upgraded_process: Option<Identity>,
    log: PathBuf,
    /// The API socket that the lab's configurations name.
    pub(super) api: PathBuf,
}

impl Switch {
    /// Starts `heddle run` in a host's namespace with this TOML configuration, and waits for its
    /// readiness notification (sd_notify(3)). The configuration, log and socket are in the lab's
    /// directory, named after the host. The log of an earlier run is appended to.
    ///
    /// # Errors
    /// [`Error::File`] if it can't be started, [`Error::Ended`] or [`Error::NotReady`] with
    /// the end of its log, [`Error::Cancelled`]. It is not left running.
    pub fn start(lab: &Lab, host: &Container, heddle: &Path, configuration: &str) -> Result<Self> {
        Self::start_within(READY_TIMEOUT, lab, host, heddle, configuration)
    }

    /// Like [`Switch::start`], for a configuration that takes long to apply.
    pub(crate) fn start_within(
        timeout: Duration,
        lab: &Lab,
        host: &Container,
        heddle: &Path,
        configuration: &str,
    ) -> Result<Self> {
        let file_path = |kind: &str| lab.directory().join(format!("{}.{kind}", host.name()));
        let (config, log, socket) = (file_path("toml"), file_path("log"), file_path("notify"));
        super::write_file(&config, configuration)?;
        let notify_socket =
            bind_notify(&socket).map_err(|e| Error::file_io("listen at", &socket, e))?;
        let log_file = File::options().create(true).append(true).open(&log);
        let output = log_file.map_err(|e| Error::file_io("open", &log, e))?;
        let mut command = Command::new(heddle);
        command.arg("run").arg("--config").arg(&config).env("NOTIFY_SOCKET", &socket);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        // A separate process group keeps Ctrl-C's SIGINT from reaching heddle, so that the lab can
        // shut it down cleanly.
        command.process_group(0);
        let child = process::spawn_in(host.netns(), &mut command)?;
        let mut switch =
            Self { child, upgraded_process: None, log, api: super::network::api(lab, host) };
        Identity::of(switch.pid()).map_or(Ok(()), |identity| lab.record(identity))?;
        switch.wait_until_ready(lab, &notify_socket, timeout)?;
        Ok(switch)
    }

    /// The current process ID.
    pub fn pid(&self) -> u32 {
        self.upgraded_process.map_or_else(|| self.child.id(), |process| process.pid)
    }

    /// Switches to the new process `pid` that `heddle upgrade` reported, after the old one has
    /// exited.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Ended`] if the new process has exited, [`Error::NotReady`] if the
    /// old one does not exit.
    pub fn follow(&mut self, lab: &Lab, pid: u32) -> Result<()> {
        let process = Identity::of(pid).ok_or_else(|| self.exit_error(ExitStatus::default()))?;
        lab.record(process)?;
        if !self.wait_for_exit(STOP_TIMEOUT).map_err(|e| self.wait_error(e))? {
            return Err(Error::NotReady { within: STOP_TIMEOUT, log: self.log_tail() });
        }
        self.upgraded_process = Some(process);
        Ok(())
    }

    /// Checks that heddle is still running.
    pub fn check(&mut self) -> Result<()> {
        let exit_status = match self.upgraded_process {
            Some(_) => self.wait_for_exit(Duration::ZERO).unwrap_or(true).then(ExitStatus::default),
            None => self.child.try_wait().ok().flatten(),
        };
        exit_status.map_or(Ok(()), |status| Err(self.exit_error(status)))
    }

    /// Sends SIGHUP, so that heddle reloads the configuration that [`Switch::configure`] wrote.
    pub fn reload(&mut self) -> Result<()> {
        self.check()?;
        self.signal(Signal::HUP);
        Ok(())
    }

    /// Like [`Switch::reload`], and waits until the log has the result.
    pub fn reload_and_wait(&mut self) -> Result<()> {
        let count_reloads = |log: &Path| {
            let text = String::from_utf8_lossy(&fs::read(log).unwrap_or_default()).into_owned();
            text.matches(": reloaded ").count() + text.matches("reload failed").count()
        };
        let reloads_before = count_reloads(&self.log);
        self.reload()?;
        let mut has_reloaded = || self.check().map(|()| count_reloads(&self.log) > reloads_before);
        let interval = Duration::from_millis(5);
        Cancel::new().poll("a reload", interval, READY_TIMEOUT, &mut has_reloaded).map(drop)
    }

    /// Writes another configuration for [`Switch::reload`].
    pub fn configure(&self, configuration: &str) -> Result<()> {
        super::write_file(&self.log.with_extension("toml"), configuration)
    }

    /// Kills heddle with SIGKILL, like a crash.
    pub fn kill(mut self) -> Result<()> {
        self.kill_and_wait().map(drop).map_err(|e| self.wait_error(e))
    }

    /// Sends SIGTERM and waits for the exit. Kills heddle after five seconds.
    ///
    /// # Errors
    /// [`Error::Ended`] if it had already exited, did not stop in time, or exited with an error.
    pub fn stop(mut self) -> Result<()> {
        self.check()?;
        self.signal(Signal::TERM);
        let has_exited = self.wait_for_exit(STOP_TIMEOUT).map_err(|e| self.wait_error(e))?;
        let status = if has_exited { self.child.wait() } else { self.kill_and_wait() };
        let status = status.map_err(|e| self.wait_error(e))?;
        if status.success() { Ok(()) } else { Err(self.exit_error(status)) }
    }

    /// The last lines of heddle's log.
    pub fn log_tail(&self) -> String {
        let text = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }

    fn wait_until_ready(
        &mut self,
        lab: &Lab,
        notify: &UnixDatagram,
        timeout: Duration,
    ) -> Result<()> {
        let deadline = Instant::now() + timeout;
        let mut message = [0; 4096];
        while Instant::now() < deadline {
            lab.cancel().check()?;
            let length = notify.recv(&mut message).unwrap_or(0);
            if message[..length].split(|byte| *byte == b'\n').any(|line| line == b"READY=1") {
                return Ok(());
            }
            self.check()?;
        }
        Err(Error::NotReady { within: timeout, log: self.log_tail() })
    }

    /// Kills heddle and waits for it to exit. Returns the original child's exit status, because
    /// that of an upgraded process cannot be read.
    fn kill_and_wait(&mut self) -> io::Result<ExitStatus> {
        if self.upgraded_process.is_some_and(Identity::is_alive) {
            self.signal(Signal::KILL);
            self.wait_for_exit(STOP_TIMEOUT)?;
        }
        // `kill` does nothing if the child has already been reaped.
        self.child.kill()?;
        self.child.wait()
    }

    /// Signals heddle. Call this only after [`Switch::check`]: a process that exits after that is
    /// not yet reaped, so its pid cannot be reused.
    fn signal(&self, signal: Signal) {
        process::send_signal(self.pid(), signal);
    }

    fn wait_for_exit(&self, timeout: Duration) -> io::Result<bool> {
        process::wait_for_exit(self.pid(), timeout)
    }

    fn exit_error(&self, status: ExitStatus) -> Error {
        Error::Ended { status, log: self.log_tail() }
    }

    fn wait_error(&self, error: io::Error) -> Error {
        Error::file_io("wait for the writer of", &self.log, error)
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        let _ = self.kill_and_wait();
    }
}

/// Binds the sd_notify(3) socket, with a read timeout so that the caller can check for
/// cancellation.
fn bind_notify(path: &Path) -> io::Result<UnixDatagram> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = UnixDatagram::bind(path)?;
    socket.set_read_timeout(Some(CANCEL_POLL_INTERVAL))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_failure_is_reported_with_the_log() {
        netdev::require_root!();
        let lab = Lab::new(Cancel::new()).unwrap();
        let host = lab.container("host").unwrap();
        // The shell fails because there is no script called `run`.
        let error = Switch::start(&lab, &host, Path::new("/bin/bash"), "").unwrap_err();
        let Error::Ended { status, log } = error else { panic!("{error}") };
        assert!(status.code() == Some(127) && log.contains("run"), "{status}: {log}");
        let start_error = Switch::start(&lab, &host, Path::new("/nonexistent"), "").unwrap_err();
        std::assert_matches!(start_error, Error::File { operation: "start", .. });
    }
}
