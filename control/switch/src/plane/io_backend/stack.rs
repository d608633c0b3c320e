//! Finds the lower devices of a bond, bridge or VLAN device, to which its XDP programs and AF_XDP
//! sockets must be attached.
//!
//! An AF_XDP socket accepts only frames of the device that it is bound to. On a bond a program runs
//! in the members' drivers, and on a bridge or a VLAN device it runs after the lower device has
//! merged frames. So sockets are bound to the lower devices, where that covers all traffic.

use dataplane::wire::vlan::Vid;
use netdev::netlink::Link;
use thiserror::Error;

/// The devices on which a port's frames first arrive: its own device, or the lowest devices below
/// it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::plane) struct DeviceStack {
    /// The devices that get an XDP program, ordered by ifindex. Never empty.
    pub(super) devices: Vec<Link>,
    /// The VLAN tag that the port's frames carry on the lower devices.
    pub(super) vlan: Option<Vid>,
    pub(super) uses_lower_devices: bool,
}

/// Why AF_XDP would lose frames of a device.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Unsupported {
    /// The device is not an Ethernet device, for example `lo`, a TUN or a WireGuard device.
    #[error("`{0}` is not an Ethernet device, which AF_XDP needs")]
    NotEthernet(String),
    /// A bond without members.
    #[error("`{0}` has no lower device in this namespace")]
    NoLower(String),
    /// The bridge has more than one port. Frames could arrive on any port, including one that
    /// spanning tree blocks.
    #[error("`{0}` is a bridge with {1} ports, and AF_XDP serves a bridge with one port only")]
    BridgePorts(String, usize),
    /// The bridge has VLAN filtering enabled, which AF_XDP on its port would bypass.
    #[error("`{0}` is a bridge with VLAN filtering, which AF_XDP would bypass")]
    VlanFiltering(String),
    /// The device has nested or 802.1ad VLAN tags, but the XDP program can remove only a single
    /// 802.1Q tag.
    #[error("`{0}` is an 802.1ad or a stacked VLAN, which AF_XDP does not serve")]
    StackedVlan(String),
    /// Any other virtual device.
    #[error("`{0}` is a {1} device, on which AF_XDP would lose merged frames")]
    Kind(String, String),
}

impl DeviceStack {
    /// Resolves the lower devices of `link` among all `links` of its namespace.
    pub(super) fn resolve(link: &Link, links: &[Link]) -> Result<Self, Unsupported> {
        let mut devices = Vec::new();
        let mut vlan = None;
        // This traversal terminates, because the kernel does not allow cycles among stacked
        // devices.
        let mut pending_links = vec![link];
        while let Some(device) = pending_links.pop() {
            let lower_links = lower_devices(device, links)?;
            if device.vlan.is_some() && std::mem::replace(&mut vlan, device.vlan).is_some() {
                return Err(Unsupported::StackedVlan(device.name.clone()));
            }
            if lower_links.is_empty() {
                devices.push(device.clone());
            }
            pending_links.extend(lower_links);
        }
        devices.sort_by_key(|device| device.index);
        let uses_lower_devices = devices.iter().any(|device| device.index != link.index);
        Ok(Self { devices, vlan, uses_lower_devices })
    }
}

/// The devices directly below `link`; empty if it receives frames itself.
fn lower_devices<'l>(link: &Link, links: &'l [Link]) -> Result<Vec<&'l Link>, Unsupported> {
    let name = link.name.clone();
    if !link.is_ethernet {
        return Err(Unsupported::NotEthernet(name));
    }
    let members: Vec<_> = links.iter().filter(|other| other.master == Some(link.index)).collect();
    let lower_links = match link.kind.as_deref() {
        None | Some("veth" | "tun" | "dummy") if members.is_empty() => return Ok(Vec::new()),
        Some("bond") => members,
        Some("bridge") if link.filters_vlans => return Err(Unsupported::VlanFiltering(name)),
        Some("bridge") if members.len() > 1 => {
            return Err(Unsupported::BridgePorts(name, members.len()));
        }
        Some("bridge") => members,
        Some("vlan") if link.vlan.is_none() => return Err(Unsupported::StackedVlan(name)),
        Some("vlan") => links.iter().filter(|other| Some(other.index) == link.lower).collect(),
        // A master device without a link kind is a virtio or Hyper-V failover device on top of an
        // SR-IOV virtual function.
        kind => return Err(Unsupported::Kind(name, kind.unwrap_or("failover").to_owned())),
    };
    if lower_links.is_empty() { Err(Unsupported::NoLower(name)) } else { Ok(lower_links) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, kind: Option<&str>, master: Option<u32>) -> Link {
        let (name, kind) = (format!("d{index}"), kind.map(str::to_owned));
        Link { index, name, kind, master, is_ethernet: true, ..Link::default() }
    }

    fn vlan(index: u32, lower: u32) -> Link {
        Link { lower: Some(lower), vlan: Vid::new(10), ..link(index, Some("vlan"), None) }
    }

    fn stack(devices: &[Link], vlan: Option<Vid>, uses_lower_devices: bool) -> DeviceStack {
        DeviceStack { devices: devices.to_vec(), vlan, uses_lower_devices }
    }

    fn of_first(links: &[Link]) -> Result<DeviceStack, Unsupported> {
        DeviceStack::resolve(&links[0], links)
    }

    #[test]
    fn vlan_on_a_bond_resolves_to_the_bond_members() {
        let members = [link(3, None, Some(2)), link(4, None, Some(2))];
        let other_links = [vlan(1, 2), link(2, Some("bond"), None), link(5, None, None)];
        let links = [&other_links[..], &members].concat();
        assert_eq!(
            DeviceStack::resolve(&links[0], &links),
            Ok(stack(&members, Vid::new(10), true))
        );
        assert_eq!(DeviceStack::resolve(&links[1], &links), Ok(stack(&members, None, true)));
        assert_eq!(DeviceStack::resolve(&links[2], &links), Ok(stack(&links[2..3], None, false)));
    }

    #[test]
    fn bridge_is_supported_only_with_one_port_and_no_vlan_filtering() {
        let links = [link(1, Some("bridge"), None), link(2, None, Some(1)), link(3, None, Some(1))];
        assert_eq!(of_first(&links[..1]), Err(Unsupported::NoLower("d1".to_owned())));
        assert_eq!(of_first(&links[..2]), Ok(stack(&links[1..2], None, true)));
        assert_eq!(of_first(&links), Err(Unsupported::BridgePorts("d1".to_owned(), 2)));
        let vlan_bridge = [Link { filters_vlans: true, ..links[0].clone() }, links[1].clone()];
        assert_eq!(of_first(&vlan_bridge), Err(Unsupported::VlanFiltering("d1".to_owned())));
    }

    #[test]
    fn error_names_the_device_that_prevents_af_xdp() {
        let tun = Link { is_ethernet: false, ..link(1, Some("tun"), None) };
        assert_eq!(of_first(&[tun]), Err(Unsupported::NotEthernet("d1".to_owned())));
        let stacked_vlans = [vlan(1, 2), vlan(2, 3), link(3, None, None)];
        assert_eq!(of_first(&stacked_vlans), Err(Unsupported::StackedVlan("d2".to_owned())));
        let macvlan = [vlan(1, 2), link(2, Some("macvlan"), None)];
        assert_eq!(of_first(&macvlan), Err(Unsupported::Kind("d2".into(), "macvlan".into())));
        let failover = [link(1, None, None), link(2, None, Some(1))];
        assert_eq!(of_first(&failover), Err(Unsupported::Kind("d1".into(), "failover".into())));
    }
}
