//! Finds the peers' subnets that would take the addresses of one of the host's own LANs.
//!
//! A route into a link wins over a LAN's wider route, and the link's filter closes an equal one. A
//! wider summary does neither.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::PeerConfig;
use config::flaw::Flaw;
use ipnet::IpNet;
use model::objects::Model;
use netdev::netlink::{Error, Netlink};

/// The first of `peers` with a subnet that lies in a connected LAN, and that the `current` model
/// does not have yet. `next` is the model that results from the change.
pub fn subnet_flaw<'p>(
    peers: impl IntoIterator<Item = &'p PeerConfig>,
    current: &Model,
    next: &Model,
) -> Option<(&'p PeerConfig, Flaw)> {
    let applied = BTreeSet::from_iter(current.peers.values().flat_map(|peer| &peer.spec.subnets));
    let subnets = peers.into_iter().flat_map(|peer| peer.subnets.iter().map(move |it| (peer, it)));
    let mut subnets = subnets.filter(|(_, subnet)| !applied.contains(subnet)).peekable();
    subnets.peek()?;
    let lans = connected_lans(current, next)
        .inspect_err(|error| tracing::warn!(%error, "cannot list the host's addresses"))
        .ok()?;
    subnets.find_map(|(peer, subnet)| {
        let (address, device) = lans.iter().find(|(address, _)| address.contains(subnet))?;
        let flaw = Flaw {
            found: format!(
                "{subnet} of peer `{}`, which would take addresses of this host's LAN {} on \
                 {device} into the link",
                peer.name,
                address.trunc()
            ),
            expected: "a subnet of the other site, or a summary that is wider than the LAN",
            advice: "correct the subnet, or give each site its own".to_owned(),
        };
        Some((peer, flaw))
    })
}

/// The host's addresses with their devices, except those on overlays and those that the change
/// removes.
fn connected_lans(current: &Model, next: &Model) -> Result<Vec<(IpNet, String)>, Error> {
    let remaining = BTreeSet::from_iter(lan_addresses(next));
    let departing = lan_addresses(current).filter(|address| !remaining.contains(address));
    let on_overlays = [current, next].into_iter().flat_map(|model| port_addresses(model, true));
    let exempt = BTreeSet::from_iter(departing.chain(on_overlays));
    let mut netlink = Netlink::open()?;
    let mut lans = Vec::new();
    for (index, (address, length)) in netlink.all_addresses()? {
        let Ok(lan) = IpNet::new(address, length) else { continue };
        if !exempt.contains(&address) && length < lan.max_prefix_len() {
            lans.extend(netlink.link_at(index)?.map(|device| (lan, device.name)));
        }
    }
    Ok(lans)
}

/// The addresses that heddle can give the host, except at its ports in overlays.
fn lan_addresses(model: &Model) -> impl Iterator<Item = IpAddr> {
    let subnets = model.networks.values().flat_map(|network| &network.spec.subnets);
    subnets.filter_map(|subnet| subnet.gateway).chain(port_addresses(model, false))
}

/// The addresses of the ports of kind `host` that are in overlays, or of all the others.
fn port_addresses(model: &Model, in_overlays: bool) -> impl Iterator<Item = IpAddr> {
    let ports = model.members().filter(move |port| {
        let network = || model.networks.get(&port.spec.network);
        port.spec.is_host() && network().is_some_and(|it| it.vni.is_some() == in_overlays)
    });
    ports.flat_map(|port| port.addresses.iter().map(IpNet::addr))
}
