//! The old process's side of a hot restart: starts the new binary, sends it the state, pauses the
//! workers, and rolls back on failure. Blocks the control thread until it is done.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::{Duration, Instant};
use std::{env, io};

use base::descriptors::FdList;
use base::unix_socket::Socket;
use keys::Batch;
use switch::plane::{Plane, Ports, ProxyHandoff, monotonic};
use switch::sa::end::SaEnd;
use tokio::sync::mpsc::UnboundedReceiver;

use super::channel::{HandoffChannel, HandoffMessage, encode_sa_counters};
use super::{Error, INIT_PROCESS_REFUSAL, PROTOCOL, Report, STATE_FORMAT};
use crate::Daemon;

/// Time allowed for the new process to read its configuration.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the new process to become ready, with thousands of ports.
const READY_TIMEOUT: Duration = Duration::from_secs(18);
/// Time allowed for the new process to start forwarding once the old workers are paused.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// If the new process exits within this time after the switchover, the old one resumes.
const ROLLBACK_WINDOW: Duration = Duration::from_millis(100);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
const TAKE_OVER_FLAG: &str = "--take-over";

/// Hands over to a new process. Meanwhile packets are forwarded, but API changes wait. After a
/// failure this process keeps running, and the caller must fetch new channels from
/// [`Daemon::take_sa_receiver`] and [`Daemon::take_cluster_events`].
pub fn hand_over(
    daemon: &mut Daemon,
    sa_batches: &mut UnboundedReceiver<Batch>,
    sockets: (BorrowedFd<'_>, Option<&Socket>),
    binary: Option<PathBuf>,
) -> Result<Report, Error> {
    let started = Instant::now();
    daemon.refuse_disconnecting_edit()?;
    let mut new_process = NewProcess::start(binary)?;
    let version = new_process.receive_hello()?;
    let pid = new_process.child.id();
    tracing::info!(version, pid, "hot restart: handing over to the new process");
    let result = transfer_state(daemon, sa_batches, sockets, &mut new_process);
    let (reinitialized, pause) = match result {
        Ok(outcome) => outcome,
        Err(error) => {
            // Kill the new process first: it holds the exclusive resources.
            drop(new_process);
            if let Err(error) = daemon.abort_hot_restart() {
                tracing::error!(%error, "hot restart rollback failed: restart heddle");
            }
            return Err(error);
        }
    };
    daemon.has_handed_over = true;
    daemon.cluster.state.thread.end();
    new_process.commit(&daemon.switch().ports);
    let to_micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    let pause_us = to_micros(pause);
    let took_ms = to_micros(started.elapsed()) / 1000;
    tracing::info!(version, pid, pause_us, took_ms, "hot restart: the new process has taken over");
    Ok(Report { version, pid, pause_us, took_ms, anew: reinitialized })
}

/// Transfers all state to the new process. Returns its warnings about reinitialized state, and how
/// long forwarding was paused.
fn transfer_state(
    daemon: &mut Daemon,
    sa_batches: &mut UnboundedReceiver<Batch>,
    (api, docker): (BorrowedFd<'_>, Option<&Socket>),
    new_process: &mut NewProcess,
) -> Result<(Vec<String>, Duration), Error> {
    let mut files = FdList::default();
    let (mut state, sa_ends) = daemon.export_handoff(sa_batches, &mut files)?;
    state.api = Some(files.add(api.try_clone_to_owned()?));
    if let Some(docker) = docker {
        state.docker = Some((docker.path().to_owned(), files.add(docker.copy()?)));
    }
    new_process.channel.set_timeout(READY_TIMEOUT)?;
    new_process.send(&serde_json::to_vec(&state).map_err(io::Error::from)?, &files)?;
    new_process.send(&state.key_material(), &FdList::default())?;
    drop(files);
    let message = new_process.receive_message(READY_TIMEOUT)?;
    let HandoffMessage::Ready { reinitialized } = message else { return Err(Error::Confused) };
    let plane = &daemon.switch().plane;
    let (pause, sa_counters) = plane.urgently(|| switch_over(plane, &sa_ends, new_process))??;
    // A send error is ignored: either the new process has exited, or its port counters start from
    // zero.
    let port_counters =
        serde_json::to_vec(&daemon.switch().export_counters()).map_err(io::Error::from)?;
    let _ = new_process.channel.send_bytes(&port_counters);
    if let Some(status) = new_process.wait_for_exit(ROLLBACK_WINDOW) {
        roll_back(plane, &sa_ends, &sa_counters)?;
        return Err(Error::Ended(status));
    }
    Ok((reinitialized, pause))
}

/// The sequence number state of each security association.
type SaCounters = Vec<Vec<u64>>;

/// Pauses this process's workers and starts those of the new one. Packets wait during this call, so
/// it must be fast.
fn switch_over(
    plane: &Plane,
    sa_ends: &[SaEnd],
    new_process: &mut NewProcess,
) -> Result<(Duration, SaCounters), Error> {
    let started = monotonic();
    plane.pause()?;
    let sa_counters: SaCounters = sa_ends.iter().map(SaEnd::export_and_disable).collect();
    match new_process.start_forwarding(&encode_sa_counters(started, &sa_counters)) {
        Ok(pause) => Ok((pause, sa_counters)),
        Err(error) => {
            // The new process is killed before this one resumes, because two processes that encrypt
            // with the same key would repeat nonces.
            new_process.kill();
            roll_back(plane, sa_ends, &sa_counters)?;
            Err(error)
        }
    }
}

/// Resumes forwarding after the new process has exited.
fn roll_back(plane: &Plane, sa_ends: &[SaEnd], sa_counters: &SaCounters) -> Result<(), Error> {
    for (end, sa_counters) in sa_ends.iter().zip(sa_counters) {
        end.resume(sa_counters);
    }
    Ok(plane.resume()?)
}

/// The new process. It is killed on drop, unless the upgrade was [committed](NewProcess::commit).
struct NewProcess {
    path: PathBuf,
    child: Child,
    channel: HandoffChannel,
}

impl NewProcess {
    /// Starts an executable with this process's arguments.
    fn start(binary: Option<PathBuf>) -> Result<Self, Error> {
        let path = binary.map_or_else(current_binary, Ok)?;
        if std::process::id() == 1 {
            return Err(Error::Start { path, source: io::Error::other(INIT_PROCESS_REFUSAL) });
        }
        let (channel, child_end) = UnixStream::pair()?;
        let mut command = Command::new(&path);
        command.args(env::args_os().skip(1).take_while(|argument| argument != TAKE_OVER_FLAG));
        command.args([TAKE_OVER_FLAG, &PROTOCOL.to_string()]).stdin(OwnedFd::from(child_end));
        let child =
            command.spawn().map_err(|source| Error::Start { path: path.clone(), source })?;
        Ok(Self { path, child, channel: HandoffChannel(channel) })
    }

    /// Waits for the first message, and returns the new process's version. It fails if that process
    /// could not take over this one's state.
    fn receive_hello(&mut self) -> Result<String, Error> {
        let hello = self.receive_message(HELLO_TIMEOUT)?;
        let HandoffMessage::Hello { version, pid, state_format, .. } = hello else {
            return Err(Error::Confused);
        };
        // The sender must be this process's direct child, because a rollback can kill no other
        // process.
        if pid != self.child.id() {
            return Err(Error::Indirect(pid));
        }
        if state_format < STATE_FORMAT {
            let reason = format!(
                "version {} cannot take over the state of version {}: to downgrade, stop heddle and \
                 start that version",
                version.escape_debug(),
                env!("CARGO_PKG_VERSION")
            );
            return Err(Error::Start { path: self.path.clone(), source: io::Error::other(reason) });
        }
        Ok(version)
    }

    /// Sends within [`READY_TIMEOUT`], which must be the channel's timeout.
    fn send(&mut self, bytes: &[u8], files: &FdList) -> Result<(), Error> {
        self.channel.send(bytes, files).map_err(|error| self.classify_error(error, READY_TIMEOUT))
    }

    fn receive_message(&mut self, timeout: Duration) -> Result<HandoffMessage, Error> {
        self.channel.set_timeout(timeout)?;
        match self.channel.receive_message() {
            Ok(HandoffMessage::Refused(reason)) => Err(Error::Refused(reason)),
            Err(Error::Broken(error)) => Err(self.classify_error(error, timeout)),
            result => result,
        }
    }

    /// Tells the new process to start forwarding. Returns the length of the pause.
    fn start_forwarding(&mut self, sa_counters: &[u8]) -> Result<Duration, Error> {
        self.send(sa_counters, &FdList::default())?;
        match self.receive_message(SWITCHOVER_TIMEOUT)? {
            HandoffMessage::Forwarding { pause_ns } => Ok(Duration::from_nanos(pause_ns)),
            _ => Err(Error::Confused),
        }
    }

    /// Classifies a socket error as a timeout, an exit of the new process, or a broken channel.
    fn classify_error(&mut self, error: io::Error, timeout: Duration) -> Error {
        if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) {
            return Error::Silent(timeout);
        }
        self.wait_for_exit(HELLO_TIMEOUT).map_or(Error::Broken(error), Error::Ended)
    }

    /// The exit status, if the process exits within `timeout`.
    fn wait_for_exit(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        None
    }

    /// Kills the process and reaps it.
    fn kill(&mut self) {
        // Both calls do nothing if it has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Commits the upgrade, and waits until the new process has revalidated the offloaded flows;
    /// until then, a newly encrypted network could still send cleartext. The socket stays open,
    /// because the new process detects this process's exit by its closing. The message carries the
    /// proxy's connections.
    fn commit(mut self, ports: &Ports) {
        let mut files = FdList::default();
        let proxy = serde_json::to_vec(&ProxyHandoff::export(ports, &mut files));
        // A send error is ignored here, because receiving the reply then fails too.
        let _ = self.channel.send(&proxy.unwrap_or_default(), &files);
        drop(files);
        if let Err(error) = self.receive_message(READY_TIMEOUT) {
            tracing::warn!(%error, "hot restart: the new process has not confirmed its flows");
        }
        std::mem::forget(self);
    }
}

impl Drop for NewProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The path that this process was started from, even if the file has been replaced.
fn current_binary() -> Result<PathBuf, Error> {
    let path = env::current_exe()?;
    let name = path.to_string_lossy();
    Ok(name.strip_suffix(" (deleted)").map(PathBuf::from).unwrap_or(path))
}
