//! Mirrors the host's routes (FIB) to external hosts through one device, where forwarding needs
//! only a next-hop MAC address. All other routes are left to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::device::netlink::address::Prefix;
use dataplane::device::netlink::neighbor::{Maintainer, Neighbor, Resolution};
use dataplane::device::netlink::paths::RouteEvents;
use dataplane::device::netlink::route::{Entry, NextHop, NextHopState};
use dataplane::device::netlink::{Error, Netlink};
use pipelines::tables::prefixes::{NextHops, Prefixes};
use thiserror::Error as ThisError;

/// Limit on mirrored routes.
const MAX_ROUTES: usize = 4096;
/// Limit on mirrored on-link hosts, apart from gateways: the kernel has to refresh each
/// periodically.
const MAX_NEIGHBORS: usize = 512;

/// Next hops of external hosts through the device, or why the kernel has to route.
pub type ExternalRoutes = Result<Arc<NextHops>, FallbackReason>;

/// Why routing to external hosts falls back to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ThisError)]
pub enum FallbackReason {
    /// Packets are told apart by more than where they go.
    #[error("the host uses policy routing rules")]
    Rules,
    /// More than a walk can look for.
    #[error("the host has {0} routes, more than {MAX_ROUTES}")]
    Routes(usize),
}

/// Tracks the routes and neighbours that lead to external hosts.
#[derive(Debug, Default)]
pub(super) struct FibMirror {
    /// What was said last.
    told: Option<ExternalRoutes>,
    /// Whether something has happened since.
    is_old: bool,
    /// The neighbours that are kept for it, with the device that they are behind.
    kept: BTreeSet<(u32, IpAddr)>,
}

/// Where an entry leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Via {
    /// To the device's link.
    Link,
    /// Through somebody there.
    Gateway(IpAddr),
    /// Somewhere else.
    Kernel,
}

impl FibMirror {
    /// Takes note of what has happened.
    pub(super) fn hear(&mut self, news: &RouteEvents, device: Option<u32>) {
        self.is_old |= match news {
            RouteEvents::OfAny => true,
            RouteEvents::Of(changes) => {
                let is_near = |(index, _): &(u32, IpAddr)| Some(*index) == device;
                let is_of_route = changes.any_route || !changes.routes.is_empty();
                is_of_route || !changes.links.is_empty() || changes.neighbors.iter().any(is_near)
            }
        };
    }

    /// Whether there may be something else to say than before.
    pub(super) fn is_old(&self) -> bool {
        self.is_old || self.told.is_none()
    }

    /// Who is reached by `device`, if that is another answer than before. Packets come from `own` addresses.
    ///
    /// # Errors
    /// As [`Netlink::links`]. It can be asked again.
    pub(super) fn find(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        own: &[IpAddr],
    ) -> Result<Option<ExternalRoutes>, Error> {
        let routes = match netlink.routes()? {
            None => Err(FallbackReason::Rules),
            Some(entries) if entries.len() > MAX_ROUTES => {
                Err(FallbackReason::Routes(entries.len()))
            }
            Some(entries) => Ok(by_prefix(&entries, device, own)),
        };
        let found = match routes {
            Ok(routes) => Ok(Arc::new(self.resolve(netlink, device, &routes)?)),
            Err(detour) => {
                self.keep(netlink, device, &BTreeSet::new())?;
                Err(detour)
            }
        };
        self.is_old = false;
        if self.told.as_ref() == Some(&found) {
            return Ok(None);
        }
        self.told = Some(found.clone());
        Ok(Some(found))
    }

