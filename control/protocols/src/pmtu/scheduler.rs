//! Schedules the path MTU searches of all peers and dispatches received ICMP messages to them. No
//! I/O; the prober drives it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::mem::replace;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use dataplane::device::icmp::{self, Message, Quote, Quoted};
use dataplane::ids::PortId;

use super::search::{Limits, QuotedPacket, Search};
use super::status::{Ignored, Status};
use super::{Options, PathChange};

/// Confirmation probes per second, for all peers together: with more peers, each gets fewer.
const MAX_CONFIRMATION_RATE: u32 = 1000;
/// The same for idle paths, as the time between two probes.
const IDLE_SPACING: Duration = Duration::from_millis(600);
/// Their probes are sent together, this often, which saves wake-ups.
const IDLE_BATCH_PERIOD: Duration = Duration::from_secs(4);
/// Fewer bytes of inner frames fit into the base MTU with any encapsulation.
const MIN_ACTIVE_BYTES: u64 = 1000;
/// From the first probe to one peer to that of the next, when many come at once.
const SPACING: Duration = Duration::from_millis(1);

/// The searches of all peers, ordered by deadline.
#[derive(Debug)]
pub(super) struct PathScheduler {
    options: Options,
    /// What tells our probes from those of others on this host.
    identifier: u16,
    paths: HashMap<PortId, Path>,
    addresses: HashMap<IpAddr, PortId>,
    due: BTreeSet<(Instant, PortId)>,
    changed: VecDeque<PortId>,
    /// When the next new peer has its first probe.
    start: Instant,
    origin: Instant,
    ignored: Ignored,
}

