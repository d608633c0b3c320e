//! The key exchange state machine for all peers, without I/O. It schedules SA rekeying and
//! allocates SPIs. The key exchange thread drives it.

mod descriptions;
mod epochs;
mod peer_state;
mod window;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use config::{FIRST_FOREIGN_SPI, Fingerprint, KeyPolicy};
use dataplane::ids::Spi;
use serde::{Deserialize, Serialize};

use super::message::Message;
use super::secret::Secret;
use super::{
    Command, KeyExchangeError, KeyingConfig, Links, PathEvent, Peer, PeerId, Reachability, Status,
    Usage,
};
use peer_state::PeerState;

/// The timeout of a key exchange, from its first packet.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The spacing of handshakes when many peers are added at once. Each handshake costs about a
/// millisecond of CPU time.
const HANDSHAKE_SPACING: Duration = Duration::from_millis(2);

#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub(crate) struct ConnectionId(u64);

/// The key exchange state that passes to the new process in a hot restart. It has no secrets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Saved {
    last: ConnectionId,
    #[serde(rename = "relations")]
    peers: Vec<(Fingerprint, peer_state::Saved)>,
}

/// What the key exchange thread reports about a connection.
#[derive(Debug)]
pub(crate) enum Event {
    /// The handshake of an incoming connection has completed, with this pinned certificate.
    Accepted(Fingerprint, Secret),
    Connected(Secret),
    Received(Message),
    /// The connection was lost or could not be established.
    Closed(KeyExchangeError),
    /// All data plane workers have applied the commands of this connection's [`Action::Apply`].
    Applied,
}

/// An action for the key exchange thread. Actions are executed in order.
#[derive(Debug)]
pub(crate) enum Action {
    /// Connect to a peer, and report [success](Event::Connected) or [failure](Event::Closed).
    Connect(ConnectionId, Peer),
    Send(ConnectionId, Message),
    /// Flush and close a connection, and ignore further messages on it.
    Close(ConnectionId),
    /// Pass SA commands to the data plane. If `conn` is set, report [`Event::Applied`] for it once
    /// they are in effect.
    Apply {
        peer: PeerId,
        commands: Vec<Command>,
        conn: Option<ConnectionId>,
    },
    /// Pass an event to the control thread, in order with the SA commands.
    Report(PeerId, PathEvent),
    /// Log that several key exchanges in a row have failed.
    LogFailure(Peer, KeyExchangeError),
    /// Log that the SAs have reached three quarters of their time, packet or byte limit.
    LogExpiry(Peer),
    LogUdpFallback(Peer),
    LogRecovery(Peer),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    pub(crate) fingerprint: Fingerprint,
    /// The number of data plane workers, from 1 to 255.
    pub(crate) workers: u8,
}

/// A source of unpredictable numbers.
pub(crate) type Random = Box<dyn FnMut() -> u32 + Send>;

/// The keys of one host with all of its peers.
///
/// `now` is a monotonic time that includes suspend, with the same origin in all calls.
pub(crate) struct Keyring {
    peers: BTreeMap<PeerId, PeerState>,
    by_fingerprint: HashMap<Fingerprint, PeerId>,
    timers: BTreeSet<(Duration, PeerId)>,
    /// The earliest time at which the first key exchange with another new peer may start, which
    /// paces the handshakes.
    next_handshake_time: Duration,
    /// State from the previous process, for peers that have not been configured yet.
    saved_peers: HashMap<Fingerprint, peer_state::Saved>,
    cx: Context,
}

/// The part of the keyring's state that is shared by all peers, and passed to each peer's state
/// machine.
struct Context {
    /// The time at which the event being handled occurred.
    now: Duration,
    host: Host,
    policy: KeyPolicy,
    links: Links,
    /// The SPIs of all negotiated inbound SAs.
    inbound_spis: HashSet<Spi>,
    /// The SPIs of other inbound SAs, such as static ones.
    reserved_spis: HashSet<Spi>,
    address: Option<IpAddr>,
    last_conn_id: u64,
    connections: HashMap<ConnectionId, PeerId>,
    window: window::Window,
    random: Random,
    actions: VecDeque<Action>,
}

