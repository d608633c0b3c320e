//! Compiles the model into the forwarding tables that workers read. Pure: the same model always
//! gives the same rows.
//!
//! [`compile_all`] builds everything from scratch and is the test oracle; [`apply`] is incremental,
//! costs in proportion to the change, and shares all other pages with the previous tables.

mod backends;
mod egress_nat;
mod features;
mod host;
mod lan;
mod overlay;
pub(crate) mod policy;
mod routed_links;
mod services;
mod snooping;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::sync::Arc;

use config::units::Interval;
use config::{OUTSIDE, UnknownNeighbor};
use dataplane::ids::{PortId, SegmentId};
use model::Uplink;
use model::objects::{Change, Endpoint, Model, Network};
use pipelines::tables::fdb::Key;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::routes::{Routes, Subnet};
use pipelines::tables::{
    Features, HostStack, Identity, Isolation, Limits, Port, Role, Segment, SegmentFlags, Tables,
    Unknown,
};
use protocols::host_stack::quota::{
    CHECK_REPLY_LIMIT, DNS_QUERY_LIMIT, HOST_STACK_LIMIT, SENDER_LIMIT,
};

use crate::adjacency::{PeerPaths, Rerouted};

pub use egress_nat::update_direct_egress;
pub(crate) use features::mark_links;
pub(crate) use host::{address_slot, dnat_target, update_routes as update_host_routes};
pub(crate) use routed_links::put_links as put_routed_links;
pub use services::NextServices;
pub(crate) use services::{close_lost_ports, loses_ports};
pub use snooping::apply as listen;

/// The number of per-sender rate limiters for packets to a gateway. Ports are assigned to them by
/// port number, so several ports may share one [`SENDER_LIMIT`].
const SENDER_BUCKETS: usize = 512;

/// A LAN may send as many messages to the control plane as this many endpoints, since it has other
/// hosts and a DHCP server.
const LAN_MESSAGE_SHARES: usize = 8;

/// Compiles the tables of a whole model. `seed` must be random: see
/// [`Map::new`](pipelines::tables::exact::Map::new).
pub fn compile_all(model: &Model, paths: &PeerPaths, seed: u64) -> Tables {
    let mut tables = Tables::new(seed);
    for uplink in model.uplinks.values() {
        put_uplink(&mut tables, uplink);
    }
    for network in model.networks.values() {
        put_network(&mut tables, model, network);
    }
    for endpoint in model.endpoints.values() {
        add_endpoint(&mut tables, model, endpoint);
    }
    overlay::put_underlay(&mut tables, model, paths);
    for remote in model.remotes.values() {
        overlay::add_remote(&mut tables, remote);
    }
    for network in model.networks.values() {
        services::put_services(&mut tables, model, network, &NextServices::new(), |_| true);
    }
    put_routed_links(&mut tables, &[], model);
    services::put_published(&mut tables, model);
    policy::put_all(&mut tables, model, paths);
    egress_nat::put_egress(&mut tables, model, paths);
    host::put_host_tables(&mut tables, model, paths);
    mark_links(&mut tables, model, &paths.links);
    mark_incomplete(&mut tables, model, paths);
    tables
}

