//! Compiles the model into the forwarding tables that workers read. Pure: the same model always
//! gives the same rows.
//!
//! [`compile_all`] builds everything from scratch and is the test oracle; [`apply`] is incremental,
//! costs in proportion to the change, and shares all other pages with the previous tables.

mod backends;
mod egress_nat;
mod host;
mod overlay;
mod policy;
mod services;
mod snooping;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::sync::Arc;

use config::units::Interval;
use config::{OUTSIDE, Outside, Overlay, UnknownNeighbor};
use dataplane::ids::{PortId, SegmentId};
use model::{Change, Endpoint, Model, Network, Uplink};
use pipelines::tables::fdb::Key;
use pipelines::tables::rate_limit::RateLimiter;
use pipelines::tables::routes::{Routes, Subnet};
use pipelines::tables::{Bars, HostStack, Identity, Limits, Port, Role, Segment, Tables, Unknown};
use protocols::host_stack::quota::{DNS_QUERY_LIMIT, HOST_STACK_LIMIT, SENDER_LIMIT};

use crate::adjacency::{PeerPaths, Rerouted};

pub use egress_nat::update_direct_egress;
pub(crate) use host::{dnat_target, slot, update_routes as update_host_routes};
pub use snooping::apply as listen;

/// Ports whose numbers differ by a multiple of this share one [`SENDER_LIMIT`].
const SENDER_SHARES: usize = 128;

/// The tables of a whole model, whose peers are reached by `ways`. `seed` is to be random: see
/// [`Map::new`](pipelines::tables::exact::Map::new).
pub fn compile_all(model: &Model, ways: &PeerPaths, seed: u64) -> Tables {
    let mut tables = Tables::new(seed);
    for uplink in model.uplinks.values() {
        put_uplink(&mut tables, uplink);
    }
    for network in model.networks.values() {
        put_network(&mut tables, network);
        policy::put(&mut tables, model, network);
    }
    for endpoint in model.endpoints.values() {
        add_endpoint(&mut tables, model, endpoint);
    }
    overlay::put_underlay(&mut tables, model, ways);
    for remote in model.remotes.values() {
        overlay::add_remote(&mut tables, remote);
    }
    for network in model.networks.values() {
        services::put(&mut tables, model, network, |_| true);
    }
    services::publish(&mut tables, model);
    egress_nat::put(&mut tables, model, ways);
    host::put(&mut tables, model, ways);
    tables
}

/// The tables after `changes`, which lead to `model`.
pub fn apply(tables: &Tables, changes: &[Change], model: &Model, ways: &PeerPaths) -> Tables {
    let mut tables = tables.clone();
    for change in changes {
        match change {
            Change::EndpointRemoved(endpoint) => remove_endpoint(&mut tables, model, endpoint),
            Change::NetworkRemoved(network) => remove_network(&mut tables, network),
            Change::UplinkRemoved(uplink) => remove_uplink(&mut tables, uplink),
            Change::UplinkAdded(uplink) => put_uplink(&mut tables, uplink),
            Change::UplinkChanged { old, new } => change_uplink(&mut tables, old, new),
            Change::NetworkAdded(network) => {
                put_network(&mut tables, network);
                policy::put(&mut tables, model, network);
            }
            Change::NetworkChanged { old, new } => {
                change_network(&mut tables, model, ways, old, new)
            }
            Change::EndpointAdded(endpoint) => add_endpoint(&mut tables, model, endpoint),
            Change::EndpointChanged { old, new } => {
                let policy = tables.port(old.id).policy.clone();
                remove_endpoint(&mut tables, model, old);
                tables.ports.row_mut(new.id.index()).policy = policy;
                add_endpoint(&mut tables, model, new);
            }
            Change::UnderlayRemoved(underlay) => overlay::remove_underlay(&mut tables, underlay),
            Change::UnderlayAdded(_) | Change::UnderlayChanged { .. } => {
                overlay::put_underlay(&mut tables, model, ways);
            }
            Change::PeerRemoved(peer) => overlay::remove_peer(&mut tables, ways, peer),
            Change::PeerAdded(peer) => overlay::put_peer(&mut tables, model, ways, peer),
            Change::PeerChanged { old, new } => {
                overlay::forget_address(&mut tables, old);
                overlay::put_peer(&mut tables, model, ways, new);
            }
            Change::RemoteAdded(remote) => overlay::add_remote(&mut tables, remote),
            Change::RemoteChanged { old, new } => {
                overlay::remove_remote(&mut tables, model, old);
                overlay::add_remote(&mut tables, new);
            }
            Change::RemoteRemoved(remote) => {
                overlay::remove_remote(&mut tables, model, remote);
            }
            // Below, when their backends are where they will be.
            Change::ServiceAdded(_) | Change::ServiceChanged { .. } | Change::ServiceRemoved(_) => {
            }
        }
    }
    services::apply(&mut tables, changes, model, ways);
    policy::follow(&mut tables, changes, model);
    egress_nat::put(&mut tables, model, ways);
    if changes.iter().any(|change| change.is_of_sharing() || change.is_of_host_port()) {
        host::put(&mut tables, model, ways);
    }
    tables
}

