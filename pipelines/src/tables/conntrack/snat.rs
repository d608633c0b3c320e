//! SNAT port choice, and conntrack lookup for connections that endpoints open to external hosts.
//! All endpoints share one source address, so the chosen port identifies the connection.
//!
//! Both directions know the external host, its port, and a few bits of the chosen port, the *lane*,
//! which are derived from the initiator. In the table the external host is the client, whose
//! address and port are hashed, the endpoint is the backend, and the service is the SNAT address
//! and port.
//!
//! The port is claimed under the locks of the two buckets that hold all competing connections. An
//! endpoint keeps its own source port if that is free: a server in TIME-WAIT accepts a new connection
//! from the same port only if sequence numbers and timestamps continue, which another endpoint's don't.

use dataplane::ids::SegmentId;
use dataplane::sync::Ordering;
use dataplane::time::Tick;

use super::{Connection, Found, Inserted, State, Table, first_free, mix};
use crate::packet::address::Socket;

/// The ports that endpoints have at an address which is not heddle's alone: the last 4,096, beyond those that hosts give
/// their own connections (Linux: 32,768 to 60,999). At other addresses heddle itself has them.
pub const SNAT_PORTS: std::ops::RangeInclusive<u16> = FIRST..=u16::MAX;

const FIRST: u16 = 0xf000;
/// Ports below are for who may have them (`net.ipv4.ip_unprivileged_port_start`).
const UNPRIVILEGED: u16 = 1024;
/// The first of the ports that Linux gives a host's own connections by default.
const EPHEMERAL: u16 = 0x8000;
/// Where ports are few, who finds a place finds a port.
const _: () = assert!(2 * super::WAYS <= SnatAddress::Shared.choices() as usize);

/// Whether the SNAT address is heddle's own or shared with the host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnatAddress {
    /// Also that of others, who leave [`SNAT_PORTS`] to endpoints.
    Shared,
    /// heddle's alone. Endpoints keep their ports where nobody else has them, so that who uses one again is known by his
    /// sequence numbers and timestamps (RFC 6191) to a host that still waits for the end of the connection before.
    Own,
}

impl SnatAddress {
    /// Bits of a port that tell the lane.
    const fn bits(self) -> u32 {
        match self {
            Self::Shared => 8,
            Self::Own => 13,
        }
    }

    /// Ports of a lane.
    const fn choices(self) -> u16 {
        match self {
            Self::Shared => 1 << (12 - self.bits()),
            Self::Own => 1 << (16 - self.bits()),
        }
    }

    /// Whether endpoints may have this port.
    #[inline(always)]
    pub fn has(self, port: u16) -> bool {
        match self {
            Self::Shared => SNAT_PORTS.contains(&port),
            Self::Own => (UNPRIVILEGED..FIRST).contains(&port),
        }
    }

    /// The lane of a port. Linux gives connections even ports as long as there are some.
    const fn lane(self, port: u16) -> u16 {
        let bits = match self {
            Self::Shared => port,
            Self::Own => port >> 1,
        };
        bits & ((1 << self.bits()) - 1)
    }

    /// The ports of a lane for an endpoint's, the best first: its own, and others that few have by themselves.
    /// Only the bits of `mask` may be set in them.
    fn ports(self, lane: u16, own: u16, mask: u16) -> impl Iterator<Item = u16> {
        let choice = move |number: u16| match self {
            Self::Shared => FIRST | number << self.bits() | lane,
            Self::Own => number >> 1 << (self.bits() + 1) | lane << 1 | number & 1,
        };
        let kept = Some(own & mask).filter(|_| self == Self::Own && self.lane(own) == lane);
        let others = (2..self.choices()).chain(0..2).map(choice);
        kept.into_iter().chain(others).filter(move |port| self.has(*port) && port & !mask == 0)
    }
}

/// The key of an SNAT connection, from a packet in either direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnatLookup {
    /// The endpoint's network.
    pub segment: SegmentId,
    /// The transport protocol; that of an echo is ICMP, with its identifier as the endpoint's port.
    pub protocol: u8,
    /// The endpoint.
    pub own: Socket,
    /// The host outside.
    pub remote: Socket,
}

impl SnatLookup {
    fn is_of(&self, connection: &Connection, outside: SnatAddress) -> bool {
        let Connection { segment, protocol, client, backend, service, .. } = *connection;
        let found = Self { segment, protocol, own: backend, remote: client };
        *self == found && outside.has(service.port)
    }
}

