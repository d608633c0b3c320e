//! IP routing by the gateway (RFC 1812, 5.2; RFC 8200, 3): to another subnet of the same network,
//! or to an external host: through the [host], or by [SNAT](snat).

use std::net::IpAddr;
use std::ops::ControlFlow::Break;

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{ethernet, ipv4, ipv6};

use super::{host, lan_routing};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::icmp::{error, too_big};
use crate::nat::published::find_endpoint;
use crate::nat::snat;
use crate::observe::trace::TraceEvent;
use crate::packet::address::is_routable;
use crate::packet::headers::{decrement_ttl, header_mut, layer3};
use crate::packet::icmp_error::IcmpCause;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};
use crate::{bridge, drops};

/// Routes a packet that was sent to the gateway's MAC address, or answers it with an ICMP error.
#[inline(never)]
pub fn pass<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    destination: IpAddr,
    packet: &mut Packet,
) -> Step {
    let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
    let Some((routes, sender)) = routes.zip(routable_source(from, packet)) else {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    };
    if !(is_routable(sender) && is_routable(destination)) {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    let send_icmp_error = |state: &mut WorkerState, cause, packet: &mut Packet| {
        let gateway_ip = routes.subnet(sender).and_then(|subnet| subnet.gateway);
        send_icmp_error::<T>(state, from, gateway_ip, cause, packet)
    };
    if hop_limit(packet) <= 1 {
        return send_icmp_error(state, IcmpCause::Expired, packet);
    }
    let neighbor = Neighbor { segment: from.segment, address: destination.into() };
    match find_endpoint(tables, neighbor) {
        Some((mac, port)) => forward_routed::<T>(state, tables, from, mac, port, packet),
        None if routes.subnet(destination).is_some() => {
            if tables.is_incomplete(from.segment) {
                return Break(Verdict::Drop(drops::AWAITING_RECORDS));
            }
            send_icmp_error(state, IcmpCause::NoHost, packet)
        }
        None => match tables
            .shared_link
            .as_deref()
            .filter(|shared_link| routes.has_egress && shared_link.has_egress())
        {
            Some(shared_link) => {
                lan_routing::check_port(tables, from, packet)?;
                if !host::is_routed_back(tables, from, packet) {
                    return snat::leave::<T>(state, tables, from, shared_link, packet);
                }
                snat::snat_if_needed::<T>(state, tables, from, shared_link, packet)?;
                host::leave::<T>(state, tables, from, shared_link, packet)
            }
            None => send_icmp_error(state, IcmpCause::NoRoute, packet),
        },
    }
}

/// The packet's source IP address; `None` if it must not be routed: it is from a peer, which routes
/// its own packets, or is VLAN-tagged.
fn routable_source(from: &Origin<'_>, packet: &Packet) -> Option<IpAddr> {
    if matches!(from.port.role, Role::Tunnel(_)) || !packet.layers.are_plain() {
        return None;
    }
    match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.source().into()),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet).map(|(ip, _)| ip.source().into()),
        Kind::Arp | Kind::Other | Kind::Malformed => None,
    }
}

fn forward_routed<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    mac: MacAddr,
    port: PortId,
    packet: &mut Packet,
) -> Step {
    if port == from.id {
        return Break(Verdict::Drop(drops::HAIRPIN));
    }
    let to = tables.port(port);
    let egress = Egress { port, segment: from.segment };
    if from.port.isolation.any(to.isolation) {
        bridge::pass::<T>(state, from.port, to, packet)?;
    }
    too_big::answer::<T>(state, from, (egress, to), packet)?;
    state.trace::<T>(|| TraceEvent::Routed(mac));
    decrement_ttl(packet);
    if let Some(l2) = header_mut::<ethernet::Header>(packet, 0) {
        l2.destination = mac;
        // Peers accept only the sending endpoint's own source MAC address.
        if !matches!(to.role, Role::Tunnel(_)) {
            l2.source = MacAddr::from_u64(from.gateway_mac);
        }
    }
    Break(Verdict::Forward(egress))
}

/// Returns an ICMP error to the sender, or drops the packet if no error may be sent.
#[cold]
fn send_icmp_error<T: Trace>(
    state: &mut WorkerState,
    from: &Origin<'_>,
    source: Option<IpAddr>,
    cause: IcmpCause,
    packet: &mut Packet,
) -> Step {
    if error::answer(from, source, cause, packet).is_none() {
        return Break(Verdict::Drop(drops::NO_ROUTE));
    }
    state.trace::<T>(|| TraceEvent::Returned(cause));
    Break(Verdict::Reply(Egress { port: from.id, segment: from.segment }))
}

fn hop_limit(packet: &Packet) -> u8 {
    let limit = match packet.layers.kind {
        Kind::Ipv4 => layer3::<ipv4::Header>(packet).map(|(ip, _)| ip.time_to_live),
        _ => layer3::<ipv6::Header>(packet).map(|(ip, _)| ip.hop_limit),
    };
    limit.unwrap_or_default()
}