/// Tables for a dry run of the model that is in force as `live`. They share with `live` only what
/// the pipeline never writes. `ways` must be a [`rehearsal`](PeerPaths::rehearsal).
pub fn compile_dry_run(live: &Tables, model: &Model, ways: &PeerPaths, seed: u64) -> Tables {
    let mut tables = compile_all(model, ways, seed);
    (tables.groups, tables.crowding) = (live.groups.clone(), Arc::clone(&live.crowding));
    tables.talkative = Arc::clone(&live.talkative);
    let networks = model.networks.values().filter(|network| network.trunk.is_none());
    for network in networks {
        let Some(before) = live.segment(network.id) else { continue };
        tables.segments.row_mut(network.id.index()).snooping = before.snooping.clone();
        let own = tables.segment(network.id).and_then(|row| row.services.as_ref());
        if let Some((own, before)) = own.zip(before.services.as_ref()) {
            let pairs = own.all().zip(before.all());
            pairs.for_each(|((_, own), (_, before))| own.load_like(before));
        }
    }
    tables
}

/// The tables after peers are reached by other ways.
pub fn reroute(tables: &Tables, rerouted: &Rerouted, model: &Model, ways: &PeerPaths) -> Tables {
    let mut tables = tables.clone();
    match rerouted {
        Rerouted::All => {
            overlay::put_underlay(&mut tables, model, ways);
            host::put(&mut tables, model, ways);
        }
        Rerouted::Peers(peers) => {
            for peer in model.peers.values().filter(|peer| peers.contains(&peer.id)) {
                overlay::put_peer(&mut tables, model, ways, peer);
            }
        }
    }
    if !rerouted.is_empty() {
        overlay::close(&mut tables, ways);
    }
    tables
}

/// An uplink's row, and what its segments have of it: how long addresses live there, and one
/// member.
fn put_uplink(tables: &mut Tables, uplink: &Uplink) {
    *tables.ports.row_mut(uplink.id.index()) = uplink_row(uplink);
    for (segment, ageing) in &uplink.ageing {
        tables.segments.row_mut(segment.index()).ageing = seconds(*ageing);
        join(tables, *segment, uplink.id);
    }
}

/// Segments that others have are the parent's VLANs: they go with it, not with a network.
fn change_uplink(tables: &mut Tables, old: &Uplink, new: &Uplink) {
    for segment in old.ageing.keys().filter(|segment| !new.ageing.contains_key(segment)) {
        *tables.segments.row_mut(segment.index()) = Segment::default();
    }
    put_uplink(tables, new);
}

fn remove_uplink(tables: &mut Tables, uplink: &Uplink) {
    *tables.ports.row_mut(uplink.id.index()) = Port::default();
    for segment in uplink.ageing.keys() {
        *tables.segments.row_mut(segment.index()) = Segment::default();
    }
}

/// What a network's segment has of it, and the host stack's port there. A trunk network has
/// neither: its segments are its parent's.
fn put_network(tables: &mut Tables, network: &Network) {
    if network.trunk.is_some() {
        return;
    }
    let row = tables.segments.row_mut(network.id.index());
    (row.gateway, row.host) = gateway(network).unzip();
    let routes = row.gateway.is_some().then(|| Arc::new(routes(network)));
    let led_out = row.routes.as_ref().is_some_and(|routes| routes.lead_out);
    tables.served += u64::from(led_out && !Outside::serves(&network.spec));
    row.routes = routes;
    if !network.spec.is_on_lan() {
        row.ageing = seconds(network.spec.ageing);
    }
    snooping::put(row, network);
    if let Some(overlay) = &network.spec.overlay {
        row.unknown_neighbor = Some(unknown(overlay));
        row.guarded = network.spec.anti_spoof;
        tables.vnis.insert(network.vni, network.id);
    }
    *tables.ports.row_mut(network.host.index()) = host_row(network);
}