impl Keyring {
    pub(crate) fn new(host: Host, random: Random) -> Self {
        let cx = Context {
            now: Duration::ZERO,
            host,
            policy: KeyPolicy::default(),
            links: Links::default(),
            inbound_spis: HashSet::new(),
            reserved_spis: HashSet::new(),
            address: None,
            last_conn_id: 0,
            connections: HashMap::new(),
            window: window::Window::new(),
            random,
            actions: VecDeque::new(),
        };
        let (peers, by_fingerprint, timers, saved_peers) = Default::default();
        Self { peers, by_fingerprint, timers, next_handshake_time: Duration::ZERO, saved_peers, cx }
    }

    /// Restores the state from before a hot restart. A peer's SAs are adopted when that peer is
    /// configured.
    pub(crate) fn restore(&mut self, saved: Saved) {
        self.cx.last_conn_id = saved.last.0;
        self.saved_peers = saved.peers.into_iter().collect();
    }

    /// Aborts running exchanges and returns the state for a hot restart. The caller must execute
    /// the remaining actions.
    pub(crate) fn save(&mut self, now: Duration) -> Saved {
        let mut peers = Vec::new();
        for id in self.matching_peers(|_| true) {
            self.update_peer(id, now, |state, cx| {
                peers.push((state.peer.fingerprint, state.save(cx)))
            });
        }
        Saved { last: ConnectionId(self.cx.last_conn_id), peers }
    }

    pub(crate) fn configure(&mut self, spec: impl Into<KeyingConfig>, now: Duration) {
        let spec = spec.into();
        self.cx.reserved_spis = spec.taken.iter().copied().collect();
        let had_address = std::mem::replace(&mut self.cx.address, spec.address).is_some();
        let old_policy = std::mem::replace(&mut self.cx.policy, spec.policy);
        let policy = spec.policy;
        let parameters_changed =
            (old_policy.cipher, old_policy.udp_encap) != (policy.cipher, policy.udp_encap);
        self.cx.links = spec.links;
        for (peer, _) in &spec.peers {
            self.follow_announced_key(peer, now);
        }
        let desired_peers: BTreeMap<PeerId, &Peer> =
            spec.peers.iter().map(|(p, _)| (p.id, p)).collect();
        let is_retained = |state: &PeerState| {
            let peer = desired_peers.get(&state.peer.id);
            peer.is_some_and(|peer| peer.fingerprint == state.peer.fingerprint)
        };
        for id in self.matching_peers(|state| !is_retained(state)) {
            self.remove_peer(id, now);
        }
        let needs_reschedule = old_policy != policy || had_address != spec.address.is_some();
        for &(peer @ Peer { id, .. }, reachability) in &spec.peers {
            let Some(state) = self.peers.get_mut(&id) else {
                self.add_peer(peer, reachability, now);
                continue;
            };
            state.reachability = reachability;
            let has_moved = state.peer.address != peer.address;
            if has_moved {
                self.update_peer(id, now, |state, cx| state.change_address(peer.address, cx));
            }
            if has_moved || needs_reschedule {
                self.reschedule(id, parameters_changed, now);
            }
        }
        for id in self.matching_peers(|state| state.has_news(&self.cx)) {
            let start_at = self.reserve_handshake_time(now);
            self.update_peer(id, now, |state, _| state.rekey_soon(start_at));
        }
    }

    /// Records the fingerprint of this host that a peer has accepted on a connection. Call it
    /// before the `event` that shows this is handled.
    pub(crate) fn set_accepted(&mut self, conn: ConnectionId, event: &Event, own: Fingerprint) {
        let id = match event {
            Event::Accepted(from, _) => self.by_fingerprint.get(from),
            _ => self.cx.connections.get(&conn),
        };
        if let Some(state) = id.and_then(|id| self.peers.get_mut(id)) {
            state.accepted = Some(own);
        }
    }

    /// Keeps the SAs of a peer whose new fingerprint is the one that it has announced.
    fn follow_announced_key(&mut self, peer: &Peer, now: Duration) {
        let state = self.peers.get(&peer.id).filter(|it| it.announces(peer.fingerprint));
        let Some(old) = state.map(|state| state.peer.fingerprint) else { return };
        if self.by_fingerprint.get(&old) == Some(&peer.id) {
            self.by_fingerprint.remove(&old);
        }
        self.by_fingerprint.insert(peer.fingerprint, peer.id);
        self.update_peer(peer.id, now, |state, cx| state.change_fingerprint(peer.fingerprint, cx));
    }

