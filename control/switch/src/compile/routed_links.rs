//! Compiles routed links: the static entries of the peers' link addresses, and the addresses that
//! each peer may use.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId};
use dataplane::wire::ipv6;
use ipnet::IpNet;
use model::objects::Model;
use model::{LinkPeer, RoutedLink};
use pipelines::tables::fdb::Key;
use pipelines::tables::policy::{Binding, Policy, Rules, Site, Sites};
use pipelines::tables::{Role, Tables};

use super::overlay;

/// Replaces the entries of the links `old` by those of the model.
pub(crate) fn put_links(tables: &mut Tables, old: &[RoutedLink], model: &Model) {
    for (link, peer) in linked_peers(old) {
        let owner = (link.segment(), peer.mac);
        overlay::remove_mac_entries(tables, model, owner, &host_prefixes(peer), peer.peer.id);
    }
    for (link, peer) in linked_peers(model.routed_links()) {
        // A local endpoint keeps its address.
        if let Some(key) = Key::new(link.segment(), peer.mac)
            && !model.endpoints_by_mac.contains_key(&(link.segment(), peer.mac))
        {
            tables.static_macs.insert(key, peer.peer.id);
            overlay::add_neighbors(tables, (link.segment(), peer.mac), &host_prefixes(peer));
        }
    }
    let peers = old.iter().chain(model.routed_links()).flat_map(|link| &link.peers);
    for id in peers.map(|it| it.peer.id) {
        if matches!(tables.port(id).role, Role::Tunnel(_)) {
            tables.ports.row_mut(id.index()).policy = peer_policy(model, id);
        }
    }
}

/// `None` for a peer that is on no routed link.
pub(super) fn peer_policy(model: &Model, peer: PortId) -> Option<Arc<Policy>> {
    let links = model.routed_links().iter();
    let links = links.filter(|link| link.peers.iter().any(|it| it.peer.id == peer));
    let binding = Binding { sites: links.map(sites).collect(), ..Binding::default() };
    (!binding.sites.is_empty()).then(|| {
        let rules = Rules::new(Vec::new()).bind(Vec::new(), binding);
        Arc::new(Policy { rules: Some(Arc::new(rules)), marking: None })
    })
}

fn sites(link: &RoutedLink) -> Sites {
    let link_local = |mac: MacAddr| IpNet::from(IpAddr::from(ipv6::link_local(mac)));
    let of_peers = linked_peers(std::slice::from_ref(link)).flat_map(|(_, peer)| {
        let prefixes = peer.routes().map(|(prefix, _)| prefix).chain([link_local(peer.mac)]);
        prefixes.map(|prefix| (prefix, Site::Peer(peer.peer.id)))
    });
    let port = &link.port;
    let addresses = port.addresses.iter().map(|own| IpNet::from(own.addr()));
    let own = port.spec.subnets.iter().copied().chain(addresses).chain([link_local(port.mac)]);
    let prefixes = of_peers.chain(own.map(|prefix| (prefix, Site::Own)));
    let prefixes = prefixes.map(|(prefix, site)| ((prefix.addr(), prefix.prefix_len()), site));
    Sites::new(link.segment(), link.network.spec.hub, prefixes)
}

fn linked_peers(links: &[RoutedLink]) -> impl Iterator<Item = (&RoutedLink, &LinkPeer)> {
    let peers = links.iter().flat_map(|link| link.peers.iter().map(move |peer| (link, peer)));
    peers.filter(|(_, peer)| !peer.addresses.is_empty())
}

fn host_prefixes(peer: &LinkPeer) -> Vec<IpNet> {
    peer.addresses.iter().copied().map(IpNet::from).collect()
}
