//! SNAT port choice, and conntrack lookup for connections that endpoints open to external hosts.
//! All endpoints share one source address, so the chosen port identifies the connection.
//!
//! In the table the external host is the client, the endpoint is the backend, and the service is
//! the SNAT address and port.
//!
//! An endpoint keeps its own source port if that is free: a server in TIME-WAIT accepts a new
//! connection from the same port only if sequence numbers and timestamps continue, which another
//! endpoint's don't.

use dataplane::ids::{MacAddr, SegmentId};
use dataplane::time::Tick;

use super::hash::Kind;
use super::insert::{MIN_UNPRIV_PORT, PORT_ATTEMPTS};
use super::return_path::Entry;
use super::{Connection, Found, IdleTimeout, Inserted, IsDispensable, Lookup, Table, Target};
use crate::packet::address::{Address, Socket};

/// The SNAT port range for an address that is shared with the host: the top 4,096 ports, above
/// Linux's ephemeral range (32,768 to 60,999). At heddle's own addresses, this range is reserved
/// for its host stack instead.
pub const SNAT_PORTS: std::ops::RangeInclusive<u16> = FIRST_SHARED_PORT..=u16::MAX;

/// The SNAT port range for an address that the host's kernel also connects from: unprivileged ports
/// below the ephemeral range.
pub(crate) const LOW_SNAT_PORTS: std::ops::Range<u16> = MIN_UNPRIV_PORT..FIRST_EPHEMERAL_PORT;

pub(crate) const FIRST_SHARED_PORT: u16 = 0xf000;
pub(crate) const FIRST_EPHEMERAL_PORT: u16 = 0x8000;

/// Whether the SNAT address is heddle's own or shared with the host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SnatAddress {
    /// The address is shared with a host, so SNAT uses only [`SNAT_PORTS`].
    Shared,
    /// The address is heddle's alone. An endpoint keeps its source port if that is free, so that a
    /// server in TIME-WAIT accepts a reused port by its sequence numbers and timestamps (RFC 6191).
    Own,
}

impl SnatAddress {
    /// Whether `port` is in the SNAT port range of this kind of address.
    #[inline(always)]
    pub fn has(self, port: u16) -> bool {
        match self {
            Self::Shared => SNAT_PORTS.contains(&port),
            Self::Own => (MIN_UNPRIV_PORT..FIRST_SHARED_PORT).contains(&port),
        }
    }
}

/// The key of an SNAT connection, from a packet in either direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SnatLookup {
    /// The endpoint's network.
    pub segment: SegmentId,
    /// The transport protocol. For an ICMP echo, the identifier serves as the endpoint's port.
    pub protocol: u8,
    /// The endpoint's address and port.
    pub own: Socket,
    /// The external host's address and port.
    pub remote: Socket,
}

impl SnatLookup {
    /// The entry for a new connection that is translated to `address`. Insertion chooses its port.
    #[inline(always)]
    pub(crate) const fn new_entry(
        &self,
        address: Address,
        mac: MacAddr,
        idle: IdleTimeout,
    ) -> Connection {
        let Self { segment, protocol, own: backend, remote: client } = *self;
        let service = Socket { address, port: 0 };
        Connection { segment, protocol, client, source: client.port, service, backend, mac, idle }
    }

    const fn outbound_key(&self) -> Lookup {
        let Self { segment, protocol, own: endpoint, remote } = *self;
        Lookup { segment, protocol, client: remote, direction: Target::FromBackend(endpoint) }
    }
}

