//! Schedules the path MTU searches of all peers and dispatches received ICMP messages to them. No
//! I/O; the prober drives it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem::replace;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use netdev::icmp::{self, Message, Quote, Quoted};

use super::search::{Limits, QuotedPacket, Search};
use super::status::{Ignored, Status};
use super::{Options, PathChange};

/// Confirmation probes per second, for all peers together: with more peers, each gets fewer.
const MAX_CONFIRMATION_RATE: u32 = 1000;
/// The interval between two probes of idle paths, for all peers together.
const IDLE_SPACING: Duration = Duration::from_millis(600);
/// Probes of idle paths are sent in batches at this period, which saves wake-ups.
const IDLE_BATCH_PERIOD: Duration = Duration::from_secs(4);
/// Below this many bytes of traffic, every inner frame fits the base MTU with any encapsulation.
const MIN_ACTIVE_BYTES: u64 = 1000;
/// The interval between the first probes of new peers, which avoids a burst.
const START_SPACING: Duration = Duration::from_millis(1);

/// The searches of all peers, ordered by deadline.
#[derive(Debug)]
pub(super) struct PathScheduler {
    options: Options,
    /// The ICMP echo identifier of this process's probes.
    identifier: u16,
    paths: HashMap<PortId, Path>,
    addresses: HashMap<IpAddr, PortId>,
    due: BTreeSet<(Instant, PortId)>,
    changed: VecDeque<PortId>,
    /// The time of the next new peer's first probe.
    next_start: Instant,
    origin: Instant,
    ignored: Ignored,
}

#[derive(Debug)]
struct Path {
    address: IpAddr,
    search: Search,
    /// This path's entry in [`PathScheduler::due`].
    due: Instant,
    reported: PathChange,
    sent_bytes: u64,
    is_idle: bool,
}

impl PathScheduler {
    pub(super) fn new(options: Options, identifier: u16, now: Instant) -> Self {
        Self {
            options,
            identifier,
            paths: HashMap::new(),
            addresses: HashMap::new(),
            due: BTreeSet::new(),
            changed: VecDeque::new(),
            next_start: now,
            origin: now,
            ignored: Ignored::default(),
        }
    }

    pub(super) fn insert(&mut self, peer: PortId, address: IpAddr, now: Instant) {
        if self.paths.get(&peer).is_some_and(|path| path.address == address) {
            return;
        }
        self.remove(peer);
        // An address that moves between peers belongs to the new one.
        if let Some(previous_peer) = self.addresses.insert(address, peer) {
            self.remove_path(previous_peer);
        }
        let start = self.next_start.max(now);
        self.next_start = start + START_SPACING;
        let search = Search::new(self.limits(), self.options.timing, start);
        let reported = PathChange { peer, mtu: search.mtu(), state: search.state() };
        let due = search.due();
        self.due.insert((due, peer));
        self.paths
            .insert(peer, Path { address, search, due, reported, sent_bytes: 0, is_idle: false });
    }

    pub(super) fn remove(&mut self, peer: PortId) {
        if let Some(address) = self.remove_path(peer) {
            self.addresses.remove(&address);
        }
    }

    fn remove_path(&mut self, peer: PortId) -> Option<IpAddr> {
        let path = self.paths.remove(&peer)?;
        self.due.remove(&(path.due, peer));
        Some(path.address)
    }

    pub(super) fn set_mtu(&mut self, mtu: u16, now: Instant) {
        self.options.mtu = mtu;
        let peers: Vec<PortId> = self.paths.keys().copied().collect();
        for peer in peers {
            self.with_search(peer, |search| search.limit(mtu, now));
        }
    }

