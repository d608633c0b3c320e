//! The connection tracking (conntrack) table for NAT and load balancing. All workers share it,
//! since replies to a translated packet may arrive on any queue.
//!
//! A lookup in either direction hashes what both have in common: the network, the protocol, the
//! client's address, and most bits of its port. The hash selects two buckets of eight slots. A
//! bucket is a cache line of state words, whose tags tell which slots are worth reading, followed
//! by one line per connection, which is written once.
//!
//! If two connections of a client would look the same to their backend, one gets another source
//! port there, which differs only in the bits that are not hashed.
//!
//! | word | writer | readers |
//! |---|---|---|
//! | state, vacant or expired to *filling*, and that to alive | a worker that holds both buckets' locks | all workers |
//! | state, alive to alive | any worker, by compare-and-swap on the state that it saw | all workers |
//! | state, alive or expired to vacant | control or a worker, by the same | all workers |
//! | connection | the worker that has set the state to *filling* | all workers |
//! | its last word, another station | any worker, by compare-and-swap on the word that it saw | all workers |
//!
//! SNAT connections are hashed differently: see [`snat`].
//!
//! Conntrack expiry needs no sweep: a state word holds its expiry time, and an expired slot is
//! free. The locks are only tried.
//!
//! Ordering: a writer marks the slot as filling before the first word, and as alive after the last.
//! A reader loads the state before and after, and discards what it read if the version has changed.
//! Otherwise halves of two connections could be read as a third.

use std::net::SocketAddr;
#[cfg(not(loom))]
use std::os::fd::BorrowedFd;

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::shm::{Layout, Line, SharedLines};
use dataplane::sync::{Ordering, fence};
use dataplane::time::Tick;
use dataplane::wire::protocol;

use crate::packet::address::Address;
use crate::tables::locks::Locks;
use crate::tables::maglev::mix;

mod affinity;
mod ended;
mod hint;
#[cfg(all(test, loom))]
mod loom_tests;
pub mod snat;
mod state;
#[cfg(all(test, not(loom)))]
mod tests;
mod witness;

use crate::packet::address::Socket;
pub use ended::{Expired, LINGER};
pub use hint::Hint;
use state::State;
pub use state::{Event, IdleTimeout, Phase};
pub use witness::{Reads, Witness};

/// What [`SharedLines`] under a table are created with.
pub const LAYOUT: Layout = Layout { name: *b"heddlCON", version: 2 };

/// Places in a bucket. Fewer under loom, so that they are used again within few steps.
const WAYS: usize = if cfg!(loom) { 2 } else { 8 };
/// Lines of a bucket.
const LINES: usize = 1 + WAYS;

/// The number of lines for `capacity` connections, 81 bytes each: with so many, one in two hundred finds
/// both of its buckets full.
pub const fn lines_for(capacity: usize) -> usize {
    (capacity * 9).div_ceil(8 * WAYS) * LINES
}

impl From<Socket> for SocketAddr {
    fn from(Socket { address, port }: Socket) -> Self {
        Self::new(address.into(), port)
    }
}

/// A connection of a client to a service, and the backend that it was given; or to a backend itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Connection {
    /// The network that all of them are in.
    pub segment: SegmentId,
    /// Its transport protocol.
    pub protocol: u8,
    /// Who has begun it.
    pub client: Socket,
    /// The client's port as the backend sees it: its own, but where another connection has that.
    pub source: u16,
    /// What the client knows: a virtual IP address with the service's port, or else the backend's.
    pub service: Socket,
    /// Who answers.
    pub backend: Socket,
    /// The backend's station.
    pub station: MacAddr,
    /// How long it lives without a packet, once it is open.
    pub idle: IdleTimeout,
}

impl Connection {
    #[inline(always)]
    fn read(line: &Line) -> Self {
        let word = |at: usize| line.0[at].load(Ordering::Relaxed);
        let address = |at: usize| Address::from_words([word(at), word(at + 1)]);
        let (client, service, backend) = (address(0), address(2), address(4));
        let [client_port, service_port, backend_port, segment] = quarters(word(6));
        let last = word(7);
        let [protocol, rest, ..] = last.to_be_bytes();
        Self {
            segment: SegmentId(segment),
            protocol,
            client: Socket { address: client, port: client_port },
            source: client_port ^ u16::from(rest) << HASHED_PORT_BITS,
            service: Socket { address: service, port: service_port },
            backend: Socket { address: backend, port: backend_port },
            station: MacAddr::from_u64(last & MAC_MASK),
            idle: IdleTimeout::from_bits(rest >> 2),
        }
    }

