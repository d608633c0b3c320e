//! Next-hop resolution for an underlay on AF_XDP: finds the MAC addresses for outer headers from
//! the host's routing and neighbour tables. Runs on the control thread.
//!
//! [`NextHopResolver`] is the state, without I/O: it takes peers and netlink events, and queries a
//! [`Kernel`] on each tick. [`FibMonitor`] connects it to the host's kernel. A peer costs one route
//! lookup when it is added and one per change that affects its route. Each neighbour is looked up
//! once, though a few gateways may serve thousands of peers. Events only mark what to look up
//! again; their contents are not used, so the state always matches the kernel's latest answer.
//! `external` resolves external hosts, for endpoint traffic that leaves by the same device.
//!
//! heddle's traffic bypasses the kernel and would not keep neighbour entries fresh, so they are
//! marked `NTF_EXT_MANAGED`. Before Linux 5.16 that request only refreshes an entry once. It is
//! repeated at the event for an entry that has become stale, which has the same effect.

mod external;
mod fib_monitor;
mod kernel;
mod resolution;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use dataplane::ids::{MacAddr, PortId};
use ipnet::IpNet;
use netdev::netlink::Error;
use netdev::netlink::address::Prefix;
use netdev::netlink::neighbor::Resolution;
use netdev::netlink::paths::RouteEvents;

pub use external::{ExternalRoutes, FallbackReason};
pub use fib_monitor::FibMonitor;
pub use kernel::Kernel;
pub use resolution::{Hop, NextHopError, PeerRoute};

/// Resolves the next hops of peers through one device.
#[derive(Debug)]
pub struct NextHopResolver {
    device: String,
    source_ips: Vec<IpAddr>,
    /// The device's index and MAC address, if it exists.
    link: Option<(u32, MacAddr)>,
    links: BTreeMap<u32, Device>,
    peers: BTreeMap<PortId, Peer>,
    /// The peers by address, for finding those in a prefix.
    peers_by_ip: BTreeSet<(IpAddr, PortId)>,
    /// The neighbours on the device that are next hops of peers.
    gateways: BTreeMap<IpAddr, Gateway>,
    pending: PendingLookups,
    /// The peers whose route may differ from the last one reported.
    dirty_peers: BTreeSet<PortId>,
}

#[derive(Debug, Default)]
struct PendingLookups {
    /// Whether to reload all devices, and the managed neighbour entries that a previous process
    /// left.
    needs_reload: bool,
    links: BTreeSet<u32>,
    routes: BTreeSet<PortId>,
    neighbors: BTreeSet<IpAddr>,
    /// The managed neighbour entries that are no longer needed and must be released, each with its
    /// device index.
    to_release: BTreeSet<(u32, IpAddr)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Device {
    name: String,
    mac: MacAddr,
    /// Whether the device is up and has carrier. A change of this state changes routes without any
    /// netlink route event.
    is_running: bool,
}

#[derive(Debug)]
struct Peer {
    address: IpAddr,
    /// The addresses of the peer's next hops.
    next_hops: Result<Vec<IpAddr>, NextHopError>,
    last_report: Option<PeerRoute>,
}

#[derive(Debug)]
struct Gateway {
    resolution: Result<Resolution, NextHopError>,
    peers: BTreeSet<PortId>,
}

impl NextHopResolver {
    /// Creates a resolver for `device`, without peers. Routes are looked up from the address in
    /// `source_ips` that has the peer's IP version.
    pub fn new(device: String, source_ips: Vec<IpAddr>) -> Self {
        let (link, links, peers, peers_by_ip, gateways, dirty_peers) = Default::default();
        let pending = PendingLookups { needs_reload: true, ..PendingLookups::default() };
        Self { device, source_ips, link, links, peers, peers_by_ip, gateways, pending, dirty_peers }
    }

    /// Adds a peer or changes its address. A new address discards its previous route.
    pub fn set(&mut self, id: PortId, address: IpAddr) {
        if self.peers.get(&id).is_some_and(|peer| peer.address == address) {
            return;
        }
        self.remove(id);
        self.peers.insert(id, Peer { address, next_hops: Ok(Vec::new()), last_report: None });
        self.peers_by_ip.insert((address, id));
        self.pending.routes.insert(id);
    }

    /// Removes a peer.
    pub fn remove(&mut self, id: PortId) {
        self.detach_from_gateways(id);
        if let Some(peer) = self.peers.remove(&id) {
            self.peers_by_ip.remove(&(peer.address, id));
        }
        self.pending.routes.remove(&id);
        self.dirty_peers.remove(&id);
    }

