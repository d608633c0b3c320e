//! The old process's side of a hot restart: starts the new binary, sends it the state, pauses the
//! workers, and rolls back on failure. Blocks the control thread until it is done.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{env, io};

use base::descriptors::FdList;
use base::unix_socket::Socket;
use keys::Batch;
use switch::plane::{Plane, monotonic};
use switch::sa::end::SaEnd;
use tokio::sync::mpsc::UnboundedReceiver;

use super::channel::{HandoffChannel, HandoffMessage, write_progress};
use super::{Error, PROTOCOL, Report};
use crate::Daemon;

/// Time allowed for the new process to read its configuration.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for the new process to become ready, with thousands of ports.
const READY_TIMEOUT: Duration = Duration::from_secs(18);
/// Time allowed for the new process to start forwarding once the old workers are paused.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// If the new process exits within this time after the switchover, the old one resumes.
const ROLLBACK_WINDOW: Duration = Duration::from_millis(100);
/// Interval between checks for the exit of the new process.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The argument that tells the new process to take over.
const TAKE_OVER_FLAG: &str = "--take-over";

/// Has another heddle take over, and answers what came of it. Whatever fails before that one forwards, this one goes on
/// as it was; but the [agreements](Daemon::agreements) and the [news of the cluster](Daemon::news_of_cluster) come by new
/// channels then. Changes wait meanwhile, and packets do not.
///
/// # Errors
///
/// [`enum@Error`] says why this one goes on.
pub fn hand_over(
    daemon: &mut Daemon,
    agreements: &mut UnboundedReceiver<Batch>,
    sockets: (BorrowedFd<'_>, Option<&Socket>),
    binary: Option<PathBuf>,
) -> Result<Report, Error> {
    let began = Instant::now();
    let mut successor = NewProcess::start(binary)?;
    let version = successor.greeting()?;
    tracing::info!(version, pid = successor.pid(), "hot restart: handing over to the new process");
    let done = transfer_state(daemon, agreements, sockets, &mut successor);
    match done {
        Ok((anew, pause)) => {
            let pid = successor.release();
            let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
            let (pause_us, took_ms) = (micros(pause), micros(began.elapsed()) / 1000);
            tracing::info!(
                version,
                pid,
                pause_us,
                took_ms,
                "hot restart: the new process has taken over"
            );
            Ok(Report { version, pid, pause_us, took_ms, anew })
        }
        Err(error) => {
            // It has what this one needs now.
            drop(successor);
            if let Err(error) = daemon.stay() {
                tracing::error!(%error, "hot restart rollback failed: restart heddle");
            }
            Err(error)
        }
    }
}

/// Transfers all state to the new process. Returns what it had to reinitialize, and how long
/// forwarding was paused.
fn transfer_state(
    daemon: &mut Daemon,
    agreements: &mut UnboundedReceiver<Batch>,
    (api, docker): (BorrowedFd<'_>, Option<&Socket>),
    successor: &mut NewProcess,
) -> Result<(Vec<String>, Duration), Error> {
    let mut files = FdList::default();
    let (mut estate, ends) = daemon.bequeath(agreements, &mut files)?;
    estate.api = Some(files.add(api.try_clone_to_owned()?));
    if let Some(docker) = docker {
        estate.docker = Some((docker.path().to_owned(), files.add(docker.copy()?)));
    }
    successor.line.set_patience(READY_TIMEOUT)?;
    successor.line.send(&serde_json::to_vec(&estate).map_err(io::Error::from)?, &files)?;
    successor.line.send(&estate.secrets(), &FdList::default())?;
    drop(files);
    let HandoffMessage::Ready { anew } = successor.hear(READY_TIMEOUT)? else {
        return Err(Error::Confused);
    };
    let plane = &daemon.switch().plane;
    let (pause, progress) = plane.urgently(|| switch_over(plane, &ends, successor))??;
    // If it does not hear that, it has ended, or counts from zero.
    let counted = serde_json::to_vec(&daemon.switch().counted()).map_err(io::Error::from)?;
    let _ = successor.line.send(&counted, &FdList::default());
    if let Some(status) = successor.ends_within(ROLLBACK_WINDOW) {
        roll_back(plane, &ends, &progress)?;
        return Err(Error::Ended(status));
    }
    Ok((anew, pause))
}

/// The sequence number state of each security association.
type SaCounters = Vec<Vec<u64>>;

/// Pauses this process's workers and starts those of the new one. Packets wait during this call, so
/// it must be fast.
fn switch_over(
    plane: &Plane,
    ends: &[SaEnd],
    successor: &mut NewProcess,
) -> Result<(Duration, SaCounters), Error> {
    let started = monotonic();
    plane.rest()?;
    let progress: SaCounters = ends.iter().map(SaEnd::give_away).collect();
    match successor.begin(&write_progress(started, &progress)) {
        Ok(pause) => Ok((pause, progress)),
        Err(error) => {
            // Two that seal with one key would repeat nonces.
            successor.end();
            roll_back(plane, ends, &progress)?;
            Err(error)
        }
    }
}

/// Resumes forwarding after the new process has exited.
fn roll_back(plane: &Plane, ends: &[SaEnd], progress: &SaCounters) -> Result<(), Error> {
    ends.iter().zip(progress).for_each(|(end, progress)| end.take_back(progress));
    Ok(plane.resume()?)
}

/// The new process. It is killed on drop, unless it was [released](NewProcess::release).
struct NewProcess {
    child: Child,
    line: HandoffChannel,
}

impl NewProcess {
    /// Starts a program with the arguments of this one.
    fn start(binary: Option<PathBuf>) -> Result<Self, Error> {
        let path = binary.map_or_else(own_binary, Ok)?;
        let (line, other) = UnixStream::pair()?;
        let mut command = Command::new(&path);
        command.args(env::args_os().skip(1).take_while(|argument| argument != TAKE_OVER_FLAG));
        command
            .arg(TAKE_OVER_FLAG)
            .arg(PROTOCOL.to_string())
            .stdin(Stdio::from(OwnedFd::from(other)));
        let child = command.spawn().map_err(|source| Error::Start { path, source })?;
        Ok(Self { child, line: HandoffChannel::new(line) })
    }

    fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until it is there, and answers its version.
    fn greeting(&mut self) -> Result<String, Error> {
        match self.hear(HELLO_TIMEOUT)? {
            // Only what this process has started can it end, if it has to.
            HandoffMessage::Here { pid, .. } if pid != self.pid() => Err(Error::Indirect(pid)),
            HandoffMessage::Here { version, .. } => Ok(version),
            _ => Err(Error::Confused),
        }
    }

    /// What it says next.
    fn hear(&mut self, patience: Duration) -> Result<HandoffMessage, Error> {
        self.line.set_patience(patience)?;
        match self.line.hear() {
            Ok(HandoffMessage::Refuses(why)) => Err(Error::Refused(why)),
            Err(Error::Broken(error)) => Err(self.why(error, patience)),
            heard => heard,
        }
    }

    /// Has it begin, and answers how long nobody has forwarded.
    fn begin(&mut self, progress: &[u8]) -> Result<Duration, Error> {
        self.line.send(progress, &FdList::default())?;
        match self.hear(SWITCHOVER_TIMEOUT)? {
            HandoffMessage::Forwards { pause_ns } => Ok(Duration::from_nanos(pause_ns)),
            _ => Err(Error::Confused),
        }
    }

    /// Why nothing more comes.
    fn why(&mut self, error: io::Error, patience: Duration) -> Error {
        if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) {
            return Error::Silent(patience);
        }
        self.ends_within(HELLO_TIMEOUT).map_or(Error::Broken(error), Error::Ended)
    }

    /// How it has ended, if it does so within a time.
    fn ends_within(&mut self, patience: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + patience;
        while Instant::now() < deadline {
            if let Ok(Some(status)) = self.child.try_wait() {
                return Some(status);
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        None
    }

    /// Ends it, and waits until it has.
    fn end(&mut self) {
        // Both do nothing if it has ended already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Lets it go on by itself. The socket stays open until this process has ended, which the other one waits for.
    fn release(self) -> u32 {
        let pid = self.pid();
        std::mem::forget(self);
        pid
    }
}

impl Drop for NewProcess {
    fn drop(&mut self) {
        self.end();
    }
}

/// The file that this program was started from: if it was replaced, the one that has its name now.
fn own_binary() -> Result<PathBuf, Error> {
    let path = env::current_exe()?;
    let name = path.to_string_lossy();
    Ok(name.strip_suffix(" (deleted)").map(PathBuf::from).unwrap_or(path))
}