    fn write(&self, line: &Line) {
        let [a, b] = self.client.address.to_words();
        let [c, d] = self.service.address.to_words();
        let [e, f] = self.backend.address.to_words();
        let ports = [self.client.port, self.service.port, self.backend.port, self.segment.0];
        let ports = ports.into_iter().fold(0, |word, port| word << 16 | u64::from(port));
        // Both fit: the ports differ in the upper bits only, and the time has six.
        let rest = (self.client.port ^ self.source) >> HASHED_PORT_BITS
            | u16::from(self.idle.to_bits()) << 2;
        let last = u64::from(self.protocol) << 56 | u64::from(rest) << 48 | self.station.to_u64();
        for (word, value) in line.0.iter().zip([a, b, c, d, e, f, ports, last]) {
            word.store(value, Ordering::Relaxed);
        }
    }

    /// Whether it is one that leads to the backend's own address.
    pub fn is_direct(&self) -> bool {
        self.service == self.backend
    }

    /// The ports that the backend may see, the client's own first. What carries its checksum over ports and no
    /// addresses keeps that.
    fn sources(&self) -> impl Iterator<Item = u16> + use<> {
        let (own, count) = (self.client.port, if self.protocol == protocol::SCTP { 1 } else { 4 });
        (0..count)
            .map(move |other| own ^ other << HASHED_PORT_BITS)
            .filter(move |source| *source != 0 || own == 0)
    }
}

#[expect(clippy::cast_possible_truncation, reason = "a quarter of a word")]
const fn quarters(word: u64) -> [u16; 4] {
    [(word >> 48) as u16, (word >> 32) as u16, (word >> 16) as u16, word as u16]
}

/// The bits of a connection's last word that hold its MAC address.
const MAC_MASK: u64 = 0xffff_ffff_ffff;

/// The number of low bits of a client's port that are hashed; NAT may change those above.
const HASHED_PORT_BITS: u32 = 14;

/// The direction of a packet in its connection, with the end that is not the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Target {
    /// From a client to this address of a service.
    ToService(Socket),
    /// From this backend to a client, by the port that it sees.
    FromBackend(Socket),
}

/// The key of a conntrack lookup, as read from a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lookup {
    /// The network that it is in.
    pub segment: SegmentId,
    /// Its transport protocol.
    pub protocol: u8,
    /// The client, if it belongs to a connection.
    pub client: Socket,
    /// Which way it goes, and the other end.
    pub way: Target,
}

impl Lookup {
    #[inline(always)]
    fn is_about(&self, connection: &Connection) -> bool {
        let Connection { segment, protocol, client, source, service, backend, .. } = *connection;
        let (port, own, other) = match self.way {
            Target::ToService(wanted) => (client.port, wanted, service),
            Target::FromBackend(wanted) => (source, wanted, backend),
        };
        // Without a branch for each: what has the right tag is nearly always the right one.
        own.is(other)
            & Socket { port, ..client }.is(self.client)
            & (self.segment.0 == segment.0)
            & (self.protocol == protocol)
    }
}

/// A connection that was found, and where.
#[derive(Clone, Copy)]
pub struct Found<'t> {
    /// What it is.
    pub connection: Connection,
    hint: Hint,
    line: &'t Line,
    place: &'t dataplane::sync::AtomicU64,
    state: State,
}

