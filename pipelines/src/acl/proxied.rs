//! The clients of the proxy for published ports. Its connections come from the host, and name their
//! client in an [IP option](crate::packet::proxy_option). Rules and the log see that client.
//!
//! A flow's conntrack entry keeps the client as its `backend`, which ACLs have no other use for. So
//! the flow is evaluated correctly at a reply too, and after a restart.

use std::net::{IpAddr, Ipv6Addr};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::wire::ipv6;

use super::evaluate::Tuple;
use super::find_flow;
use crate::context::state::WorkerState;
use crate::packet::address::{Address, Socket};
use crate::packet::proxy_option::ProxyOption;
use crate::tables::Tables;
use crate::tables::conntrack::Connection;
use crate::tables::fdb::Key;
use crate::tables::maps::Neighbor;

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
    let mut client = option.client();
    // On another link, any machine can take the link-local address of an endpoint or a gateway.
    if !option.is_via(link_local(gateway)) && is_own_link_local(tables, segment, client.address) {
        client.address = IpAddr::V6(ANONYMOUS_LINK_LOCAL).into();
    }
    // So it can take an endpoint's other addresses, if the host does not route them to the network.
    if is_endpoint(client.address) && !tables.host.routes_to(segment, client.address) {
        client.address = Address::UNSPECIFIED;
    }
    is_from_host.then_some(client)
}

/// Whether an address is the link-local one of a gateway, or of an endpoint of this network.
fn is_own_link_local(tables: &Tables, segment: SegmentId, address: Address) -> bool {
    let [.., a, b, c, _, _, d, e, f] = address.to_v6();
    let mac = MacAddr([a ^ 2, b, c, d, e, f]);
    let mut gateways = tables.segments.iter().filter_map(|row| row.gateway.as_deref());
    link_local(mac) == address
        && (Key::new(segment, mac).and_then(|key| tables.stations.find(key)).is_some()
            || gateways.any(|gateway| gateway.mac == mac))
}

fn link_local(mac: MacAddr) -> Address {
    Address::v6(ipv6::link_local(mac).octets())
}

const ANONYMOUS_LINK_LOCAL: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0);
