//! Next-hop resolution for an underlay on AF_XDP: finds the MAC addresses for outer headers from
//! the host's routing and neighbour tables. Runs on the control thread.
//!
//! [`NextHopResolver`] is the state, without I/O: it takes peers and netlink events, and queries a [`Kernel`]
//! on each tick. [`FibMonitor`] connects it to the host's kernel. A peer costs one route lookup when
//! it is added and one per change that affects its route. Each neighbour is looked up once, though
//! a few gateways may serve thousands of peers. Events only mark what to look up again; their
//! contents are not used, so the state always matches the kernel's latest answer. `external` resolves
//! external hosts, for endpoint traffic that leaves by the same device.
//!
//! heddle's traffic bypasses the kernel and would not keep neighbour entries fresh, so they are marked
//! `NTF_EXT_MANAGED`.

mod external;
mod fib_monitor;
mod kernel;
mod resolution;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use dataplane::device::netlink::Error;
use dataplane::device::netlink::address::Prefix;
use dataplane::device::netlink::neighbor::Resolution;
use dataplane::device::netlink::paths::RouteEvents;
use dataplane::ids::{MacAddr, PortId};

pub use external::{ExternalRoutes, FallbackReason};
pub use fib_monitor::FibMonitor;
pub use kernel::Kernel;
pub use resolution::{Hop, NextHopError, PeerRoute};

/// Resolves the next hops of peers through one device.
#[derive(Debug)]
pub struct NextHopResolver {
    device: String,
    sources: Vec<IpAddr>,
    /// Its index and its MAC address, if there is such.
    at: Option<(u32, MacAddr)>,
    links: BTreeMap<u32, Device>,
    peers: BTreeMap<PortId, Peer>,
    /// The peers by address, so that those of a prefix are found.
    addresses: BTreeSet<(IpAddr, PortId)>,
    /// The neighbours behind the device that lead to peers.
    gateways: BTreeMap<IpAddr, Gateway>,
    ask: PendingLookups,
    /// Whose way may be another one than was told.
    judge: BTreeSet<PortId>,
}

/// What to query from the kernel on the next tick.
#[derive(Debug, Default)]
struct PendingLookups {
    /// All devices, and whatever is left of an earlier heddle behind this one.
    everything: bool,
    links: BTreeSet<u32>,
    routes: BTreeSet<PortId>,
    neighbors: BTreeSet<IpAddr>,
    /// Neighbours that nobody needs any more, with the device that they are behind.
    releases: BTreeSet<(u32, IpAddr)>,
}

/// What matters of a network device.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Device {
    name: String,
    mac: MacAddr,
    /// Whether it is up, with carrier: routes come and go with that unannounced.
    running: bool,
}

#[derive(Debug)]
struct Peer {
    address: IpAddr,
    /// By which neighbours it is reached.
    route: Result<Vec<IpAddr>, NextHopError>,
    told: Option<PeerRoute>,
}

#[derive(Debug)]
struct Gateway {
    answer: Result<Resolution, NextHopError>,
    peers: BTreeSet<PortId>,
}

impl NextHopResolver {
    /// No peers yet, by the device called `device`. Packets come from the one of `sources` that is
    /// of the peer's family.
    pub fn new(device: String, sources: Vec<IpAddr>) -> Self {
        Self {
            device,
            sources,
            at: None,
            links: BTreeMap::new(),
            peers: BTreeMap::new(),
            addresses: BTreeSet::new(),
            gateways: BTreeMap::new(),
            ask: PendingLookups { everything: true, ..PendingLookups::default() },
            judge: BTreeSet::new(),
        }
    }

    /// A peer has this address from now on. What was said of it before counts no more, unless it
    /// had the address already.
    pub fn set(&mut self, id: PortId, address: IpAddr) {
        if self.peers.get(&id).is_some_and(|peer| peer.address == address) {
            return;
        }
        self.remove(id);
        self.peers.insert(id, Peer { address, route: Ok(Vec::new()), told: None });
        self.addresses.insert((address, id));
        self.ask.routes.insert(id);
    }

    /// There is no such peer any more. Nothing will be said of it.
    pub fn remove(&mut self, id: PortId) {
        self.leave(id);
        if let Some(peer) = self.peers.remove(&id) {
            self.addresses.remove(&(peer.address, id));
        }
        self.ask.routes.remove(&id);
        self.judge.remove(&id);
    }