impl Found<'_> {
    /// Notes a packet of it: what it says of the connection's phase, and that this is still in use. Stores
    /// something only now and then.
    #[inline(always)]
    pub fn note(&self, turn: Event, now: Tick) {
        if !self.state.stays(turn, &self.connection, now) {
            self.turn(turn, now);
        }
    }

    #[inline(never)]
    fn turn(&self, turn: Event, now: Tick) {
        let mut state = self.state;
        loop {
            let next = state.after(turn, &self.connection, now);
            if next == state {
                return;
            }
            let (success, failure) = (Ordering::Relaxed, Ordering::Relaxed);
            match self.place.compare_exchange(state.0, next.0, success, failure) {
                Err(later) if State(later).is_of_same_connection(state) => state = State(later),
                _ => return,
            }
        }
    }

    /// Notes that its station is another one now.
    #[inline(always)]
    pub fn move_to(&self, station: MacAddr) {
        if station != self.connection.station {
            self.renew(station);
        }
    }

    #[cold]
    #[inline(never)]
    fn renew(&self, station: MacAddr) {
        let last = &self.line.0[7];
        let old = last.load(Ordering::Relaxed);
        if old & MAC_MASK == self.connection.station.to_u64() {
            let new = old & !MAC_MASK | station.to_u64();
            let _ = last.compare_exchange(old, new, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// How far it is.
    #[inline(always)]
    pub fn phase(&self) -> Phase {
        self.state.phase()
    }

    /// Frees the place. Answers false if its state has changed.
    pub fn end(&self) -> bool {
        let (success, failure) = (Ordering::Relaxed, Ordering::Relaxed);
        self.place.compare_exchange(self.state.0, self.state.ended().0, success, failure).is_ok()
    }
}

/// What became of a new connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "only what is in the table is translated on its way back"]
pub enum Inserted {
    /// It is in the table, perhaps with another source port.
    New(Connection),
    /// Another worker was faster; this is how it decided.
    Known(Connection),
    /// The client has so many open connections to the same backend from the same port, by other addresses, that
    /// what comes back could not be told apart.
    Clash,
    /// Both buckets are full of connections that are established.
    Full,
    /// Another worker is changing one of the buckets.
    Busy,
}

/// The table. One per process; all workers and control share it.
pub struct Table {
    lines: SharedLines,
    buckets: usize,
    seed: u64,
    locks: Locks,
    aborts: ended::Aborts,
}

impl Table {
    /// An empty table over zeroed `lines` ([`lines_for`]). The seed must be random, or strangers can choose
    /// ports that share a bucket.
    pub fn new(lines: SharedLines, seed: u64) -> Self {
        lines.notes().0[0].store(seed, Ordering::Relaxed);
        Self::taken_over(lines)
    }

    /// The table that is on these lines. Only one process at a time may add connections: the other one knows
    /// nothing of its locks.
    pub fn taken_over(lines: SharedLines) -> Self {
        let (buckets, seed) = (lines.len() / LINES, lines.notes().0[0].load(Ordering::Relaxed));
        Self { lines, buckets, seed, locks: Locks::new(buckets), aborts: ended::Aborts::default() }
    }

    /// See [`SharedLines::collapse`].
    #[cfg(not(loom))]
    pub fn collapse(&self, huge_pages: usize) {
        self.lines.collapse(huge_pages);
    }

    /// The file that another process goes on with; `None` for a table on the heap.
    #[cfg(not(loom))]
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        self.lines.fd()
    }

    /// The connection that a packet belongs to.
    #[inline(always)]
    pub fn find(&self, question: &Lookup, now: Tick) -> Option<Found<'_>> {
        let hash = self.hash(question.segment, question.protocol, question.client);
        self.search(hash, now, |connection| question.is_about(connection))
    }

    /// Adds a connection. One that is closed or only half open gives way if there is no other room, so that
    /// who opens many evicts none that is established.
    pub fn insert(&self, connection: &Connection, now: Tick) -> Inserted {
        let hash = self.hash(connection.segment, connection.protocol, connection.client);
        let (first, second) = self.both(hash);
        let Some(_locked) = self.locks.try_both(first, second) else { return Inserted::Busy };
        let Connection { segment, protocol, client, .. } = *connection;
        let question = |client, way| Lookup { segment, protocol, client, way };
        let find = |question: Lookup| self.search(hash, now, |other| question.is_about(other));
        // Nobody is mistaken for another one whose tag nobody else has.
        let is_alone = self.candidates(first, tag(hash)) | self.candidates(second, tag(hash)) == 0;
        if !is_alone
            && let Some(found) = find(question(client, Target::ToService(connection.service)))
        {
            return Inserted::Known(found.connection);
        }
        let who_has = |port: u16| {
            let client = Socket { port, ..client };
            find(question(client, Target::FromBackend(connection.backend)))
        };
        let source = if is_alone {
            connection.sources().next()
        } else {
            first_free(connection.sources(), who_has, now)
        };
        let Some(source) = source else { return Inserted::Clash };
        let connection = Connection { source, ..*connection };
        let Some(place) = self.room(hash, now) else { return Inserted::Full };
        self.fill(place, hash, connection, now)
    }

    /// All connections that are alive, with their phases, in no order.
    pub fn iter(&self, now: Tick) -> impl Iterator<Item = (Connection, Phase)> {
        let buckets = 0..self.buckets;
        let places = buckets.flat_map(|bucket| self.places(bucket));
        places.filter_map(move |((bucket, way), state)| {
            let found =
                self.look(bucket, way, state, now, |found| found.protocol != affinity::PROTOCOL)?;
            Some((found.connection, found.state.phase()))
        })
    }

    /// Ends those connections that `keep` does not want. Packets that come later begin new ones.
    pub fn retain(&self, now: Tick, keep: impl Fn(&Connection) -> bool) {
        let keep = |found: &Connection| found.protocol == affinity::PROTOCOL || keep(found);
        for bucket in 0..self.buckets {
            for ((_, way), state) in self.places(bucket) {
                let mut found = self.look(bucket, way, state, now, |found| !keep(found));
                // Until no packet changes its state meanwhile.
                while found.take().is_some_and(|found| !found.end()) {
                    let state = State(self.lines[bucket * LINES].0[way].load(Ordering::Acquire));
                    found = self.look(bucket, way, state, now, |found| !keep(found));
                }
            }
        }
    }

    /// A table of its own with those connections that `keep` wants, each as it is and at its place: for who tries
    /// something out. `lines` are zeroed, and as many as these.
    pub fn copy(&self, lines: SharedLines, now: Tick, keep: impl Fn(&Connection) -> bool) -> Self {
        let copy = Self::new(lines, self.seed);
        for bucket in 0..self.buckets.min(copy.buckets) {
            for ((_, way), state) in self.places(bucket) {
                if let Some(found) = self.look(bucket, way, state, now, &keep) {
                    found.connection.write(&copy.lines[bucket * LINES + 1 + way]);
                    let place = &copy.lines[bucket * LINES].0[way];
                    place.store(found.state.0, Ordering::Relaxed);
                }
            }
        }
        copy
    }

    /// The lines that it is made of.
    pub fn lines(&self) -> usize {
        self.lines.len()
    }

    /// How many there can be.
    pub fn capacity(&self) -> usize {
        self.buckets * WAYS
    }
}

