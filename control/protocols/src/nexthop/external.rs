//! Mirrors the host's routes (FIB) to external hosts through one device, where forwarding needs
//! only a next-hop MAC address. All other routes are left to the kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use netdev::netlink::address::Prefix;
use netdev::netlink::neighbor::{Maintainer, Neighbor, Resolution};
use netdev::netlink::paths::RouteEvents;
use netdev::netlink::route::{Entry, NextHop, NextHopState};
use netdev::netlink::{Error, Netlink};
use pipelines::tables::prefixes::{NextHops, Prefixes};
use thiserror::Error as ThisError;

const MAX_ROUTES: usize = 4096;
/// The maximum number of on-link hosts that are mirrored, not counting gateways. The kernel must
/// refresh each one periodically.
const MAX_NEIGHBORS: usize = 512;
/// Minimum interval between refreshes: each dumps all routes.
const MIN_DUMP_INTERVAL: Duration = Duration::from_secs(1);

/// The next hops of external hosts through the device, or the reason why routing falls back to the
/// kernel.
pub type ExternalRoutes = Result<Arc<NextHops>, FallbackReason>;

/// Why routing to external hosts falls back to the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ThisError)]
pub enum FallbackReason {
    /// Routing depends on more than the destination address.
    #[error("the host uses policy routing rules")]
    Rules,
    /// There are too many routes to mirror.
    #[error("the host has {0} routes, more than {MAX_ROUTES}")]
    Routes(usize),
}

/// Tracks the routes and neighbours that lead to external hosts.
#[derive(Debug, Default)]
pub(super) struct FibMirror {
    last_result: Option<ExternalRoutes>,
    last_dump: Option<Instant>,
    /// Whether routes or neighbours have changed since the last refresh.
    is_stale: bool,
    /// The neighbour entries that this mirror has marked as managed (`NTF_EXT_MANAGED`) and must
    /// release, with their device index.
    managed_neighbors: BTreeSet<(u32, IpAddr)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Via {
    /// The destination is on the device's link.
    Link,
    /// A gateway on the device's link.
    Gateway(IpAddr),
    /// Any other route, which is left to the kernel.
    Kernel,
}

impl FibMirror {
    pub(super) fn on_events(&mut self, events: &RouteEvents, device: Option<u32>) {
        self.is_stale |= match events {
            RouteEvents::OfAny => true,
            RouteEvents::Of(changes) => {
                let is_on_device = |(index, _): &(u32, IpAddr)| Some(*index) == device;
                changes.any_route
                    || !changes.routes.is_empty()
                    || !changes.links.is_empty()
                    || changes.neighbors.iter().any(is_on_device)
            }
        };
    }

    /// Returns the next hops through `device` for packets from `local` addresses, if they have
    /// changed. It can be called again after an error.
    pub(super) fn refresh(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        local: &[IpAddr],
    ) -> Result<Option<ExternalRoutes>, Error> {
        let is_current = !self.is_stale && self.last_result.is_some();
        if is_current || self.last_dump.is_some_and(|time| time.elapsed() < MIN_DUMP_INTERVAL) {
            return Ok(None);
        }
        self.last_dump = Some(Instant::now());
        let result = match netlink.routes()? {
            None => Err(FallbackReason::Rules),
            Some(entries) if entries.len() > MAX_ROUTES => {
                Err(FallbackReason::Routes(entries.len()))
            }
            Some(entries) => {
                let routes = best_routes(&entries, device, local);
                Ok(Arc::new(self.resolve(netlink, device, &routes)?))
            }
        };
        if result.is_err() {
            self.release_neighbors(netlink, device, &BTreeSet::new())?;
        }
        self.is_stale = false;
        if self.last_result.as_ref() == Some(&result) {
            return Ok(None);
        }
        self.last_result = Some(result.clone());
        Ok(Some(result))
    }

    pub(super) fn clear(&mut self, netlink: &mut Netlink) -> Result<(), Error> {
        self.last_result = None;
        self.last_dump = None;
        self.release_neighbors(netlink, 0, &BTreeSet::new())
    }

