//! Schedules the path MTU searches of all peers and dispatches received ICMP messages to them. No
//! I/O; the prober drives it.

use std::collections::{HashMap, VecDeque};
use std::mem::replace;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use netdev::icmp::{self, Message, Quote, Quoted};

use super::search::{Limits, QuotedPacket, Search};
use super::status::{Ignored, Status};
use super::{Options, PathChange, Probe};
use crate::deadlines::Deadlines;

/// The maximum number of confirmation probes per second, shared by all peers.
const MAX_CONFIRMATION_RATE: u32 = 1000;
/// The minimum interval between probes of idle paths, shared by all peers.
const IDLE_PROBE_GAP: Duration = Duration::from_millis(600);
/// Probes of idle paths are sent in batches at this period, which saves wake-ups.
const IDLE_BATCH_PERIOD: Duration = Duration::from_secs(4);
/// A path that carried fewer bytes than this counts as idle, because so small a frame fits the base
/// MTU with any encapsulation.
const MIN_ACTIVE_BYTES: u64 = 1000;
/// The interval between the first probes of new peers, which avoids a burst.
const FIRST_PROBE_GAP: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) struct PathScheduler {
    options: Options,
    echo_id: u16,
    paths: HashMap<PortId, Path>,
    peers_by_address: HashMap<IpAddr, PortId>,
    deadlines: Deadlines<PortId, Instant>,
    changed_peers: VecDeque<PortId>,
    /// The earliest time for the first probe to the next peer that is added.
    next_first_probe: Instant,
    created_at: Instant,
    pub(super) ignored_icmp: Ignored,
}

#[derive(Debug)]
struct Path {
    address: IpAddr,
    search: Search,
    last_report: PathChange,
    is_idle: bool,
    /// Whether the probes go through the tunnel. Several such peers can share an address.
    is_in_tunnel: bool,
}

impl Path {
    /// An idle tunnel rests once its search has a result.
    fn deadline(&self) -> Option<Instant> {
        let rests = self.is_in_tunnel && self.is_idle && self.search.has_result();
        (!rests).then(|| self.search.due())
    }
}

impl PathScheduler {
    pub(super) fn new(options: Options, echo_id: u16, now: Instant) -> Self {
        let (paths, peers_by_address, deadlines, changed_peers, ignored_icmp) = Default::default();
        let next_first_probe = now;
        let created_at = now;
        Self {
            options,
            echo_id,
            paths,
            peers_by_address,
            deadlines,
            changed_peers,
            next_first_probe,
            created_at,
            ignored_icmp,
        }
    }

    pub(super) fn insert(&mut self, peer: PortId, address: IpAddr, now: Instant) {
        self.insert_path(peer, address, false, now);
    }

    pub(super) fn insert_path(
        &mut self,
        peer: PortId,
        address: IpAddr,
        is_in_tunnel: bool,
        now: Instant,
    ) {
        let old = self.paths.get(&peer).map(|path| (path.address, path.is_in_tunnel));
        if old == Some((address, is_in_tunnel)) {
            return;
        }
        self.remove(peer);
        if !is_in_tunnel {
            // If another peer had this address, remove that peer's path.
            self.peer_at(address).into_iter().for_each(|previous_peer| self.remove(previous_peer));
            self.peers_by_address.insert(address, peer);
        }
        let first_probe_at = self.next_first_probe.max(now);
        self.next_first_probe = first_probe_at + FIRST_PROBE_GAP;
        let base_mtu = if address.is_ipv4() { 1200 } else { 1280 };
        let limits = Limits { base: base_mtu, most: self.options.mtu };
        let search = Search::new(limits, self.options.timing, first_probe_at);
        let last_report = PathChange { peer, mtu: search.mtu(), state: search.state() };
        self.deadlines.set(peer, Some(search.due()));
        let path = Path { address, search, last_report, is_idle: false, is_in_tunnel };
        self.paths.insert(peer, path);
    }

    pub(super) fn remove(&mut self, peer: PortId) {
        if let Some(path) = self.paths.remove(&peer) {
            self.deadlines.set(peer, None);
            if !path.is_in_tunnel {
                self.peers_by_address.remove(&path.address);
            }
        }
    }

    pub(super) fn set_mtu(&mut self, mtu: u16, now: Instant) {
        self.options.mtu = mtu;
        let peers: Vec<PortId> = self.paths.keys().copied().collect();
        for peer in peers {
            self.with_search(peer, |search| search.limit(mtu, now));
        }
    }

    /// Records the bytes of user traffic since the last call. Returns whether the peer's path has
    /// changed from idle to active.
    pub(super) fn note_traffic(&mut self, peer: PortId, sent_bytes: u64, now: Instant) -> bool {
        let Some(path) = self.paths.get_mut(&peer) else { return false };
        let is_idle = sent_bytes < MIN_ACTIVE_BYTES;
        let is_resumed = replace(&mut path.is_idle, is_idle) && !is_idle;
        if is_resumed {
            let interval = self.confirm_interval(false);
            self.with_search(peer, |search| search.confirm_within(interval, now));
        }
        is_resumed
    }

    pub(super) fn is_in_tunnel(&self, peer: PortId) -> bool {
        self.paths.get(&peer).is_some_and(|path| path.is_in_tunnel)
    }

    pub(super) fn on_tunnel_reply(&mut self, peer: PortId, probe: Probe, now: Instant) {
        let Probe { size, sequence, token } = probe;
        self.with_search(peer, |search| search.answered(sequence, token, size.into(), now));
    }

    pub(super) fn mtu(&self, peer: PortId) -> Option<u16> {
        self.paths.get(&peer).map(|path| path.search.mtu())
    }

