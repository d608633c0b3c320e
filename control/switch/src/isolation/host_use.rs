//! Finds the devices that a namespace's own stack depends on.

use std::collections::BTreeMap;
use std::net::IpAddr;

use netdev::netlink::Link;

/// The indices of the devices that have one of the `addresses`, or carry a device that has one,
/// each with such an address. A bridge's or bond's members carry it, and so does the parent of a
/// VLAN or macvlan device.
pub(super) fn used_devices(links: &[Link], addresses: &[(u32, IpAddr)]) -> BTreeMap<u32, IpAddr> {
    let mut lower_devices: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for link in links {
        if let Some(master) = link.master {
            lower_devices.entry(master).or_default().push(link.index);
        }
        // For a veth or netkit device, the kernel reports the peer as the lower device.
        let has_peer = matches!(link.kind.as_deref(), Some("veth" | "netkit"));
        if let Some(lower) = link.lower.filter(|_| !has_peer) {
            lower_devices.entry(link.index).or_default().push(lower);
        }
    }
    let mut used = BTreeMap::new();
    let mut pending = addresses.to_vec();
    while let Some((index, address)) = pending.pop() {
        used.insert(index, address);
        let lower = lower_devices.remove(&index).unwrap_or_default();
        pending.extend(lower.into_iter().map(|lower| (lower, address)));
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_marks_the_devices_below_it_but_not_a_veth_peer() {
        let link = |index, kind: &str, master, lower| Link {
            index,
            kind: Some(kind.to_owned()),
            master,
            lower,
            ..Link::default()
        };
        let links = [
            link(1, "vlan", None, Some(2)),
            link(2, "bond", None, None),
            link(3, "veth", Some(2), Some(4)),
            link(4, "veth", None, Some(3)),
            link(5, "vlan", None, Some(2)),
        ];
        let used = used_devices(&links, &[(1, [192, 0, 2, 1].into())]);
        assert_eq!(Vec::from_iter(used.into_keys()), [1, 2, 3]);
    }
}
