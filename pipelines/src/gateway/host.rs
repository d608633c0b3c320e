//! Routing between endpoints and the host's kernel, including over the shared link: the one TAP
//! device that all networks share.
//!
//! The host has a route to each subnet in [`HostLink::routes`], and the gateway's address there.
//! That route leads to the network's own host port, or to the shared link for a network from before
//! an upgrade. The kernel and the gateway act as one router, so only the kernel decrements the TTL.
//!
//! [`HostLink::routes`]: crate::tables::host::HostLink::routes

use std::net::IpAddr;
use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::MacAddr;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{icmp, icmpv6, protocol};

use crate::bridge::{host_port, mss};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::{error, too_big};
use crate::nat::published::{find_endpoint, set_macs};
use crate::observe::trace::TraceEvent;
use crate::packet::address::{Address, Socket};
use crate::packet::fragment::Fragment;
use crate::packet::headers::layer4;
use crate::packet::icmp_error::{IcmpCause, IcmpError};
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::snat::SNAT_PORTS;
use crate::tables::maps::Neighbor;
use crate::tables::port_classes::DNS_PORT;
use crate::tables::routes::Subnet;
use crate::tables::snat::KernelEgress;
use crate::tables::{Role, Tables};

/// Routes a packet from the host's kernel, received on the TAP that all networks share, to a local
/// endpoint. Other packets continue.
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
    // Only local endpoints are reachable: a remote one would reply to its own host, which has the
    // same gateway address.
    let endpoint = find_endpoint(tables, Neighbor { segment, address })
        .filter(|(_, port)| !matches!(tables.port(*port).role, Role::Tunnel(_)));
    if let Some((gateway, (mac, port))) = gateway.zip(endpoint) {
        let egress = Egress { port, segment };
        return forward::<T>(state, tables, from, egress, [gateway.mac, mac], packet);
    }
    if error::answer(from, None, IcmpCause::NoHost, packet).is_none() {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    state.trace::<T>(|| TraceEvent::Returned(IcmpCause::NoHost));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

/// Whether a packet from the host's kernel originated at an endpoint. The host's firewall should
/// have dropped it, but networks must stay isolated even if those rules are missing.
fn is_from_endpoint(tables: &Tables, packet: &Packet) -> bool {
    Ends::of_addresses(packet).is_none_or(|Ends { source, .. }| {
        let sender = IpAddr::from(source.address);
        match tables.host.route(source.address) {
            Some((subnet, _)) => subnet.gateway != Some(sender),
            None => tables
                .shared_link
                .as_ref()
                .is_some_and(|shared_link| shared_link.addresses.contains(&sender)),
        }
    })
}

/// Forwards an endpoint's packet to the host's kernel, without NAT.
pub fn leave<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    shared_link: &KernelEgress,
    packet: &mut Packet,
) -> Step {
    if is_on_link(tables, from, packet) {
        return Break(host_port::send_to_kernel::<T>(state, tables, from, packet));
    }
    let egress = Egress { port: shared_link.port, segment: shared_link.segment };
    forward::<T>(state, tables, from, egress, [shared_link.mac, shared_link.next_hop], packet)
}

#[inline(always)]
fn forward<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    egress: Egress,
    macs: [MacAddr; 2],
    packet: &mut Packet,
) -> Step {
    let out_port = tables.port(egress.port);
    too_big::answer::<T>(state, from, (egress, out_port), packet)?;
    mss::clamp_if_mtus_differ::<T>(state, from.port, out_port, packet);
    state.trace::<T>(|| TraceEvent::Routed(macs[1]));
    set_macs(packet, macs);
    Break(Verdict::Forward(egress))
}

/// Whether the host's kernel reaches a packet's sender through the network's own TAP device. That
/// includes source addresses outside the network's subnets, which the host may route through an
/// endpoint.
fn is_on_link(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let Some(Ends { source: Socket { address, .. }, .. }) = Ends::of_addresses(packet) else {
        return false;
    };
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    let is_routed = |subnet: &Subnet| tables.host.is_on_link(from.segment, subnet.first());
    routes.is_some_and(|routes| match routes.subnet(address.into()) {
        Some(subnet) => is_routed(subnet),
        None => routes
            .subnets
            .iter()
            .any(|subnet| subnet.first().is_v4() == address.is_v4() && is_routed(subnet)),
    })
}