    /// Takes note of what has happened.
    pub fn hear(&mut self, news: &RouteEvents) {
        let changes = match news {
            RouteEvents::Of(changes) => changes,
            RouteEvents::OfAny => {
                self.ask.everything = true;
                return;
            }
        };
        self.ask.links.extend(&changes.links);
        if changes.any_route {
            self.ask.routes.extend(self.peers.keys());
        }
        for prefix in &changes.routes {
            let (first, last) = span(*prefix);
            let inside = self.addresses.range((first, PortId(0))..=(last, PortId(u16::MAX)));
            self.ask.routes.extend(inside.map(|(_, id)| id));
        }
        let index = self.index();
        let concerned = changes.neighbors.iter().filter(|(device, address)| {
            Some(*device) == index && self.gateways.contains_key(address)
        });
        self.ask.neighbors.extend(concerned.map(|(_, address)| address));
    }

    /// Asks for what may have changed, and tells the ways that are others than they were.
    ///
    /// # Errors
    /// [`Error::NoAnswer`] and the like: what was not asked for is at the next call. What the kernel
    /// refuses is a way's own trouble, and is also asked for again.
    pub fn tend(&mut self, kernel: &mut impl Kernel) -> Result<Vec<(PortId, PeerRoute)>, Error> {
        self.look_at_links(kernel)?;
        let again = self.look_at_routes(kernel)?;
        self.ask.routes.extend(again);
        let again = self.look_at_neighbors(kernel)?;
        self.ask.neighbors.extend(again);
        self.release(kernel)?;
        Ok(self.tell())
    }

