//! Finds the devices below a bond, a bridge, a VLAN or a macvlan device.

use std::collections::BTreeMap;

use netdev::netlink::Link;

/// Extends a list of devices, each an index with a value, by the devices that carry them. Those
/// inherit the value. A bridge's or bond's members carry it, and so does the parent of a VLAN or
/// macvlan device.
pub(crate) fn with_lower_devices<T: Copy>(links: &[Link], uppers: &[(u32, T)]) -> BTreeMap<u32, T> {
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
    let mut pending = uppers.to_vec();
    while let Some((index, value)) = pending.pop() {
        used.insert(index, value);
        let lower = lower_devices.remove(&index).unwrap_or_default();
        pending.extend(lower.into_iter().map(|lower| (lower, value)));
    }
    used
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_has_the_devices_below_but_not_a_veth_peer() {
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
        let used = with_lower_devices(&links, &[(1, ())]);
        assert_eq!(Vec::from_iter(used.into_keys()), [1, 2, 3]);
    }
}
