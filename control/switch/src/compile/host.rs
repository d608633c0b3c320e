//! Compiles the routed link to the host's kernel.

use std::net::IpAddr;
use std::sync::Arc;

use config::OUTSIDE;
use config::service::Published;
use ipnet::IpNet;
use model::Model;
use pipelines::packet::address::Address;
use pipelines::tables::Tables;
use pipelines::tables::host::{Entry, HostLink, alias};
use pipelines::tables::published::Frontend;
use pipelines::tables::routes::Subnet;

use crate::adjacency::PeerPaths;

pub(super) fn put(tables: &mut Tables, model: &Model, ways: &PeerPaths) {
    let route = |(prefix, network): (&IpNet, &String)| {
        let network = model.networks.get(network)?;
        let subnet = network.spec.subnets.iter().find(|subnet| subnet.prefix == *prefix)?;
        Some((Subnet::new((prefix.network(), prefix.prefix_len()), subnet.gateway), network.id))
    };
    let mut routes: Vec<_> = ways.host_routes.iter().filter_map(route).collect();
    routes.sort_by_key(|(subnet, _)| subnet.first());
    let entries = [true, false].into_iter().filter_map(|is_v4| entry(model, is_v4)).collect();
    let link =
        HostLink { routes: Arc::new(routes), entries, takes_all_replies: ways.are_of_sockets() };
    if *tables.host != link {
        tables.host = Arc::new(link);
    }
}

/// The tables after the host's routes have changed.
pub(crate) fn update_routes(tables: &Tables, model: &Model, ways: &PeerPaths) -> Tables {
    let mut tables = tables.clone();
    put(&mut tables, model, ways);
    tables
}

/// The slot of a published port. Ports with `mode = "host"` may share a number if their addresses differ.
pub(crate) fn slot(published: Published) -> u32 {
    let address = published.address.filter(|_| published.is_local);
    address.map_or(0, |address| Frontend::slot_for(address.into()))
}

/// The address to which the kernel DNATs the ports of a slot, if the link has this IP version.
pub(crate) fn dnat_target(model: &Model, slot: u32, is_v4: bool) -> Option<IpAddr> {
    let subnets = &model.networks.get(OUTSIDE)?.spec.subnets;
    let own = subnets.iter().find(|subnet| subnet.is_v4() == is_v4)?.gateway?;
    Some(Frontend::target(slot, is_v4, own.into()).into())
}

/// Peers know this host by its underlay addresses, and by their aliases. Released peers lack the
/// aliases, so those are used only where an address cannot be.
fn entry(model: &Model, is_v4: bool) -> Option<Entry> {
    let target = Address::from(dnat_target(model, 0, is_v4)?);
    let Some(underlay) = &model.underlay else {
        return Some(Entry { target, address: target });
    };
    // A peer that is known by one address probably knows this host by one.
    let knows_one = |peer: &Arc<model::Peer>| peer.spec.other.is_none();
    let other = underlay.other.filter(|_| !model.peers.values().any(knows_one));
    let mut own = [underlay.address].into_iter().chain(other);
    let own = own.find(|own| own.is_ipv4() == is_v4 && !underlay.spec.direct_return);
    let address = own.map_or_else(|| alias(underlay.address.into(), is_v4), Address::from);
    Some(Entry { target, address })
}
