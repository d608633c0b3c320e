//! The new process's side of a hot restart (`--take-over`): receives the state on standard input,
//! starts forwarding, and waits for the old process to exit.

use std::fmt::Display;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::state::version::outdated_members;
use switch::Switch;
use switch::plane::{ProxyHandoff, monotonic};
use switch::sa::end::SaEnd;

use super::channel::{HandoffChannel, HandoffMessage, decode_sa_counters};
use super::{Error, HandoffState, PROTOCOL, STATE_FORMAT};
use crate::Daemon;

/// How long to wait for a message from the old process, which may be busy.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the old process to exit. If it takes longer, acquiring its resources is
/// retried later.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The connection to the old process, which started this one.
#[derive(Debug)]
pub struct OldProcess(HandoffChannel);

/// The daemon after a completed hot restart, with the listening sockets that it inherited.
pub struct TakenOver {
    /// The daemon, which is already forwarding.
    pub daemon: Daemon,
    /// The API's listening socket, which may have queued connections.
    pub api: Option<OwnedFd>,
    /// The path and listening socket of the Docker plugin.
    pub docker: Option<(PathBuf, OwnedFd)>,
}

impl OldProcess {
    /// Connects to the old process on standard input. `protocol` is that process's version.
    /// It fails with [`Error::Alone`] without an old process, and [`Error::Protocol`] on a
    /// mismatch.
    pub fn connect(protocol: u32) -> Result<Self, Error> {
        let stream = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        stream.peer_addr().map_err(|_| Error::Alone)?;
        let mut old_process = Self(HandoffChannel(stream));
        old_process.0.set_timeout(HANDOFF_TIMEOUT)?;
        if protocol != PROTOCOL {
            let error = Error::Protocol(protocol);
            old_process.refuse(&error);
            return Err(error);
        }
        Ok(old_process)
    }

    /// Takes over from the old process, and returns after it has exited.
    /// After an error the old process keeps running, and this one must exit.
    pub fn take_over(&mut self, path: &Path) -> Result<TakenOver, Error> {
        // Validate the configuration before the old process releases anything. Unlike a start, an
        // upgrade refuses flaws, since the old process can go on.
        let file = config::Configuration::load(path).map_err(crate::Error::from)?;
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let pid = std::process::id();
        self.0.send_message(&HandoffMessage::Hello {
            version,
            pid,
            adopts_flows: true,
            state_format: STATE_FORMAT,
        })?;
        let (text, mut files) = self.0.receive()?;
        let mut state: HandoffState = serde_json::from_slice(&text).map_err(|_| Error::Confused)?;
        let (secrets, _) = self.0.receive()?;
        state.set_key_material(&secrets);
        drop(secrets);
        check_versions(&state)?;
        let is_from_0_6 = !state.has_one_set_of_defaults;
        let gateways = Vec::from_iter(file.lan_gateways_of_0_6());
        if is_from_0_6 && !gateways.is_empty() {
            return Err(Error::UnnamedGateways(gateways.join(" and ")));
        }
        let api_socket = state.api.and_then(|api| files.take(api));
        let docker = state.docker.take();
        let docker = docker.and_then(|(path, docker)| Some((path, files.take(docker)?)));
        let (mut daemon, sa_ends) = Daemon::start_from_handoff(path, state, &mut files)?;
        if let Some(reason) = daemon.switch().plane.conntrack_takeover_error() {
            self.refuse(&reason);
            return Err(Error::Refused(reason.to_owned()));
        }
        let mut reinit_notes = daemon.switch().plane.reset_warnings();
        reinit_notes.extend(daemon.invalid_objects().iter().map(ToString::to_string));
        if is_from_0_6 {
            reinit_notes.extend(crate::stored::admits_more_than_0_6(&file, daemon.local.model()));
        }
        for message in &reinit_notes {
            tracing::warn!("{message}");
        }
        let switch = daemon.switch();
        let downtime =
            switch.plane.urgently(|| self.start_forwarding(switch, &sa_ends, reinit_notes))??;
        tracing::info!(pause = ?downtime, "hot restart: taken over from the old process");
        self.finish_takeover(&mut daemon);
        Ok(TakenOver { daemon, api: api_socket, docker })
    }

    /// Starts the workers as soon as the old ones have paused. Returns the length of the pause.
    fn start_forwarding(
        &mut self,
        switch: &Switch,
        sa_ends: &[Option<SaEnd>],
        reinitialized: Vec<String>,
    ) -> Result<Duration, Error> {
        self.0.send_message(&HandoffMessage::Ready { reinitialized })?;
        let (sa_counters, _) = self.0.receive()?;
        let (started, sa_counters) = decode_sa_counters(&sa_counters).ok_or(Error::Confused)?;
        for (end, sa_counters) in sa_ends.iter().zip(&sa_counters) {
            if let Some(end) = end {
                end.take_over(sa_counters);
            }
        }
        switch.plane.resume()?;
        let downtime = monotonic().saturating_sub(started);
        let pause_ns = u64::try_from(downtime.as_nanos()).unwrap_or(u64::MAX);
        // A send error is ignored: if this message is lost, the old process has either exited or
        // will kill this one.
        let _ = self.0.send_message(&HandoffMessage::Forwarding { pause_ns });
        Ok(downtime)
    }

    /// Tells the old process, if it is still connected, why this process cannot take over.
    pub fn refuse(&mut self, reason: &dyn Display) {
        let reason = reason.to_string();
        let reason = reason.strip_prefix("error: ").unwrap_or(&reason);
        let _ = self.0.send_message(&HandoffMessage::Refused(reason.to_owned()));
    }

    /// Waits for the old process to exit, then acquires its exclusive resources.
    fn finish_takeover(&mut self, daemon: &mut Daemon) {
        let _ = self.0.set_timeout(EXIT_TIMEOUT);
        let counters_json = self.0.receive().ok();
        if let Some(counters) =
            counters_json.and_then(|(text, _)| serde_json::from_slice(&text).ok())
        {
            daemon.switch_mut().import_counters(&counters);
        }
        let commit = self.0.receive().ok();
        let has_commit = commit.is_some();
        if let Some((text, mut files)) = commit {
            // The message of version 0.6.0 is empty.
            let proxy: ProxyHandoff = serde_json::from_slice(&text).unwrap_or_default();
            proxy.import(&mut daemon.switch_mut().ports, &mut files);
        }
        daemon.cluster().start_gossip();
        if has_commit {
            if let Err(error) = daemon.switch_mut().adopt_flows() {
                tracing::error!(%error, "cannot adopt the offloaded flows");
            }
            let _ = self.0.send_message(&HandoffMessage::FlowsAdopted);
        }
        if !self.0.wait_for_exit() {
            tracing::warn!("the old process did not exit within {EXIT_TIMEOUT:?}: killing it");
            self.0.kill_peer();
        }
        if let Err(error) = daemon.complete_hot_restart() {
            tracing::error!(%error, "cannot complete the cleanup after the hot restart");
        }
    }
}

/// Fails if the old process, or a member of its cluster, is too old to run beside this one.
fn check_versions(state: &HandoffState) -> Result<(), Error> {
    if !state.sends_commit || !state.keeps_gossip {
        return Err(Error::TooOld);
    }
    let outdated = state.view.iter().flat_map(|view| outdated_members(&view.members));
    match Vec::from_iter(outdated).join(", ") {
        names if names.is_empty() => Ok(()),
        names => Err(Error::OutdatedMembers(names)),
    }
}