    pub(crate) fn next_connection_id(&mut self) -> ConnectionId {
        self.cx.next_connection_id()
    }

    /// Handles an event of a key exchange connection. Events of closed connections are ignored.
    pub(crate) fn handle_event(&mut self, conn: ConnectionId, event: Event, now: Duration) {
        if let Event::Accepted(from, _) = &event {
            let Some(&id) = self.by_fingerprint.get(from) else { return self.cx.close(conn) };
            self.cx.connections.insert(conn, id);
        }
        if let Some(&id) = self.cx.connections.get(&conn) {
            self.update_peer(id, now, |state, cx| state.handle_event(conn, event, cx));
        }
    }

    /// Records the source address of a connection that was just accepted.
    pub(crate) fn set_source(&mut self, conn: ConnectionId, source: IpAddr) {
        if let Some(state) = self.cx.connections.get(&conn).and_then(|id| self.peers.get_mut(id)) {
            state.set_source(source);
        }
    }

    /// Records the local address of a connection that was just accepted.
    pub(crate) fn set_destination(&mut self, conn: ConnectionId, destination: IpAddr) {
        if let Some(state) = self.cx.connections.get(&conn).and_then(|id| self.peers.get_mut(id)) {
            state.set_destination(destination);
        }
    }

    /// The address from which this host connects to a peer.
    pub(crate) fn local_address(&self, peer: PeerId) -> Option<IpAddr> {
        self.peers.get(&peer).and_then(|state| state.local_address).or(self.cx.address)
    }

    /// Whether the peer with this fingerprint may connect from any address.
    pub(crate) fn accepts_any_address(&self, fingerprint: &Fingerprint) -> bool {
        let state = self.by_fingerprint.get(fingerprint).and_then(|id| self.peers.get(id));
        state.is_some_and(|state| state.reachability == Reachability::AnyAddress)
    }

    /// Starts an exchange soon, also during a backoff, unless the peer is the one to start it.
    pub(crate) fn request_rekey(&mut self, peer: PeerId, now: Duration) {
        self.update_peer(peer, now, PeerState::request_rekey);
    }

    pub(crate) fn report_usage(&mut self, usage: Usage, now: Duration) {
        self.update_peer(usage.peer, now, |state, cx| state.report_usage(usage, cx));
    }

    /// Reschedules the key exchange with every peer whose last one failed, without waiting for the
    /// backoff.
    pub(crate) fn retry_failed_peers(&mut self, now: Duration) {
        for id in self.matching_peers(PeerState::has_failed) {
            self.reschedule(id, true, now);
        }
    }

    /// Removes all SAs and negotiates new ones, because their sequence numbers and anti-replay
    /// windows have been set back.
    pub(crate) fn replace_all_keys(&mut self, now: Duration) {
        for id in self.matching_peers(|_| true) {
            self.update_peer(id, now, PeerState::remove_all_sas);
            self.reschedule(id, true, now);
        }
    }

    pub(crate) fn handle_timeout(&mut self, now: Duration) {
        // Each peer's timer fires at most once per call. A timer that is rearmed for `now` fires in
        // the next call.
        let due_timers = self.timers.iter().take_while(|(due, _)| *due <= now);
        let due_peers: Vec<PeerId> = due_timers.map(|(_, peer)| *peer).collect();
        for peer in due_peers {
            self.update_peer(peer, now, PeerState::handle_timeout);
        }
        while self.cx.window.next_start().is_some_and(|time| time <= now)
            && let Some(peer) = self.cx.window.waiting.pop_front()
        {
            self.update_peer(peer, now, PeerState::end_wait);
        }
    }

