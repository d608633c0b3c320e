//! The ports by which the control thread reaches a network's LAN.

use std::net::IpAddr;

use config::Lan;
use dataplane::ids::{MacAddr, PortId};
use dataplane::pipeline::Egress;
use model::objects::Network;
use netdev::netlink::Netlink;
use pipelines::tables::{Features, Tables};
use protocols::snooping::Outgoing;

use crate::plane::{Port, Ports};

pub(crate) fn members(network: &Network, tables: &Tables) -> impl Iterator<Item = PortId> {
    tables.segment(network.id).into_iter().flat_map(|row| row.members.iter().copied())
}

pub(crate) fn cards(network: &Network, tables: &Tables) -> impl Iterator<Item = PortId> {
    members(network, tables).filter(|port| tables.port(*port).features.has(Features::CARD))
}

/// The cards that have a carrier, and are not blocked.
pub(crate) fn open_cards(network: &Network, tables: &Tables, ports: &Ports) -> Vec<PortId> {
    let is_open = |port: &PortId| {
        let row = tables.port(*port);
        !row.features.has(Features::BLOCKED)
            && (row.isolation.is_host_port() || ports.port(*port).is_some_and(Port::has_carrier))
    };
    cards(network, tables).filter(is_open).collect()
}

/// The MAC address of the host's own device on a parent's LAN that has `address`. The host does not
/// receive the frames that heddle sends by the parent.
pub(crate) fn host_device_with(network: &Network, address: IpAddr) -> Option<MacAddr> {
    let parent = network.spec.parent.as_ref().filter(|_| network.spec.is_on_lan())?;
    let vlan = if let Lan::Vlan(vlan) = parent.lan { Some(vlan) } else { None };
    let mut netlink = Netlink::open().ok()?;
    let addresses = netlink.all_addresses().ok()?;
    let parent_index = netlink.index_of(&parent.device)?;
    let owners = addresses.iter().filter(|(_, (other, _))| *other == address);
    let mut links = owners.filter_map(|(index, _)| netlink.link_at(*index).ok()?);
    let link = links.find(|link| {
        link.vlan == vlan && (link.index == parent_index || link.lower == Some(parent_index))
    });
    link.map(|link| link.mac)
}

/// A copy of a frame for each port.
pub(crate) fn copies(network: &Network, ports: &[PortId], frame: &[u8]) -> Vec<Outgoing> {
    let copy_for = |&port| {
        let to = Some(Egress { port, segment: network.id });
        Outgoing { host: network.host, to, frame: frame.into() }
    };
    ports.iter().map(copy_for).collect()
}
