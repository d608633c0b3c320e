//! Returns replies to the host whose kernel has sent or forwarded the request, where forwarding by address would not:
//!
//! | request | its reply would go | the entry is on |
//! |---|---|---|
//! | from a local endpoint to another endpoint, after DNAT in the kernel | to the client, untranslated | the client's host |
//! | from a peer's kernel to a local endpoint | to this host, which has the same gateway address | the backend's host |
//!
//! The backend sees the request's source address. The source port is mapped below the ephemeral ports, so the reply
//! cannot be confused with one to a direct connection from that address. In the conntrack table it is an SNAT
//! connection, with the backend as the external host.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};

use super::published::RELAY_MAC;
use super::snat::{self, Adjacency, Part};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::gateway::host;
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, Socket};
use crate::packet::icmp_error::IcmpError;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, rewrite};
use crate::tables::conntrack::snat::{SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, IdleTimeout, Inserted, probe};
use crate::tables::host::alias;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};

/// The kernel by which a connection has entered the network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// This host's.
    Local,
    /// That of the peer with this IPv4 [`alias`].
    Peer(Address),
}

/// An entry's `station` holds its [`Entry`]. These have the group bit, which no station has.
const LOCAL_STATION: u64 = 0x0368_6500_0000;
const PEER_STATIONS: u64 = 0x0368_6400_0000;
const ALIAS_BITS: u64 = 0xff_ffff;

impl Entry {
    /// That of a return path; `None` for other connections.
    #[inline]
    pub(crate) fn of(connection: &Connection) -> Option<Self> {
        match connection.station.to_u64() {
            LOCAL_STATION => Some(Self::Local),
            station if station & !ALIAS_BITS == PEER_STATIONS => {
                let [.., a, b, c] = station.to_be_bytes();
                Some(Self::Peer(alias(Address::v4([0, a, b, c]), true)))
            }
            _ => None,
        }
    }

    /// That of a packet from a peer.
    pub(crate) fn of_peer(from: &Origin<'_>) -> Option<Self> {
        let Role::Tunnel(tunnel) = &from.port.role else { return None };
        Some(Self::Peer(alias(tunnel.hops.first()?.destination().into(), true)))
    }

    fn station(self) -> MacAddr {
        MacAddr::from_u64(match self {
            Self::Local => LOCAL_STATION,
            Self::Peer(alias) => PEER_STATIONS | alias.to_words()[1] & ALIAS_BITS,
        })
    }

    /// The client as the table knows it. Every host has the gateway's address, so an alias replaces that.
    fn client(self, from: &Origin<'_>, source: Socket) -> Socket {
        match self {
            Self::Peer(peer) if from.gateway.is_some_and(|own| own.owns(source.address.into())) => {
                Socket { address: alias(peer, source.address.is_v4()), ..source }
            }
            _ => source,
        }
    }
}

/// Records the return path of a request, and maps its source port. Other protocols than TCP, UDP and ICMP echo pass
/// unchanged.
#[inline(never)]
pub(crate) fn request<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, entry): (&Origin<'_>, Entry),
    packet: &mut Packet,
) -> Step {
    let Part::Flow(flow, _) = Part::of(packet) else {
        request_error(state, (from, entry), packet);
        return Continue(());
    };
    let Ends { source, destination: remote } = flow.ends;
    let (segment, protocol, own) =
        (from.segment, flow.headers.protocol, entry.client(from, source));
    let asked = SnatLookup { segment, protocol, own, remote };
    let connection = match state.connections.outward(&asked, SnatAddress::Own, state.tick) {
        Some(found) => {
            found.note(Event::of(flow.flags, true), state.tick);
            found.move_to(entry.station());
            found.connection
        }
        None => insert(state, tables, &asked, (entry, source.address))?,
    };
    state.connections.track(&connection, state.tick);
    let ends = Ends { source: connection.service, ..flow.ends };
    state.tell::<T>(|| TraceEvent::Masqueraded { old: flow.ends, new: ends });
    rewrite(packet, &flow.headers, &flow.ends, &ends);
    Continue(())
}