    /// Schedules the route and neighbour lookups that these netlink events require.
    pub fn hear(&mut self, events: &RouteEvents) {
        let RouteEvents::Of(changes) = events else {
            self.pending.needs_reload = true;
            return;
        };
        self.pending.links.extend(&changes.links);
        if changes.any_route {
            self.pending.routes.extend(self.peers.keys());
        }
        for prefix in &changes.routes {
            let (first, last) = address_range(*prefix);
            let covered_peers =
                self.peers_by_ip.range((first, PortId(0))..=(last, PortId(u16::MAX)));
            self.pending.routes.extend(covered_peers.map(|(_, id)| id));
        }
        let ifindex = self.ifindex();
        let affected_neighbors = changes.neighbors.iter().filter(|(device, address)| {
            Some(*device) == ifindex && self.gateways.contains_key(address)
        });
        self.pending.neighbors.extend(affected_neighbors.map(|(_, address)| address));
    }

    /// Does the pending lookups, and returns the peer routes that have changed.
    ///
    /// # Errors
    /// [`Error::NoAnswer`] and similar; the remaining lookups stay pending. A lookup that the
    /// kernel refuses becomes that peer's error, and is also repeated.
    pub fn tend(&mut self, kernel: &mut impl Kernel) -> Result<Vec<(PortId, PeerRoute)>, Error> {
        self.query_links(kernel)?;
        let retry_peers = self.query_routes(kernel)?;
        self.pending.routes.extend(retry_peers);
        let retry_neighbors = self.query_neighbors(kernel)?;
        self.pending.neighbors.extend(retry_neighbors);
        self.release_neighbors(kernel)?;
        Ok(self.take_changes())
    }

    /// Removes all peers, and releases their neighbours.
    pub fn clear(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        while let Some(&id) = self.peers.keys().next() {
            self.remove(id);
        }
        self.release_neighbors(kernel)
    }

    fn ifindex(&self) -> Option<u32> {
        self.link.map(|(index, _)| index)
    }

    fn query_links(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        if self.pending.needs_reload {
            let links = kernel.links()?;
            self.links = links.into_iter().map(|link| (link.index, Device::from(link))).collect();
            self.pending.routes.extend(self.peers.keys());
            self.pending.neighbors.extend(self.gateways.keys());
            self.pending.links.clear();
        }
        while let Some(index) = self.pending.links.first().copied() {
            let device = match kernel.link_at(index) {
                Ok(device) => device.map(Device::from),
                Err(error) => NextHopError::from_refusal(error).map(|_| None)?,
            };
            self.update_link(index, device);
            self.pending.links.remove(&index);
        }
        let underlay_link = self.links.iter().find(|(_, link)| link.name == self.device);
        let link = underlay_link.map(|(index, link)| (*index, link.mac));
        let new_index = link.map(|(index, _)| index).filter(|index| Some(*index) != self.ifindex());
        if let Some(index) = new_index.or(self.ifindex().filter(|_| self.pending.needs_reload)) {
            // Queue all managed neighbour entries for release; those that peers still need are
            // skipped later.
            let managed_ips = kernel.kept(index)?;
            self.pending.to_release.extend(managed_ips.into_iter().map(|address| (index, address)));
        }
        self.set_link(link);
        self.pending.needs_reload = false;
        Ok(())
    }

    /// Records a device's state, and schedules route lookups if it started or stopped running,
    /// since the kernel then changes routes without netlink events. A new device needs no lookups,
    /// because its routes do cause events.
    fn update_link(&mut self, index: u32, new_state: Option<Device>) {
        let old_state = match new_state.clone() {
            Some(device) => self.links.insert(index, device),
            None => self.links.remove(&index),
        };
        let is_running = new_state.as_ref().map(|device| device.is_running);
        if old_state.as_ref().is_some_and(|old| is_running != Some(old.is_running)) {
            self.pending.routes.extend(self.peers.keys());
        } else if old_state.map(|old| old.name) != new_state.map(|new| new.name) {
            // Some peers' error messages name a device, so repeat their lookups when a device is
            // renamed, added or removed.
            let uses_other_device =
                |peer: &Peer| matches!(peer.next_hops, Err(NextHopError::OtherDevice(_)));
            let affected_peers = self.peers.iter().filter(|(_, peer)| uses_other_device(peer));
            self.pending.routes.extend(affected_peers.map(|(id, _)| id));
        }
    }

    /// Sets the device's index and MAC address. A new index discards all routes and neighbours.
    fn set_link(&mut self, link: Option<(u32, MacAddr)>) {
        let old_index = self.ifindex();
        let old_link = std::mem::replace(&mut self.link, link);
        if old_link == link && !self.pending.needs_reload {
            return;
        }
        self.dirty_peers.extend(self.peers.keys());
        if old_index == self.ifindex() {
            return;
        }
        for (address, _) in std::mem::take(&mut self.gateways) {
            self.pending.to_release.extend(old_index.map(|index| (index, address)));
        }
        for peer in self.peers.values_mut() {
            peer.next_hops = Ok(Vec::new());
        }
        self.pending.neighbors.clear();
        self.pending.routes.extend(self.peers.keys());
    }

