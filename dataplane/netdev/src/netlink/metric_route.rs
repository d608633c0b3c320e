//! Routes of the main table that their owner recognises by their metric.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rustix::io::Errno;

use super::address::{Prefix, route_message};
use super::route::to_ip_addr;
use super::route_dump::{MAIN_TABLE, RouteFilter};
use super::{Context, Error, Netlink, paths};

/// A route through a next hop, or one of type `unreachable`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetricRoute {
    /// The destination.
    pub prefix: Prefix,
    /// The metric.
    pub metric: u32,
    /// The next hop and the index of its device; `None` if the destination is unreachable.
    pub via: Option<(IpAddr, u32)>,
    /// The source address of the host's own packets.
    pub source: Option<IpAddr>,
    /// Whether its protocol is `kernel` instead of `static`.
    has_kernel_protocol: bool,
}

impl MetricRoute {
    /// A route of type `unreachable`. It has the protocol `kernel`, because systemd-networkd removes
    /// all other routes without a device that it has not configured (`ManageForeignRoutes=`).
    pub const fn unreachable(prefix: Prefix, metric: u32) -> Self {
        Self { prefix, metric, via: None, source: None, has_kernel_protocol: true }
    }

    /// A route through a next hop that is on the link of the device with this index.
    pub const fn via(
        prefix: Prefix,
        metric: u32,
        hop: (IpAddr, u32),
        source: Option<IpAddr>,
    ) -> Self {
        Self { prefix, metric, via: Some(hop), source, has_kernel_protocol: false }
    }

    fn parse(route: &RouteMessage) -> Option<Self> {
        let (mut metric, mut gateway, mut device, mut source) = (0, None, None, None);
        for attribute in &route.attributes {
            match attribute {
                RouteAttribute::Priority(value) => metric = *value,
                RouteAttribute::Gateway(address) => gateway = to_ip_addr(address),
                RouteAttribute::Oif(index) => device = Some(*index),
                RouteAttribute::PrefSource(address) => source = to_ip_addr(address),
                _ => {}
            }
        }
        let via = gateway.zip(device);
        let is_known = via.is_some() || route.header.kind == RouteType::Unreachable;
        let has_kernel_protocol = route.header.protocol == RouteProtocol::Kernel;
        let prefix = paths::prefix(route)?;
        is_known.then_some(Self { prefix, metric, via, source, has_kernel_protocol })
    }

    fn to_message(self) -> RouteMessage {
        let (gateway, index) = self.via.unzip();
        let mut route = route_message(self.prefix, gateway, index.unwrap_or(0));
        route.header.scope = RouteScope::Universe;
        if self.has_kernel_protocol {
            route.header.protocol = RouteProtocol::Kernel;
        }
        if self.via.is_some() {
            route.header.flags = RouteFlags::OnLink;
        } else {
            route.header.kind = RouteType::Unreachable;
            route.attributes.retain(|attribute| !matches!(attribute, RouteAttribute::Oif(_)));
        }
        route.attributes.push(RouteAttribute::Priority(self.metric));
        route
            .attributes
            .extend(self.source.map(|source| RouteAttribute::PrefSource(source.into())));
        route
    }
}

impl Netlink {
    /// The routes that have one of these metrics.
    pub fn metric_routes(&mut self, metrics: &[u32]) -> Result<Vec<MetricRoute>, Error> {
        let mut routes = Vec::new();
        for protocol in [RouteProtocol::Static, RouteProtocol::Kernel] {
            let filter = RouteFilter { protocol, ..RouteFilter::table(MAIN_TABLE) };
            routes.append(&mut self.dump_routes(filter)?);
        }
        let routes = routes.iter().filter_map(MetricRoute::parse);
        Ok(routes.filter(|route| metrics.contains(&route.metric)).collect())
    }

    /// Adds a route, or replaces the one with its destination and metric.
    pub fn set_metric_route(&mut self, route: MetricRoute) -> Result<(), Error> {
        let context = Context { operation: "add a route to", device: "the main table" };
        self.modify(context, NewRoute(route.to_message()), NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Removes a route, if it is there.
    pub fn remove_metric_route(&mut self, route: MetricRoute) -> Result<(), Error> {
        let context = Context { operation: "remove a route from", device: "the main table" };
        super::ignore_errnos(&[Errno::SRCH], self.modify(context, DelRoute(route.to_message()), 0))
    }
}
