//! Queries the kernel for the underlay device's MTU and addresses, which planning takes as input.

use std::net::IpAddr;

use dataplane::ids::Mtu;
use model::{Inventory, Link};
use netdev::netlink::monitor::LinkEvents;
use netdev::netlink::{self, Netlink};

/// Queries the underlay's device. A missing device or a failed query gives [`Link::unseen`], and
/// the port waits for the device.
pub fn look_at(device: &str) -> Link {
    if device.is_empty() {
        return Link::unseen();
    }
    let query_link = || -> Result<Option<Link>, netlink::Error> {
        let mut netlink = Netlink::open()?;
        let Some(link) = netlink.link(device)? else { return Ok(None) };
        let addresses = netlink.addresses(link.index)?;
        let mtu = u16::try_from(link.mtu).unwrap_or(u16::MAX);
        let addresses = addresses.into_iter().map(|(address, _)| address).filter(is_global);
        let addresses = addresses.chain(Link::unseen().addresses).collect();
        Ok(Some(Link { mtu: Mtu::new(mtu), addresses, mac: link.mac }))
    };
    match query_link() {
        Ok(link) => link.unwrap_or_else(Link::unseen),
        Err(error) => {
            tracing::warn!(device, %error, "cannot query the underlay device");
            Link::unseen()
        }
    }
}

/// Whether the underlay's device differs from the one that was planned for. It is queried only if
/// the events concern it, or it is missing.
pub(crate) fn has_changed(inventory: &Inventory, events: &LinkEvents) -> bool {
    let underlay = inventory.objects().underlay.as_ref().filter(|_| !events.is_empty());
    let Some(device) = underlay.map(|underlay| &*underlay.spec.device) else { return false };
    let index = Netlink::open().ok().and_then(|netlink| netlink.index_of(device));
    index.is_none_or(|index| events.concern(index)) && look_at(device) != *inventory.link()
}

/// Whether an address is not link-local, so that peers on other links can reach it.
fn is_global(address: &IpAddr) -> bool {
    !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}