/// Returns `tables` with `changes` applied. `model` is the state after those changes.
pub fn apply_changes(
    tables: &Tables,
    changes: &[Change],
    model: &Model,
    paths: &PeerPaths,
) -> Tables {
    let mut tables = tables.clone();
    for change in changes {
        match change {
            Change::EndpointRemoved(endpoint) => remove_endpoint(&mut tables, model, endpoint),
            Change::NetworkRemoved(network) => remove_network(&mut tables, network),
            Change::UplinkRemoved(uplink) => remove_uplink(&mut tables, uplink),
            Change::UplinkAdded(uplink) => put_uplink(&mut tables, uplink),
            Change::UplinkChanged { old, new } => change_uplink(&mut tables, old, new),
            Change::NetworkAdded(network) => put_network(&mut tables, model, network),
            Change::NetworkChanged { old, new } => {
                change_network(&mut tables, model, paths, old, new)
            }
            Change::EndpointAdded(endpoint) => add_endpoint(&mut tables, model, endpoint),
            Change::EndpointChanged { old, new } => {
                let policy = tables.port(old.id).policy.clone();
                remove_endpoint(&mut tables, model, old);
                tables.ports.row_mut(new.id.index()).policy = policy;
                add_endpoint(&mut tables, model, new);
            }
            Change::UnderlayRemoved(underlay) => clear_port(&mut tables, underlay.id),
            Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                overlay::put_underlay(&mut tables, model, paths);
            }
            Change::PeerRemoved(peer) => overlay::remove_peer(&mut tables, paths, peer),
            Change::PeerAdded(peer) => overlay::put_peer(&mut tables, model, paths, peer),
            Change::PeerChanged { old, new } => {
                overlay::remove_addresses(&mut tables, old);
                overlay::put_peer(&mut tables, model, paths, new);
            }
            Change::RemoteAdded(remote) => overlay::add_remote(&mut tables, remote),
            Change::RemoteChanged { old, new } => {
                overlay::remove_remote(&mut tables, model, old);
                overlay::add_remote(&mut tables, new);
            }
            Change::RemoteRemoved(remote) => overlay::remove_remote(&mut tables, model, remote),
            // Services are compiled below, after their backends.
            _ => {}
        }
    }
    services::apply(&mut tables, changes, model, paths);
    policy::apply(&mut tables, changes, model, paths);
    mark_links(&mut tables, model, &paths.links);
    if !paths.incomplete_vnis.is_empty() {
        mark_incomplete(&mut tables, model, paths);
    }
    egress_nat::put_egress(&mut tables, model, paths);
    if changes.iter().any(|change| change.affects_shared_networks() || change.affects_host_port()) {
        host::put_host_tables(&mut tables, model, paths);
    }
    tables
}

/// Compiles tables for simulating packets, given the model and its published tables `live`. The
/// result shares only read-only state with `live`. `paths` must be a [copy with dummy
/// keys](PeerPaths::for_dry_run).
pub fn compile_dry_run(live: &Tables, model: &Model, paths: &PeerPaths, seed: u64) -> Tables {
    let mut tables = compile_all(model, paths, seed);
    tables.groups = live.groups.clone();
    tables.clients_over_limit = Arc::clone(&live.clients_over_limit);
    tables.ports_over_limit = Arc::clone(&live.ports_over_limit);
    tables.isolated_hosts = Arc::clone(&live.isolated_hosts);
    let networks = model.networks.values().filter(|network| network.trunk.is_none());
    for network in networks {
        let Some(live_row) = live.segment(network.id) else { continue };
        tables.segments.row_mut(network.id.index()).snooping = live_row.snooping.clone();
        let services = tables.segment(network.id).and_then(|row| row.services.as_ref());
        if let Some((services, live_services)) = services.zip(live_row.services.as_ref()) {
            let service_pairs = services.all().zip(live_services.all());
            for ((_, service), (_, live)) in service_pairs {
                service.copy_load(live);
            }
        }
    }
    tables
}

/// Returns `tables` updated for peers whose next hops, path MTU or SAs have changed.
pub fn reroute(tables: &Tables, rerouted: &Rerouted, model: &Model, paths: &PeerPaths) -> Tables {
    let mut tables = tables.clone();
    match rerouted {
        Rerouted::All => {
            overlay::put_underlay(&mut tables, model, paths);
            host::put_host_tables(&mut tables, model, paths);
        }
        Rerouted::Peers(peers) => {
            for peer in model.peers.values().filter(|peer| peers.contains(&peer.id)) {
                overlay::put_peer(&mut tables, model, paths, peer);
            }
        }
    }
    if !rerouted.is_empty() {
        overlay::remove_stale_sas(&mut tables, paths);
    }
    tables
}

/// Marks the networks in which the records of some peer are still awaited, and unmarks the others.
pub(crate) fn mark_incomplete(tables: &mut Tables, model: &Model, paths: &PeerPaths) {
    for network in model.networks.values() {
        if let Some(vni) = network.vni {
            tables.set_incomplete(network.id, paths.incomplete_vnis.contains(&vni.to_u32()));
        }
    }
}