    /// Does the pending route lookups, and returns the peers whose lookup must be repeated.
    fn query_routes(&mut self, kernel: &mut impl Kernel) -> Result<Vec<PortId>, Error> {
        let mut retry_peers = Vec::new();
        let Some(index) = self.ifindex() else {
            // Without the underlay device, just report these peers as unreachable. All routes are
            // looked up when it appears.
            self.dirty_peers.append(&mut self.pending.routes);
            return Ok(retry_peers);
        };
        while let Some(id) = self.pending.routes.first().copied() {
            if let Some(address) = self.peers.get(&id).map(|peer| peer.address) {
                let source =
                    self.source_ips.iter().find(|source| source.is_ipv4() == address.is_ipv4());
                let route = match kernel.route(address, source.copied()) {
                    Ok(Ok(route)) => self.next_hops_on(index, address, &route),
                    Ok(Err(no_route)) => Err(NextHopError::Nowhere(no_route)),
                    Err(error) => {
                        retry_peers.push(id);
                        Err(NextHopError::from_refusal(error)?)
                    }
                };
                self.set_route(id, route);
            }
            self.pending.routes.remove(&id);
        }
        Ok(retry_peers)
    }

    fn set_route(&mut self, id: PortId, route: Result<Vec<IpAddr>, NextHopError>) {
        self.dirty_peers.insert(id);
        if self.peers.get(&id).is_none_or(|peer| peer.next_hops == route) {
            return;
        }
        self.detach_from_gateways(id);
        for gateway in route.iter().flatten() {
            let new_gateway =
                || Gateway { resolution: Ok(Resolution::Pending), peers: BTreeSet::new() };
            self.gateways.entry(*gateway).or_insert_with(new_gateway).peers.insert(id);
            self.pending.neighbors.insert(*gateway);
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.next_hops = route;
        }
    }

    fn detach_from_gateways(&mut self, id: PortId) {
        let ifindex = self.ifindex();
        for address in self.peers.get(&id).iter().flat_map(|peer| peer.next_hops.iter().flatten()) {
            let Some(gateway) = self.gateways.get_mut(address) else { continue };
            gateway.peers.remove(&id);
            if gateway.peers.is_empty() {
                self.gateways.remove(address);
                self.pending.to_release.extend(ifindex.map(|index| (index, *address)));
            }
        }
    }

    /// Does the pending neighbour lookups, and returns the addresses whose lookup must be repeated.
    fn query_neighbors(&mut self, kernel: &mut impl Kernel) -> Result<Vec<IpAddr>, Error> {
        let mut retry_addresses = Vec::new();
        while let Some(address) = self.pending.neighbors.first().copied() {
            if let (Some(index), Some(gateway)) = (self.ifindex(), self.gateways.get_mut(&address))
            {
                let resolution = match kernel.keep(index, address) {
                    // The kernel keeps retrying a failed neighbour; report it as failed until it
                    // resolves.
                    Ok(Resolution::Pending) if gateway.resolution == Ok(Resolution::Silent) => {
                        Ok(Resolution::Silent)
                    }
                    Ok(resolution) => Ok(resolution),
                    Err(error) => {
                        retry_addresses.push(address);
                        Err(NextHopError::from_refusal(error)?)
                    }
                };
                if gateway.resolution != resolution {
                    gateway.resolution = resolution;
                    self.dirty_peers.extend(&gateway.peers);
                }
            }
            self.pending.neighbors.remove(&address);
        }
        Ok(retry_addresses)
    }

    fn release_neighbors(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        while let Some((index, address)) = self.pending.to_release.first().copied() {
            let is_needed = self.ifindex() == Some(index) && self.gateways.contains_key(&address);
            if !is_needed && let Err(error) = kernel.release(index, address) {
                // A refusal means that the entry was removed with its device.
                NextHopError::from_refusal(error)?;
            }
            self.pending.to_release.remove(&(index, address));
        }
        Ok(())
    }

    fn take_changes(&mut self) -> Vec<(PortId, PeerRoute)> {
        let mut changes = Vec::new();
        for id in std::mem::take(&mut self.dirty_peers) {
            let Some(route) = self.peers.get(&id).map(|peer| self.route_of(peer)) else { continue };
            if let Some(peer) = self.peers.get_mut(&id)
                && peer.last_report.as_ref() != Some(&route)
            {
                peer.last_report = Some(route.clone());
                changes.push((id, route));
            }
        }
        changes
    }
}

fn address_range((address, length): Prefix) -> (IpAddr, IpAddr) {
    let net = IpNet::new(address, length).unwrap_or_else(|_| address.into());
    (net.network(), net.broadcast())
}
