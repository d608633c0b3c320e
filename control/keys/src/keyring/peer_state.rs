//! The key state for one peer: its SAs, the phases of a key exchange, SA rekeying by time, packets
//! and bytes, retry backoff, the fallback to ESP in UDP, and which host starts an exchange.

use std::net::IpAddr;
use std::time::Duration;

use config::Fingerprint;
use pipelines::tables::sa::MAX_RANDOM_IVS;
use serde::{Deserialize, Serialize};

use super::descriptions::Descriptions;
use super::epochs::{OutboundEpoch, SaEpochs};
use super::{Action, ConnectionId, Context, EXCHANGE_TIMEOUT, Event};
use crate::message::{Message, SaParameters};
use crate::path::Addresses;
use crate::secret::{Role, Secret};
use crate::{Command, KeyExchangeError, Links, Path, PathEvent, Peer, Reachability, Status, Usage};

/// The retry delay after the first failed key exchange. It doubles with each further failure, up to
/// [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
/// The longest delay, which bounds how long a returning peer waits for new keys.
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The minimum age at which a packet or byte limit triggers the rekeying of an SA, because only a
/// few generations of old SAs can be kept.
const MIN_REKEY_INTERVAL: Duration = Duration::from_secs(4);
/// The highest packet limit. An SA that is not rekeyed ends at twice its limit.
pub(super) const MAX_PACKETS: u64 = MAX_RANDOM_IVS / 2;
/// If this many packets were sent and none received within [`UDP_FALLBACK_DELAY`], plain ESP is
/// assumed to be blocked.
const UDP_FALLBACK_PACKETS: u64 = 16;
const UDP_FALLBACK_DELAY: Duration = Duration::from_secs(2);
/// The number of consecutive key exchange failures that are not logged. A few are normal when hosts
/// start at different times or connect to each other simultaneously.
const MAX_UNLOGGED_FAILURES: u32 = 3;
/// How long a passive host waits for the exchange that it has asked for. It exceeds
/// [`MIN_REKEY_INTERVAL`], for which the peer may delay it.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the SAs of a peer's previous key outlast the change of its fingerprint. Whoever has
/// stolen that key can announce the new fingerprint too.
pub(super) const PREVIOUS_KEY_GRACE: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct PeerState {
    pub(super) peer: Peer,
    pub(super) reachability: Reachability,
    path: Option<Path>,
    /// Whether the peer has been asked for an exchange since the last one.
    has_asked_peer: bool,
    /// The address that the peer has last connected to, unless it is the underlay's. This host then
    /// connects from there too, until that fails.
    pub(super) local_address: Option<IpAddr>,
    epochs: SaEpochs,
    exchange: Option<Exchange>,
    /// When the next exchange starts, if none is running.
    rekey_at: Duration,
    /// Whether an exchange is due, and waits for room in the [window](super::window).
    is_waiting: bool,
    failures: Failures,
    /// Whether to use ESP in UDP, because plain ESP got no replies.
    needs_udp: bool,
    descriptions: Descriptions,
    /// This host's fingerprint that the peer has last accepted.
    pub(super) accepted: Option<Fingerprint>,
    /// When all SAs end, unless an exchange with the peer's new key has succeeded.
    previous_key_until: Option<Duration>,
}

/// The failed exchanges since the last successful one.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    /// The number of consecutive failures of the same kind, either refusals by the peer or other
    /// errors. Each such series is logged once.
    similar_in_a_row: u32,
    last_error: Option<KeyExchangeError>,
    is_expiry_logged: bool,
}

/// [`PeerState`] as passed on in a hot restart.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Saved {
    epochs: SaEpochs,
    renewal: Duration,
    needs_udp: bool,
    #[serde(default)]
    path: Option<Path>,
    #[serde(default)]
    descriptions: Descriptions,
    #[serde(default)]
    accepted: Option<Fingerprint>,
    #[serde(default)]
    previous_key_until: Option<Duration>,
}

#[derive(Debug)]
struct Exchange {
    conn: ConnectionId,
    phase: Phase,
    /// The parameters of this host's outbound SAs.
    local: SaParameters,
    /// The peer's parameters, once they have arrived.
    remote: Option<SaParameters>,
    /// The address at the connection's other end.
    peer_address: IpAddr,
    expires_at: Duration,
}

