//! The IPv6 prefixes that the host reaches without a router.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::NetlinkPayload;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, NewRoute};
use netlink_packet_route::route::{RouteMessage, RouteProtocol};

use super::address::Prefix;
use super::host_route::to_host_route;
use super::route_dump::RouteFilter;
use super::{Error, Netlink, decode_messages};

/// The origins of routes to a link. The tables of routing daemons can be too large to list.
const PROTOCOLS: [RouteProtocol; 5] = [
    RouteProtocol::Kernel,
    RouteProtocol::Ra,
    RouteProtocol::Dhcp,
    RouteProtocol::Boot,
    RouteProtocol::Static,
];
/// The length of a site's prefix (RFC 6177). Wider routes without a gateway lead through a tunnel
/// or a point-to-point link.
const MIN_PREFIX_LEN: u8 = 48;

/// Follows the on-link routes of all tables, except the link-local ones.
#[derive(Debug, Default)]
pub struct OnLinkRoutes {
    /// `None` while `prefixes` is outdated.
    subscription: Option<Netlink>,
    prefixes: BTreeSet<Prefix>,
}

impl OnLinkRoutes {
    /// Their destinations, as of the last [update](Self::update).
    pub fn prefixes(&self) -> &BTreeSet<Prefix> {
        &self.prefixes
    }

    /// Lists the routes of the calling thread's namespace again if they may have changed, and
    /// returns whether it has.
    pub fn update(&mut self) -> Result<bool, Error> {
        self.subscription.take_if(has_relevant_events);
        if self.subscription.is_some() {
            return Ok(false);
        }
        // Subscribe before the dump, so that no later route is missed.
        let subscription = Netlink::subscribe(libc::RTMGRP_IPV6_ROUTE.cast_unsigned())?;
        let mut netlink = Netlink::open()?;
        let mut prefixes = BTreeSet::new();
        for protocol in PROTOCOLS {
            let filter = RouteFilter { protocol, ..RouteFilter::default() };
            let routes = netlink.dump_routes_of(AddressFamily::Inet6, filter)?;
            prefixes.extend(routes.iter().filter_map(on_link_prefix));
        }
        *self = Self { subscription: Some(subscription), prefixes };
        Ok(true)
    }
}

fn has_relevant_events(subscription: &mut Netlink) -> bool {
    let mut is_relevant = false;
    let is_complete = subscription.read_events(|datagram| {
        for message in decode_messages(datagram).flatten() {
            if let NetlinkPayload::InnerMessage(NewRoute(route) | DelRoute(route)) = message.payload
            {
                is_relevant |= on_link_prefix(&route).is_some();
            }
        }
    });
    is_relevant || !is_complete
}

fn on_link_prefix(message: &RouteMessage) -> Option<Prefix> {
    let (route, _) = to_host_route(message)?;
    let (IpAddr::V6(address), length) = route.prefix else { return None };
    let is_direct = route.device.is_some() && !route.has_gateway && !route.is_local;
    let is_of_link = PROTOCOLS.contains(&message.header.protocol) && length >= MIN_PREFIX_LEN;
    (is_direct && is_of_link && !address.is_unicast_link_local()).then_some(route.prefix)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{host_with_veth, parse_ip};

    #[test]
    fn only_a_narrow_route_without_a_gateway_is_on_link() {
        crate::require_root!();
        let (namespace, _) = host_with_veth();
        let mut routes = OnLinkRoutes::default();
        assert!(namespace.run(|| routes.update()).unwrap());
        let before = routes.prefixes().clone();
        for route in [
            "default dev a0",
            "2000::/3 dev a0",
            "2001:db8:1::/64 via 2001:db8::2",
            "2001:db8:2::/64 dev a0 proto bgp",
            "unreachable 2001:db8:3::/64",
        ] {
            namespace.ip(&format!("-6 route add {route}"));
            assert!(!namespace.run(|| routes.update()).unwrap(), "{route}");
        }
        for keys in ["", "proto ra", "proto static table 67"] {
            for (command, expected) in
                [("add", &[(parse_ip("2001:db8:4::"), 64)][..]), ("del", &[])]
            {
                namespace.ip(&format!("-6 route {command} 2001:db8:4::/64 dev a0 {keys}"));
                namespace.run(|| routes.update()).unwrap();
                let added = Vec::from_iter(routes.prefixes().difference(&before).copied());
                assert_eq!(added, expected, "{command} {keys}");
            }
        }
    }
}
