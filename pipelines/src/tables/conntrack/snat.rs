//! SNAT port choice, and conntrack lookup for connections that endpoints open to external hosts.
//! All endpoints share one source address, so the chosen port identifies the connection.
//!
//! In the table the external host is the client, the endpoint is the backend, and the service is the
//! SNAT address and port.
//!
//! An endpoint keeps its own source port if that is free: a server in TIME-WAIT accepts a new connection
//! from the same port only if sequence numbers and timestamps continue, which another endpoint's don't.

use dataplane::ids::SegmentId;
use dataplane::time::Tick;

use super::hash::Kind;
use super::insert::{PORT_ATTEMPTS, UNPRIVILEGED};
use super::{Connection, Found, Inserted, Lookup, Table, Target};
use crate::packet::address::Socket;

/// The ports that endpoints have at an address which is not heddle's alone: the last 4,096, beyond those that hosts give
/// their own connections (Linux: 32,768 to 60,999). At other addresses heddle itself has them.
pub const SNAT_PORTS: std::ops::RangeInclusive<u16> = FIRST..=u16::MAX;

const FIRST: u16 = 0xf000;
/// The first of the ports that Linux gives a host's own connections by default.
const EPHEMERAL: u16 = 0x8000;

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
    /// Whether endpoints may have this port.
    #[inline(always)]
    pub fn has(self, port: u16) -> bool {
        match self {
            Self::Shared => SNAT_PORTS.contains(&port),
            Self::Own => (UNPRIVILEGED..FIRST).contains(&port),
        }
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
    const fn outbound(&self) -> Lookup {
        let Self { segment, protocol, own, remote } = *self;
        Lookup { segment, protocol, client: remote, way: Target::FromBackend(own) }
    }
}

impl Table {
    /// The connection that an endpoint's packet belongs to.
    #[inline]
    pub fn outward(
        &self,
        packet: &SnatLookup,
        outside: SnatAddress,
        now: Tick,
    ) -> Option<Found<'_>> {
        let lookup = packet.outbound();
        let is = |one: &Connection| lookup.matches(one) && outside.has(one.service.port);
        self.search_index(self.key.hash(Kind::Snat, &lookup), now, is)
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
        let is =
            |one: &Connection| (one.protocol, one.client, one.service) == (protocol, remote, known);
        self.search(self.key.hash(Kind::Snat, &inbound(protocol, remote, known)), now, is)
    }

    /// Whether an endpoint's new connection would get a port that no connection has had lately.
    pub fn has_port(&self, packet: &SnatLookup, outside: SnatAddress, now: Tick) -> bool {
        let SnatLookup { protocol, own, remote, .. } = *packet;
        self.ports(packet, outside, u16::MAX).any(|port| {
            let hash =
                self.key.hash(Kind::Snat, &inbound(protocol, remote, Socket { port, ..own }));
            let is = |one: &Connection| {
                (one.protocol, one.client, one.service.port) == (protocol, remote, port)
            };
            self.search(hash, now, is).is_none() && self.vacant(hash, now).is_some()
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
        let Connection { segment, protocol, client: remote, service, backend: own, .. } =
            *connection;
        let ports = self.ports(&SnatLookup { segment, protocol, own, remote }, outside, mask);
        let variant = |port| Connection {
            service: Socket { port, ..service },
            source: remote.port,
            ..*connection
        };
        self.insert_first(Kind::Snat, ports.map(variant), now)
    }

    /// The ports to try for an endpoint's connection. Only the bits of `mask` are set in them.
    ///
    /// Linux gives its connections even ports first, so odd substitutes let other endpoints keep theirs.
    fn ports(
        &self,
        packet: &SnatLookup,
        outside: SnatAddress,
        mask: u16,
    ) -> impl Iterator<Item = u16> + use<> {
        let is_own = outside == SnatAddress::Own;
        let (first, last) =
            if is_own { (UNPRIVILEGED, mask.min(FIRST - 1)) } else { (FIRST, u16::MAX) };
        let kept = Some(packet.own.port & mask).filter(|port| is_own && outside.has(*port));
        let random =
            self.key.hash(Kind::Snat, &packet.outbound()).ports(first, last).zip(0..PORT_ATTEMPTS);
        let odd_first =
            move |(port, attempt)| port | u16::from(is_own && attempt < PORT_ATTEMPTS / 2);
        kept.into_iter().chain(random.map(odd_first))
    }
}

const fn inbound(protocol: u8, remote: Socket, known: Socket) -> Lookup {
    Lookup { segment: SegmentId::NONE, protocol, client: remote, way: Target::ToService(known) }
}
