//! The clients of the proxy for published ports. Its connections come from the host, and name their
//! client in an [IP option](crate::packet::proxy_option). Rules and the log see that client.
//!
//! A flow's conntrack entry keeps the client as its `backend`, which ACLs have no other use for. So
//! the flow is evaluated correctly at a reply too, and after a restart.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::wire::ipv6;

use super::evaluate::Tuple;
use super::tracking::find_flow;
use crate::context::state::WorkerState;
use crate::packet::address::{Address, Socket};
use crate::packet::proxy_option::{ClientNetwork, ProxyOption, UNVERIFIED_LINK_LOCAL};
use crate::tables::conntrack::Connection;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};

/// Sets the client of a received packet's `tuple`, if the packet is from a proxy. An entry of that
/// tuple with another client is ended, so that its verdict is not inherited. Returns false if that
/// fails.
#[cold]
#[inline(never)]
pub(super) fn identify(
    state: &WorkerState,
    tables: &Tables,
    tuple: &mut Tuple,
    packet: &Packet,
) -> bool {
    let segment = tables.port(tuple.port).role.segment();
    tuple.client = named_client(tables, segment, tuple.ends.source.address, packet);
    tuple.client.is_none()
        || find_flow(state, tuple.port, tuple.protocol, &tuple.ends)
            .is_none_or(|(entry, _)| client_of(&entry.connection) == tuple.client || entry.end())
}

/// The client that an ACL's conntrack entry has recorded.
#[inline(always)]
pub(super) fn client_of(entry: &Connection) -> Option<Socket> {
    (!entry.is_direct()).then_some(entry.backend)
}

/// The client of a packet's tracked flow.
#[cold]
#[inline(never)]
pub(super) fn tracked_client(state: &WorkerState, packet: &Tuple) -> Option<Socket> {
    client_of(&find_flow(state, packet.port, packet.protocol, &packet.ends)?.0.connection)
}

/// Whether a connection from `initiator` to the endpoint at `port` may be a proxy's: it is from
/// this host or a peer, and the network has services.
#[cold]
#[inline(never)]
pub(super) fn may_be_proxied(tables: &Tables, port: PortId, initiator: Address) -> bool {
    let row = tables.segment(tables.port(port).role.segment());
    let gateway = row.filter(|row| row.services.is_some()).and_then(|row| row.gateway.as_deref());
    gateway.is_some_and(|gateway| {
        gateway.owns(initiator.into())
            || tables.is_entry(initiator)
            || tables.peers.find(initiator).is_some()
    })
}

/// The client in a packet's option, if only a host's kernel can have sent the packet.
fn named_client(
    tables: &Tables,
    segment: SegmentId,
    source: Address,
    packet: &Packet,
) -> Option<Socket> {
    let option = ProxyOption::of(packet)?;
    let row = tables.segment(segment)?;
    let gateway = row.gateway.as_ref()?.mac;
    let is_endpoint = |address| tables.neighbors.find(Neighbor { segment, address }).is_some();
    // NAT gives the gateway's MAC address to a backend's replies too, and keeps their hop limit.
    let is_from_host = packet.data().get(6..12) == Some(&gateway.0)
        && !row.services.as_ref()?.is_vip(source)
        && !is_endpoint(source);
    let client = option.client();
    let is_in_network = || match option.network() {
        Some(ClientNetwork::Local(own)) => {
            own == segment && !matches!(tables.port(packet.in_port).role, Role::Tunnel(_))
        }
        Some(ClientNetwork::Overlay(vni)) => tables.vnis.find(Some(vni)) == Some(segment),
        None => tables.host.routes_to(segment, client.address),
    };
    // A machine on another link can have an endpoint's address, or a gateway's link-local one.
    let address = match IpAddr::from(client.address) {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            let mut gateways = tables.segments.iter().filter_map(|row| row.gateway.as_deref());
            let is_taken =
                is_endpoint(client.address) || gateways.any(|other| other.owns(ip.into()));
            let is_unverified = is_taken && !option.is_via(ipv6::link_local(gateway));
            IpAddr::V6(if is_unverified { UNVERIFIED_LINK_LOCAL } else { ip })
        }
        _ if is_endpoint(client.address) && !is_in_network() => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        ip => ip,
    };
    is_from_host.then(|| Socket { address: Address::from(address), ..client })
}
