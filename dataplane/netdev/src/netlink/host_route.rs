//! Routes with a preferred source address, and a summary of all routes, for finding conflicts.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{
    RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rustix::io::Errno;

use super::address::{Prefix, route_message};
use super::mark_route::MARK_TABLE;
use super::route::to_ip_addr;
use super::route_dump::{DEFAULT_TABLE, LOCAL_TABLE, MAIN_TABLE, RouteFilter};
use super::{Error, Netlink, decode_messages, ignore_errnos, paths};
use crate::sockopt::set_receive_buffer;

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

/// A subscription to the routes that are added to the main table.
#[derive(Debug)]
pub struct MainRouteMonitor(Netlink);

impl MainRouteMonitor {
    /// Subscribes in the calling thread's namespace.
    pub fn open() -> Result<Self, Error> {
        let groups = libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE;
        let netlink = Netlink::subscribe(groups.cast_unsigned())?;
        // Room for about 2,000 events, which one call of `take` reads.
        let result = set_receive_buffer(&netlink.socket, 1 << 20);
        result.map(|()| Self(netlink)).map_err(|errno| Error::Open(errno.into()))
    }

    /// The routes that were added since the last call, as in [`Netlink::main_routes`]; `None` if
    /// events were lost.
    pub fn take(&mut self) -> Option<Vec<(HostRoute, Option<IpAddr>)>> {
        let mut routes = Vec::new();
        let is_complete = self.0.read_events(|datagram| {
            for message in decode_messages(datagram).flatten() {
                if let NetlinkPayload::InnerMessage(NewRoute(route)) = message.payload
                    && route.header.table == RouteHeader::RT_TABLE_MAIN
                {
                    routes.extend(to_host_route(&route));
                }
            }
        });
        is_complete.then_some(routes)
    }
}

impl Netlink {
    /// The unicast and local routes of all tables. That can take seconds on a router.
    pub fn host_routes(&mut self) -> Result<Vec<HostRoute>, Error> {
        self.filtered_routes(RouteFilter::default())
    }

    /// The unicast routes of the main table, each with its next hop if it has exactly one.
    pub fn main_routes(&mut self) -> Result<Vec<(HostRoute, Option<IpAddr>)>, Error> {
        let routes = self.dump_routes(RouteFilter::table(MAIN_TABLE))?;
        Ok(routes.iter().filter_map(to_host_route).collect())
    }

    /// The routes of the main table through a device.
    pub fn routes_through(&mut self, index: u32) -> Result<Vec<HostRoute>, Error> {
        self.filtered_routes(RouteFilter { device: Some(index), ..RouteFilter::table(MAIN_TABLE) })
    }

    /// The routes of the local table.
    pub fn local_routes(&mut self) -> Result<Vec<HostRoute>, Error> {
        self.filtered_routes(RouteFilter::table(LOCAL_TABLE))
    }

    /// The routes with the protocol and the tables that [`Netlink::add_subnet_routes`] and
    /// [`Netlink::add_marked_route`] use.
    pub fn static_routes(&mut self) -> Result<Vec<HostRoute>, Error> {
        let mut routes = Vec::new();
        for table in [MAIN_TABLE, DEFAULT_TABLE, MARK_TABLE] {
            let filter =
                RouteFilter { protocol: RouteProtocol::Static, ..RouteFilter::table(table) };
            routes.append(&mut self.filtered_routes(filter)?);
        }
        Ok(routes)
    }

    /// Adds a route through a device as a BGP daemon would, for tests and benchmarks.
    pub fn add_bgp_route(
        &mut self,
        destination: Prefix,
        index: u32,
        table: u8,
    ) -> Result<(), Error> {
        let mut route = route_message(destination, None, index);
        route.header.table = table;
        route.header.protocol = RouteProtocol::Bgp;
        route.header.scope = RouteScope::Link;
        let context = super::Context { operation: "add a route through", device: "a device" };
        self.modify(context, NewRoute(route), NLM_F_CREATE | NLM_F_EXCL)
    }

    /// The tables and destinations of the static routes through a device, in one table or in all.
    pub fn static_device_routes(
        &mut self,
        index: u32,
        table: Option<u8>,
    ) -> Result<Vec<(u8, Prefix)>, Error> {
        let table = table.map(u32::from);
        let filter = RouteFilter { table, device: Some(index), protocol: RouteProtocol::Static };
        let routes = self.dump_routes(filter)?;
        Ok(routes.iter().filter_map(|it| Some((it.header.table, paths::prefix(it)?))).collect())
    }

    /// Adds a static route through a device to a table, or replaces the one with that destination.
    pub fn set_device_route(&mut self, index: u32, (table, to): (u8, Prefix)) -> Result<(), Error> {
        let mut route = route_message(to, None, index);
        route.header.table = table;
        let flags = NLM_F_CREATE | NLM_F_REPLACE;
        self.modify_device("add a route through", index, NewRoute(route), flags)
    }

    /// Removes a route that [`Netlink::set_device_route`] has added, if it is there.
    pub fn remove_device_route(
        &mut self,
        index: u32,
        (table, to): (u8, Prefix),
    ) -> Result<(), Error> {
        let mut route = route_message(to, None, index);
        route.header.table = table;
        self.remove_if_present("remove a route through", index, DelRoute(route), &[Errno::SRCH])
    }

    fn filtered_routes(&mut self, filter: RouteFilter) -> Result<Vec<HostRoute>, Error> {
        let routes = self.dump_routes(filter)?;
        Ok(routes.iter().filter_map(to_host_route).map(|(route, _)| route).collect())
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

    /// Adds two on-link routes for an IPv4 subnet: one with global scope in the main table, and one
    /// with link scope in the table `default`. The kernel needs the link-scope route to resolve the
    /// next hops of other routes.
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
        route.header.scope = RouteScope::Nowhere;
        self.remove_if_present("remove a route through", index, DelRoute(route), &[Errno::SRCH])
    }
}

fn subnet_routes(subnet: Prefix, index: u32) -> [RouteMessage; 2] {
    const RT_TABLE_DEFAULT: u8 = 253;
    let [mut main, mut fallback] = [(); 2].map(|()| route_message(subnet, None, index));
    main.header.scope = RouteScope::Universe;
    fallback.header.table = RT_TABLE_DEFAULT;
    [main, fallback]
}

pub(super) fn to_host_route(route: &RouteMessage) -> Option<(HostRoute, Option<IpAddr>)> {
    let is_local = route.header.kind == RouteType::Local;
    let mut next_hop = None;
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
