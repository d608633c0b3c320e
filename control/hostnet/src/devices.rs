//! Gives the networks' devices their addresses, routes, sysctls and neighbour entries.
//!
//! IPv4 subnets do not get the kernel's own route, which has link scope: Docker refuses the pool of
//! an IPAM driver if it overlaps such a route, and heddle's driver offers the subnets of existing
//! networks. A device that is [policy-routed](NetworkDevice::policy_routed) has no route in the
//! main table at all.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::wire::ipv6::link_local;
use ipnet::IpNet;
use netdev::netlink::address::Prefix;
use netdev::netlink::{self, Link, Netlink};

use crate::ruleset::{ROUTE_MARK, to_prefix};
use crate::{NetworkDevice, forwarding};

/// An error in configuring the kernel.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Netlink(#[from] netlink::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The configuration that has been applied to the networks' devices.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    /// By device name: its ifindex, and the desired state for which its sysctls and neighbour
    /// entries were last set.
    applied: BTreeMap<String, (u32, Option<NetworkDevice>)>,
    /// Permanent neighbour entries, by device. Offloaded flows need them while heddle is down and
    /// cannot answer ARP.
    neighbors: BTreeMap<String, BTreeMap<IpAddr, MacAddr>>,
    /// The subnets for which heddle has installed a route. Device addresses outside them belong to
    /// the administrator.
    pub(crate) own_subnets: BTreeSet<IpNet>,
    /// Whether this process has seen that its devices have no marked routes.
    has_no_marked_routes: bool,
}

/// The number of routes in all tables, by device and prefix.
type RouteCounts = HashMap<(Option<u32>, Prefix), usize>;

/// Disables IPv6 on a new TAP, so that it sends nothing until its network has IPv6. Call it before
/// the device is up.
pub fn prepare_device(name: &str) {
    // Errors are ignored: these sysctls do not exist in a kernel without IPv6.
    let _ = forwarding::set_device_sysctl(false, name, "disable_ipv6", "1");
    let _ = forwarding::set_device_sysctl(false, name, "accept_ra", "0");
}

/// The routes of this many devices are added again instead of being looked for. The kernel visits
/// every route of a table for a dump.
const MAX_DEVICES_WITHOUT_DUMP: usize = 64;

impl Devices {
    /// Configures the devices that exist. A failure of one does not stop the others.
    pub(crate) fn configure(
        &mut self,
        desired: &[NetworkDevice],
        has_rules: bool,
    ) -> Result<(), Error> {
        if desired.is_empty() && self.applied.is_empty() {
            return Ok(());
        }
        let mut netlink = Netlink::open()?;
        let links: HashMap<_, _> =
            netlink.links()?.into_iter().map(|link| (link.name.clone(), link)).collect();
        let mut ips_by_link = HashMap::<u32, BTreeSet<IpNet>>::new();
        for (index, (address, length)) in netlink.all_addresses()? {
            ips_by_link.entry(index).or_default().extend(IpNet::new(address, length));
        }
        let has_marked_routes = desired.iter().any(|device| device.policy_routed.is_some());
        let uses_marks = has_marked_routes || !self.has_no_marked_routes;
        if uses_marks {
            self.remove_marked_routes(&mut netlink, desired, &links, &ips_by_link)?;
        }
        let mut route_counts = RouteCounts::new();
        if desired.len() > MAX_DEVICES_WITHOUT_DUMP {
            for route in netlink.static_routes()? {
                *route_counts.entry((route.device, route.prefix)).or_default() += 1;
            }
        }
        let mut previous = std::mem::take(&mut self.applied);
        let mut result = Ok(());
        for (device, link) in
            desired.iter().filter_map(|device| Some((device, links.get(&device.name)?)))
        {
            let applied = previous.remove(&device.name).filter(|(index, _)| *index == link.index);
            let is_new = applied.is_none_or(|(_, state)| state.as_ref() != Some(device));
            let current_ips = ips_by_link.remove(&link.index).unwrap_or_default();
            let outcome =
                self.configure_device(&mut netlink, device, link, &current_ips, is_new, has_rules);
            // The counts are outdated if the device's addresses have just changed.
            let counts = (!is_new).then_some(&route_counts);
            let outcome =
                outcome.and_then(|()| add_routes(&mut netlink, device, link.index, counts));
            self.applied
                .insert(device.name.clone(), (link.index, outcome.is_ok().then(|| device.clone())));
            result = result.and(outcome);
        }
        for (index, _) in previous.into_values() {
            let old_addresses = ips_by_link.remove(&index).unwrap_or_default();
            result = result.and(self.remove_addresses(&mut netlink, index, old_addresses.iter()));
        }
        if uses_marks {
            // Without marked routes, a kernel that lacks policy routing is no error.
            let outcome = netlink.update_mark_rule(ROUTE_MARK);
            if has_marked_routes {
                outcome?;
            }
        }
        self.has_no_marked_routes = !has_marked_routes;
        result
    }

