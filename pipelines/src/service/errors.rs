//! NAT of ICMP errors: rewrites the quoted packet to what the error's receiver sent (RFC 5508, 4.2;
//! RFC 792; RFC 4443, 3).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::offload::Checksum;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::checksum::{self, Sum};
use dataplane::wire::{ethernet, icmp, ipv4, ipv6, protocol, tcp};
use zerocopy::FromBytes;
use zerocopy::network_endian::U16;

use super::disguise;
use super::ingress::{self, Entrance, Published, STATION};
use super::translate::is_elsewhere;
use crate::address::Neighbor;
use crate::classify::Addresses;
use crate::connections::{Connection, Question, Socket, Way};
use crate::drops;
use crate::gateway::at;
use crate::origin::Origin;
use crate::readdress::{Ends, Headers, has_ports, replace};
use crate::state::WorkerState;
use crate::tables::{Role, Tables};
use crate::trace::Told;

/// Bytes in front of what an error quotes: the header, and what depends on its type.
const QUOTED: usize = 8;

/// Translates an error, if the packet is one that is about a translated packet. Answers where it goes now.
#[inline(never)]
pub(super) fn translate<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: Addresses,
    packet: &mut Packet,
) -> Step<Addresses> {
    let Some(error) = Error::of(packet) else { return Continue(addresses) };
    let for_gateway = addresses.destination == from.gateway_mac;
    let found = if ingress::is_from_host(from, addresses) {
        if addresses.destination == STATION.to_u64() {
            return depart(state, tables, from, &error, packet);
        }
        of_client(state, from, &error)
    } else if for_gateway {
        let found = of_client(state, from, &error);
        if found.is_none()
            && let Some((connection, ends, quoted)) = of_backend(state, tables, from, &error)
        {
            error.rewrite(packet, &ends, &quoted);
            let client = Neighbor { segment: from.segment, address: connection.client.address };
            let is_himself = ends.destination == error.ends.destination;
            let Some(station) = tables.neighbors.find(client).filter(|_| is_himself) else {
                return ingress::send_back(state, tables, from, &connection, packet);
            };
            // He is in another subnet.
            ingress::address(packet, [MacAddr::from_u64(from.gateway_mac), station]);
            return Continue(Addresses { destination: station.to_u64(), ..addresses });
        }
        found
    } else if is_elsewhere(tables, from, addresses.destination) {
        None
    } else {
        of_backend(state, tables, from, &error)
    };
    let Some((connection, ends, quoted)) = found else { return Continue(addresses) };
    let Connection { service, backend, .. } = connection;
    state.tell::<T>(|| Told::Balanced { service, backend });
    error.rewrite(packet, &ends, &quoted);
    let Some(l2) = at::<ethernet::Header>(packet, 0) else { return Continue(addresses) };
    if for_gateway {
        l2.destination = connection.station;
    } else if ends != error.ends {
        l2.source = MacAddr::from_u64(from.gateway_mac);
    }
    Continue(Addresses { destination: l2.destination.to_u64(), ..addresses })
}

/// Brings an error from outside, about what a published port has answered, to the backend that did.
#[cold]
#[inline(never)]
pub(super) fn enter<T: Trace>(
    state: &mut WorkerState,
    (tables, published): (&Tables, &Published),
    packet: &mut Packet,
) -> Step {
    let Some(error) = Error::of(packet) else { return Continue(()) };
    let Ends { source: service, destination: client } = error.quoted;
    let protocol = error.inner.protocol;
    let entrance = Entrance::at(protocol, service);
    let Some(segment) = published.find(entrance, service.address) else { return Continue(()) };
    let question = Question { segment, protocol, client, way: Way::ToService(service) };
    let found = state.connections.find(&question, state.tick).map(|found| found.connection);
    let gateway = tables.segment(segment).and_then(|row| row.gateway.as_ref());
    let place = found.and_then(|connection| {
        let neighbor = Neighbor { segment, address: connection.backend.address };
        Some((connection, gateway?, ingress::locate(tables, neighbor)?))
    });
    let Some((connection, gateway, (station, port))) = place else {
        return Break(Verdict::Drop(drops::NO_BACKEND));
    };
    let Connection { service, backend, source, .. } = connection;
    state.tell::<T>(|| Told::Balanced { service, backend });
    if matches!(tables.port(port).role, Role::Tunnel(_)) {
        ingress::address(packet, [STATION, station]);
    } else {
        let ends = Ends { destination: Socket { port: 0, ..backend }, ..error.ends };
        let client = Socket { port: source, ..client };
        let destination = disguise::known(state, &connection).unwrap_or(client);
        error.rewrite(packet, &ends, &Ends { source: backend, destination });
        ingress::address(packet, [gateway.mac, station]);
    }
    Break(Verdict::Forward(Egress { port, segment }))
}

/// Sends an error that another host has translated to the client, who came to this one.
fn depart(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &Error,
    packet: &mut Packet,
) -> Step<Addresses> {
    let Ends { source: client, destination: service } = error.quoted;
    match find(state, from, error, client, Way::ToService(service)) {
        Some(connection) => ingress::outside(state, tables, connection.station, packet),
        None => Break(Verdict::Drop(drops::NO_BACKEND)),
    }
}