fn insert(
    state: &WorkerState,
    tables: &Tables,
    &SnatLookup { segment, protocol, own, remote }: &SnatLookup,
    (entry, address): (Entry, Address),
) -> Step<Connection> {
    probe::refuse_new_entry()?;
    if !tables.admits(Neighbor { segment, address: own.address }) {
        return Break(Verdict::Drop(drops::CLIENT_LIMIT));
    }
    let connection = Connection {
        segment,
        protocol,
        client: remote,
        source: remote.port,
        service: Socket { address, port: 0 },
        backend: own,
        station: entry.station(),
        idle: IdleTimeout::of(protocol),
    };
    match state.count(state.connections.insert_below_ephemeral(&connection, state.tick)) {
        Inserted::New(connection) | Inserted::Known(connection) => Continue(connection),
        Inserted::Clash | Inserted::Full | Inserted::Busy => {
            Break(Verdict::Drop(drops::CONNECTIONS_FULL))
        }
    }
}

/// Translates an ICMP error about a reply.
fn request_error(
    state: &WorkerState,
    (from, entry): (&Origin<'_>, Entry),
    packet: &mut Packet,
) -> Option<()> {
    let error = IcmpError::of(packet)?;
    let (remote, own) = (error.quoted.source, entry.client(from, error.quoted.destination));
    let asked = SnatLookup { segment: from.segment, protocol: error.inner.protocol, own, remote };
    let seen = state.connections.outward(&asked, SnatAddress::Own, state.tick)?.connection.service;
    error.rewrite(packet, &error.ends, &Ends { destination: seen, ..error.quoted });
    Some(())
}

/// Sends a reply to the kernel that its request came from. Everything else goes on.
#[inline(always)]
pub(crate) fn reply<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
) -> Step {
    if addresses.destination == from.gateway_mac && state.connections.tracking_generation() > 0
        || state.connections.has_local_return_paths(state.tick)
    {
        send_back::<T>(state, tables, (from, MacAddr::from_u64(addresses.source)), packet)?;
    }
    Continue(())
}

#[inline(never)]
fn send_back<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, sender): (&Origin<'_>, MacAddr),
    packet: &mut Packet,
) -> Step {
    let client = host::addresses(packet).map(|ends| ends.destination.address);
    if !client.is_some_and(|client| state.connections.is_tracked(client, state.tick)) {
        return Continue(());
    }
    let part = Part::of(packet);
    if let Part::Piece(piece) = &part
        && snat::is_followed(state, from, piece)
    {
        return snat::follow(state, from, piece, packet);
    }
    let find = |protocol, Ends { source, destination }| {
        let seen = (destination, SnatAddress::Own);
        let found = state.connections.inward(protocol, source, seen, state.tick)?;
        let entry =
            Entry::of(&found.connection).filter(|_| found.connection.segment == from.segment)?;
        Some((found, Socket { port: found.connection.backend.port, ..destination }, entry))
    };
    match part {
        Part::Flow(flow, piece) => {
            let Some((found, client, entry)) = find(flow.headers.protocol, flow.ends) else {
                return Continue(());
            };
            found.note(Event::of(flow.flags, false), state.tick);
            state.connections.track(&found.connection, state.tick);
            let way = way_back(tables, (from, sender), entry)?;
            snat::fit::<T>(state, tables, from, &way, packet)?;
            let ends = Ends { destination: client, ..flow.ends };
            snat::exchange::<T>(state, from, (flow, piece), (ends, &way), packet)
        }
        Part::Piece(_) => Continue(()),
        Part::Other => {
            let Some(error) = IcmpError::of(packet) else { return Continue(()) };
            let Some((_, client, entry)) = find(error.inner.protocol, error.quoted.reversed())
            else {
                return Continue(());
            };
            error.rewrite(packet, &error.ends, &Ends { source: client, ..error.quoted });
            snat::hand_over(&way_back(tables, (from, sender), entry)?, packet)
        }
    }
}

fn way_back(
    tables: &Tables,
    (from, sender): (&Origin<'_>, MacAddr),
    entry: Entry,
) -> Step<Adjacency> {
    let (port, station) = match entry {
        Entry::Local => (tables.host_port(from.segment), MacAddr::from_u64(from.gateway_mac)),
        Entry::Peer(alias) => (tables.peer_at(alias), RELAY_MAC),
    };
    let Some(port) = port else { return Break(Verdict::Drop(drops::NO_ROUTE)) };
    let egress = Egress { port, segment: from.segment };
    Continue(Adjacency { stations: [sender, station], egress, floods: false })
}