    /// Removes the marked routes that heddle's devices should not have, and the host's address from
    /// a device that needs none any more.
    fn remove_marked_routes(
        &self,
        netlink: &mut Netlink,
        desired: &[NetworkDevice],
        links: &HashMap<String, Link>,
        ips_by_link: &HashMap<u32, BTreeSet<IpNet>>,
    ) -> Result<(), Error> {
        let mut own_devices: HashMap<_, _> =
            self.applied.values().map(|(index, _)| (*index, None)).collect();
        for device in desired {
            own_devices.extend(links.get(&device.name).map(|link| (link.index, Some(device))));
        }
        for (subnet, index) in netlink.marked_routes()? {
            let Some(device) = own_devices.get(&index) else { continue };
            let mut gateways = device.iter().flat_map(|device| device.marked_gateways());
            if gateways.any(|gateway| to_prefix(gateway.trunc()) == subnet) {
                continue;
            }
            netlink.remove_marked_route(subnet, index)?;
            if device.is_none_or(|device| device.policy_routed.is_none()) {
                let addresses = ips_by_link.get(&index).into_iter().flatten();
                for address in addresses.filter(|ip| ip.addr().is_ipv4() && ip.prefix_len() == 32) {
                    netlink.remove_address(index, to_prefix(*address))?;
                }
            }
        }
        Ok(())
    }

    fn configure_device(
        &self,
        netlink: &mut Netlink,
        device: &NetworkDevice,
        link: &Link,
        existing: &BTreeSet<IpNet>,
        is_new: bool,
        has_rules: bool,
    ) -> Result<(), Error> {
        // The kernel refuses routes through a device that is down.
        if !link.up {
            netlink.set_up(link.index)?;
        }
        let has_ipv6 = device.subnets(false).next().is_some();
        if is_new {
            set_sysctls(device, has_ipv6, has_rules)?;
        }
        let addresses: Vec<_> =
            device.assigned_gateways().chain(device.policy_routed.map(IpNet::from)).collect();
        let stale_addresses = existing.iter().filter(|address| !addresses.contains(address));
        self.remove_addresses(netlink, link.index, stale_addresses)?;
        // Without a link-local address, the kernel cannot solicit neighbours for forwarded packets.
        let link_local = has_ipv6.then(|| IpNet::new_assert(link_local(device.mac).into(), 64));
        for address in
            addresses.iter().chain(&link_local).filter(|address| !existing.contains(address))
        {
            match address {
                IpNet::V4(_) => {
                    netlink.add_address_without_route(link.index, to_prefix(*address))?
                }
                IpNet::V6(_) => netlink.add_address(link.index, to_prefix(*address))?,
            }
        }
        let neighbors = self.neighbors.get(&device.name).filter(|_| is_new && device.is_on_link);
        for (address, mac) in
            neighbors.into_iter().flatten().filter(|(ip, _)| device.contains(**ip))
        {
            netlink.set_neighbor(link.index, *address, *mac)?;
        }
        Ok(())
    }

