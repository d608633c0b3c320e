//! The new process's side of a hot restart (`--take-over`): receives the state on standard input,
//! starts forwarding, and waits for the old process to exit.

use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::Config;
use switch::plane::{Plane, monotonic};
use switch::sa::end::SaEnd;

use super::channel::{HandoffChannel, HandoffMessage, read_progress};
use super::{Error, HandoffState, PROTOCOL};
use crate::Daemon;

/// How long to wait for a message from the old process, which may be busy.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the old process to exit. Resources that it still holds are retried later.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to the old process, which started this one.
#[derive(Debug)]
pub struct OldProcess(HandoffChannel);

/// The daemon after a completed hot restart, with the listening sockets that it inherited.
pub struct TakenOver {
    /// It forwards already.
    pub daemon: Daemon,
    /// Clients may be waiting there.
    pub api: Option<OwnedFd>,
    /// The socket of Docker Engine, and the path that is removed with it.
    pub docker: Option<(PathBuf, OwnedFd)>,
}

impl OldProcess {
    /// The one at the other end of the standard input, which speaks this version of the protocol.
    ///
    /// # Errors
    ///
    /// [`Error::Alone`] if nobody is there, [`Error::Protocol`] if he speaks another one.
    pub fn meet(protocol: u32) -> Result<Self, Error> {
        let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        stream.peer_addr().map_err(|_| Error::Alone)?;
        let mut this = Self(HandoffChannel::new(stream));
        this.0.set_patience(HANDOFF_TIMEOUT)?;
        if protocol != PROTOCOL {
            let error = Error::Protocol(protocol);
            this.refuse(&error);
            return Err(error);
        }
        Ok(this)
    }

    /// Takes over from it, and returns once it has ended.
    ///
    /// # Errors
    ///
    /// [`enum@Error`]; then it goes on, and this process has to end.
    pub fn succeed(&mut self, path: &Path) -> Result<TakenOver, Error> {
        // Before it does anything for this one.
        Config::load(path).map_err(crate::Error::from)?;
        let (version, pid) = (env!("CARGO_PKG_VERSION").to_owned(), std::process::id());
        self.0.say(&HandoffMessage::Here { version, pid })?;
        let (text, mut files) = self.0.receive()?;
        let mut estate: HandoffState =
            serde_json::from_slice(&text).map_err(|_| Error::Confused)?;
        let (secrets, _) = self.0.receive()?;
        estate.unlock(&secrets);
        drop(secrets);
        let api = estate.api.and_then(|api| files.take(api));
        let docker = estate.docker.take();
        let docker = docker.and_then(|(path, docker)| Some((path, files.take(docker)?)));
        let (mut daemon, ends) = Daemon::succeed(path, estate, &mut files)?;
        let anew = daemon.switch().plane.anew();
        for sentence in &anew {
            tracing::warn!("{sentence}");
        }
        let plane = &daemon.switch().plane;
        let pause = plane.urgently(|| self.begin(plane, &ends, anew))??;
        tracing::info!(?pause, "hot restart: taken over from the old process");
        self.settle_in(&mut daemon);
        Ok(TakenOver { daemon, api, docker })
    }

    /// Has the workers go on as soon as those of the other one rest. Answers how long packets have waited.
    fn begin(
        &mut self,
        plane: &Plane,
        ends: &[Option<SaEnd>],
        anew: Vec<String>,
    ) -> Result<Duration, Error> {
        self.0.say(&HandoffMessage::Ready { anew })?;
        let (progress, _) = self.0.receive()?;
        let (started, progress) = read_progress(&progress).ok_or(Error::Confused)?;
        for (end, progress) in ends.iter().zip(&progress) {
            end.iter().for_each(|end| end.take_over(progress));
        }
        plane.resume()?;
        let pause = monotonic().saturating_sub(started);
        let pause_ns = u64::try_from(pause.as_nanos()).unwrap_or(u64::MAX);
        // From here on there is no way back: if it does not hear this, it has ended, or ends this one.
        let _ = self.0.say(&HandoffMessage::Forwards { pause_ns });
        Ok(pause)
    }

    /// Says why this one does not take over, if anybody listens.
    pub fn refuse(&mut self, why: &dyn Display) {
        let why = why.to_string();
        let why = why.strip_prefix("error: ").unwrap_or(&why);
        let _ = self.0.say(&HandoffMessage::Refuses(why.to_owned()));
    }

    /// Takes up what the other one had for itself until it has ended.
    fn settle_in(&mut self, daemon: &mut Daemon) {
        let _ = self.0.set_patience(EXIT_TIMEOUT);
        let counted = self.0.receive().ok();
        if let Some(counted) = counted.and_then(|(text, _)| serde_json::from_slice(&text).ok()) {
            daemon.switch_mut().count_on(&counted);
        }
        if !self.0.wait_for_end() {
            tracing::warn!("the old process did not exit within {EXIT_TIMEOUT:?}: killing it");
            self.0.end_other();
        }
        if let Err(error) = daemon.settle_in() {
            tracing::error!(%error, "cannot complete the cleanup after the hot restart");
        }
    }
}