/// A client's, about an answer that seemed to come from a service: it is for the backend.
fn of_client(
    state: &WorkerState,
    from: &Origin<'_>,
    error: &Error,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: service, destination: client } = error.quoted;
    let connection = find(state, from, error, client, Way::ToService(service))?;
    let Connection { source, backend, .. } = connection;
    let ends = Ends { destination: Socket { port: 0, ..backend }, ..error.ends };
    let client = Socket { port: source, ..client };
    let destination = disguise::known(state, &connection).unwrap_or(client);
    Some((connection, ends, Ends { source: backend, destination }))
}

/// One about what a client has sent to a backend, for the client; perhaps from that backend.
fn of_backend(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    error: &Error,
) -> Option<(Connection, Ends, Ends)> {
    let Ends { source: seen, destination: backend } = error.quoted;
    let way = (from.segment, error.inner.protocol);
    let client = disguise::unveil(state, tables, way, [backend, seen], None);
    let way = Way::FromBackend(backend);
    let connection = find(state, from, error, client.unwrap_or(seen), way)?;
    let destination = client.map_or(error.ends.destination, |own| Socket { port: 0, ..own });
    let Connection { client, service, .. } = connection;
    let source = match error.ends.source {
        own if own.address == backend.address => Socket { port: 0, ..service },
        other => other,
    };
    let ends = Ends { source, destination };
    Some((connection, ends, Ends { source: client, destination: service }))
}

fn find(
    state: &WorkerState,
    from: &Origin<'_>,
    error: &Error,
    client: Socket,
    way: Way,
) -> Option<Connection> {
    let (segment, protocol) = (from.segment, error.inner.protocol);
    let found = state.connections.find(&Question { segment, protocol, client, way }, state.tick);
    found.map(|found| found.connection)
}

/// An ICMP error about a packet with ports, or about an echo.
pub(crate) struct Error {
    outer: Headers,
    /// Where the message begins.
    message: usize,
    /// Without ports.
    pub(super) ends: Ends,
    /// Of what it quotes, of which there may be little.
    pub(crate) inner: Headers,
    pub(crate) quoted: Ends,
}

impl Error {
    pub(crate) fn of(packet: &Packet) -> Option<Self> {
        let layers = &packet.layers;
        let (l3, message) = (usize::from(layers.l3), usize::from(layers.l4));
        let frame = packet.data();
        let kind = *frame.get(message)?;
        let is_error = match layers.protocol {
            protocol::ICMP => matches!(
                kind,
                icmp::DESTINATION_UNREACHABLE | icmp::TIME_EXCEEDED | icmp::PARAMETER_PROBLEM
            ),
            // The lower half (RFC 4443, 2.1).
            protocol::ICMPV6 => kind < 128,
            _ => false,
        };
        // No stack leaves the checksum of a message to a device.
        if !is_error || !layers.are_plain() || packet.offload.checksum == Checksum::Partial {
            return None;
        }
        let outer = Headers { kind: layers.kind, l3, l4: None, protocol: layers.protocol };
        let inner = quoted(frame, layers.kind, message + QUOTED)?;
        let ends = Ends::read(frame, &outer)?;
        let quoted = match inner.protocol {
            protocol::ICMP | protocol::ICMPV6 => Ends::of_echo(frame, &inner)?,
            _ => Ends::read(frame, &inner)?,
        };
        // What is not about its receiver's packet is none of anybody's business.
        let about = quoted.source.address == ends.destination.address;
        about.then_some(Self { outer, message, ends, inner, quoted })
    }

    /// Puts other ends around the message, and into what it quotes.
    pub(super) fn rewrite(&self, packet: &mut Packet, ends: &Ends, quoted: &Ends) {
        let frame = packet.data_mut();
        // All that can change: headers, with a checksum that is not always there.
        let end = self.inner.l4.unwrap_or(self.inner.l3) + tcp::HEADER_LEN;
        let changed = self.inner.l3..end.min(frame.len());
        let sum = |frame: &[u8]| Sum::of(frame.get(changed.clone()).unwrap_or_default());
        let before = sum(frame);
        replace(frame, &self.inner, (&self.quoted, quoted), false);
        let after = sum(frame);
        replace(frame, &self.outer, (&self.ends, ends), false);
        let (old, new) = match self.outer.kind {
            Kind::Ipv4 => (before, after),
            // With a pseudo-header (RFC 4443, 2.3).
            _ => (before.combine(addresses(&self.ends)), after.combine(addresses(ends))),
        };
        if let Some(field) = frame.get_mut(self.message + 2..)
            && let Ok((field, _)) = U16::mut_from_prefix(field)
        {
            *field = checksum::update(*field, old, new);
        }
    }
}

fn addresses(ends: &Ends) -> Sum {
    let sum = |end: Socket| Sum::of(&end.address.to_v6());
    sum(ends.source).combine(sum(ends.destination))
}

/// The headers of a packet that is quoted there, with those of layer 4 if it may have ports or an identifier.
fn quoted(frame: &[u8], kind: Kind, l3: usize) -> Option<Headers> {
    let packet = frame.get(l3..)?;
    let (protocol, l4) = match kind {
        Kind::Ipv4 => {
            let (ip, _) = ipv4::Header::ref_from_prefix(packet).ok()?;
            (ip.protocol, l3 + ip.length().filter(|_| ip.fragment_offset_bytes() == 0)?)
        }
        _ => {
            let upper = ipv6::upper_layer(packet).filter(|upper| !upper.fragment)?;
            (upper.protocol, l3 + upper.offset)
        }
    };
    let found = has_ports(protocol) || matches!(protocol, protocol::ICMP | protocol::ICMPV6);
    Some(Headers { kind, l3, l4: found.then_some(l4), protocol })
}
