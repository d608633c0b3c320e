//! Compiles the tables for traffic to and from the host's kernel, through the per-network TAPs and
//! the shared link.

use std::net::IpAddr;
use std::sync::Arc;

use config::OUTSIDE;
use config::service::Published;
use ipnet::IpNet;
use model::objects::{Model, Network};
use pipelines::packet::address::Address;
use pipelines::tables::Tables;
use pipelines::tables::fdb::Key;
use pipelines::tables::host::{Entry, HostLink, alias};
use pipelines::tables::published::Frontend;
use pipelines::tables::routes::Subnet;

use crate::adjacency::PeerPaths;
use crate::host_routes::HostRoutes;

pub(super) fn put_host_tables(tables: &mut Tables, model: &Model, paths: &PeerPaths) {
    let host_routes = paths.host_route_view();
    let to_route = |(prefix, network): (&IpNet, &String)| {
        let network = model.networks.get(network)?;
        let subnet = network.spec.subnets.iter().find(|subnet| subnet.prefix == *prefix)?;
        let subnet = Subnet::new((prefix.network(), prefix.prefix_len()), subnet.gateway);
        let is_on_link = model.host_port(&network.spec.name).is_some();
        Some((if is_on_link { subnet.on_link() } else { subnet }, network.id))
    };
    for network in model.networks.values() {
        put_host_mac(tables, model, network, host_routes);
    }
    let mut routes: Vec<_> = paths.host_routes.iter().filter_map(to_route).collect();
    routes.sort_by_key(|(subnet, _)| subnet.first());
    let entries =
        [true, false].into_iter().filter_map(|is_v4| ingress_entry(model, is_v4)).collect();
    let link = HostLink {
        routes: Arc::new(routes),
        entries,
        takes_all_replies: paths.uses_kernel_routing(),
    };
    if *tables.host != link {
        tables.host = Arc::new(link);
    }
}

/// Points the MAC table entry of a network's gateway at the network's TAP to the host, while the
/// host has addresses there.
fn put_host_mac(tables: &mut Tables, model: &Model, network: &Network, routes: HostRoutes<'_>) {
    let Some(key) = Key::new(network.id, network.gateway_mac) else { return };
    let Some(port) = model.host_port(&network.spec.name) else { return };
    let is_on_link = routes.gateway_ips(&network.spec).next().is_some();
    // The TAP's port row may not exist yet, if a later change in this batch adds it.
    match (
        is_on_link && tables.port(port.id).isolation.is_host_port(),
        tables.static_macs.find(key),
    ) {
        (true, mapped_port) if mapped_port != Some(port.id) => {
            tables.static_macs.insert(key, port.id)
        }
        (false, Some(mapped_port)) if mapped_port == port.id => _ = tables.static_macs.remove(key),
        _ => {}
    }
}

pub(crate) fn update_routes(tables: &Tables, model: &Model, paths: &PeerPaths) -> Tables {
    let mut tables = tables.clone();
    put_host_tables(&mut tables, model, paths);
    tables
}

/// A number that identifies the host address of a published port. It separates ports with
/// `mode = "host"` that have the same port number but different addresses.
pub(crate) fn address_slot(published: Published) -> u32 {
    let address = published.address.filter(|_| published.is_local);
    address.map_or(0, |address| Frontend::slot_for(address.into()))
}

/// The placeholder address to which the kernel DNATs the published ports of a [`address_slot`].
/// `None` if heddle's shared link lacks this IP version.
pub(crate) fn dnat_target(model: &Model, slot: u32, is_v4: bool) -> Option<IpAddr> {
    let subnets = &model.networks.get(OUTSIDE)?.spec.subnets;
    let gateway_ip = subnets.iter().find(|subnet| subnet.is_v4() == is_v4)?.gateway?;
    Some(Frontend::target(slot, is_v4, gateway_ip.into()).into())
}

/// The address at which peers reach this host's published ports in one IP version. It is an
/// underlay address or the advertised address. Failing that, it is a synthetic alias of the primary
/// address.
fn ingress_entry(model: &Model, is_v4: bool) -> Option<Entry> {
    let target = Address::from(dnat_target(model, 0, is_v4)?);
    let Some(underlay) = &model.underlay else { return Some(Entry { target, address: target }) };
    // If any peer is configured with a single address, it probably knows only this host's primary
    // address too.
    let has_one_address = |peer: &Arc<model::objects::Peer>| peer.spec.other.is_none();
    let other_address = underlay.other.filter(|_| !model.peers.values().any(has_one_address));
    let primary_address =
        underlay.spec.advertise.filter(|ip| ip.is_ipv4() == underlay.address.is_ipv4());
    let primary_address = primary_address.unwrap_or(underlay.address);
    let mut local_address = [primary_address].into_iter().chain(other_address);
    let local_address =
        local_address.find(|ip| ip.is_ipv4() == is_v4 && !underlay.spec.direct_return);
    let address = local_address.map_or_else(|| alias(primary_address.into(), is_v4), Address::from);
    Some(Entry { target, address })
}
