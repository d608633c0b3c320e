//! Chooses the underlay's device if the configuration names none: that of the swarm's data path, or
//! else that of the default route.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use config::Underlay;
use netdev::netlink::Netlink;
use serde::{Deserialize, Serialize};

/// Documentation addresses (RFC 5737, RFC 3849). A route lookup for them finds the host's default
/// route.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where a Docker swarm sends the overlay traffic for this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DataPath {
    /// The address that other nodes send to.
    pub address: IpAddr,
    /// The address of this host that receives the traffic. Behind NAT it differs from `address`,
    /// and may be unknown.
    pub local: Option<IpAddr>,
    /// The device that had `local`. The underlay waits for it while it is missing, so that its
    /// traffic never takes another network.
    pub device: Option<String>,
}

impl DataPath {
    /// Finds the swarm's data path `address` on this host. `bound` is the address that the swarm
    /// node uses locally. A `previous` data path tells an address that is missing, as before a VPN
    /// starts, from one behind NAT. `None` if other hosts cannot reach the address.
    pub fn locate(address: IpAddr, bound: Option<IpAddr>, previous: Option<&Self>) -> Option<Self> {
        if !is_routable(address) {
            return None;
        }
        let Some(mut host) = HostLinks::query() else { return previous.cloned() };
        let local = if host.index_with(address).is_some() {
            Some(address)
        } else if previous.is_some_and(|old| old.address == address && !old.is_behind_nat()) {
            return previous.cloned();
        } else {
            bound.filter(|bound| bound.is_ipv4() == address.is_ipv4() && is_routable(*bound))
        };
        Some(Self { address, local, device: local.and_then(|local| host.device_with(local)) })
    }

    fn is_behind_nat(&self) -> bool {
        self.local != Some(self.address)
    }
}

/// Completes a `configured` underlay that names no device. `current` is the device in use, which
/// stays while there is no default route. If no device is found, the result names none either, and
/// its port waits.
pub fn choose(configured: &Underlay, path: Option<&DataPath>, current: Option<&str>) -> Underlay {
    let mut underlay = configured.clone();
    if configured.named_device().is_some() {
        return underlay;
    }
    let path = path.filter(|_| configured.address.is_none());
    let Some(mut host) = HostLinks::query() else {
        // The default route's device is no substitute: it may lead to a public network.
        let device = current.or(path.and_then(|path| path.device.as_deref()));
        underlay.device = device.unwrap_or_default().to_owned();
        underlay.address = configured.address.or(path.and_then(|path| path.local));
        let public_address = path.filter(|path| path.is_behind_nat()).map(|path| path.address);
        underlay.advertise = configured.advertise.or(public_address);
        return underlay;
    };
    let addresses = path.into_iter().flat_map(|path| [Some(path.address), path.local]).flatten();
    let mut addresses = configured.address.into_iter().chain(addresses);
    let address = addresses.find(|address| host.index_with(*address).is_some());
    let known_device = match address {
        Some(address) => host.device_with(address),
        None => path.and_then(|path| path.device.clone()),
    };
    let like = configured.address.or(path.map(|path| path.address));
    let device = known_device.or_else(|| host.default_device(like));
    underlay.device = device.or(current.map(str::to_owned)).unwrap_or_default();
    if let Some(path) = path {
        // DHCP may have replaced the address since the node joined.
        let address = address.or_else(|| host.first_address(&underlay.device, path.address));
        underlay.address = address.or(path.local).or(Some(path.address));
        if path.is_behind_nat() && underlay.address != Some(path.address) {
            underlay.advertise.get_or_insert(path.address);
        }
    }
    underlay
}

/// Detects the changes of the host that can affect [`choose`], without waiting for the RTNL lock
/// where the kernel allows it.
#[derive(Debug, Default)]
pub(crate) struct Watcher {
    pub(crate) has_link_events: bool,
    last_check: Option<Instant>,
    addresses: Vec<(u32, IpAddr)>,
    default_devices: [Option<u32>; 2],
}

impl Watcher {
    pub(crate) fn has_changed(&mut self) -> bool {
        if self.last_check.is_some_and(|time| time.elapsed() < MIN_CHECK_INTERVAL) {
            return false;
        }
        self.last_check = Some(Instant::now());
        let Ok(mut netlink) = Netlink::open() else { return false };
        let devices = DEFAULT_ROUTE_PROBES.map(|probe| route_device(&mut netlink, probe));
        let mut has_changed = std::mem::replace(&mut self.default_devices, devices) != devices;
        if self.has_link_events
            && let Some(addresses) = routable_addresses(&mut netlink)
        {
            self.has_link_events = false;
            has_changed |= addresses != self.addresses;
            self.addresses = addresses;
        }
        has_changed
    }
}

/// Queries of the host's devices.
struct HostLinks {
    netlink: Netlink,
    /// The routable addresses, each with the index of its device.
    addresses: Vec<(u32, IpAddr)>,
}

impl HostLinks {
    fn query() -> Option<Self> {
        let mut netlink = Netlink::open().ok()?;
        Some(Self { addresses: routable_addresses(&mut netlink)?, netlink })
    }

    fn index_with(&self, address: IpAddr) -> Option<u32> {
        self.addresses.iter().find(|(_, other)| *other == address).map(|(index, _)| *index)
    }

    /// The device that has `address`, unless that carries no traffic, as in a routed fabric where
    /// hosts have their address on `lo`.
    fn device_with(&mut self, address: IpAddr) -> Option<String> {
        const LOOPBACK_INDEX: u32 = 1;
        let index = self.index_with(address).filter(|index| *index != LOOPBACK_INDEX)?;
        let link = self.netlink.link_at(index).ok()??;
        (link.kind.as_deref() != Some("dummy")).then_some(link.name)
    }

    /// The device of the default route. The IP version of `like` is tried first, or else IPv4.
    fn default_device(&mut self, like: Option<IpAddr>) -> Option<String> {
        let netlink = &mut self.netlink;
        let mut probes = DEFAULT_ROUTE_PROBES;
        if like.is_some_and(|address| address.is_ipv6()) {
            probes.reverse();
        }
        let index = probes.into_iter().find_map(|probe| route_device(netlink, probe))?;
        Some(netlink.link_at(index).ok()??.name)
    }

    /// A device's first address of the IP version of `like`.
    fn first_address(&self, device: &str, like: IpAddr) -> Option<IpAddr> {
        let index = self.netlink.index_of(device)?;
        let addresses = self.addresses.iter().filter(|(device, _)| *device == index);
        addresses.map(|(_, address)| *address).find(|ip| ip.is_ipv4() == like.is_ipv4())
    }
}

fn route_device(netlink: &mut Netlink, destination: IpAddr) -> Option<u32> {
    // The order of IPv6 next hops varies between lookups.
    netlink.route(destination, None).ok()?.ok()?.hops.iter().map(|hop| hop.device).min()
}

fn routable_addresses(netlink: &mut Netlink) -> Option<Vec<(u32, IpAddr)>> {
    let addresses = netlink.all_addresses().ok()?.into_iter().map(|(index, (ip, _))| (index, ip));
    Some(addresses.filter(|(_, ip)| is_routable(*ip)).collect())
}

pub(crate) fn is_routable(address: IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}