impl Table {
    /// The connection that an endpoint's packet belongs to.
    #[inline]
    pub fn find_outbound(
        &self,
        packet: &SnatLookup,
        snat_address: SnatAddress,
        now: Tick,
    ) -> Option<Found<'_>> {
        let lookup = packet.outbound_key();
        let matches =
            |entry: &Connection| lookup.matches(entry) && snat_address.has(entry.service.port);
        self.search_index(self.key.hash(Kind::Snat, &lookup), now, matches)
    }

    /// The connection of an external host's packet for the SNAT socket `translated`.
    #[inline]
    pub fn find_inbound(
        &self,
        protocol: u8,
        remote: Socket,
        (translated, snat_address): (Socket, SnatAddress),
        now: Tick,
    ) -> Option<Found<'_>> {
        if !snat_address.has(translated.port) {
            return None;
        }
        let matches = |entry: &Connection| {
            (entry.protocol, entry.client, entry.service) == (protocol, remote, translated)
        };
        self.search(
            self.key.hash(Kind::Snat, &inbound_key(protocol, remote, translated)),
            now,
            matches,
        )
    }

    /// Whether a new SNAT connection can get a source port that no live or recently closed
    /// connection uses.
    pub fn has_port(&self, packet: &SnatLookup, snat_address: SnatAddress, now: Tick) -> bool {
        let SnatLookup { protocol, own: endpoint, remote, .. } = *packet;
        self.candidate_ports(packet, snat_address, u16::MAX).any(|port| {
            let hash = self
                .key
                .hash(Kind::Snat, &inbound_key(protocol, remote, Socket { port, ..endpoint }));
            let matches = |entry: &Connection| {
                (entry.protocol, entry.client, entry.service.port) == (protocol, remote, port)
            };
            self.search(hash, now, matches).is_none() && self.find_free_slot(hash, now).is_some()
        })
    }

    /// Adds an SNAT connection whose `service` has the SNAT address. Chooses a port that no other
    /// connection to the same remote address and port uses.
    pub fn insert_outbound(
        &self,
        connection: &Connection,
        snat_address: SnatAddress,
        now: Tick,
    ) -> Inserted {
        self.insert_with_port_mask(connection, snat_address, u16::MAX, None, now)
    }

    /// Like [`Table::insert_outbound`], but chooses a port below the ephemeral range, for an
    /// address that the host's kernel also uses. A given client port maps to the same port each
    /// time, if that is free.
    pub(crate) fn insert_below_ephemeral(&self, connection: &Connection, now: Tick) -> Inserted {
        self.insert_with_port_mask(
            connection,
            SnatAddress::Own,
            FIRST_EPHEMERAL_PORT - 1,
            None,
            now,
        )
    }

    /// Adds the SNAT entry of a service's client, for which half-open connections give way.
    pub(crate) fn insert_masqueraded(
        &self,
        connection: &Connection,
        is_below_ephemeral: bool,
        is_dispensable: IsDispensable<'_>,
        now: Tick,
    ) -> Inserted {
        let mask = port_mask(is_below_ephemeral);
        self.insert_with_port_mask(connection, SnatAddress::Own, mask, Some(is_dispensable), now)
    }

    fn insert_with_port_mask(
        &self,
        connection: &Connection,
        snat_address: SnatAddress,
        mask: u16,
        is_dispensable: Option<IsDispensable<'_>>,
        now: Tick,
    ) -> Inserted {
        let Connection { segment, protocol, client: remote, service, backend: endpoint, .. } =
            *connection;
        let ports = self.candidate_ports(
            &SnatLookup { segment, protocol, own: endpoint, remote },
            snat_address,
            mask,
        );
        // An endpoint can use a bound socket both for a DNATed flow and for a direct one, so the
        // two must differ in the port.
        let may_keep_port = Entry::of(connection) != Some(Entry::Local);
        let ports = ports.filter(|port| may_keep_port || *port != endpoint.port);
        let with_port = |port| Connection {
            service: Socket { port, ..service },
            source: remote.port,
            ..*connection
        };
        self.insert_first_free(Kind::Snat, ports.map(with_port), is_dispensable, now)
    }

    /// The candidate SNAT ports for a connection, each ANDed with `mask`.
    ///
    /// At heddle's own address, the endpoint's port is tried first, then odd ones: Linux prefers
    /// even ports, so others can keep theirs.
    fn candidate_ports(
        &self,
        packet: &SnatLookup,
        snat_address: SnatAddress,
        mask: u16,
    ) -> impl Iterator<Item = u16> + use<> {
        let is_own_ip = snat_address == SnatAddress::Own;
        let (first, last) = if is_own_ip {
            (MIN_UNPRIV_PORT, mask.min(FIRST_SHARED_PORT - 1))
        } else {
            (FIRST_SHARED_PORT, u16::MAX)
        };
        let original_port =
            Some(packet.own.port & mask).filter(|port| is_own_ip && snat_address.has(*port));
        let random_ports = self
            .key
            .hash(Kind::Snat, &packet.outbound_key())
            .random_ports(first, last)
            .zip(0..PORT_ATTEMPTS);
        let prefer_odd =
            move |(port, attempt)| port | u16::from(is_own_ip && attempt < PORT_ATTEMPTS / 2);
        original_port.into_iter().chain(random_ports.map(prefer_odd))
    }
}

/// What the candidates for the SNAT port of a service's client are ANDed with.
pub(crate) const fn port_mask(is_below_ephemeral: bool) -> u16 {
    if is_below_ephemeral { FIRST_EPHEMERAL_PORT - 1 } else { u16::MAX }
}

const fn inbound_key(protocol: u8, remote: Socket, translated: Socket) -> Lookup {
    Lookup {
        segment: SegmentId::NONE,
        protocol,
        client: remote,
        direction: Target::ToService(translated),
    }
}