/// Whether the host's kernel has a return route to a packet's sender. Over the TAP that all
/// networks share, that requires a configured endpoint in a routed subnet that sends from its own
/// MAC address.
pub fn is_routed_back(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let Some(Ends { source, .. }) = Ends::of_addresses(packet) else { return false };
    let neighbor = Neighbor { segment: from.segment, address: source.address };
    let is_source_mac = |mac: MacAddr| packet.data().get(6..12) == Some(&mac.0);
    !matches!(from.port.role, Role::Tunnel(_))
        && (is_on_link(tables, from, packet)
            || tables.host.routes_to(from.segment, source.address)
                && tables.neighbors.find(neighbor).is_some_and(is_source_mac))
}

/// Whether a packet for one of the gateway's addresses goes to the host, rather than to heddle's
/// own stack.
pub fn takes(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> bool {
    let is_to_gateway = |Ends { destination, .. }| {
        tables.host.route(destination.address).is_some_and(|(subnet, segment)| {
            *segment == from.segment && subnet.gateway == Some(destination.address.into())
        })
    };
    let is_link_local = |Ends { destination, .. }| {
        matches!(destination.address.into(), IpAddr::V6(ip) if ip.is_unicast_link_local())
            && is_on_link(tables, from, packet)
    };
    let is_from_peer_lan =
        || host_port::reaches_peer_lans(tables, from.segment) && is_on_link(tables, from, packet);
    !is_for_own_stack(from, packet)
        && Ends::of_addresses(packet).is_some_and(|ends| is_to_gateway(ends) || is_link_local(ends))
        && (is_routed_back(tables, from, packet) || is_from_peer_lan())
}

/// Whether heddle's own stack handles a packet: DNS, the source ports of health checks, echo
/// requests and neighbour discovery.
fn is_for_own_stack(from: &Origin<'_>, packet: &Packet) -> bool {
    if let Some((_, port)) = remote_and_own_port(packet) {
        return port == DNS_PORT || is_check_port(from, port);
    }
    if Fragment::of_any_protocol(packet).is_some() || IcmpError::of(packet).is_some() {
        return false;
    }
    let icmp_type = layer4::<icmp::Header>(packet).map(|(header, _)| header.kind);
    match packet.layers.protocol {
        protocol::ICMP => icmp_type == Some(icmp::ECHO),
        protocol::ICMPV6 => icmp_type.is_none_or(|kind| kind >= 128 && kind != icmpv6::ECHO_REPLY),
        _ => false,
    }
}

/// The checked address, if a packet for the gateway may be the reply to a health check.
pub(super) fn checked_backend(from: &Origin<'_>, packet: &Packet) -> Option<Address> {
    let (backend, port) = remote_and_own_port(packet)?;
    is_check_port(from, port).then_some(backend)
}

fn is_check_port(from: &Origin<'_>, port: u16) -> bool {
    SNAT_PORTS.contains(&port) && from.has_health_checks()
}

/// The remote address and the gateway's port of a TCP or UDP packet for the gateway, or of the one
/// that an ICMP error quotes.
fn remote_and_own_port(packet: &Packet) -> Option<(Address, u16)> {
    let (protocol, remote, own) = match Headers::of(packet) {
        Some(headers) => {
            let Ends { source, destination } = Ends::read(packet.data(), &headers)?;
            (headers.protocol, source, destination)
        }
        None if Fragment::of_any_protocol(packet).is_some() => return None,
        None => {
            let error = IcmpError::of(packet)?;
            (error.inner.protocol, error.inner_tuple.destination, error.inner_tuple.source)
        }
    };
    matches!(protocol, protocol::TCP | protocol::UDP).then_some((remote.address, own.port))
}
