//! Keeps the host from becoming a router for the machines on a LAN. A Linux bridge does not make it
//! one either, but heddle enables forwarding and NAT for the network's endpoints.

use std::ops::ControlFlow::Continue;

use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::Step;

use crate::context::origin::Origin;
use crate::drops::{self, drop};
use crate::nat::published::find_endpoint;
use crate::packet::address::{Address, is_routable};
use crate::packet::rewrite::Ends;
use crate::tables::SegmentFlags;
use crate::tables::maps::Neighbor;
use crate::tables::{Features, Role, Tables};

/// Checks a packet that the gateway is about to route out of its network.
#[inline(always)]
pub(super) fn check_port(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> Step {
    if is_unrouted_card(from) { check_sender(tables, from, packet) } else { Continue(()) }
}

/// Checks a frame that goes straight to the host's kernel, which would route it. A peer's LAN is
/// for that peer to route.
pub(super) fn check_for_kernel(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> Step {
    let has_peer_lans = matches!(from.port.role, Role::Tunnel(_))
        && tables.segment_has(from.segment, SegmentFlags::LEARNS_FROM_PEERS);
    let leaves_network = |ends: Ends| {
        let destination = ends.destination.address.into();
        let routes = tables.segment(from.segment).and_then(|row| row.routes.as_deref());
        is_routable(destination) && routes.is_none_or(|routes| routes.subnet(destination).is_none())
    };
    let is_from_lan = has_peer_lans || is_unrouted_card(from);
    // The kernel removes a priority tag, so a tagged packet may leave the network too.
    let is_ip = matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6);
    if is_from_lan && is_ip && Ends::of_addresses(packet).is_none_or(leaves_network) {
        return check_sender(tables, from, packet);
    }
    Continue(())
}

#[inline(always)]
fn is_unrouted_card(from: &Origin<'_>) -> bool {
    from.port.features.has(Features::CARD) && !from.port.features.has(Features::ROUTES_LAN)
}

/// Passes only the packets of a service's backend, and of an endpoint that is configured at the
/// ingress port.
#[inline(never)]
fn check_sender(tables: &Tables, from: &Origin<'_>, packet: &Packet) -> Step {
    let is_listed = |Ends { source, .. }| {
        let endpoint =
            find_endpoint(tables, Neighbor { segment: from.segment, address: source.address });
        match endpoint {
            Some((mac, port)) => port == from.id && packet.data().get(6..12) == Some(&mac.0),
            None => {
                from.port.features.has(Features::CARD) && is_backend(tables, from, source.address)
            }
        }
    };
    if Ends::of_addresses(packet).is_some_and(is_listed) {
        Continue(())
    } else {
        drop(drops::LAN_NOT_ROUTED)
    }
}

fn is_backend(tables: &Tables, from: &Origin<'_>, address: Address) -> bool {
    tables.lan(from.segment).is_some_and(|lan| {
        lan.backend(address).is_some_and(|backend| backend.other_segment.is_none())
            || lan.served_segments(address).next().is_some()
    })
}
