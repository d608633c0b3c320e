//! Which packets of endpoints go to the host's kernel, and the shared link to it.
//!
//! The host has a route to each subnet in [`HostLink::routes`], and the gateway's address there. That route leads to
//! the network's own [host port](super::host_port), or to the shared link for a network from before an upgrade. The
//! kernel and the gateway act as one router, so only the kernel decrements the TTL.
//!
//! [`HostLink::routes`]: crate::tables::host::HostLink::routes

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{icmp, icmpv6, protocol};

use super::host_port;
use crate::bridge::mss;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::{error, too_big};
use crate::nat::published::{address, locate};
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, Socket};
use crate::packet::fragment::Fragment;
use crate::packet::headers::layer4;
use crate::packet::icmp_error::{IcmpCause, IcmpError};
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::snat::SNAT_PORTS;
use crate::tables::maps::Neighbor;
use crate::tables::routes::Subnet;
use crate::tables::snat::KernelEgress;
use crate::tables::{Role, Tables};

const DNS: u16 = 53;

/// Delivers a packet from the shared link to a local endpoint of a routed subnet. Other destinations go on.
#[inline(never)]
pub fn enter<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    destination: IpAddr,
    packet: &mut Packet,
) -> Step {
    let address = Address::from(destination);
    let Some(&(_, segment)) = tables.host.route(address) else { return Continue(()) };
    if is_from_endpoint(tables, packet) {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    let gateway = tables.segment(segment).and_then(|row| row.gateway.as_deref());
    // A remote endpoint would reply to its own host, which has the same address.
    let local = locate(tables, Neighbor { segment, address })
        .filter(|(_, port)| !matches!(tables.port(*port).role, Role::Tunnel(_)));
    if let Some((gateway, (station, port))) = gateway.zip(local) {
        let way = Egress { port, segment };
        return forward::<T>(state, tables, from, (way, [gateway.mac, station]), packet);
    }
    if error::answer(from, None, IcmpCause::NoHost, packet).is_none() {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    state.tell::<T>(|| TraceEvent::Returned(IcmpCause::NoHost));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// Whether the kernel has routed an endpoint's packet back. Its rules forbid that, but networks stay
/// apart without them too.
fn is_from_endpoint(tables: &Tables, packet: &Packet) -> bool {
    addresses(packet).is_none_or(|Ends { source, .. }| {
        let own = IpAddr::from(source.address);
        match tables.host.route(source.address) {
            Some((subnet, _)) => subnet.gateway != Some(own),
            None => tables.exit.as_ref().is_some_and(|exit| exit.addresses.contains(&own)),
        }
    })
}

/// Hands an endpoint's packet to the host.
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    exit: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    if is_on_link(tables, from, packet) {
        return Break(host_port::leave::<T>(state, tables, from, packet));
    }
    let way = Egress { port: exit.port, segment: exit.segment };
    forward::<T>(state, tables, from, (way, [exit.station, exit.next_hop]), packet)
}

#[inline(always)]
fn forward<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    (way, stations): (Egress, [MacAddr; 2]),
    packet: &mut Packet,
) -> Step {
    let to = tables.port(way.port);
    too_big::answer::<T>(state, from, (way, to), packet)?;
    if from.port.mtu != to.mtu {
        mss::limit::<T>(state, from.port.mtu.min(to.mtu), packet);
    }
    state.tell::<T>(|| TraceEvent::Routed(stations[1]));
    address(packet, stations);
    Break(Verdict::Forward(way))
}

/// Whether a packet's sender is behind the network's host port, as the kernel sees it. That includes addresses
/// outside the network's subnets: the host may have a route to them through an endpoint.
fn is_on_link(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let Some(Ends { source: Socket { address, .. }, .. }) = addresses(packet) else { return false };
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    let is_routed = |subnet: &Subnet| tables.host.is_on_link(from.segment, subnet.first());
    routes.is_some_and(|routes| match routes.subnet(address.into()) {
        Some(subnet) => is_routed(subnet),
        None => routes
            .subnets
            .iter()
            .any(|own| own.first().is_v4() == address.is_v4() && is_routed(own)),
    })
}

/// Whether the host's replies to a packet would reach its sender. By the shared link, that has to be a configured
/// endpoint of a routed subnet, with its own MAC address.
pub fn is_routed_back(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let Some(Ends { source, .. }) = addresses(packet) else { return false };
    let neighbor = Neighbor { segment: from.segment, address: source.address };
    let is_sender = |station: MacAddr| packet.data().get(6..12) == Some(&station.0);
    !matches!(from.port.role, Role::Tunnel(_))
        && (is_on_link(tables, from, packet)
            || tables.host.routes_to(from.segment, source.address)
                && tables.neighbors.find(neighbor).is_some_and(is_sender))
}

/// Whether a packet for one of the gateway's addresses goes to the host, rather than to heddle's
/// own stack.
pub fn takes(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let is_gateway = |Ends { destination, .. }| {
        tables.host.route(destination.address).is_some_and(|(subnet, segment)| {
            *segment == from.segment && subnet.gateway == Some(destination.address.into())
        })
    };
    let is_link_local = |Ends { destination, .. }| {
        matches!(destination.address.into(), IpAddr::V6(own) if own.is_unicast_link_local())
            && is_on_link(tables, from, packet)
    };
    !is_for_own_stack(from, packet)
        && addresses(packet).is_some_and(|ends| is_gateway(ends) || is_link_local(ends))
        && is_routed_back(tables, from, packet)
}

/// heddle keeps DNS, the source ports of health checks, echo requests and neighbour discovery.
fn is_for_own_stack(from: &Origin<'_>, packet: &Packet) -> bool {
    let is_own = |protocol, port| {
        matches!(protocol, protocol::TCP | protocol::UDP)
            && (port == DNS || from.services.is_some() && SNAT_PORTS.contains(&port))
    };
    if let Some(headers) = Headers::of(packet) {
        let ends = Ends::read(packet.data(), &headers);
        return ends.is_some_and(|ends| is_own(headers.protocol, ends.destination.port));
    }
    if Fragment::any(packet).is_some() {
        return false;
    }
    if let Some(error) = IcmpError::of(packet) {
        return is_own(error.inner.protocol, error.quoted.source.port);
    }
    let kind = layer4::<icmp::Header>(packet).map(|(header, _)| header.kind);
    match packet.layers.protocol {
        protocol::ICMP => kind == Some(icmp::ECHO),
        protocol::ICMPV6 => kind.is_none_or(|kind| kind >= 128 && kind != icmpv6::ECHO_REPLY),
        _ => false,
    }
}

/// The addresses of an untagged IP packet.
pub(crate) fn addresses(packet: &Packet) -> Option<Ends> {
    let layers = packet.layers;
    let headers =
        Headers { kind: layers.kind, l3: layers.l3.into(), l4: None, protocol: layers.protocol };
    let is_ip = matches!(layers.kind, Kind::Ipv4 | Kind::Ipv6) && layers.are_plain();
    is_ip.then(|| Ends::read(packet.data(), &headers))?
}