/// The phase of a key exchange. It holds the secret until all keys are derived.
#[derive(Debug)]
enum Phase {
    /// Initiator: waiting for the TLS handshake.
    Connecting,
    /// Initiator: waiting for `Accept`.
    Proposed(Secret),
    /// Initiator: waiting for the data plane to install the inbound SAs. It then sends `Installed`.
    Preparing(Secret),
    /// Initiator: waiting for `Installed`.
    Offered(Secret),
    /// Initiator: waiting for the data plane to install the outbound SAs. It then sends `Sending`.
    Switching,
    /// Responder: waiting for `Propose`.
    Authenticated(Secret),
    /// Responder: waiting for `Installed`.
    Accepted(Secret, SaParameters),
    /// Responder: waiting for the data plane to install all SAs. It then sends `Installed`.
    Completing,
    /// Responder: waiting for `Sending`.
    Completed,
}

impl PeerState {
    /// A peer without SAs. The first exchange begins at `start`.
    pub(super) fn new(peer: Peer, start: Duration) -> Self {
        let (epochs, failures) = Default::default();
        Self {
            peer,
            reachability: Reachability::Direct,
            path: None,
            has_asked_peer: false,
            local_address: None,
            epochs,
            exchange: None,
            rekey_at: start,
            is_waiting: false,
            failures,
            needs_udp: false,
            descriptions: Descriptions::default(),
            accepted: None,
            previous_key_until: None,
        }
    }

    pub(super) fn restored(peer: Peer, saved: Saved, cx: &mut Context) -> Self {
        let Saved { epochs, renewal, needs_udp, path, descriptions, accepted, previous_key_until } =
            saved;
        cx.inbound_spis.extend(epochs.all_inbound_spis());
        let local_address = path.and_then(|path| path.local_address);
        Self {
            epochs,
            needs_udp,
            path,
            local_address,
            descriptions,
            accepted,
            previous_key_until,
            ..Self::new(peer, renewal)
        }
    }