    pub(crate) fn next_timeout(&self) -> Option<Duration> {
        let timer = self.timers.first().map(|(due, _)| *due).filter(|due| *due != Duration::MAX);
        timer.into_iter().chain(self.cx.window.next_start()).min()
    }

    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.cx.actions.pop_front()
    }

    /// The status of each peer, sorted by ID.
    pub(crate) fn status(&self, now: Duration) -> Vec<Status> {
        self.peers.values().map(|state| state.status(&self.cx.links, now)).collect()
    }

    fn matching_peers(&self, is_selected: impl Fn(&PeerState) -> bool) -> Vec<PeerId> {
        self.peers.values().filter(|state| is_selected(state)).map(|state| state.peer.id).collect()
    }

    fn reschedule(&mut self, id: PeerId, parameters_changed: bool, now: Duration) {
        let start_at = self.reserve_handshake_time(now);
        self.update_peer(id, now, |state, cx| state.reschedule(start_at, parameters_changed, cx));
    }

    fn add_peer(&mut self, peer: Peer, reachability: Reachability, now: Duration) {
        let start_at = self.reserve_handshake_time(now);
        let mut state = match self.saved_peers.remove(&peer.fingerprint) {
            Some(saved) => PeerState::restored(peer, saved, &mut self.cx),
            None => PeerState::new(peer, start_at),
        };
        state.reachability = reachability;
        self.timers.insert((state.next_timeout(), peer.id));
        self.by_fingerprint.insert(peer.fingerprint, peer.id);
        self.peers.insert(peer.id, state);
    }

    fn reserve_handshake_time(&mut self, now: Duration) -> Duration {
        let start_at = self.next_handshake_time.max(now);
        self.next_handshake_time = start_at + HANDSHAKE_SPACING;
        start_at
    }

    fn remove_peer(&mut self, id: PeerId, now: Duration) {
        self.update_peer(id, now, PeerState::remove_all_sas);
        let Some(state) = self.peers.remove(&id) else { return };
        self.timers.remove(&(state.next_timeout(), id));
        let fingerprint = state.peer.fingerprint;
        if self.by_fingerprint.get(&fingerprint) == Some(&id) {
            self.by_fingerprint.remove(&fingerprint);
        }
    }

    fn update_peer(
        &mut self,
        id: PeerId,
        now: Duration,
        work: impl FnOnce(&mut PeerState, &mut Context),
    ) {
        let Some(state) = self.peers.get_mut(&id) else { return };
        let old_timeout = state.next_timeout();
        self.cx.now = now;
        work(state, &mut self.cx);
        let new_timeout = state.next_timeout();
        if old_timeout != new_timeout {
            self.timers.remove(&(old_timeout, id));
            self.timers.insert((new_timeout, id));
        }
    }
}

impl Context {
    fn next_connection_id(&mut self) -> ConnectionId {
        self.last_conn_id += 1;
        ConnectionId(self.last_conn_id)
    }

    fn connect(&mut self, peer: Peer) -> ConnectionId {
        let conn = self.next_connection_id();
        self.connections.insert(conn, peer.id);
        self.window.on_connecting(conn, self.now);
        self.actions.push_back(Action::Connect(conn, peer));
        conn
    }

    /// Closes a connection. Later messages on it are ignored.
    fn close(&mut self, conn: ConnectionId) {
        self.connections.remove(&conn);
        self.window.on_closed(conn, self.now);
        self.actions.push_back(Action::Close(conn));
    }

    /// Allocates a random unused inbound SPI below [`FIRST_FOREIGN_SPI`]. Modulo the number of
    /// workers, it equals `receiver`, which selects the worker that gets its packets.
    fn allocate_spi(&mut self, receiver: Option<u32>) -> Spi {
        let Self { inbound_spis, reserved_spis, random, host, .. } = self;
        let workers = u32::from(host.workers);
        loop {
            let number = random() % FIRST_FOREIGN_SPI;
            let number = number - number % workers + receiver.unwrap_or(number) % workers;
            let spi = Spi::new(number).filter(|_| number < FIRST_FOREIGN_SPI);
            if let Some(spi) =
                spi.filter(|spi| !reserved_spis.contains(spi) && inbound_spis.insert(*spi))
            {
                return spi;
            }
        }
    }

    /// Shortens `time` by a random share of up to `fraction`, so that timers do not synchronize.
    fn jitter(&mut self, time: Duration, fraction: f64) -> Duration {
        let random = f64::from((self.random)()) / f64::from(u32::MAX);
        time.mul_f64(1.0 - fraction * random)
    }
}

#[cfg(test)]
mod tests;