#[derive(Debug)]
struct Path {
    address: IpAddr,
    search: Search,
    /// As in [`PathScheduler::due`].
    due: Instant,
    /// What was last told of it.
    told: PathChange,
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
            start: now,
            origin: now,
            ignored: Ignored::default(),
        }
    }

    pub(super) fn insert(&mut self, peer: PortId, address: IpAddr, now: Instant) {
        if self.paths.get(&peer).is_some_and(|path| path.address == address) {
            return;
        }
        self.remove(peer);
        // An address that moves from one peer to another is the new one's.
        if let Some(other) = self.addresses.insert(address, peer) {
            self.forget(other);
        }
        let at = self.start.max(now);
        self.start = at + SPACING;
        let search = Search::new(self.limits(), self.options.timing, at);
        let told = PathChange { peer, mtu: search.mtu(), state: search.state() };
        let due = search.due();
        self.due.insert((due, peer));
        self.paths.insert(peer, Path { address, search, due, told, sent_bytes: 0, is_idle: false });
    }

    pub(super) fn remove(&mut self, peer: PortId) {
        if let Some(address) = self.forget(peer) {
            self.addresses.remove(&address);
        }
    }

    fn forget(&mut self, peer: PortId) -> Option<IpAddr> {
        let path = self.paths.remove(&peer)?;
        self.due.remove(&(path.due, peer));
        Some(path.address)
    }

    /// What the device takes from now on.
    pub(super) fn set_mtu(&mut self, mtu: u16, now: Instant) {
        self.options.mtu = mtu;
        let peers: Vec<PortId> = self.paths.keys().copied().collect();
        for peer in peers {
            self.with(peer, |search| search.limit(mtu, now));
        }
    }

    /// Returns whether the path was idle, and is not now.
    pub(super) fn note_traffic(&mut self, peer: PortId, sent_bytes: u64, now: Instant) -> bool {
        let Some(path) = self.paths.get_mut(&peer) else { return false };
        let growth = sent_bytes.wrapping_sub(replace(&mut path.sent_bytes, sent_bytes));
        let is_resumed = replace(&mut path.is_idle, growth < MIN_ACTIVE_BYTES) && !path.is_idle;
        if is_resumed {
            let confirm = self.confirm(false);
            self.with(peer, |search| search.confirm_within(confirm, now));
        }
        is_resumed
    }

    pub(super) fn mtu(&self, peer: PortId) -> Option<u16> {
        self.paths.get(&peer).map(|path| path.search.mtu())
    }

    pub(super) fn status(&self, peer: PortId, now: Instant) -> Option<Status> {
        let search = &self.paths.get(&peer)?.search;
        let ago = |at| u64::try_from(now.saturating_duration_since(at).as_millis()).ok();
        Some(Status {
            mtu: search.mtu(),
            state: search.state(),
            confirmed_ms: search.confirmed().and_then(ago),
            round_trip_us: search.round_trip().and_then(|t| u64::try_from(t.as_micros()).ok()),
            counts: search.counts(),
        })
    }

    pub(super) fn ignored(&self) -> Ignored {
        self.ignored
    }

    /// When [`PathScheduler::poll`] has something to do.
    pub(super) fn due(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// What is to be sent now for the peer whose turn it is, and where; `None` if it is nobody's.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) -> Option<(PortId, IpAddr, Vec<icmp::Probe>)> {
        let &(_, peer) = self.due.first().filter(|(due, _)| *due <= now)?;
        let &Path { address, is_idle, .. } = self.paths.get(&peer)?;
        let (confirm, identifier, origin) = (self.confirm(is_idle), self.identifier, self.origin);
        let probes = self.with(peer, |search| {
            search.confirm_every(confirm);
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

    /// The device refused a probe of that size.
    pub(super) fn refused(&mut self, peer: PortId, size: u16, now: Instant) {
        self.with(peer, |search| search.refused(size, now));
    }

    /// Takes what has come.
    pub(super) fn take(&mut self, received: Result<Message, icmp::Ignored>, now: Instant) {
        match received {
            Ok(Message::Reply { from, size, identifier, sequence, token }) => {
                let ours = self.peer(from).filter(|_| identifier == self.identifier);
                let answer = |search: &mut Search| search.answered(sequence, token, size, now);
                if !ours.and_then(|peer| self.with(peer, answer)).unwrap_or(false) {
                    self.ignored.replies += 1;
                }
            }
            Ok(Message::TooBig { mtu, quote }) => {
                let told = self.about(&quote).and_then(|(peer, about)| {
                    self.with(peer, |search| search.too_big(about, mtu, now))
                });
                self.ignored.quotes += u64::from(told.is_none());
            }
            Ok(Message::Unreachable { quote, .. }) => {
                let told = self.about(&quote);
                let told = told.and_then(|(peer, _)| self.with(peer, Search::unreachable));
                self.ignored.quotes += u64::from(told.is_none());
            }
            Err(icmp::Ignored::Quote) => self.ignored.quotes += 1,
            Err(_) => self.ignored.damaged += 1,
        }
    }

    /// The next change that nobody was told of.
    pub(super) fn change(&mut self) -> Option<PathChange> {
        while let Some(peer) = self.changed.pop_front() {
            let Some(path) = self.paths.get_mut(&peer) else { continue };
            let now = PathChange { peer, mtu: path.search.mtu(), state: path.search.state() };
            if replace(&mut path.told, now) != now {
                return Some(now);
            }
        }
        None
    }

    /// Whose path an error is about, if it quotes what was sent from here.
    fn about(&self, quote: &Quote) -> Option<(PortId, QuotedPacket)> {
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

    /// Does something with a search, and notices what it changes.
    fn with<T>(&mut self, peer: PortId, work: impl FnOnce(&mut Search) -> T) -> Option<T> {
        let path = self.paths.get_mut(&peer)?;
        let before = (path.search.mtu(), path.search.state());
        let done = work(&mut path.search);
        if path.due != path.search.due() {
            self.due.remove(&(path.due, peer));
            path.due = path.search.due();
            self.due.insert((path.due, peer));
        }
        if before != (path.search.mtu(), path.search.state()) && !self.changed.contains(&peer) {
            self.changed.push_back(peer);
        }
        Some(done)
    }

    fn confirm(&self, is_idle: bool) -> Duration {
        let peers = u32::try_from(self.paths.len()).unwrap_or(u32::MAX);
        let spacing =
            if is_idle { IDLE_SPACING } else { Duration::from_secs(1) / MAX_CONFIRMATION_RATE };
        self.options.timing.confirm.max(spacing * peers)
    }

    fn limits(&self) -> Limits {
        let base = if self.options.address.is_ipv4() { 1200 } else { 1280 };
        Limits { base, most: self.options.mtu }
    }
}

#[cfg(test)]
mod tests;