    pub(super) fn status(&self, peer: PortId, now: Instant) -> Option<Status> {
        let search = &self.paths.get(&peer)?.search;
        let age_ms = |time| u64::try_from(now.saturating_duration_since(time).as_millis()).ok();
        Some(Status {
            mtu: search.mtu(),
            state: search.state(),
            confirmed_ms: search.confirmed().and_then(age_ms),
            round_trip_us: search.round_trip().and_then(|t| u64::try_from(t.as_micros()).ok()),
            counts: search.counts(),
        })
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.earliest()
    }

    /// The probes for the next peer that is due, with its address.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) -> Option<(PortId, IpAddr, Vec<icmp::Probe>)> {
        let peer = self.deadlines.pop_expired(now)?;
        let path @ &Path { address, is_idle, .. } = self.paths.get(&peer)?;
        if path.deadline().is_none() {
            return Some((peer, address, Vec::new()));
        }
        let interval = self.confirm_interval(is_idle);
        let identifier = self.echo_id;
        let origin = self.created_at;
        let probes = self.with_search(peer, |search| {
            search.confirm_every(interval);
            let probes = search.poll(now, random);
            if is_idle {
                search.align_deadline(origin, IDLE_BATCH_PERIOD, now);
            }
            probes
        })?;
        let to_icmp =
            |Probe { size, sequence, token }| icmp::Probe { size, identifier, sequence, token };
        Some((peer, address, probes.into_iter().map(to_icmp).collect()))
    }

    pub(super) fn on_send_refused(&mut self, peer: PortId, size: u16, now: Instant) {
        self.with_search(peer, |search| search.refused(size, now));
    }

    pub(super) fn on_message(&mut self, received: Result<Message, icmp::Ignored>, now: Instant) {
        match received {
            Ok(Message::Reply { from, size, identifier, sequence, token }) => {
                let peer = self.peer_at(from).filter(|_| identifier == self.echo_id);
                let on_reply = |search: &mut Search| search.answered(sequence, token, size, now);
                if !peer.and_then(|peer| self.with_search(peer, on_reply)).unwrap_or(false) {
                    self.ignored_icmp.replies += 1;
                }
            }
            Ok(Message::TooBig { mtu, quote }) => {
                self.on_error(&quote, |search, quoted| _ = search.too_big(quoted, mtu, now));
            }
            Ok(Message::Unreachable { quote, .. }) => {
                self.on_error(&quote, |search, _| search.unreachable())
            }
            Err(icmp::Ignored::Quote) => self.ignored_icmp.quotes += 1,
            Err(_) => self.ignored_icmp.damaged += 1,
        }
    }

    pub(super) fn next_change(&mut self) -> Option<PathChange> {
        while let Some(peer) = self.changed_peers.pop_front() {
            let Some(path) = self.paths.get_mut(&peer) else { continue };
            let change = PathChange { peer, mtu: path.search.mtu(), state: path.search.state() };
            if replace(&mut path.last_report, change) != change {
                return Some(change);
            }
        }
        None
    }

    /// Passes an ICMP error to the search of the peer that it quotes, if this host sent that
    /// packet.
    fn on_error(&mut self, quote: &Quote, handle: impl Fn(&mut Search, QuotedPacket)) {
        let (is_own, quoted) = match quote.quoted {
            Quoted::Datagram { destination_port, .. } => {
                (destination_port == self.options.port, QuotedPacket::Datagram(quote.length))
            }
            Quoted::Probe { identifier, sequence } => {
                (identifier == self.echo_id, QuotedPacket::Probe(sequence))
            }
        };
        let is_from_this_host = is_own && quote.source == self.options.address;
        match self.peer_at(quote.destination).filter(|_| is_from_this_host) {
            Some(peer) => _ = self.with_search(peer, |search| handle(search, quoted)),
            None => self.on_tunnel_error(quote, handle),
        }
    }

    /// Passes an ICMP error about a datagram to the tunnels that lead to its destination. NAT hides
    /// their ports, but their probes verify the error.
    fn on_tunnel_error(&mut self, quote: &Quote, handle: impl Fn(&mut Search, QuotedPacket)) {
        let is_datagram = matches!(quote.quoted, Quoted::Datagram { .. });
        let paths = self.paths.iter().filter(|(_, path)| {
            is_datagram && path.is_in_tunnel && path.address == quote.destination
        });
        let peers = Vec::from_iter(paths.map(|(peer, _)| *peer));
        self.ignored_icmp.quotes += u64::from(peers.is_empty());
        for peer in peers {
            self.with_search(peer, |search| handle(search, QuotedPacket::Datagram(quote.length)));
        }
    }

    fn peer_at(&self, address: IpAddr) -> Option<PortId> {
        self.peers_by_address.get(&address).copied()
    }

    /// Calls `work` on a peer's search, and records changes of its deadline, MTU or state.
    fn with_search<T>(&mut self, peer: PortId, work: impl FnOnce(&mut Search) -> T) -> Option<T> {
        let path = self.paths.get_mut(&peer)?;
        let old_state = (path.search.mtu(), path.search.state());
        let result = work(&mut path.search);
        self.deadlines.set(peer, path.deadline());
        let has_changed = old_state != (path.search.mtu(), path.search.state());
        if has_changed && !self.changed_peers.contains(&peer) {
            self.changed_peers.push_back(peer);
        }
        Some(result)
    }

    fn confirm_interval(&self, is_idle: bool) -> Duration {
        let peer_count = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        let probe_gap =
            if is_idle { IDLE_PROBE_GAP } else { Duration::from_secs(1) / MAX_CONFIRMATION_RATE };
        self.options.timing.confirm.max(probe_gap * peer_count)
    }
}

#[cfg(test)]
mod tests;
