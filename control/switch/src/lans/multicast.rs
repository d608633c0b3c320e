//! Connects IGMP and MLD snooping to the switch: feeds received messages to the snooper, publishes
//! its table updates, and sends its frames. Also answers a LAN's MLD queries for heddle's addresses.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::time::Duration;

use dataplane::ids::{PortId, SegmentId};
use dataplane::pipeline::Egress;
use dataplane::wire::membership::Message;
use model::objects::Model;
use pipelines::tables::{Features, Role, Tables};
use protocols::host_stack::MembershipEvent;
use protocols::snooping::{PortKind, SnoopedNetwork, Snooper};

use crate::part::Context;
use crate::plane::Plane;
use crate::{SwitchError, compile};

/// Messages processed before yielding to other tasks on the thread.
const POLL_BUDGET: usize = 256;

/// Processes received IGMP and MLD messages and expired timers. Returns whether more messages may
/// be waiting.
pub(super) fn process_events(
    snooper: &mut Snooper,
    plane: &mut Plane,
) -> Result<bool, SwitchError> {
    let now = Duration::from(plane.now());
    let mut message_count = 0;
    while message_count < POLL_BUDGET
        && let Some(event) = plane.next_multicast_message()
    {
        snooper.hear(event.host, event.from, &event.heard, now);
        answer_query(snooper, &plane.tables(), &event, now);
        message_count += 1;
    }
    snooper.tend(now);
    let updates = snooper.news();
    if !updates.is_empty() {
        plane.publish(compile::listen(&plane.tables(), &updates))?;
    }
    plane.send_from_host_stack(snooper.outgoing());
    Ok(message_count == POLL_BUDGET)
}

/// The gateway addresses and VIPs whose solicited-node groups a LAN's switches have to forward.
pub(super) fn reported_addresses(
    tables: &Tables,
    segment: SegmentId,
) -> impl Iterator<Item = Ipv6Addr> {
    let gateway = tables.lan(segment).and_then(|_| tables.segment(segment)?.gateway.as_deref());
    let addresses = gateway.into_iter().flat_map(|gateway| &gateway.v6).copied();
    addresses.filter(|address| !address.is_unicast_link_local())
}

fn answer_query(snooper: &mut Snooper, tables: &Tables, event: &MembershipEvent, now: Duration) {
    if let Message::Query(query) = &event.heard.message
        && event.heard.source.is_ipv6()
        && tables.port(event.from).features.has(Features::CARD)
        && let Role::Host(segment) = tables.port(event.host).role
        && let Some(gateway) = tables.segment(segment).and_then(|row| row.gateway.as_deref())
    {
        let card = Egress { port: event.from, segment };
        let addresses = reported_addresses(tables, segment);
        snooper.answer_query((event.host, card), query, gateway.mac, addresses, now);
    }
}

pub(super) fn update_networks(snooper: &mut Snooper, model: &Model, plane: &Plane) {
    snooper.follow(&snooped_networks(model), plane.now().into());
}

/// Tells the snooper which ports are open and which peers are reachable.
pub(super) fn update_ports(
    snooper: &mut Snooper,
    model: &Model,
    Context { plane, ports, .. }: &mut Context<'_>,
) -> Result<(), SwitchError> {
    let tables = plane.tables();
    let open_count = |port| ports.port(port)?.open_generation();
    let underlay = model.underlay.as_ref().and_then(|underlay| open_count(underlay.id));
    let port_state = |port, kind| match kind {
        PortKind::Endpoint => open_count(port),
        PortKind::Peer => underlay.filter(|_| has_next_hop(&tables, port)),
    };
    snooper.attend(underlay, port_state, plane.now().into());
    process_events(snooper, plane).map(drop)
}

fn has_next_hop(tables: &Tables, peer: PortId) -> bool {
    matches!(&tables.port(peer).role, Role::Tunnel(tunnel) if !tunnel.hops.is_empty())
}

fn snooped_networks(model: &Model) -> BTreeMap<SegmentId, SnoopedNetwork> {
    let networks = model.networks.values().filter(|network| model.snoops_multicast(network));
    let mut networks: BTreeMap<_, _> = networks
        .map(|network| (network.id, SnoopedNetwork { host: network.host, ports: BTreeMap::new() }))
        .collect();
    let mut add_port = |segment, port, kind| {
        networks.get_mut(&segment).map(|network| network.ports.insert(port, kind));
    };
    for endpoint in model.endpoints.values() {
        add_port(endpoint.segment, endpoint.id, PortKind::Endpoint);
    }
    for peer in model.peers.values() {
        for segment in &peer.segments {
            add_port(*segment, peer.id, PortKind::Peer);
        }
    }
    networks
}