    fn remove_addresses<'a>(
        &self,
        netlink: &mut Netlink,
        index: u32,
        addresses: impl Iterator<Item = &'a IpNet>,
    ) -> Result<(), Error> {
        for address in addresses.filter(|address| self.own_subnets.contains(&address.trunc())) {
            if address.addr().is_ipv4() {
                netlink.remove_subnet_routes(to_prefix(address.trunc()), index)?;
            }
            netlink.remove_address(index, to_prefix(*address))?;
        }
        Ok(())
    }

    /// Marks heddle's devices whose ifindex is in `links` for full reconfiguration. Returns whether
    /// any was marked.
    pub(crate) fn handle_link_events(&mut self, links: &BTreeSet<u32>) -> bool {
        let changed_devices = self.applied.values_mut().filter(|(index, _)| links.contains(index));
        changed_devices.map(|(_, state)| *state = None).count() > 0
    }

    /// Whether the last configuration has found all of the `desired` devices.
    pub(crate) fn has_all(&self, desired: &[NetworkDevice]) -> bool {
        desired.iter().all(|device| self.applied.contains_key(&device.name))
    }

    /// Marks all devices for full reconfiguration.
    pub(crate) fn invalidate(&mut self) {
        for (_, state) in self.applied.values_mut() {
            *state = None;
        }
    }

    /// Sets the permanent neighbour entry of an address, or removes its entry if `mac` is `None`.
    pub(crate) fn set_neighbor(
        &mut self,
        device: &str,
        address: IpAddr,
        mac: Option<MacAddr>,
    ) -> Result<(), Error> {
        let neighbors = self.neighbors.entry(device.to_owned()).or_default();
        match mac {
            Some(mac) => neighbors.insert(address, mac),
            None => neighbors.remove(&address),
        };
        if neighbors.is_empty() {
            self.neighbors.remove(device);
        }
        let Some((index, Some(state))) = self.applied.get(device) else { return Ok(()) };
        if state.is_on_link && state.contains(address) {
            let mut netlink = Netlink::open()?;
            match mac {
                Some(mac) => netlink.set_neighbor(*index, address, mac)?,
                None => netlink.remove_neighbor(*index, address)?,
            }
        }
        Ok(())
    }
}

/// Adds the two routes of each IPv4 subnet, unless `counts` shows that they exist.
fn add_routes(
    netlink: &mut Netlink,
    device: &NetworkDevice,
    index: u32,
    counts: Option<&RouteCounts>,
) -> Result<(), Error> {
    for address in device.addresses.iter().filter(|address| address.addr().is_ipv4()) {
        let subnet = to_prefix(address.trunc());
        if counts.and_then(|counts| counts.get(&(Some(index), subnet))) >= Some(&2) {
            continue;
        }
        match device.policy_routed {
            Some(_) => netlink.add_marked_route(subnet, index)?,
            None => netlink.add_subnet_routes(subnet, index, address.addr())?,
        }
    }
    Ok(())
}

fn set_sysctls(device: &NetworkDevice, has_ipv6: bool, has_rules: bool) -> io::Result<()> {
    let set_sysctl =
        |is_v4, key, value| forwarding::set_device_sysctl(is_v4, &device.name, key, value);
    set_sysctl(false, "accept_ra", "0")?;
    // `route_localnet` is needed for published ports at 127.0.0.1. heddle's input chain drops
    // endpoints' packets for 127.0.0.0/8.
    set_sysctl(true, "route_localnet", if has_rules && device.is_on_link { "1" } else { "0" })?;
    if device.policy_routed.is_some() {
        // The main table routes endpoints' addresses elsewhere, so strict reverse-path filtering
        // would drop their packets.
        set_sysctl(true, "rp_filter", "2")?;
    }
    if !device.is_bridge {
        // Answer ARP only for this device's addresses: an endpoint may use the same address as
        // another device of the host.
        set_sysctl(true, "arp_ignore", "1")?;
        set_sysctl(false, "accept_dad", "0")?;
        set_sysctl(false, "disable_ipv6", if has_ipv6 { "0" } else { "1" })?;
    }
    Ok(())
}