    fn resolve(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        routes: &BTreeMap<Prefix, Via>,
    ) -> Result<NextHops, Error> {
        let neighbors: BTreeMap<IpAddr, Neighbor> =
            netlink.known_neighbors(device)?.into_iter().collect();
        let mac_of = |address: &IpAddr| match neighbors.get(address)?.answer {
            Resolution::At(mac) => Some(mac),
            Resolution::Pending | Resolution::Silent => None,
        };
        let route_table = Prefixes::new(routes.iter().map(|(prefix, via)| (*prefix, *via)));
        let is_on_link = |address: &&IpAddr| {
            !address.is_multicast()
                && route_table.find((**address).into()) == Some(Via::Link)
                && mac_of(address).is_some()
        };
        let on_link_hosts: Vec<IpAddr> =
            neighbors.keys().filter(is_on_link).take(MAX_NEIGHBORS).copied().collect();
        let gateways = routes.values().filter_map(|via| match via {
            Via::Gateway(gateway) => Some(*gateway),
            Via::Link | Via::Kernel => None,
        });
        let next_hops: BTreeSet<IpAddr> = gateways.chain(on_link_hosts.iter().copied()).collect();
        for address in &next_hops {
            match neighbors.get(address).map(|neighbor| neighbor.keeper) {
                Some(Maintainer::Other) => continue,
                // The entry is already managed, possibly by the previous process before a hot
                // restart. Track it, so that it is released later. If a peer still needs it then,
                // the next-hop resolver marks it again.
                Some(Maintainer::Ours) => {}
                Some(Maintainer::Nobody) | None => _ = netlink.keep_neighbor(device, *address)?,
            }
            self.managed_neighbors.insert((device, *address));
        }
        self.release_neighbors(netlink, device, &next_hops)?;
        let route_entries = routes.iter().map(|(prefix, via)| match via {
            Via::Gateway(gateway) => (*prefix, mac_of(gateway)),
            // On-link hosts get their own entries once they are resolved.
            Via::Link | Via::Kernel => (*prefix, None),
        });
        let host_prefix = |address: &IpAddr| (*address, if address.is_ipv4() { 32 } else { 128 });
        let host_entries =
            on_link_hosts.iter().map(|address| (host_prefix(address), mac_of(address)));
        Ok(NextHops::new(route_entries.chain(host_entries)))
    }

    fn release_neighbors(
        &mut self,
        netlink: &mut Netlink,
        device: u32,
        next_hops: &BTreeSet<IpAddr>,
    ) -> Result<(), Error> {
        let is_unused =
            |(index, address): &(u32, IpAddr)| *index != device || !next_hops.contains(address);
        let unused_neighbors: Vec<_> =
            self.managed_neighbors.iter().copied().filter(is_unused).collect();
        for (index, address) in unused_neighbors {
            match netlink.release_neighbor(index, address) {
                // A refusal is harmless: it means that the entry was already removed together with
                // its device.
                Err(Error::Refused { .. }) => {}
                result => result?,
            }
            self.managed_neighbors.remove(&(index, address));
        }
        Ok(())
    }
}

/// The next hop for each prefix. The route with the lowest rank wins; a tie is left to the kernel.
fn best_routes(entries: &[Entry], device: u32, local: &[IpAddr]) -> BTreeMap<Prefix, Via> {
    let mut best_routes: BTreeMap<Prefix, ((usize, u32), Via)> = BTreeMap::new();
    for entry in entries {
        let candidate = (entry.rank, classify_route(entry, device, local));
        let best_route = best_routes.entry(entry.prefix).or_insert(candidate);
        if entry.rank < best_route.0 {
            *best_route = candidate;
        } else if entry.rank == best_route.0 && *best_route != candidate {
            best_route.1 = Via::Kernel;
        }
    }
    best_routes.into_iter().map(|(prefix, (_, via))| (prefix, via)).collect()
}

/// Classifies a route. It is left to the kernel unless it has exactly one next hop, on `device`,
/// and its preferred source, if any, is in `local`.
fn classify_route(entry: &Entry, device: u32, local: &[IpAddr]) -> Via {
    let Ok(route) = &entry.route else { return Via::Kernel };
    let has_local_source = route.source.is_none_or(|source| local.contains(&source));
    match &route.hops[..] {
        [NextHop { device: hop_device, gateway, state: NextHopState::Usable, .. }]
            if *hop_device == device && has_local_source =>
        {
            gateway.map_or(Via::Link, Via::Gateway)
        }
        _ => Via::Kernel,
    }
}