impl Table {
    /// The connection that an endpoint's packet belongs to, as whomever it is known outside.
    #[inline]
    pub fn outward(
        &self,
        packet: &SnatLookup,
        outside: SnatAddress,
        now: Tick,
    ) -> Option<Found<'_>> {
        self.lanes(packet, outside).find_map(|lane| {
            let hash = self.lane_hash(lane, outside, packet.protocol, packet.remote);
            self.search(hash, now, |connection| packet.is_of(connection, outside))
        })
    }

    /// The connection that a packet from outside belongs to, which is for `known`.
    #[inline]
    pub fn inward(
        &self,
        protocol: u8,
        remote: Socket,
        (known, outside): (Socket, SnatAddress),
        now: Tick,
    ) -> Option<Found<'_>> {
        if !outside.has(known.port) {
            return None;
        }
        let hash = self.lane_hash(outside.lane(known.port), outside, protocol, remote);
        self.search(hash, now, |connection| {
            (connection.protocol, connection.client, connection.service)
                == (protocol, remote, known)
        })
    }

    /// Whether an endpoint's new connection would get a port that no connection has had lately.
    pub fn has_port(&self, packet: &SnatLookup, outside: SnatAddress, now: Tick) -> bool {
        self.lanes(packet, outside).any(|lane| {
            let hash = self.lane_hash(lane, outside, packet.protocol, packet.remote);
            let (first, second) = self.both(hash);
            self.free(first, second, now).is_some()
        })
    }

    /// Adds a connection to the outside, whose service has the address that is seen there. It gets a port that no
    /// other connection with the same host and port has.
    pub fn insert_outward(
        &self,
        connection: &Connection,
        outside: SnatAddress,
        now: Tick,
    ) -> Inserted {
        self.insert_masked(connection, (outside, u16::MAX), now)
    }

    /// The same at an address from which the host's kernel connects too: the port is below its
    /// ephemeral ports. A client's port maps to the same one each time, if that is free.
    pub(crate) fn insert_below_ephemeral(&self, connection: &Connection, now: Tick) -> Inserted {
        self.insert_masked(connection, (SnatAddress::Own, EPHEMERAL - 1), now)
    }

    fn insert_masked(
        &self,
        connection: &Connection,
        (outside, mask): (SnatAddress, u16),
        now: Tick,
    ) -> Inserted {
        let Connection { segment, protocol, client: remote, backend: own, .. } = *connection;
        let packet = SnatLookup { segment, protocol, own, remote };
        let mut inserted = Inserted::Full;
        // Nobody gives way as long as one of the lanes has room.
        for others_stay in [true, false] {
            for lane in self.lanes(&packet, outside) {
                inserted =
                    self.insert_in((lane, others_stay), &packet, (connection, outside, mask), now);
                if !matches!(inserted, Inserted::Clash | Inserted::Full) {
                    return inserted;
                }
            }
        }
        inserted
    }

    fn insert_in(
        &self,
        (lane, others_stay): (u16, bool),
        packet: &SnatLookup,
        (connection, outside, mask): (&Connection, SnatAddress, u16),
        now: Tick,
    ) -> Inserted {
        let SnatLookup { protocol, own, remote, .. } = *packet;
        let service = connection.service;
        let hash = self.lane_hash(lane, outside, protocol, remote);
        let (first, second) = self.both(hash);
        let Some(_locked) = self.locks.try_both(first, second) else { return Inserted::Busy };
        if let Some(found) = self.outward(packet, outside, now) {
            return Inserted::Known(found.connection);
        }
        let room = if others_stay { self.vacant(hash, now) } else { self.room(hash, now) };
        let Some((place, state)) = room else { return Inserted::Full };
        // What gives way leaves its port, too.
        let Some(state) = self.vacate(place, state, now) else { return Inserted::Busy };
        let who_has =
            |port: u16| self.inward(protocol, remote, (Socket { port, ..service }, outside), now);
        let mut ports = outside.ports(lane, own.port, mask);
        let port = if others_stay {
            ports.find(|port| who_has(*port).is_none())
        } else {
            first_free(ports, who_has, now)
        };
        let Some(port) = port else { return Inserted::Clash };
        let service = Socket { port, ..service };
        let connection = Connection { service, source: remote.port, ..*connection };
        self.fill((place, state), hash, connection, now)
    }

    /// Ends the connection that is at a place, if one is. `None` if its state has changed.
    fn vacate(&self, (bucket, way): (usize, usize), state: State, now: Tick) -> Option<State> {
        if !state.is_alive(now) {
            return Some(state);
        }
        let place = &self.lines[bucket * super::LINES].0[way];
        let (ended, relaxed) = (state.ended(), Ordering::Relaxed);
        place.compare_exchange(state.0, ended.0, relaxed, relaxed).ok()?;
        Some(ended)
    }

    /// Where an endpoint's connection may be: in the lane of its own port, if it may have that outside; and in one that
    /// follows from all that it is, since many may have the same port, as all servers of a kind do.
    fn lanes(&self, packet: &SnatLookup, outside: SnatAddress) -> impl Iterator<Item = u16> {
        let SnatLookup { segment, own, .. } = *packet;
        let kept = (outside == SnatAddress::Own).then(|| outside.lane(own.port));
        kept.into_iter().chain(std::iter::once_with(move || {
            let [high, low] = own.address.to_words();
            let rest = u64::from(segment.0) << 16 | u64::from(own.port);
            let hash = mix(mix(high ^ self.seed).wrapping_add(low) ^ rest.rotate_left(29));
            u16::try_from(hash >> (64 - outside.bits())).unwrap_or_default()
        }))
    }

    /// Lanes are where networks are for connections to services, and must not be taken for them.
    fn lane_hash(&self, lane: u16, outside: SnatAddress, protocol: u8, remote: Socket) -> u64 {
        let lane = SegmentId(lane | u16::from(outside == SnatAddress::Own) << 15);
        mix(!self.hash(lane, protocol, remote))
    }
}