impl Table {
    /// The place that a new connection may have: a free one, or that of the connection which is worth least.
    fn room(&self, hash: u64, now: Tick) -> Option<((usize, usize), State)> {
        if let Some(place) = self.vacant(hash, now) {
            return Some(place);
        }
        let (first, second) = self.both(hash);
        let places = [first, second].into_iter().flat_map(|bucket| self.places(bucket));
        let worth = places.filter_map(|place| Some((place.1.gives_way()?, place)));
        worth.min_by_key(|(worth, _)| *worth).map(|(_, place)| place)
    }

    /// A place that nobody has, and its state.
    #[inline(always)]
    fn vacant(&self, hash: u64, now: Tick) -> Option<((usize, usize), State)> {
        let (first, second) = self.both(hash);
        let (bucket, way) = self.free(first, second, now)?;
        let state = State(self.lines[bucket * LINES].0[way].load(Ordering::Acquire));
        (!state.is_alive(now)).then_some(((bucket, way), state))
    }

    /// A free place of the emptier one of two buckets: were the first filled first, seven times as many would find no
    /// room.
    #[inline(always)]
    fn free(&self, first: usize, second: usize, now: Tick) -> Option<(usize, usize)> {
        let is_free = |state: State| !state.is_alive(now);
        let (mut bucket, mut places) = (first, self.places_where(first, is_free));
        let others = self.places_where(second, is_free);
        if others.count_ones() > places.count_ones() {
            (bucket, places) = (second, others);
        }
        (places != 0).then(|| (bucket, places.trailing_zeros() as usize))
    }

    /// Puts a new connection there. Both buckets are locked.
    fn fill(
        &self,
        ((bucket, way), state): ((usize, usize), State),
        hash: u64,
        connection: Connection,
        now: Tick,
    ) -> Inserted {
        let place = &self.lines[bucket * LINES].0[way];
        let filling = state.filling();
        let (success, failure) = (Ordering::Relaxed, Ordering::Relaxed);
        if place.compare_exchange(state.0, filling.0, success, failure).is_err() {
            // Its client has just spoken again.
            return Inserted::Busy;
        }
        fence(Ordering::Release);
        connection.write(&self.lines[bucket * LINES + 1 + way]);
        let opened = filling.opened(tag(hash), &connection, now);
        place.store(opened.0, Ordering::Release);
        Inserted::New(connection)
    }

