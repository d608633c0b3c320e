//! The routes that a container runtime asks a plugin for.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMetric, RouteProtocol};
use rustix::io::Errno;

use super::address::{Prefix, route_message};
use super::{Error, Netlink};

/// The metric of an IPv6 route that is added without one (`IP6_RT_PRIO_USER`).
const DEFAULT_IPV6_METRIC: u32 = 1024;
/// How many of a container's devices can have a route with the same destination and metric.
const MAX_EQUAL_ROUTES: u32 = 256;

/// The optional attributes of a route, as in ip-route(8).
#[derive(Debug, Clone, Copy, Default)]
pub struct RouteOptions {
    /// The next hop.
    pub via: Option<IpAddr>,
    /// The metric.
    pub metric: Option<u32>,
    /// The routing table.
    pub table: Option<u32>,
    /// The scope's number.
    pub scope: Option<u8>,
    /// The path MTU.
    pub mtu: Option<u32>,
    /// The MSS to advertise.
    pub advmss: Option<u32>,
}

impl Netlink {
    /// Adds a route that [`Netlink::remove_default_route`] does not remove. If the destination has
    /// one with this metric, it takes the next free metric: with equal ones, IPv6 would send
    /// packets by a device that does not have their source address.
    pub fn add_container_route(
        &mut self,
        destination: Prefix,
        index: u32,
        options: RouteOptions,
    ) -> Result<(), Error> {
        let mut route = route_message(destination, options.via, index);
        route.header.protocol = RouteProtocol::Boot;
        if let Some(scope) = options.scope {
            route.header.scope = scope.into();
        }
        if let Some(table) = options.table {
            route.header.table = RouteHeader::RT_TABLE_UNSPEC;
            route.attributes.push(RouteAttribute::Table(table));
        }
        let metrics = [options.mtu.map(RouteMetric::Mtu), options.advmss.map(RouteMetric::AdvMss)];
        let metrics: Vec<_> = metrics.into_iter().flatten().collect();
        if !metrics.is_empty() {
            route.attributes.push(RouteAttribute::Metrics(metrics));
        }
        let first_metric = match options.metric.unwrap_or(0) {
            0 if destination.0.is_ipv6() => DEFAULT_IPV6_METRIC,
            metric => metric,
        };
        let mut result = Ok(());
        for metric in first_metric..=first_metric.saturating_add(MAX_EQUAL_ROUTES) {
            let mut route = route.clone();
            route.attributes.push(RouteAttribute::Priority(metric));
            let request = RouteNetlinkMessage::NewRoute(route);
            result = self.modify_device(
                "add a route through",
                index,
                request,
                NLM_F_CREATE | NLM_F_EXCL,
            );
            if !result.as_ref().is_err_and(|error| error.has_errno(Errno::EXIST)) {
                break;
            }
        }
        result
    }
}