/// Writes an uplink's row, and the ageing time and membership of its segments.
fn put_uplink(tables: &mut Tables, uplink: &Uplink) {
    *tables.ports.row_mut(uplink.id.index()) = uplink_row(uplink);
    for (segment, ageing) in &uplink.ageing {
        tables.segments.row_mut(segment.index()).ageing = to_seconds(*ageing);
        if uplink.has_device() {
            join_segment(tables, *segment, uplink.id);
        }
    }
}

/// Updates an uplink's table rows. Its VLAN segments belong to the uplink, not to a network, so
/// unused ones are removed here.
fn change_uplink(tables: &mut Tables, old: &Uplink, new: &Uplink) {
    for segment in old.ageing.keys().filter(|segment| !new.ageing.contains_key(segment)) {
        *tables.segments.row_mut(segment.index()) = Segment::default();
    }
    put_uplink(tables, new);
}

fn remove_uplink(tables: &mut Tables, uplink: &Uplink) {
    clear_port(tables, uplink.id);
    for segment in uplink.ageing.keys() {
        *tables.segments.row_mut(segment.index()) = Segment::default();
    }
}

/// Writes a network's segment row and host stack port. A trunk network has neither, since its
/// parent owns the segments.
fn put_network(tables: &mut Tables, model: &Model, network: &Network) {
    if network.trunk.is_some() {
        return;
    }
    let row = tables.segments.row_mut(network.id.index());
    row.gateway = compile_gateway(model, network);
    row.host = Some(compile_host_stack(network));
    let routes = row.gateway.is_some().then(|| Arc::new(compile_routes(network)));
    let had_egress = row.routes.as_ref().is_some_and(|routes| routes.has_egress);
    tables.nat_generation += u64::from(had_egress && !network.has_egress());
    row.routes = routes;
    row.flags = features::of_network(model, network);
    if !network.spec.is_on_lan() {
        row.ageing = to_seconds(network.spec.ageing);
    }
    snooping::put_snooping(row, model, network);
    if let Some(overlay) = &network.spec.overlay {
        row.unknown_neighbor = Some(match overlay.unknown_neighbor {
            UnknownNeighbor::Flood => Unknown::Flood,
            UnknownNeighbor::Drop => Unknown::Drop,
        });
        row.guarded = model.has_only_known_macs(network);
        tables.vnis.insert(network.vni, network.id);
    }
    *tables.ports.row_mut(network.host.index()) = Port {
        role: Role::Host(network.id),
        generation: network.host_generation,
        mtu: network.spec.mtu,
        ..Port::default()
    };
}

/// Removes a network's table rows. A VLAN segment is kept, since its parent device and other
/// networks still use it.
fn remove_network(tables: &mut Tables, network: &Network) {
    if network.trunk.is_some() {
        return;
    }
    let row = tables.segments.row_mut(network.id.index());
    let had_egress = row.routes.as_ref().is_some_and(|routes| routes.has_egress);
    tables.nat_generation +=
        u64::from(row.services.is_some() || had_egress && tables.shared_link.is_some());
    if network.spec.is_on_lan() {
        row.gateway = None;
        row.host = None;
        row.routes = None;
        row.services = None;
        row.flags = SegmentFlags::NONE;
    } else {
        *row = Segment::default();
    }
    *tables.rules.row_mut(network.id.index()) = None;
    overlay::remove_vni(tables, network);
    clear_port(tables, network.host);
}

fn clear_port(tables: &mut Tables, port: PortId) {
    *tables.ports.row_mut(port.index()) = Port::default();
}

/// A gateway whose addresses are not held still serves VIPs, and gets the answers to probes.
fn compile_gateway(model: &Model, network: &Network) -> Option<Arc<Identity>> {
    let has_gateway = network.spec.subnets.iter().any(|subnet| subnet.gateway.is_some());
    has_gateway.then(|| Arc::new(Identity::new(network.gateway_mac, model.held_gateways(network))))
}