    /// Aborts a running exchange and returns the state for a hot restart.
    pub(super) fn save(&mut self, cx: &mut Context) -> Saved {
        self.close_exchange(cx);
        Saved {
            epochs: self.epochs.clone(),
            renewal: self.rekey_at,
            needs_udp: self.needs_udp,
            path: self.path,
            descriptions: self.descriptions.clone(),
            accepted: self.accepted,
            previous_key_until: self.previous_key_until,
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        self.failures.count > 0
    }

    pub(super) fn next_timeout(&self) -> Duration {
        let start = if self.is_waiting { Duration::MAX } else { self.rekey_at };
        let deadline = self.exchange.as_ref().map_or(start, |exchange| exchange.expires_at);
        let expiries = self.epochs.next_timeout().into_iter().chain(self.previous_key_until);
        expiries.fold(deadline, Duration::min)
    }

    /// Whether the peer has said that it replaces its key by the one with this fingerprint.
    pub(super) fn announces(&self, fingerprint: Fingerprint) -> bool {
        fingerprint != self.peer.fingerprint
            && self.descriptions.peer_fingerprint() == Some(fingerprint)
    }

    pub(super) fn change_fingerprint(&mut self, fingerprint: Fingerprint, cx: &mut Context) {
        self.close_exchange(cx);
        self.peer.fingerprint = fingerprint;
        self.previous_key_until.get_or_insert(cx.now + PREVIOUS_KEY_GRACE);
        self.rekey_now(cx);
    }

    /// Whether an exchange is needed to give the peer a current description.
    pub(super) fn has_news(&self, cx: &Context) -> bool {
        !self.has_asked_peer && self.descriptions.is_outdated(self.peer.id, &cx.links)
    }

    /// Schedules an exchange for `start`, or for when the SAs are old enough.
    pub(super) fn rekey_soon(&mut self, start: Duration) {
        let earliest = self.epochs.installed_at().map_or(start, |time| time + MIN_REKEY_INTERVAL);
        self.rekey_at = self.rekey_at.min(start.max(earliest));
    }

    pub(super) fn change_address(&mut self, address: IpAddr, cx: &mut Context) {
        self.peer.address = address;
        self.close_exchange(cx);
    }

    pub(super) fn set_source(&mut self, source: IpAddr) {
        let Some(exchange) = &mut self.exchange else { return };
        exchange.peer_address = source;
        if let Some(Addresses { peer: Some(address), .. }) = &mut exchange.local.addresses {
            *address = source;
        }
    }

    pub(super) fn set_destination(&mut self, destination: IpAddr) {
        if let Some(addresses) = self.exchange.as_mut().and_then(|it| it.local.addresses.as_mut()) {
            addresses.own = destination;
        }
    }

    pub(super) fn request_rekey(&mut self, cx: &mut Context) {
        if !self.is_passive() {
            self.rekey_soon(cx.now);
        }
    }

    /// Moves the next key exchange earlier if the rekeying policy requires that, or to `start` if
    /// the SA parameters have changed. It is never moved before `start`.
    pub(super) fn reschedule(&mut self, start: Duration, parameters_changed: bool, cx: &Context) {
        let installed_at = self.epochs.installed_at().filter(|_| !parameters_changed);
        let deadline = installed_at.map_or(start, |time| start.max(time + cx.policy.time));
        self.rekey_at = self.rekey_at.min(deadline);
    }

    /// Closes the exchange and removes all SAs.
    pub(super) fn remove_all_sas(&mut self, cx: &mut Context) {
        self.close_exchange(cx);
        let removals = self.epochs.expire(Duration::MAX, cx);
        self.queue_commands(removals, None, cx);
        self.set_path(None, cx);
    }

    pub(super) fn handle_event(&mut self, conn: ConnectionId, event: Event, cx: &mut Context) {
        // Events of an expired exchange are ignored: after a system suspend, buffered messages may
        // be days old.
        let is_active =
            |exchange: &mut Exchange| exchange.conn == conn && cx.now < exchange.expires_at;
        if let Event::Accepted(_, secret) = event {
            if self.wins_collision(cx) || self.epochs.is_full() {
                return cx.close(conn);
            }
            self.close_exchange(cx);
            cx.window.on_connected(conn, cx.now);
            self.exchange = Some(self.new_exchange(conn, Phase::Authenticated(secret), cx));
        } else if let Some(exchange) = self.exchange.take_if(is_active) {
            self.advance_exchange(exchange, event, cx);
        }
    }

    /// Handles an event of a running key exchange, which then either moves to its next phase or
    /// ends.
    fn advance_exchange(&mut self, exchange: Exchange, event: Event, cx: &mut Context) {
        use Event::{Applied, Connected, Received};
        use KeyExchangeError::Confused;
        let Exchange { conn, phase, mut local, mut remote, peer_address, expires_at } = exchange;
        if let Received(Message::Propose(params) | Message::Accept { params, .. }) = event {
            remote = Some(params);
        }
        let views = local.addresses.zip(remote.and_then(|params| params.addresses));
        let path = views.map(|(own, peers)| {
            Path::new(own, peers, peer_address, phase.is_responder(), cx.address)
        });
        let has_nat = path.is_some_and(Path::has_nat);
        let describes = local.describes && remote.is_some_and(|params| params.describes);
        let mut send = |message| cx.actions.push_back(Action::Send(conn, message));
        let tx_spi = self.epochs.outbound_spi();
        let installed_msg =
            Message::Installed { spis: self.epochs.inbound_spis(conn), sending: tx_spi };
        let phase = match (phase, event) {
            (_, Connected(secret)) => {
                cx.window.on_connected(conn, cx.now);
                send(Message::Propose(local));
                Phase::Proposed(secret)
            }
            (Phase::Authenticated(secret), Received(Message::Propose(remote))) => {
                send(Message::Accept { params: local, sending: tx_spi });
                self.begin_descriptions(conn, describes, cx);
                local.udp_encap |= remote.udp_encap || has_nat;
                Phase::Accepted(secret, remote)
            }
            (Phase::Proposed(secret), Received(Message::Accept { params, sending })) => {
                self.begin_descriptions(conn, describes, cx);
                self.epochs.retire_old(conn, sending, cx.now);
                local.udp_encap |= params.udp_encap || has_nat;
                let installs =
                    self.epochs.install_inbound(conn, &secret, Role::Responder, params, cx);
                self.queue_commands(installs, Some(conn), cx);
                Phase::Preparing(secret)
            }
            (phase, Received(Message::Describe(theirs))) if describes => {
                self.descriptions
                    .receive(theirs, self.peer.id, &cx.links)
                    .into_iter()
                    .for_each(send);
                phase
            }
            (Phase::Preparing(secret), Applied) => {
                send(installed_msg);
                Phase::Offered(secret)
            }
            (Phase::Accepted(secret, remote), Received(Message::Installed { spis, sending }))
                if local.has_spi_per_worker(&spis) =>
            {
                self.epochs.retire_old(conn, sending, cx.now);
                let mut sas =
                    self.epochs.install_inbound(conn, &secret, Role::Initiator, remote, cx);
                sas.extend(self.epochs.install_outbound(spis, secret, Role::Responder, local, cx));
                self.set_path(path, cx);
                self.complete_exchange(sas, conn, Some(remote), cx);
                Phase::Completing
            }
            (Phase::Completing, Applied) => {
                send(installed_msg);
                Phase::Completed
            }
            (Phase::Offered(secret), Received(Message::Installed { spis, sending }))
                if local.has_spi_per_worker(&spis) =>
            {
                self.epochs.retire_old(conn, sending, cx.now);
                let installs =
                    self.epochs.install_outbound(spis, secret, Role::Initiator, local, cx);
                self.set_path(path, cx);
                self.complete_exchange(installs, conn, remote, cx);
                Phase::Switching
            }
            (phase, Applied) => {
                // `sending` is `None` if the new outbound SAs have already expired.
                if let (Phase::Switching, Some(spi)) = (phase, tx_spi) {
                    send(Message::Sending(spi));
                }
                return cx.close(conn);
            }
            (Phase::Completed, Received(Message::Sending(spi))) => {
                self.epochs.retire_old(conn, Some(spi), cx.now);
                return cx.close(conn);
            }
            (phase, event) => {
                self.exchange =
                    Some(Exchange { conn, phase, local, remote, peer_address, expires_at });
                let failure = if let Event::Closed(failure) = event { failure } else { Confused };
                return self.abort_exchange(failure, cx);
            }
        };
        self.exchange = Some(Exchange { conn, phase, local, remote, peer_address, expires_at });
    }

    fn begin_descriptions(&mut self, conn: ConnectionId, describes: bool, cx: &mut Context) {
        if describes {
            let message = self.descriptions.begin(self.peer.id, &cx.links);
            cx.actions.extend(message.map(|message| Action::Send(conn, message)));
        } else {
            self.descriptions = Descriptions::default();
        }
    }

    fn queue_commands(&self, commands: Vec<Command>, conn: Option<ConnectionId>, cx: &mut Context) {
        if !commands.is_empty() {
            cx.actions.push_back(Action::Apply { peer: self.peer.id, commands, conn });
        }
    }

    pub(super) fn report_usage(&mut self, usage: Usage, cx: &mut Context) {
        let outbound = self.epochs.outbound.as_ref().filter(|sas| sas.spis.contains(&usage.spi));
        let Some(&OutboundEpoch { installed_at, in_udp, .. }) = outbound else { return };
        let policy = cx.policy;
        // Some networks drop plain ESP silently, so a lack of replies triggers the fallback to ESP
        // in UDP.
        let has_no_replies = usage.packets >= UDP_FALLBACK_PACKETS && usage.received == 0;
        let may_fall_back = policy.udp_encap.is_none() && !self.needs_udp && !in_udp;
        if has_no_replies && may_fall_back && installed_at + UDP_FALLBACK_DELAY <= cx.now {
            self.needs_udp = true;
            cx.actions.push_back(Action::LogUdpFallback(self.peer));
            self.rekey_now(cx);
        }
        let has_used_limit_halves = |halves: u64| {
            let threshold = |limit: u64| limit.saturating_mul(halves) / 2;
            usage.packets >= threshold(policy.packets.min(MAX_PACKETS))
                || usage.bytes >= threshold(policy.bytes)
        };
        if self.failures.count == 0 {
            if has_used_limit_halves(2) && !self.has_asked_peer {
                self.rekey_at = self.rekey_at.min(cx.now.max(installed_at + MIN_REKEY_INTERVAL));
            }
        } else if has_used_limit_halves(4) {
            let removals = self.epochs.remove_outbound();
            self.queue_commands(removals, None, cx);
        } else if has_used_limit_halves(3) {
            self.warn_of_expiry(cx);
        }
    }

    fn warn_of_expiry(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.failures.is_expiry_logged, true) {
            cx.actions.push_back(Action::LogExpiry(self.peer));
        }
    }

