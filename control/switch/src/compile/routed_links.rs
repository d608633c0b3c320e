//! Compiles routed links: the static entries of the peers' link addresses, and the addresses that
//! each peer may use.

use std::sync::Arc;

use ipnet::IpNet;
use model::objects::{Model, Peer};
use model::{LinkPeer, RoutedLink};
use pipelines::tables::fdb::Key;
use pipelines::tables::policy::{Binding, Policy, Rules};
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
    for peer in peers.filter_map(|it| model.peers.get(&it.peer.spec.name)) {
        if matches!(tables.port(peer.id).role, Role::Tunnel(_)) {
            tables.ports.row_mut(peer.id.index()).policy = peer_policy(model, peer);
        }
    }
}

/// `None` for a peer that is on no routed link.
pub(super) fn peer_policy(model: &Model, peer: &Peer) -> Option<Arc<Policy>> {
    let links = model.routed_links().iter().filter(|link| peer.segments.contains(&link.segment()));
    let binding =
        Binding { sites: links.map(|link| link.sites.clone()).collect(), ..Binding::default() };
    (!binding.sites.is_empty()).then(|| {
        let rules = Rules::new(Vec::new()).bind(Vec::new(), binding);
        Arc::new(Policy { rules: Some(Arc::new(rules)), marking: None })
    })
}

fn linked_peers(links: &[RoutedLink]) -> impl Iterator<Item = (&RoutedLink, &LinkPeer)> {
    let peers = links.iter().flat_map(|link| link.peers.iter().map(move |peer| (link, peer)));
    peers.filter(|(_, peer)| !peer.addresses.is_empty())
}

fn host_prefixes(peer: &LinkPeer) -> Vec<IpNet> {
    peer.addresses.iter().copied().map(IpNet::from).collect()
}
