//! Warnings about routed links whose keys do not fit together.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;

use config::{GatewayMode, Io, ParentKind, PeerAddress};
use ipnet::IpNet;

use super::Warning;
use crate::objects::{Model, Network, Peer};
use crate::{LinkPeer, RoutedLink};

pub(super) fn warnings(model: &Model) -> Vec<Warning> {
    let links = model.routed_links();
    let mut warnings = Vec::new();
    let linked = links.iter().flat_map(|link| &link.peers);
    let linked = linked.flat_map(|it| it.addresses.iter().map(|address| (it.peer.id, *address)));
    let linked = HashSet::<_>::from_iter(linked);
    for peer in model.peers.values() {
        let is_unused = |address: &&_| !linked.contains(&(peer.id, **address));
        if let Some(address) = peer.spec.link_addresses.iter().find(is_unused) {
            let problem = format!(
                "its `link_address` {address} is on no link of this host, so it is not routed"
            );
            let fix = "list the peer in an overlay's `peers`, and give that network a port of kind `host` \
                       with another address of the same subnet";
            warnings.push(Warning::new("peer", &peer.spec.name, problem, fix));
        }
    }
    for link in links {
        warnings.extend(port_warning(model, link));
        warnings.extend(link.peers.iter().filter_map(|peer| missing_address(link, peer)));
        warnings.extend(model.networks.values().filter_map(|it| closed_network(model, link, it)));
    }
    warnings.extend(shared_subnets(links));
    warnings.extend(unanswered_peer(model));
    warnings
}

/// The subnets that two sites list, except for those that an office reaches through either of two hubs.
fn shared_subnets(links: &[RoutedLink]) -> Vec<Warning> {
    let own = links.iter().flat_map(|link| &link.port.spec.subnets);
    let mut owners = BTreeMap::from_iter(own.map(|subnet| (*subnet, ("this host", None))));
    let mut warnings = Vec::new();
    for (link, it) in links.iter().flat_map(|link| link.peers.iter().map(move |it| (link, it))) {
        let (name, network) = (&*it.peer.spec.name, &link.network.spec);
        for (subnet, hop) in it.routes() {
            let (owner, segment) = *owners.entry(subnet).or_insert((name, Some(link.segment())));
            let fix = match segment {
                _ if owner == name => continue,
                Some(segment) if segment == link.segment() && subnet != hop.into() => {
                    if !network.hub {
                        continue;
                    }
                    "give each site its own subnets, unless both peers lead to one site"
                }
                _ => "give each site its own subnets",
            };
            warnings.push(Warning::new(
                "peer",
                name,
                format!("its {subnet} belongs to {owner} too"),
                fix,
            ));
        }
    }
    warnings
}

/// The replies to a peer whose address is unknown would take a default route into the link.
fn unanswered_peer(model: &Model) -> Option<Warning> {
    let is_exit = |peer: &&Peer| peer.spec.subnets.iter().any(|subnet| subnet.prefix_len() == 0);
    let peers = || model.peers.values().map(|peer| &**peer);
    let exit = &peers().find(is_exit)?.spec.name;
    let peer = peers().find(|peer| peer.spec.address == PeerAddress::Any)?;
    let problem =
        format!("it has no `address`, and the default route leads to {exit}, so it cannot connect");
    Some(Warning::new("peer", &peer.spec.name, problem, "set its `address`"))
}

/// A network of this host whose addresses a link's port lists, and which the peers do not reach.
fn closed_network(model: &Model, link: &RoutedLink, network: &Network) -> Option<Warning> {
    let (spec, listed) = (&network.spec, Vec::from_iter(link.own_subnets()));
    let (problem, fix) = if let Some(parent) = &spec.parent {
        let is_listed = |address: &IpAddr| listed.iter().any(|it| it.contains(address));
        let containers = model.endpoints_of(&spec.name).filter(|it| {
            !spec.host_member && !it.spec.is_host() && model.guest(&it.spec.name).is_none()
        });
        let containers = containers.flat_map(|it| it.addresses.iter().map(IpNet::addr));
        let has_filters =
            parent.kind == ParentKind::Macvlan && parent.io != Io::AfXdp && !spec.isolated;
        let vips = model.services_of(network.id).flat_map(|service| service.vips.iter().copied());
        let address =
            vips.filter(|_| !has_filters && !spec.host_member).chain(containers).find(is_listed)?;
        (format!("its {address}"), "set `host_member = true`".to_owned())
    } else {
        let is_covered = |subnet: &IpNet| {
            spec.mode(subnet.addr().is_ipv4()) == GatewayMode::Nat
                && listed.iter().any(|it| it.contains(subnet))
                && !listed.iter().any(|it| subnet.contains(it))
        };
        let is_routed = spec.has_egress() && model.has_host_at_gateway(network);
        let subnet =
            spec.subnets.iter().map(|it| it.prefix).find(|it| is_routed && is_covered(it))?;
        let fix =
            format!("add {subnet} to that port's `subnets`, or list no subnet that contains it");
        (format!("its {subnet}"), fix)
    };
    let port = &link.port.spec.name;
    let problem =
        format!("other sites do not reach {problem}, which the `subnets` of port {port} cover");
    Some(Warning::new("network", &spec.name, problem, fix))
}

fn missing_address(link: &RoutedLink, LinkPeer { peer, .. }: &LinkPeer) -> Option<Warning> {
    let problem = format!(
        "it has no `link_address`, so the routed link {} drops its frames",
        link.network.spec.name
    );
    let fix = "set it to the address of that host's port of kind `host`";
    peer.spec.link_addresses.is_empty().then(|| Warning::new("peer", &peer.spec.name, problem, fix))
}

fn port_warning(model: &Model, RoutedLink { network, port, .. }: &RoutedLink) -> Option<Warning> {
    let (problem, fix) = if port.addresses.is_empty() {
        ("it has no address on its routed link", "set `address`, as in \"10.99.0.1/24\"")
    } else if port.spec.mac.is_some() {
        ("its peers expect the MAC address that follows from its address", "remove `mac`")
    } else if model.has_lan_port(&network.spec.name) {
        (
            "its network is routed, and so does not bridge its LAN port to the peers",
            "use a network for each",
        )
    } else {
        return None;
    };
    Some(Warning::new("port", &port.spec.name, problem, fix))
}