    pub(super) fn rekey_now(&mut self, cx: &mut Context) {
        self.rekey_at = self.rekey_at.min(cx.now);
    }

    pub(super) fn handle_timeout(&mut self, cx: &mut Context) {
        if self.previous_key_until.take_if(|time| *time <= cx.now).is_some() {
            self.remove_all_sas(cx);
        }
        let removals = self.epochs.expire(cx.now, cx);
        self.queue_commands(removals, None, cx);
        // This check needs no timer of its own, because failed rekeying attempts are retried often
        // enough.
        if self.epochs.installed_at().is_some_and(|time| time + cx.policy.time * 3 / 2 <= cx.now) {
            self.warn_of_expiry(cx);
        }
        match &self.exchange {
            Some(exchange) if exchange.expires_at <= cx.now => {
                self.abort_exchange(KeyExchangeError::Silent, cx)
            }
            None if self.rekey_at <= cx.now && !self.is_waiting => {
                self.is_waiting = true;
                cx.window.waiting.push_back(self.peer.id);
            }
            _ => {}
        }
    }

    /// Starts the exchange that has waited, unless the peer has started one meanwhile.
    pub(super) fn end_wait(&mut self, cx: &mut Context) {
        self.is_waiting = false;
        if self.exchange.is_none() && self.rekey_at <= cx.now {
            self.start_exchange(cx);
        }
    }