fn unknown(overlay: &Overlay) -> Unknown {
    match overlay.unknown_neighbor {
        UnknownNeighbor::Flood => Unknown::Flood,
        UnknownNeighbor::Drop => Unknown::Drop,
    }
}

/// The parent still has the VLAN, if it is one, and then others are in it too.
fn remove_network(tables: &mut Tables, network: &Network) {
    if network.trunk.is_some() {
        return;
    }
    let row = tables.segments.row_mut(network.id.index());
    let led_out = row.routes.as_ref().is_some_and(|routes| routes.lead_out);
    tables.served += u64::from(row.services.is_some() || led_out && tables.exit.is_some());
    if network.spec.is_on_lan() {
        (row.gateway, row.host, row.routes) = (None, None, None);
    } else {
        *row = Segment::default();
    }
    *tables.rules.row_mut(network.id.index()) = None;
    overlay::forget_number(tables, network);
    *tables.ports.row_mut(network.host.index()) = Port::default();
}

/// heddle itself on a network, if it has an address there.
fn gateway(network: &Network) -> Option<(Arc<Identity>, HostStack)> {
    let mut addresses = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway).peekable();
    addresses.peek()?;
    let identity = Identity::new(network.gateway_mac, addresses);
    let limits = [DNS_QUERY_LIMIT, HOST_STACK_LIMIT, HOST_STACK_LIMIT].map(RateLimiter::new);
    let [questions, rest, refusals] = limits;
    let senders = (0..SENDER_SHARES).map(|_| RateLimiter::new(SENDER_LIMIT)).collect();
    let limits = Arc::new(Limits { questions, rest, senders, refusals });
    Some((Arc::new(identity), HostStack { port: network.host, limits }))
}

/// Where heddle is the router of a network.
fn routes(network: &Network) -> Routes {
    let subnets = network.spec.subnets.iter().map(|subnet| {
        let prefix = (subnet.prefix.network(), subnet.prefix.prefix_len());
        Subnet::new(prefix, subnet.gateway)
    });
    Routes { subnets: subnets.collect(), lead_out: Outside::serves(&network.spec) }
}

fn seconds(interval: Interval) -> u32 {
    u32::try_from(interval.duration().as_secs()).unwrap_or(u32::MAX)
}

/// The row of an uplink's port. Behind it is a whole LAN: how many stations there are is not for
/// heddle to limit, and the table of learned addresses is large enough for itself.
fn uplink_row(uplink: &Uplink) -> Port {
    Port {
        role: Role::Trunk(Arc::clone(&uplink.trunk)),
        generation: uplink.generation,
        mtu: uplink.mtu,
        learns: true,
        mac_limit: u32::MAX,
        ..Port::default()
    }
}

/// The row of the host stack's port.
fn host_row(network: &Network) -> Port {
    Port {
        role: Role::Host(network.id),
        generation: network.host_generation,
        mtu: network.spec.mtu,
        ..Port::default()
    }
}

/// An endpoint's row.
fn port_row(network: &Network, endpoint: &Endpoint) -> Port {
    let spec = &network.spec;
    let identity = || Identity::new(endpoint.mac, endpoint.addresses.iter().map(|net| net.addr()));
    let limit = endpoint.spec.limits.storm.map(|rate| rate.0);
    let storm = limit.or(spec.overlay.is_some().then_some(overlay::MAX_BUM_RATE));
    Port {
        role: match &network.trunk {
            Some(trunk) => Role::Trunk(Arc::clone(trunk)),
            None => Role::Endpoint(network.id),
        },
        generation: endpoint.generation,
        mtu: spec.mtu,
        vlan: network.vlan,
        identity: spec.anti_spoof.then(|| Arc::new(identity())),
        // The host has one station, which is known; what is learned has to be looked after.
        learns: !spec.anti_spoof && spec.name != OUTSIDE,
        bars: if spec.isolated { Bars::ISOLATED } else { Bars::NONE },
        mac_limit: spec.mac_limit,
        storm: storm.map(|rate| Arc::new(RateLimiter::new(rate))),
        messages: spec.multicast_snooping.then(|| snooping::limit(1)),
        policy: None,
    }
}

/// The row of a host port. The stations behind a Linux bridge are learned, as those of a LAN are.
fn host_port_row(network: &Network, endpoint: &Endpoint) -> Port {
    Port {
        identity: None,
        learns: network.spec.bridge().is_some(),
        bars: Bars::HOST_PORT,
        mac_limit: u32::MAX,
        ..port_row(network, endpoint)
    }
}

