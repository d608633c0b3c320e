//! The addresses that other programs have given the host in networks of which it is a member.

use std::net::IpAddr;

use model::objects::Model;
use netdev::netlink::{self, Netlink};

/// An address of the host on a port of kind `host`, on a parent, or on a parent's VLAN device.
#[derive(Debug, Clone)]
pub struct HostAddress {
    /// The address.
    pub address: IpAddr,
    /// The device that has it.
    pub device: String,
    /// The name of the port by which its frames enter the switch.
    pub port: String,
}

/// Asks the kernel. The result is empty if the host is no member with such a device.
pub(crate) fn read(model: &Model) -> Vec<HostAddress> {
    let parents = model.networks.values().filter(|network| network.spec.has_host_on_parent());
    let parents = parents.filter_map(|it| model.uplinks.get(&it.spec.parent.as_ref()?.device));
    let own_ports = model.members().filter(|endpoint| endpoint.spec.is_host());
    let own_ports = own_ports.filter_map(|it| Some((it.spec.device.name()?, &*it.spec.name)));
    let ports = Vec::from_iter(parents.map(|it| (&*it.device, &*it.name)).chain(own_ports));
    if ports.is_empty() { Vec::new() } else { addresses_behind(&ports).unwrap_or_default() }
}

/// `ports` has pairs of a device and its port.
fn addresses_behind(ports: &[(&str, &str)]) -> Result<Vec<HostAddress>, netlink::Error> {
    let mut netlink = Netlink::open()?;
    let links = netlink.links()?;
    let mut found = Vec::new();
    for (device, port) in ports {
        let Some(base) = links.iter().find(|link| link.name == *device) else { continue };
        let is_vlan = |link: &netlink::Link| link.kind.as_deref() == Some("vlan");
        for link in &links {
            if link.index == base.index || is_vlan(link) && link.lower == Some(base.index) {
                found.extend(netlink.addresses(link.index)?.into_iter().map(|(address, _)| {
                    HostAddress { address, device: link.name.clone(), port: (*port).to_owned() }
                }));
            }
        }
    }
    Ok(found)
}