    /// Returns whether an idle path has become active.
    pub(super) fn note_traffic(&mut self, peer: PortId, sent_bytes: u64, now: Instant) -> bool {
        let Some(path) = self.paths.get_mut(&peer) else { return false };
        let growth = sent_bytes.wrapping_sub(replace(&mut path.sent_bytes, sent_bytes));
        let is_resumed = replace(&mut path.is_idle, growth < MIN_ACTIVE_BYTES) && !path.is_idle;
        if is_resumed {
            let interval = self.confirm_interval(false);
            self.with_search(peer, |search| search.confirm_within(interval, now));
        }
        is_resumed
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

    pub(super) fn ignored(&self) -> Ignored {
        self.ignored
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// The probes for the next peer that is due, with its address.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) -> Option<(PortId, IpAddr, Vec<icmp::Probe>)> {
        let &(_, peer) = self.due.first().filter(|(due, _)| *due <= now)?;
        let &Path { address, is_idle, .. } = self.paths.get(&peer)?;
        let (interval, identifier, origin) =
            (self.confirm_interval(is_idle), self.identifier, self.origin);
        let probes = self.with_search(peer, |search| {
            search.confirm_every(interval);
            let probes = search.poll(now, random);
            if is_idle {
                search.align(origin, IDLE_BATCH_PERIOD, now);
            }
            probes
        })?;
        let probe = |probe: super::Probe| {
            let super::Probe { size, sequence, token } = probe;
            icmp::Probe { size, identifier, sequence, token }
        };
        Some((peer, address, probes.into_iter().map(probe).collect()))
    }

    /// Records that the device refused a probe of `size` bytes.
    pub(super) fn refused(&mut self, peer: PortId, size: u16, now: Instant) {
        self.with_search(peer, |search| search.refused(size, now));
    }

    pub(super) fn on_message(&mut self, received: Result<Message, icmp::Ignored>, now: Instant) {
        match received {
            Ok(Message::Reply { from, size, identifier, sequence, token }) => {
                let peer = self.peer(from).filter(|_| identifier == self.identifier);
                let answer = |search: &mut Search| search.answered(sequence, token, size, now);
                if !peer.and_then(|peer| self.with_search(peer, answer)).unwrap_or(false) {
                    self.ignored.replies += 1;
                }
            }
            Ok(Message::TooBig { mtu, quote }) => {
                let matched = self.match_quote(&quote).and_then(|(peer, quoted)| {
                    self.with_search(peer, |search| search.too_big(quoted, mtu, now))
                });
                self.ignored.quotes += u64::from(matched.is_none());
            }
            Ok(Message::Unreachable { quote, .. }) => {
                let matched = self.match_quote(&quote);
                let matched =
                    matched.and_then(|(peer, _)| self.with_search(peer, Search::unreachable));
                self.ignored.quotes += u64::from(matched.is_none());
            }
            Err(icmp::Ignored::Quote) => self.ignored.quotes += 1,
            Err(_) => self.ignored.damaged += 1,
        }
    }

    pub(super) fn next_change(&mut self) -> Option<PathChange> {
        while let Some(peer) = self.changed.pop_front() {
            let Some(path) = self.paths.get_mut(&peer) else { continue };
            let change = PathChange { peer, mtu: path.search.mtu(), state: path.search.state() };
            if replace(&mut path.reported, change) != change {
                return Some(change);
            }
        }
        None
    }

    /// The peer and packet that an ICMP error quotes, if this host sent that packet.
    fn match_quote(&self, quote: &Quote) -> Option<(PortId, QuotedPacket)> {
        let peer = self.peer(quote.destination).filter(|_| quote.source == self.options.address)?;
        match quote.quoted {
            Quoted::Datagram { destination_port, .. } => (destination_port == self.options.port)
                .then_some((peer, QuotedPacket::Datagram(quote.length))),
            Quoted::Probe { identifier, sequence } => {
                (identifier == self.identifier).then_some((peer, QuotedPacket::Probe(sequence)))
            }
        }
    }

    fn peer(&self, address: IpAddr) -> Option<PortId> {
        self.addresses.get(&address).copied()
    }

    /// Calls `work` on a peer's search, and records changes of its deadline, MTU or state.
    fn with_search<T>(&mut self, peer: PortId, work: impl FnOnce(&mut Search) -> T) -> Option<T> {
        let path = self.paths.get_mut(&peer)?;
        let old_state = (path.search.mtu(), path.search.state());
        let result = work(&mut path.search);
        if path.due != path.search.due() {
            self.due.remove(&(path.due, peer));
            path.due = path.search.due();
            self.due.insert((path.due, peer));
        }
        if old_state != (path.search.mtu(), path.search.state()) && !self.changed.contains(&peer) {
            self.changed.push_back(peer);
        }
        Some(result)
    }

    fn confirm_interval(&self, is_idle: bool) -> Duration {
        let peer_count = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        let spacing =
            if is_idle { IDLE_SPACING } else { Duration::from_secs(1) / MAX_CONFIRMATION_RATE };
        self.options.timing.confirm.max(spacing * peer_count)
    }

    fn limits(&self) -> Limits {
        let base = if self.options.address.is_ipv4() { 1200 } else { 1280 };
        Limits { base, most: self.options.mtu }
    }
}

#[cfg(test)]
mod tests;