fn add_endpoint(tables: &mut Tables, model: &Model, endpoint: &Endpoint) {
    let Some(network) = model.networks.get(&endpoint.spec.network) else { return };
    put_endpoint(tables, model, network, endpoint);
    if let Some(key) = endpoint.station().and_then(|(segment, mac)| Key::new(segment, mac)) {
        tables.stations.insert(key, endpoint.id);
        overlay::add_neighbors(tables, &overlay::NeighborOwner::of(endpoint));
    }
}

/// Puts an endpoint's row in the place of the one that it has, and itself into its segments.
fn put_endpoint(tables: &mut Tables, model: &Model, network: &Network, endpoint: &Endpoint) {
    let row = match endpoint.is_host_port() {
        true => host_port_row(network, endpoint),
        false => Port {
            policy: policy::of(tables, model, network, endpoint),
            ..port_row(network, endpoint)
        },
    };
    relocate(tables, endpoint.id, &row.role);
    *tables.ports.row_mut(endpoint.id.index()) = row;
}

fn remove_endpoint(tables: &mut Tables, model: &Model, endpoint: &Endpoint) {
    leave(tables, endpoint.id);
    *tables.ports.row_mut(endpoint.id.index()) = Port::default();
    overlay::remove_neighbors(tables, &overlay::NeighborOwner::of(endpoint));
    let Some(key) = Key::new(endpoint.segment, endpoint.mac) else { return };
    match tables.stations.find(key) {
        Some(port) if port == endpoint.id => _ = tables.stations.remove(key),
        // An endpoint that was changed before this one may have its MAC address by now, and with
        // that an IP address.
        Some(port) => {
            overlay::put_back_neighbors(tables, model, (endpoint.segment, endpoint.mac), port)
        }
        None => {}
    }
}

/// A network's settings are in its endpoints' rows too, and its number and whether it is encrypted in
/// those of peers.
fn change_network(
    tables: &mut Tables,
    model: &Model,
    ways: &PeerPaths,
    old: &Network,
    network: &Network,
) {
    if old.vni != network.vni {
        overlay::forget_number(tables, old);
    }
    put_network(tables, network);
    policy::put(tables, model, network);
    if (old.vni, old.spec.is_encrypted()) != (network.vni, network.spec.is_encrypted()) {
        for peer in model.peers.values().filter(|peer| peer.segments.contains(&network.id)) {
            overlay::put_peer(tables, model, ways, peer);
        }
    }
    for endpoint in
        model.endpoints_of(&network.spec.name).chain(model.host_port(&network.spec.name))
    {
        // One that is still to be added gets its row then.
        if tables.port(endpoint.id).role != Role::Vacant {
            put_endpoint(tables, model, network, endpoint);
        }
    }
}

/// The segments that a port with this role is in.
fn segments(role: &Role) -> Vec<SegmentId> {
    match role {
        Role::Trunk(trunk) => trunk.segments().map(|(segment, _)| segment).collect(),
        Role::Endpoint(segment) => vec![*segment],
        Role::Tunnel(tunnel) => tunnel.networks.iter().map(|network| network.segment).collect(),
        Role::Host(_) | Role::Underlay(_) | Role::Vacant => Vec::new(),
    }
}

/// Makes a port a member of a segment.
fn join(tables: &mut Tables, segment: SegmentId, port: PortId) {
    let row = tables.segments.row_mut(segment.index());
    if let Err(place) = row.members.binary_search(&port) {
        Arc::make_mut(&mut row.members).insert(place, port);
        // Until it is known what it wants, it gets everything.
        snooping::open(row, port, true);
    }
}

/// Makes a port a member of the segments of its new role, and of no other one. Where it stays it keeps
/// its place.
fn relocate(tables: &mut Tables, port: PortId, role: &Role) {
    if tables.port(port).role == *role {
        return;
    }
    let (old, new) = (segments(&tables.port(port).role), segments(role));
    quit(tables, port, old.into_iter().filter(|segment| !new.contains(segment)));
    for segment in &new {
        join(tables, *segment, port);
    }
}

/// Takes a port out of all segments that it is in.
fn leave(tables: &mut Tables, port: PortId) {
    let all = segments(&tables.port(port).role);
    quit(tables, port, all.into_iter());
}

fn quit(tables: &mut Tables, port: PortId, segments: impl Iterator<Item = SegmentId>) {
    for segment in segments {
        let row = tables.segments.row_mut(segment.index());
        if let Ok(place) = row.members.binary_search(&port) {
            Arc::make_mut(&mut row.members).remove(place);
            snooping::open(row, port, false);
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