    pub(super) fn status(&self, links: &Links, now: Duration) -> Status {
        Status {
            peer: self.peer.id,
            sending: self.epochs.outbound_status(now),
            inbound: self.epochs.all_inbound_spis().count(),
            renewal: self.exchange.is_none().then(|| self.rekey_at.saturating_sub(now)),
            failure: self.failures.last_error.clone(),
            differences: self.descriptions.differences(&self.peer, links),
            accepted: self.accepted,
            announced: self.descriptions.own_fingerprint(),
        }
    }

    fn new_exchange(&self, conn: ConnectionId, phase: Phase, cx: &Context) -> Exchange {
        let policy = cx.policy;
        let mut params = SaParameters::new(policy.cipher, cx.host.workers, 2 * policy.time);
        params.udp_encap = policy.udp_encap.unwrap_or(self.needs_udp);
        params.describes = cx.links.describes(self.peer.id);
        let peer_address = self.peer.address;
        let own = cx.address.map(|address| self.local_address.unwrap_or(address));
        params.addresses = own.and_then(|own| match self.reachability {
            Reachability::AnyAddress => Some(Addresses { own, peer: None, answers_probes: true }),
            // NAT traversal needs UDP.
            Reachability::Unknown if policy.udp_encap != Some(false) => {
                Some(Addresses { own, peer: Some(peer_address), answers_probes: true })
            }
            Reachability::Unknown | Reachability::Direct => None,
        });
        let expires_at = cx.now + EXCHANGE_TIMEOUT;
        Exchange { conn, phase, local: params, remote: None, peer_address, expires_at }
    }

    /// Whether only the peer starts exchanges. Without SAs the peer cannot be asked for one, so its
    /// address is tried, if it has one.
    fn is_passive(&self) -> bool {
        self.peer.address.is_unspecified()
            || self.epochs.outbound.is_some() && self.path.is_some_and(|path| path.is_passive)
    }

    fn ask_peer(&mut self, cx: &mut Context) {
        if self.epochs.outbound.is_none() {
            self.rekey_at = cx.now + MAX_BACKOFF;
            return;
        }
        cx.actions.push_back(Action::Report(self.peer.id, PathEvent::RekeyDue));
        if std::mem::replace(&mut self.has_asked_peer, true) {
            self.back_off(KeyExchangeError::Silent, cx);
        }
        self.rekey_at = cx.now + REQUEST_TIMEOUT;
    }

    fn set_path(&mut self, path: Option<Path>, cx: &mut Context) {
        self.local_address = path.and_then(|path| path.local_address);
        if std::mem::replace(&mut self.path, path).or(path).is_some() {
            cx.actions.push_back(Action::Report(self.peer.id, PathEvent::Negotiated(path)));
        }
    }

    fn start_exchange(&mut self, cx: &mut Context) {
        if cx.address.is_none() {
            self.back_off(KeyExchangeError::Offline, cx);
        } else if self.is_passive() {
            self.ask_peer(cx);
        } else if self.epochs.is_full() {
            self.back_off(KeyExchangeError::Crowded, cx);
        } else {
            let conn = cx.connect(self.peer);
            self.exchange = Some(self.new_exchange(conn, Phase::Connecting, cx));
        }
    }