/// A network without a gateway has a host stack too, for the notices of other hosts.
fn compile_host_stack(network: &Network) -> HostStack {
    let limits = [DNS_QUERY_LIMIT, CHECK_REPLY_LIMIT, HOST_STACK_LIMIT, HOST_STACK_LIMIT];
    let [questions, check_replies, rest, refusals] = limits.map(RateLimiter::new);
    let senders = (0..SENDER_BUCKETS).map(|_| RateLimiter::new(SENDER_LIMIT)).collect();
    let limits = Arc::new(Limits { questions, check_replies, rest, senders, refusals });
    HostStack { port: network.host, limits }
}

fn compile_routes(network: &Network) -> Routes {
    let subnets = network.spec.subnets.iter().map(|subnet| {
        let prefix = (subnet.prefix.network(), subnet.prefix.prefix_len());
        Subnet::new(prefix, subnet.gateway)
    });
    Routes { subnets: subnets.collect(), has_egress: network.has_egress() }
}

fn to_seconds(interval: Interval) -> u32 {
    u32::try_from(interval.duration().as_secs()).unwrap_or(u32::MAX)
}

/// The port table row of an uplink. It has no limit on learned MAC addresses, since a whole LAN is
/// behind it.
fn uplink_row(uplink: &Uplink) -> Port {
    Port {
        role: Role::Trunk(Arc::clone(&uplink.trunk)),
        generation: uplink.generation,
        mtu: uplink.mtu,
        learns: true,
        features: Features::NONE.with(Features::CARD.or(Features::PARENT), uplink.has_device()),
        messages: Some(snooping::message_limiter(LAN_MESSAGE_SHARES)),
        mac_limit: u32::MAX,
        ..Port::default()
    }
}

fn port_row(model: &Model, network: &Network, endpoint: &Endpoint) -> Port {
    let spec = &network.spec;
    let learned = model.learned_addresses(&endpoint.spec.name).map(Into::into);
    let addresses = endpoint.addresses.iter().map(|net| net.addr()).chain(learned);
    let identity = || Identity::new(endpoint.mac, addresses);
    let has_anti_spoof = endpoint.spec.has_anti_spoof(spec);
    let own_limit = endpoint.spec.limits.storm.map(|rate| rate.0);
    let storm_limit = own_limit.or(spec.overlay.is_some().then_some(overlay::MAX_BUM_RATE));
    Port {
        role: match &network.trunk {
            Some(trunk) => Role::Trunk(Arc::clone(trunk)),
            None => Role::Endpoint(network.id),
        },
        generation: endpoint.generation,
        mtu: spec.mtu,
        vlan: network.vlan,
        identity: has_anti_spoof.then(|| Arc::new(identity())),
        // No MAC learning on heddle's TAP to the host: it has one known MAC address, and learned
        // entries would need ageing.
        learns: !has_anti_spoof && spec.name != OUTSIDE,
        isolation: if spec.isolated && !endpoint.spec.is_host() {
            Isolation::ISOLATED
        } else {
            Isolation::NONE
        },
        features: Features::NONE,
        mac_limit: spec.mac_limit,
        storm: storm_limit.map(|rate| Arc::new(RateLimiter::new(rate))),
        messages: Some(snooping::message_limiter(1)),
        policy: None,
    }
}

/// The table row of the TAP that connects a network to the host. Like an uplink, it learns the MAC
/// addresses behind a Linux bridge.
fn host_port_row(model: &Model, network: &Network, endpoint: &Endpoint) -> Port {
    Port {
        identity: None,
        learns: network.spec.bridge().is_some(),
        isolation: Isolation::HOST_PORT,
        features: Features::NONE
            .with(Features::CARD, network.spec.bridge().is_some())
            .with(Features::REACHES_PEER_LANS, network.spec.host_member),
        mac_limit: u32::MAX,
        ..port_row(model, network, endpoint)
    }
}

fn add_endpoint(tables: &mut Tables, model: &Model, endpoint: &Endpoint) {
    let Some(network) = model.networks.get(&endpoint.spec.network) else { return };
    put_endpoint(tables, model, network, endpoint);
    if let Some(key) = endpoint.mac_key().and_then(|(segment, mac)| Key::new(segment, mac)) {
        tables.static_macs.insert(key, endpoint.id);
        overlay::add_neighbors(tables, (endpoint.segment, endpoint.mac), &endpoint.addresses);
    }
}