    /// Gives back all neighbours; peers and their ways are forgotten.
    ///
    /// # Errors
    /// As [`NextHopResolver::tend`].
    pub fn clear(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            self.remove(id);
        }
        self.release(kernel)
    }

    fn index(&self) -> Option<u32> {
        self.at.map(|(index, _)| index)
    }

    fn look_at_links(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        if self.ask.everything {
            let found = kernel.links()?;
            self.links = found.into_iter().map(|link| (link.index, Device::from(link))).collect();
            self.ask.routes.extend(self.peers.keys());
            self.ask.neighbors.extend(self.gateways.keys());
            self.ask.links.clear();
        }
        while let Some(index) = self.ask.links.first().copied() {
            let found = match kernel.link_at(index) {
                Ok(found) => found.map(Device::from),
                Err(error) => NextHopError::refused(error).map(|_| None)?,
            };
            self.note(index, found);
            self.ask.links.remove(&index);
        }
        let named = self.links.iter().find(|(_, link)| link.name == self.device);
        let at = named.map(|(index, link)| (*index, link.mac));
        let elsewhere = at.map(|(index, _)| index).filter(|index| Some(*index) != self.index());
        if let Some(index) = elsewhere.or(self.index().filter(|_| self.ask.everything)) {
            // Those that peers need are taken from this list again when routes are known.
            let left = kernel.kept(index)?;
            self.ask.releases.extend(left.into_iter().map(|address| (index, address)));
        }
        self.move_to(at);
        self.ask.everything = false;
        Ok(())
    }

    /// Takes over what a device is now. If it starts or stops running, so may routes; what a new one
    /// brings is announced.
    fn note(&mut self, index: u32, found: Option<Device>) {
        let now = found.clone();
        let before = match found {
            Some(found) => self.links.insert(index, found),
            None => self.links.remove(&index),
        };
        let running = |device: &Device| device.running;
        if before.as_ref().is_some_and(|before| now.as_ref().map(running) != Some(before.running)) {
            self.ask.routes.extend(self.peers.keys());
        } else if before.map(|before| before.name) != now.map(|now| now.name) {
            // Reasons name it.
            let elsewhere = |peer: &Peer| matches!(peer.route, Err(NextHopError::OtherDevice(_)));
            let concerned = self.peers.iter().filter(|(_, peer)| elsewhere(peer));
            self.ask.routes.extend(concerned.map(|(id, _)| id));
        }
    }

    /// The device is this one from now on. If that is another one, all begins anew behind it.
    fn move_to(&mut self, at: Option<(u32, MacAddr)>) {
        let before = std::mem::replace(&mut self.at, at);
        if before == at && !self.ask.everything {
            return;
        }
        self.judge.extend(self.peers.keys());
        let index = |at: Option<(u32, MacAddr)>| at.map(|(index, _)| index);
        if index(before) == index(at) {
            return;
        }
        for (address, _) in std::mem::take(&mut self.gateways) {
            self.ask.releases.extend(index(before).map(|before| (before, address)));
        }
        for peer in self.peers.values_mut() {
            peer.route = Ok(Vec::new());
        }
        self.ask.neighbors.clear();
        self.ask.routes.extend(self.peers.keys());
    }

    /// Answers for whom to ask again later.
    fn look_at_routes(&mut self, kernel: &mut impl Kernel) -> Result<Vec<PortId>, Error> {
        let mut again = Vec::new();
        let Some(index) = self.index() else {
            // When there is one, all are asked for.
            self.judge.append(&mut self.ask.routes);
            return Ok(again);
        };
        while let Some(id) = self.ask.routes.first().copied() {
            if let Some(address) = self.peers.get(&id).map(|peer| peer.address) {
                let source =
                    self.sources.iter().find(|source| source.is_ipv4() == address.is_ipv4());
                let route = match kernel.route(address, source.copied()) {
                    Ok(Ok(route)) => self.by_device(index, address, &route),
                    Ok(Err(nowhere)) => Err(NextHopError::Nowhere(nowhere)),
                    Err(error) => {
                        again.push(id);
                        Err(NextHopError::refused(error)?)
                    }
                };
                self.reroute(id, route);
            }
            self.ask.routes.remove(&id);
        }
        Ok(again)
    }

    fn reroute(&mut self, id: PortId, route: Result<Vec<IpAddr>, NextHopError>) {
        self.judge.insert(id);
        if self.peers.get(&id).is_none_or(|peer| peer.route == route) {
            return;
        }
        self.leave(id);
        for gateway in route.iter().flatten() {
            let new = || Gateway { answer: Ok(Resolution::Pending), peers: BTreeSet::new() };
            self.gateways.entry(*gateway).or_insert_with(new).peers.insert(id);
            self.ask.neighbors.insert(*gateway);
        }
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.route = route;
        }
    }

    /// Takes a peer from its gateways.
    fn leave(&mut self, id: PortId) {
        let index = self.index();
        for address in self.peers.get(&id).iter().flat_map(|peer| peer.route.iter().flatten()) {
            let Some(gateway) = self.gateways.get_mut(address) else { continue };
            gateway.peers.remove(&id);
            if gateway.peers.is_empty() {
                self.gateways.remove(address);
                self.ask.releases.extend(index.map(|index| (index, *address)));
            }
        }
    }

    /// Answers which to ask for again later.
    fn look_at_neighbors(&mut self, kernel: &mut impl Kernel) -> Result<Vec<IpAddr>, Error> {
        let mut again = Vec::new();
        while let Some(address) = self.ask.neighbors.first().copied() {
            if let (Some(index), Some(gateway)) = (self.index(), self.gateways.get_mut(&address)) {
                let answer = match kernel.keep(index, address) {
                    // It is asked again and again; until it answers, that is no news.
                    Ok(Resolution::Pending) if gateway.answer == Ok(Resolution::Silent) => {
                        Ok(Resolution::Silent)
                    }
                    Ok(answer) => Ok(answer),
                    Err(error) => {
                        again.push(address);
                        Err(NextHopError::refused(error)?)
                    }
                };
                if gateway.answer != answer {
                    gateway.answer = answer;
                    self.judge.extend(&gateway.peers);
                }
            }
            self.ask.neighbors.remove(&address);
        }
        Ok(again)
    }

    fn release(&mut self, kernel: &mut impl Kernel) -> Result<(), Error> {
        while let Some((index, address)) = self.ask.releases.first().copied() {
            let needed = self.index() == Some(index) && self.gateways.contains_key(&address);
            if !needed && let Err(error) = kernel.release(index, address) {
                // What is refused went with its device.
                NextHopError::refused(error)?;
            }
            self.ask.releases.remove(&(index, address));
        }
        Ok(())
    }

    fn tell(&mut self) -> Vec<(PortId, PeerRoute)> {
        let mut news = Vec::new();
        for id in std::mem::take(&mut self.judge) {
            let Some(way) = self.peers.get(&id).map(|peer| self.way(peer)) else { continue };
            if let Some(peer) = self.peers.get_mut(&id)
                && peer.told.as_ref() != Some(&way)
            {
                peer.told = Some(way.clone());
                news.push((id, way));
            }
        }
        news
    }
}

/// The first and the last address of a prefix.
fn span((address, length): Prefix) -> (IpAddr, IpAddr) {
    match address {
        IpAddr::V4(address) => {
            let host = u32::MAX.checked_shr(length.into()).unwrap_or(0);
            let bits = address.to_bits();
            (Ipv4Addr::from_bits(bits & !host).into(), Ipv4Addr::from_bits(bits | host).into())
        }
        IpAddr::V6(address) => {
            let host = u128::MAX.checked_shr(length.into()).unwrap_or(0);
            let bits = address.to_bits();
            (Ipv6Addr::from_bits(bits & !host).into(), Ipv6Addr::from_bits(bits | host).into())
        }
    }
}
