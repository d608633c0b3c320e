//! Routes with a preferred source address, and a summary of all routes, for finding conflicts.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteScope, RouteType,
};
use rustix::io::Errno;

use super::address::{Prefix, route_message};
use super::route::to_ip_addr;
use super::{Error, Netlink, ignore_errnos, paths};

/// A unicast or local route of any table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostRoute {
    /// The destination prefix.
    pub prefix: Prefix,
    /// The index of its device, if it has exactly one.
    pub device: Option<u32>,
    /// Whether the route has a gateway.
    pub has_gateway: bool,
    /// Whether the destination is an address of this host.
    pub is_local: bool,
}

impl Netlink {
    /// The unicast and local routes of all tables.
    pub fn host_routes(&mut self) -> Result<Vec<HostRoute>, Error> {
        let routes = self.dump_routes(AddressFamily::Unspec)?;
        Ok(routes.filter_map(|route| Some(to_host_route(&route)?.0)).collect())
    }

    /// The unicast routes of the main table, each with its next hop if it has exactly one.
    pub fn main_routes(&mut self) -> Result<Vec<(HostRoute, Option<IpAddr>)>, Error> {
        let routes = self.dump_routes(AddressFamily::Unspec)?;
        let main_table = routes.filter(|route| route.header.table == RouteHeader::RT_TABLE_MAIN);
        Ok(main_table.filter_map(|route| to_host_route(&route)).collect())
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
        let mut route = route_message(destination, Some(via), index);
        route.attributes.push(RouteAttribute::PrefSource(source.into()));
        self.modify_device("add a route through", index, NewRoute(route), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Adds two on-link routes for an IPv4 subnet: one with global scope in the main table, and one with link scope in
    /// the table `default`. The kernel needs the link-scope route to resolve the next hops of other routes.
    pub fn add_subnet_routes(
        &mut self,
        subnet: Prefix,
        index: u32,
        source: IpAddr,
    ) -> Result<(), Error> {
        subnet_routes(subnet, index).into_iter().try_for_each(|mut route| {
            route.attributes.push(RouteAttribute::PrefSource(source.into()));
            let request = NewRoute(route);
            let result = self.modify_device("add a route through", index, request, NLM_F_CREATE);
            ignore_errnos(&[Errno::EXIST], result)
        })
    }

    /// Removes the routes of [`Netlink::add_subnet_routes`], if they exist.
    pub fn remove_subnet_routes(&mut self, subnet: Prefix, index: u32) -> Result<(), Error> {
        subnet_routes(subnet, index).into_iter().try_for_each(|route| {
            self.remove_if_present("remove a route through", index, DelRoute(route), &[Errno::SRCH])
        })
    }

    /// Removes a route that [`Netlink::add_route_from`] added, if it exists.
    pub fn remove_route(&mut self, destination: Prefix, index: u32) -> Result<(), Error> {
        let mut route = route_message(destination, None, index);
        // In a delete request, the scope `NoWhere` matches a route of any scope.
        route.header.scope = RouteScope::NoWhere;
        self.remove_if_present("remove a route through", index, DelRoute(route), &[Errno::SRCH])
    }
}

fn subnet_routes(subnet: Prefix, index: u32) -> [RouteMessage; 2] {
    const RT_TABLE_DEFAULT: u8 = 253;
    let [mut main, mut fallback] = [(); 2].map(|()| route_message(subnet, None, index));
    (main.header.scope, fallback.header.table) = (RouteScope::Universe, RT_TABLE_DEFAULT);
    [main, fallback]
}

pub(super) fn to_host_route(route: &RouteMessage) -> Option<(HostRoute, Option<IpAddr>)> {
    let (is_local, mut next_hop) = (route.header.kind == RouteType::Local, None);
    let mut host_route =
        HostRoute { prefix: paths::prefix(route)?, device: None, has_gateway: false, is_local };
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => host_route.device = Some(*index),
            RouteAttribute::Gateway(gateway) => {
                (host_route.has_gateway, next_hop) = (true, to_ip_addr(gateway))
            }
            _ => {}
        }
    }
    (is_local || route.header.kind == RouteType::Unicast).then_some((host_route, next_hop))
}