/// Replaces an endpoint's row, and updates its segment membership.
fn put_endpoint(tables: &mut Tables, model: &Model, network: &Network, endpoint: &Endpoint) {
    let mut row = if endpoint.is_host_port() {
        host_port_row(model, network, endpoint)
    } else {
        // Policies are compiled last, and continue the hit counts of this one.
        let policy = tables.port(endpoint.id).policy.clone();
        Port { policy, ..port_row(model, network, endpoint) }
    };
    features::mark_guest(&mut row, model, network, endpoint);
    features::mark_lan(&mut row, model, network, endpoint);
    set_port(tables, endpoint.id, row);
}

fn remove_endpoint(tables: &mut Tables, model: &Model, endpoint: &Endpoint) {
    set_port(tables, endpoint.id, Port::default());
    let mac_key = (endpoint.segment, endpoint.mac);
    overlay::remove_mac_entries(tables, model, mac_key, &endpoint.addresses, endpoint.id);
}

/// Updates a network's table rows. It also rewrites the rows of the network's endpoints, which copy
/// its settings, and the rows of its peers, which copy its VNI, encryption flag and limit of
/// learned addresses.
fn change_network(
    tables: &mut Tables,
    model: &Model,
    paths: &PeerPaths,
    old: &Network,
    network: &Network,
) {
    if old.vni != network.vni {
        overlay::remove_vni(tables, old);
    }
    let is_guarded = |tables: &Tables| tables.segment(network.id).is_some_and(|row| row.guarded);
    let was_guarded = is_guarded(tables);
    put_network(tables, model, network);
    let peer_settings = |network: &Network| {
        (network.vni, network.has_own_vni(), network.spec.is_encrypted(), network.spec.mac_limit)
    };
    if peer_settings(old) != peer_settings(network) || was_guarded != is_guarded(tables) {
        let peers = model.peers.values();
        for peer in peers.filter(|peer| network.publishes || peer.segments.contains(&network.id)) {
            overlay::put_peer(tables, model, paths, peer);
        }
    }
    let name = &network.spec.name;
    for endpoint in model.endpoints_of(name).chain(model.host_port(name)) {
        // Skip an endpoint that has no row yet: a later change in this batch adds it.
        if tables.port(endpoint.id).role != Role::Vacant {
            put_endpoint(tables, model, network, endpoint);
        }
    }
}

fn segments_of(role: &Role) -> Vec<SegmentId> {
    match role {
        Role::Trunk(trunk) => trunk.segments().map(|(segment, _)| segment).collect(),
        Role::Endpoint(segment) => vec![*segment],
        Role::Tunnel(tunnel) => tunnel.networks.iter().map(|network| network.segment).collect(),
        Role::Host(_) | Role::Underlay(_) | Role::Vacant => Vec::new(),
    }
}

fn join_segment(tables: &mut Tables, segment: SegmentId, port: PortId) {
    let row = tables.segments.row_mut(segment.index());
    if let Err(index) = row.members.binary_search(&port) {
        Arc::make_mut(&mut row.members).insert(index, port);
        // A new port receives every multicast group until snooping knows its memberships.
        snooping::set_receives_all_groups(row, port, true);
    }
}

/// Writes a port's row, and makes the port a member of exactly the segments of its new role.
/// Unchanged memberships keep their snooping state.
fn set_port(tables: &mut Tables, port: PortId, row: Port) {
    if tables.port(port).role != row.role {
        let old_ids = segments_of(&tables.port(port).role);
        let new_ids = segments_of(&row.role);
        for segment in old_ids.into_iter().filter(|segment| !new_ids.contains(segment)) {
            leave_segment(tables, segment, port);
        }
        for segment in new_ids {
            join_segment(tables, segment, port);
        }
    }
    *tables.ports.row_mut(port.index()) = row;
}

fn leave_segment(tables: &mut Tables, segment: SegmentId, port: PortId) {
    let row = tables.segments.row_mut(segment.index());
    if let Ok(index) = row.members.binary_search(&port) {
        Arc::make_mut(&mut row.members).remove(index);
        snooping::set_receives_all_groups(row, port, false);
    }
}

#[cfg(test)]
pub(crate) mod tests;
