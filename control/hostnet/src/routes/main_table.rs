//! An index of other programs' routes in the main table, which can hold all routes of the Internet.
//!
//! Events add to the index, and nothing removes from it, because the kernel deletes routes without
//! an event. So it can rule out a conflict by itself, and only a conflict has to be confirmed by a
//! dump.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netdev::netlink::host_route::{HostRoute, MainRouteMonitor};
use netdev::netlink::{Error, Netlink};

use super::Candidate;

/// After this many added routes the index is discarded, which bounds its memory.
const MAX_ADDED_ROUTES: usize = 65_536;

/// A route and its next hop.
type Route = (HostRoute, Option<IpAddr>);

#[derive(Debug, Default)]
pub(crate) struct MainTable {
    /// `None` while the index is incomplete.
    monitor: Option<MainRouteMonitor>,
    prefixes: BTreeSet<IpNet>,
    next_hops: BTreeSet<IpAddr>,
    /// The routes from events that are not indexed yet. heddle's own are among them.
    unindexed: Vec<Route>,
    added_count: usize,
}

impl MainTable {
    /// See [`super::foreign_prefixes`].
    pub(crate) fn foreign_prefixes(
        &mut self,
        is_own: impl Fn(&str) -> bool,
        candidates: Option<&[Candidate]>,
    ) -> Result<Vec<IpNet>, Error> {
        let mut netlink = Netlink::open()?;
        let own_links = netlink.links()?.into_iter().filter(|link| is_own(&link.name));
        let own_ifindexes: BTreeSet<_> = own_links.map(|link| link.index).collect();
        self.read_events();
        self.index_routes(&own_ifindexes);
        if self.monitor.is_none() || !self.conflicts(candidates).is_empty() {
            // Subscribe before the dump, so that no later route is missed.
            let monitor = MainRouteMonitor::open().ok();
            *self = Self { monitor, unindexed: netlink.main_routes()?, ..Self::default() };
            self.index_routes(&own_ifindexes);
        }
        let mut conflicts = self.conflicts(candidates);
        for (index, (address, _)) in netlink.all_addresses()? {
            if !own_ifindexes.contains(&index) {
                conflicts.push(address.into());
            }
        }
        Ok(conflicts)
    }

    /// Call it regularly, so that the monitor's socket does not overflow.
    pub(crate) fn read_events(&mut self) {
        match self.monitor.as_mut().and_then(MainRouteMonitor::take) {
            Some(routes) if self.added_count < MAX_ADDED_ROUTES => {
                self.added_count += routes.len();
                self.unindexed.extend(routes);
            }
            _ => *self = Self::default(),
        }
    }

    fn index_routes(&mut self, own_ifindexes: &BTreeSet<u32>) {
        for (route, next_hop) in std::mem::take(&mut self.unindexed) {
            if route.device.is_none_or(|index| !own_ifindexes.contains(&index)) {
                self.prefixes.extend(IpNet::new(route.prefix.0, route.prefix.1));
                self.next_hops.extend(next_hop);
            }
        }
    }

    /// The routes to the prefix of a candidate, and the next hops in it. Without candidates, those
    /// that a new subnet should avoid.
    fn conflicts(&self, candidates: Option<&[Candidate]>) -> Vec<IpNet> {
        let Some(candidates) = candidates else {
            let routes = self.prefixes.iter().copied().filter(|route| !is_default(*route));
            return routes.chain(self.next_hops.iter().copied().map(IpNet::from)).collect();
        };
        let mut conflicts = Vec::new();
        for Candidate { prefix, .. } in candidates {
            conflicts.extend(self.prefixes.get(prefix));
            let next_hops = self.next_hops.range(prefix.network()..=prefix.broadcast());
            conflicts.extend(next_hops.copied().map(IpNet::from));
        }
        conflicts
    }
}

/// Whether a route is a default route, or one with which VPN clients override that: its two halves,
/// or 2000::/3.
fn is_default(route: IpNet) -> bool {
    route.prefix_len() <= if route.addr().is_ipv4() { 1 } else { 3 }
}
