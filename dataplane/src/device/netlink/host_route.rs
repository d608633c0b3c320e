//! Routes with a preferred source address, and a summary of all routes, for finding conflicts.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteScope, RouteType};
use rustix::io::Errno;

use super::address::{Prefix, route, unless};
use super::{Error, Netlink, Subject, paths};

/// A unicast or local route of any table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostRoute {
    /// Its destination.
    pub prefix: Prefix,
    /// The index of its device, if it has exactly one.
    pub device: Option<u32>,
    /// Whether it names a next hop.
    pub has_gateway: bool,
    /// Whether the destination is an address of this host.
    pub is_local: bool,
}

impl Netlink {
    /// The unicast and local routes of all tables.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn host_routes(&mut self) -> Result<Vec<HostRoute>, Error> {
        let subject = Subject { operation: "list the routes of", device: "this host" };
        let found = self.dump(subject, &RouteNetlinkMessage::GetRoute(RouteMessage::default()))?;
        Ok(found.into_iter().filter_map(summary).collect())
    }

    /// Adds a route via a next hop, on which this host's own packets have the address `source`.
    ///
    /// # Errors
    /// As [`Netlink::add_route`]; `EEXIST` if there is a route to this prefix with the same metric.
    pub fn add_route_from(
        &mut self,
        destination: Prefix,
        (via, index): (IpAddr, u32),
        source: IpAddr,
    ) -> Result<(), Error> {
        let mut route = route(destination, Some(via), index);
        route.attributes.push(RouteAttribute::PrefSource(source.into()));
        let request = RouteNetlinkMessage::NewRoute(route);
        self.change_at("add a route through", index, request, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Removes a route that [`Netlink::add_route_from`] added, if it exists.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn remove_route(&mut self, destination: Prefix, index: u32) -> Result<(), Error> {
        let mut route = route(destination, None, index);
        // Matches any scope.
        route.header.scope = RouteScope::NoWhere;
        let request = RouteNetlinkMessage::DelRoute(route);
        unless(Errno::SRCH, self.change_at("remove a route through", index, request, 0))
    }
}

fn summary(message: RouteNetlinkMessage) -> Option<HostRoute> {
    let RouteNetlinkMessage::NewRoute(route) = message else { return None };
    let is_local = route.header.kind == RouteType::Local;
    let mut summary =
        HostRoute { prefix: paths::prefix(&route)?, device: None, has_gateway: false, is_local };
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => summary.device = Some(*index),
            RouteAttribute::Gateway(_) => summary.has_gateway = true,
            _ => {}
        }
    }
    (is_local || route.header.kind == RouteType::Unicast).then_some(summary)
}
