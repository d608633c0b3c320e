//! Chooses the underlay's device if the configuration names none: that of the swarm's data path, or
//! else that of the default route. It is never a device that heddle has created.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::{Duration, Instant};

use config::Underlay;
use ipnet::IpNet;
use netdev::netlink::Netlink;
use netdev::netlink::host_route::HostRoute;
use netdev::netlink::route::NoRoute;
use serde::{Deserialize, Serialize};

use crate::plane::created_name;

/// Documentation addresses (RFC 5737, RFC 3849). A route lookup for them finds the host's default
/// route.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1)),
];
const LOOPBACK_INDEX: u32 = 1;
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Where a Docker swarm sends the overlay traffic for this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
/// its port waits. `state` is the instance's state directory.
pub fn choose(
    configured: &Underlay,
    state: &Path,
    path: Option<&DataPath>,
    current: Option<&str>,
) -> Underlay {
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
    let instance = &crate::alias_prefix(state);
    let known_device = known_device.filter(|device| !host.is_own(device, instance));
    let device = known_device.or_else(|| host.default_device(like, instance));
    let device = device.or(current.map(str::to_owned));
    underlay.device = device.or_else(|| host.bypass_device(instance)).unwrap_or_default();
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
    /// For each of [`DEFAULT_ROUTE_PROBES`].
    lookups: [Lookup; 2],
    is_captured: [bool; 2],
    default_devices: [Option<u32>; 2],
}

impl Watcher {
    pub(crate) fn has_changed(&mut self, instance: &str) -> bool {
        if self.last_check.is_some_and(|time| time.elapsed() < MIN_CHECK_INTERVAL) {
            return false;
        }
        self.last_check = Some(Instant::now());
        let Ok(mut netlink) = Netlink::open() else { return false };
        let devices = [0, 1].map(|version| self.default_device(&mut netlink, version, instance));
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

    /// Queries a device only when the route has changed.
    fn default_device(
        &mut self,
        netlink: &mut Netlink,
        index: usize,
        instance: &str,
    ) -> Option<u32> {
        let probe = DEFAULT_ROUTE_PROBES[index];
        let lookup = Lookup::of(netlink, probe);
        if std::mem::replace(&mut self.lookups[index], lookup) != lookup {
            self.is_captured[index] = lookup.is_captured(netlink, instance);
        }
        if self.is_captured[index] {
            hidden_default_device(netlink, probe, instance)
        } else {
            lookup.device()
        }
    }
}

/// Where the kernel routes one of [`DEFAULT_ROUTE_PROBES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Lookup {
    #[default]
    Nowhere,
    Unreachable,
    Device(u32),
}

impl Lookup {
    fn of(netlink: &mut Netlink, probe: IpAddr) -> Self {
        match netlink.route(probe, None) {
            // The order of IPv6 next hops varies between lookups.
            Ok(Ok(route)) => {
                route.hops.iter().map(|hop| hop.device).min().map_or(Self::Nowhere, Self::Device)
            }
            Ok(Err(NoRoute::Unreachable)) => Self::Unreachable,
            _ => Self::Nowhere,
        }
    }

    const fn device(self) -> Option<u32> {
        if let Self::Device(index) = self { Some(index) } else { None }
    }

    /// Whether a route into one of heddle's devices hides the uplink's. A peer's subnets are
    /// unreachable while the device of their link is missing.
    fn is_captured(self, netlink: &mut Netlink, instance: &str) -> bool {
        self == Self::Unreachable
            || self.device().is_some_and(|index| is_own(netlink, index, instance))
    }
}

/// The device of the best default route that leads into none of heddle's devices, in the IP
/// version of `like`.
fn hidden_default_device(netlink: &mut Netlink, like: IpAddr, instance: &str) -> Option<u32> {
    let is_default =
        |route: &HostRoute| route.prefix.1 == 0 && route.prefix.0.is_ipv4() == like.is_ipv4();
    first_foreign_device(netlink, instance, is_default)
}

/// The device of the first selected route that is not one of heddle's. The kernel lists the routes
/// of one prefix in the order of their metrics.
fn first_foreign_device(
    netlink: &mut Netlink,
    instance: &str,
    is_selected: impl Fn(&HostRoute) -> bool,
) -> Option<u32> {
    let routes = netlink.main_routes().ok()?.into_iter().map(|(route, _)| route);
    let mut devices = routes.filter(is_selected).filter_map(|route| route.device);
    let mut seen = BTreeSet::from([LOOPBACK_INDEX]);
    devices.find(|index| seen.insert(*index) && !is_own(netlink, *index, instance))
}

fn is_own(netlink: &mut Netlink, index: u32, instance: &str) -> bool {
    let link = netlink.link_at(index).ok().flatten();
    link.is_some_and(|link| created_name(&link, instance).is_some())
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
        let index = self.index_with(address).filter(|index| *index != LOOPBACK_INDEX)?;
        let link = self.netlink.link_at(index).ok()??;
        (link.kind.as_deref() != Some("dummy")).then_some(link.name)
    }

    fn is_own(&mut self, device: &str, instance: &str) -> bool {
        let index = self.netlink.index_of(device);
        index.is_some_and(|index| is_own(&mut self.netlink, index, instance))
    }

    /// The device of the default route. The IP version of `like` is tried first, or else IPv4.
    fn default_device(&mut self, like: Option<IpAddr>, instance: &str) -> Option<String> {
        let netlink = &mut self.netlink;
        let mut probes = DEFAULT_ROUTE_PROBES;
        if like.is_some_and(|address| address.is_ipv6()) {
            probes.reverse();
        }
        let index = probes.into_iter().find_map(|probe| {
            let lookup = Lookup::of(netlink, probe);
            let is_captured = lookup.is_captured(netlink, instance);
            if is_captured {
                hidden_default_device(netlink, probe, instance)
            } else {
                lookup.device()
            }
        })?;
        Some(netlink.link_at(index).ok()??.name)
    }

    /// If a route into one of heddle's devices has replaced the default route, the tunnel needs a
    /// route to its peer that bypasses it. This is the device of such a route.
    fn bypass_device(&mut self, instance: &str) -> Option<String> {
        let netlink = &mut self.netlink;
        let mut probes = DEFAULT_ROUTE_PROBES.into_iter();
        probes.find(|probe| Lookup::of(netlink, *probe).is_captured(netlink, instance))?;
        let is_to_one_host = |route: &HostRoute| {
            route.has_gateway && route.prefix.1 == IpNet::from(route.prefix.0).prefix_len()
        };
        let index = first_foreign_device(netlink, instance, is_to_one_host)
            .or_else(|| first_foreign_device(netlink, instance, |route| route.has_gateway))?;
        Some(netlink.link_at(index).ok()??.name)
    }

    /// A device's first address of the IP version of `like`.
    fn first_address(&self, device: &str, like: IpAddr) -> Option<IpAddr> {
        let index = self.netlink.index_of(device)?;
        let addresses = self.addresses.iter().filter(|(device, _)| *device == index);
        addresses.map(|(_, address)| *address).find(|ip| ip.is_ipv4() == like.is_ipv4())
    }
}

fn routable_addresses(netlink: &mut Netlink) -> Option<Vec<(u32, IpAddr)>> {
    let addresses = netlink.all_addresses().ok()?.into_iter().map(|(index, (ip, _))| (index, ip));
    Some(addresses.filter(|(_, ip)| is_routable(*ip)).collect())
}

pub(crate) fn is_routable(address: IpAddr) -> bool {
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    !(is_link_local || address.is_loopback() || address.is_unspecified() || address.is_multicast())
}