    /// Nobody asks any more: gives all neighbours back.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub(super) fn clear(&mut self, netlink: &mut Netlink) -> Result<(), Error> {
        self.told = None;
        self.keep(netlink, 0, &BTreeSet::new())
    }

    /// Finds the stations that routes lead to.
    fn resolve(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        routes: &BTreeMap<Prefix, Via>,
    ) -> Result<NextHops, Error> {
        let known: BTreeMap<IpAddr, Neighbor> =
            netlink.known_neighbors(device)?.into_iter().collect();
        let station = |address: &IpAddr| match known.get(address)?.answer {
            Resolution::At(mac) => Some(mac),
            Resolution::Pending | Resolution::Silent => None,
        };
        let longest = Prefixes::new(routes.iter().map(|(prefix, via)| (*prefix, *via)));
        let is_on_link = |address: &&IpAddr| {
            !address.is_multicast()
                && longest.find((**address).into()) == Some(Via::Link)
                && station(address).is_some()
        };
        let on_link: Vec<IpAddr> =
            known.keys().filter(is_on_link).take(MAX_NEIGHBORS).copied().collect();
        let gateways = routes.values().filter_map(|via| match via {
            Via::Gateway(gateway) => Some(*gateway),
            Via::Link | Via::Kernel => None,
        });
        let wanted: BTreeSet<IpAddr> = gateways.chain(on_link.iter().copied()).collect();
        let is_kept = |address: &&IpAddr| {
            known.get(address).is_some_and(|neighbor| neighbor.keeper != Maintainer::Nobody)
        };
        let new = wanted.iter().filter(|address| !is_kept(address));
        for address in new {
            netlink.keep_neighbor(device, *address)?;
            self.kept.insert((device, *address));
        }
        self.keep(netlink, device, &wanted)?;
        let by_route = routes.iter().map(|(prefix, via)| match via {
            Via::Gateway(gateway) => (*prefix, station(gateway)),
            // Who is there has to be found first.
            Via::Link | Via::Kernel => (*prefix, None),
        });
        let whole = |address: &IpAddr| (*address, if address.is_ipv4() { 32 } else { 128 });
        let by_link = on_link.iter().map(|address| (whole(address), station(address)));
        Ok(NextHops::new(by_route.chain(by_link)))
    }

    /// Gives back the neighbours that are not wanted any more.
    fn keep(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        wanted: &BTreeSet<IpAddr>,
    ) -> Result<(), Error> {
        let is_over =
            |(index, address): &(u32, IpAddr)| *index != device || !wanted.contains(address);
        let over: Vec<_> = self.kept.iter().copied().filter(is_over).collect();
        for (index, address) in over {
            match netlink.release_neighbor(index, address) {
                // It went with its device.
                Err(Error::Refused { .. }) => {}
                done => done?,
            }
            self.kept.remove(&(index, address));
        }
        Ok(())
    }
}

/// Where the routes to each prefix lead. Of several the one of the lowest rank counts; if that is not one, the kernel
/// has its ways to choose.
fn by_prefix(entries: &[Entry], device: u32, own: &[IpAddr]) -> BTreeMap<Prefix, Via> {
    let mut ranked: BTreeMap<Prefix, ((usize, u32), Via)> = BTreeMap::new();
    for entry in entries {
        let new = (entry.rank, via(entry, device, own));
        let known = ranked.entry(entry.prefix).or_insert(new);
        if entry.rank < known.0 {
            *known = new;
        } else if entry.rank == known.0 && *known != new {
            known.1 = Via::Kernel;
        }
    }
    ranked.into_iter().map(|(prefix, (_, via))| (prefix, via)).collect()
}

/// Only what leaves by one next hop of the device, from an address that endpoints are known by.
fn via(entry: &Entry, device: u32, own: &[IpAddr]) -> Via {
    let Ok(route) = &entry.route else { return Via::Kernel };
    let is_from_us = route.source.is_none_or(|source| own.contains(&source));
    match &route.hops[..] {
        [NextHop { device: by, gateway, standing: NextHopState::Usable, .. }]
            if *by == device && is_from_us =>
        {
            gateway.map_or(Via::Link, Via::Gateway)
        }
        _ => Via::Kernel,
    }
}