    #[inline(always)]
    fn hash(&self, segment: SegmentId, protocol: u8, client: Socket) -> u64 {
        let [high, low] = client.address.to_words();
        let port = u64::from(client.port) & ((1 << HASHED_PORT_BITS) - 1);
        let rest = port << 32 | u64::from(segment.0) << 8 | u64::from(protocol);
        mix(mix(high ^ self.seed).wrapping_add(low) ^ rest.rotate_left(13))
    }

    /// The buckets that a connection may be in.
    #[inline(always)]
    fn both(&self, hash: u64) -> (usize, usize) {
        let scale = |bits: u64| ((bits * self.buckets as u64) >> 32) as usize;
        (scale(hash >> 32), scale(hash & 0xffff_ffff))
    }

    #[inline(always)]
    fn search(&self, hash: u64, now: Tick, is: impl Fn(&Connection) -> bool) -> Option<Found<'_>> {
        let (first, second) = self.both(hash);
        let tag = tag(hash);
        let found = self.search_in(first, tag, now, &is);
        if found.is_some() { found } else { self.search_in(second, tag, now, &is) }
    }

    #[inline(always)]
    fn search_in(
        &self,
        bucket: usize,
        tag: u16,
        now: Tick,
        is: &impl Fn(&Connection) -> bool,
    ) -> Option<Found<'_>> {
        let mut candidates = self.candidates(bucket, tag);
        while candidates != 0 {
            let way = candidates.trailing_zeros() as usize;
            let state = State(self.lines[bucket * LINES].0[way].load(Ordering::Acquire));
            let found = self.look(bucket, way, state, now, is);
            if found.is_some() {
                return found;
            }
            candidates &= candidates - 1;
        }
        None
    }

    /// The places of a bucket that are worth a look, a bit for each.
    #[inline(always)]
    fn candidates(&self, bucket: usize, tag: u16) -> u32 {
        self.places_where(bucket, |state| state.tag() == tag)
    }

    /// The places of a bucket whose states are as wanted, a bit for each.
    #[inline(always)]
    fn places_where(&self, bucket: usize, is: impl Fn(State) -> bool) -> u32 {
        let Some(states) = self.lines.get(bucket * LINES) else { return 0 };
        let is_one = |way: usize| is(State(states.0[way].load(Ordering::Relaxed)));
        (0..WAYS).fold(0, |bits, way| bits | u32::from(is_one(way)) << way)
    }

    /// The places of a bucket, and their states.
    #[inline(always)]
    fn places(&self, bucket: usize) -> impl Iterator<Item = ((usize, usize), State)> {
        let states = self.lines.get(bucket * LINES);
        let states = states.into_iter().flat_map(|line| &line.0[..WAYS]).enumerate();
        states.map(move |(way, state)| ((bucket, way), State(state.load(Ordering::Acquire))))
    }

    /// The connection at a place that had this state, if it is one that is looked for.
    #[inline(always)]
    fn look(
        &self,
        bucket: usize,
        way: usize,
        state: State,
        now: Tick,
        is: impl Fn(&Connection) -> bool,
    ) -> Option<Found<'_>> {
        if !state.is_alive(now) {
            return None;
        }
        let connection = Connection::read(&self.lines[bucket * LINES + 1 + way]);
        fence(Ordering::Acquire);
        let place = &self.lines[bucket * LINES].0[way];
        let later = State(place.load(Ordering::Relaxed));
        (later.is_of_same_connection(state) && is(&connection)).then_some(Found {
            connection,
            hint: Hint::of(bucket, way),
            line: &self.lines[bucket * LINES + 1 + way],
            place,
            state: later,
        })
    }
}

/// The first of these ports that nobody has, or else that of the connection which has been over for the longest time, and
/// ends: its other end may know of it for as long as it would last, and takes a new one then perhaps when it is asked again.
fn first_free<'t>(
    ports: impl Iterator<Item = u16>,
    who_has: impl Fn(u16) -> Option<Found<'t>>,
    now: Tick,
) -> Option<u16> {
    let mut oldest: Option<(u16, Found<'t>)> = None;
    for port in ports {
        let Some(found) = who_has(port) else { return Some(port) };
        let left = |found: &Found<'_>| found.state.left(now);
        let is_older = oldest.as_ref().is_none_or(|(_, other)| left(&found) < left(other));
        if found.phase().is_over() && is_older {
            oldest = Some((port, found));
        }
    }
    let (port, found) = oldest?;
    found.end().then_some(port)
}

/// Bits of a hash that buckets don't follow from alone.
#[inline(always)]
const fn tag(hash: u64) -> u16 {
    (hash.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16
}