    /// Whether the local key exchange wins against one that the peer has started at the same time.
    /// It wins only if it has the lower fingerprint and is already connected, because only then
    /// does the peer see both and decide alike.
    fn wins_collision(&self, cx: &Context) -> bool {
        let phase = self.exchange.as_ref().map(|exchange| &exchange.phase);
        let is_connected =
            phase.is_some_and(|phase| !phase.is_responder() && !matches!(phase, Phase::Connecting));
        is_connected && self.accepted.unwrap_or(cx.host.fingerprint).0 < self.peer.fingerprint.0
    }

    /// Installs the new outbound SAs and schedules the next rekeying.
    fn complete_exchange(
        &mut self,
        commands: Vec<Command>,
        conn: ConnectionId,
        remote: Option<SaParameters>,
        cx: &mut Context,
    ) {
        self.queue_commands(commands, Some(conn), cx);
        if std::mem::take(&mut self.failures).count > MAX_UNLOGGED_FAILURES {
            cx.actions.push_back(Action::LogRecovery(self.peer));
        }
        self.has_asked_peer = false;
        self.previous_key_until = None;
        let time = cx.policy.time;
        let delay = match self.path.zip(remote) {
            Some((path, _)) if path.is_passive => time + time / 4,
            // The peer may be passive, so its rekeying interval applies too.
            Some((path, remote)) if path.is_behind_nat => {
                cx.jitter(time.min(remote.lifetime() / 2).max(INITIAL_BACKOFF), 0.1)
            }
            _ => cx.jitter(time, 0.1),
        };
        self.rekey_at = cx.now + delay;
        if self.has_news(cx) {
            self.rekey_soon(cx.now);
        }
    }

    /// Closes the running exchange, complete or not, and returns its phase.
    fn close_exchange(&mut self, cx: &mut Context) -> Option<Phase> {
        let Exchange { conn, phase, .. } = self.exchange.take()?;
        cx.close(conn);
        if matches!(phase, Phase::Preparing(_) | Phase::Completing) {
            let removals = self.epochs.discard_inbound(conn, cx);
            self.queue_commands(removals, None, cx);
        }
        Some(phase)
    }

    /// Aborts the exchange. The initiator retries, unless it already sends with the new SAs.
    fn abort_exchange(&mut self, failure: KeyExchangeError, cx: &mut Context) {
        match self.close_exchange(cx) {
            None | Some(Phase::Switching) => {}
            Some(phase) if phase.is_responder() => {
                let earliest_retry = cx.now + cx.jitter(INITIAL_BACKOFF, 0.5);
                self.rekey_at = self.rekey_at.max(earliest_retry);
            }
            Some(_) => {
                self.local_address = None;
                self.back_off(failure, cx);
            }
        }
    }

    fn back_off(&mut self, failure: KeyExchangeError, cx: &mut Context) {
        let Failures { count, similar_in_a_row, last_error, .. } = &mut self.failures;
        // A peer with two keys presents the other next, unless a neighbour behind this host's NAT
        // refuses that first.
        let retries_soon =
            matches!(failure, KeyExchangeError::Stranger(_)) && count.is_multiple_of(2);
        let backoff = INITIAL_BACKOFF * if retries_soon { 1 } else { 1 << (*count).min(16) };
        self.rekey_at = cx.now + cx.jitter(backoff.min(MAX_BACKOFF), 0.5);
        *count = count.saturating_add(1);
        let is_refusal = |failure: &KeyExchangeError| *failure == KeyExchangeError::Refused;
        let is_same_kind = last_error.as_ref().map(is_refusal) == Some(is_refusal(&failure));
        *similar_in_a_row = if is_same_kind { similar_in_a_row.saturating_add(1) } else { 1 };
        if *similar_in_a_row == MAX_UNLOGGED_FAILURES + 1 {
            cx.actions.push_back(Action::LogFailure(self.peer, failure.clone()));
        }
        *last_error = Some(failure);
    }
}

impl Phase {
    fn is_responder(&self) -> bool {
        use Phase::{Accepted, Authenticated, Completed, Completing};
        matches!(self, Authenticated(_) | Accepted(..) | Completing | Completed)
    }
}
