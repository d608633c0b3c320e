//! Reads the kernel's routing tables (FIB): the route for an address with all its next hops, or all
//! entries.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteMetric, RouteNextHopAttribute,
    RouteNextHopFlags, RouteType, RouteVia,
};
use netlink_packet_route::rule::{RuleAttribute, RuleMessage};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;

use super::address::{Prefix, address_family};
use super::mark_route::MARK_TABLE;
use super::route_dump::RouteFilter;
use super::source::TABLE_ID_BASE;
use super::{Context, Error, Netlink, paths};

/// A unicast route.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Route {
    /// The ECMP next hops, in the kernel's order, which for IPv6 varies between calls.
    pub hops: Vec<NextHop>,
    /// The source that the route prefers (`RTA_PREFSRC`).
    pub source: Option<IpAddr>,
    /// The route's MTU metric, in bytes.
    pub mtu: Option<u32>,
}

/// One of a route's next hops.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NextHop {
    /// The index of the egress device.
    pub device: u32,
    /// The gateway, or `None` if the destination is on-link. An IPv4 route may have an IPv6 gateway
    /// (RFC 5549, 6).
    pub gateway: Option<IpAddr>,
    /// The ECMP weight, at least 1.
    pub weight: u16,
    /// Whether the next hop is usable.
    pub state: NextHopState,
}

/// The state of a next hop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NextHopState {
    /// The next hop can carry packets.
    Usable,
    /// The next hop's device is down or has no carrier.
    Down,
    /// The next hop needs lightweight-tunnel encapsulation, such as MPLS or segment routing.
    Encapsulated,
}

impl NextHopState {
    pub(super) const fn from_flags(is_down: bool, is_encapsulated: bool) -> Self {
        match (is_down, is_encapsulated) {
            (true, _) => Self::Down,
            (false, true) => Self::Encapsulated,
            (false, false) => Self::Usable,
        }
    }
}

/// Why a destination has no usable route.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoRoute {
    /// No route matches.
    #[error("there is no route")]
    NoRoute,
    /// An `unreachable` route, or one whose next hops are all down.
    #[error("its route is of type unreachable")]
    Unreachable,
    /// A `prohibit` route.
    #[error("its route is of type prohibit")]
    Prohibited,
    /// A `blackhole` route.
    #[error("its route is a blackhole")]
    Blackhole,
    /// A local address.
    #[error("it is an address of this host")]
    Local,
    /// A broadcast or multicast address.
    #[error("it is not a unicast address")]
    Group,
}

/// The priority and table of the default policy rules: local, main and default
/// (`fib_default_rules_init`, `net/ipv4/fib_rules.c`).
const DEFAULT_RULES: [(u32, u32); 3] = [(0, 255), (32_766, 254), (32_767, 253)];

/// An entry of the routing tables.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The destination prefix.
    pub prefix: Prefix,
    /// The routing table's position in the lookup order, and the route's metric. For the same
    /// prefix, the lower pair wins.
    pub rank: (usize, u32),
    /// The route, or why it is unusable.
    pub route: Result<Route, NoRoute>,
}

impl Netlink {
    /// All entries of the local, main and default tables; `None` if there are policy rules other
    /// than the default ones.
    pub fn routes(&mut self) -> Result<Option<Vec<Entry>>, Error> {
        let context = Context { operation: "list the rules of", device: "this host" };
        let rules = self.dump(context, &RouteNetlinkMessage::GetRule(RuleMessage::default()))?;
        if rules.iter().any(is_custom_rule) {
            return Ok(None);
        }
        let mut entries = Vec::new();
        for (_, table) in DEFAULT_RULES {
            for route in self.dump_routes(RouteFilter::table(table))? {
                if let Some((prefix, rank)) = paths::prefix(&route).zip(route_rank(&route)) {
                    entries.push(Entry { prefix, rank, route: self.resolve_route(route)? });
                }
            }
        }
        Ok(Some(entries))
    }

    /// The destination prefixes of all routes, except those in the per-device tables that
    /// [`Netlink::set_source_routes`] creates.
    pub fn destinations(&mut self) -> Result<BTreeSet<Prefix>, Error> {
        let is_source_routing_table = |attribute: &RouteAttribute| matches!(attribute, RouteAttribute::Table(table) if table & !0xffff == TABLE_ID_BASE);
        let routes = self.dump_routes(RouteFilter::default())?.into_iter();
        let routes = routes.filter(|route| !route.attributes.iter().any(is_source_routing_table));
        Ok(routes.filter_map(|route| paths::prefix(&route)).collect())
    }

    /// Looks up the route to `to` from `from`, with all its next hops (`RTM_F_FIB_MATCH`).
    /// Exceptions cached from redirects and ICMP errors are ignored.
    pub fn route(
        &mut self,
        to: IpAddr,
        from: Option<IpAddr>,
    ) -> Result<Result<Route, NoRoute>, Error> {
        let context = Context { operation: "look up the route to", device: &to.to_string() };
        match self.query(context, RouteNetlinkMessage::GetRoute(lookup_request(to, from))) {
            Ok(Some(RouteNetlinkMessage::NewRoute(message))) => self.resolve_route(message),
            Ok(_) => Err(context.decode_error("the reply contains no route")),
            Err(error) => no_route_reason(&error).map(Err).ok_or(error),
        }
    }

    /// Whether the kernel delivers packets for an address of the device locally. The device selects
    /// the link of a link-local address, and the table of a VRF.
    pub(super) fn has_local_route(&mut self, index: u32, address: IpAddr) -> Result<bool, Error> {
        let context = Context { operation: "look up the route to", device: &address.to_string() };
        let mut request = lookup_request(address, None);
        request.attributes.push(RouteAttribute::Oif(index));
        match self.query(context, RouteNetlinkMessage::GetRoute(request)) {
            Ok(Some(RouteNetlinkMessage::NewRoute(route))) => {
                Ok(route.header.kind == RouteType::Local)
            }
            Ok(_) => Err(context.decode_error("the reply contains no route")),
            Err(error) if no_route_reason(&error).is_some() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Parses a route, and resolves its next-hop object. With `net.ipv4.nexthop_compat_mode` off,
    /// the route has only the object's ID.
    fn resolve_route(&mut self, message: RouteMessage) -> Result<Result<Route, NoRoute>, Error> {
        let next_hop_id = message.attributes.iter().find_map(|attribute| match attribute {
            RouteAttribute::NhId(id) => Some(*id),
            _ => None,
        });
        let mut route = match parse_route(message) {
            Ok(route) => route,
            unusable => return Ok(unusable),
        };
        if let Some(id) = next_hop_id.filter(|_| route.hops.is_empty()) {
            route.hops = self.next_hops(id)?;
        }
        Ok(if route.hops.is_empty() { Err(NoRoute::NoRoute) } else { Ok(route) })
    }
}

fn is_custom_rule(message: &RouteNetlinkMessage) -> bool {
    let RouteNetlinkMessage::NewRule(rule) = message else { return false };
    let mut priority = 0;
    let mut table = u32::from(rule.header.table);
    for attribute in &rule.attributes {
        match attribute {
            RuleAttribute::Priority(number) => priority = *number,
            RuleAttribute::Table(number) => table = *number,
            _ => {}
        }
    }
    // Skip multicast routing rules, which the dump also contains.
    let is_unicast = matches!(rule.header.family, AddressFamily::Inet | AddressFamily::Inet6);
    // heddle's own rule applies only to packets that the kernel sends into a network.
    is_unicast && table != MARK_TABLE && !DEFAULT_RULES.contains(&(priority, table))
}

/// The position of a route's table in the lookup order, and the route's metric; `None` if no
/// default policy rule uses that table.
fn route_rank(route: &RouteMessage) -> Option<(usize, u32)> {
    let mut table = u32::from(route.header.table);
    let mut metric = 0;
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Table(number) => table = *number,
            RouteAttribute::Priority(number) => metric = *number,
            _ => {}
        }
    }
    let position = DEFAULT_RULES.iter().position(|(_, id)| *id == table)?;
    Some((position, metric))
}

fn lookup_request(to: IpAddr, from: Option<IpAddr>) -> RouteMessage {
    let host_length = |address: IpAddr| if address.is_ipv4() { 32 } else { 128 };
    let mut message = RouteMessage::default();
    message.header.address_family = address_family(to);
    message.header.destination_prefix_length = host_length(to);
    message.header.flags = RouteFlags::FibMatch;
    message.attributes.push(RouteAttribute::Destination(to.into()));
    if let Some(from) = from {
        message.header.source_prefix_length = host_length(from);
        message.attributes.push(RouteAttribute::Source(from.into()));
    }
    message
}

/// Maps the errno of a route lookup to the route's type (`fib_props`, `net/ipv4/fib_semantics.c`;
/// `ip6_rt_init_dst`, `net/ipv6/route.c`).
fn no_route_reason(error: &Error) -> Option<NoRoute> {
    match Errno::from_raw_os_error(error.errno()?) {
        Errno::NETUNREACH | Errno::AFNOSUPPORT | Errno::OPNOTSUPP => Some(NoRoute::NoRoute),
        Errno::HOSTUNREACH => Some(NoRoute::Unreachable),
        Errno::ACCESS => Some(NoRoute::Prohibited),
        Errno::INVAL => Some(NoRoute::Blackhole),
        _ => None,
    }
}

fn parse_route(message: RouteMessage) -> Result<Route, NoRoute> {
    match message.header.kind {
        RouteType::Unicast => {}
        RouteType::Local => return Err(NoRoute::Local),
        RouteType::BlackHole => return Err(NoRoute::Blackhole),
        RouteType::Unreachable => return Err(NoRoute::Unreachable),
        RouteType::Prohibit => return Err(NoRoute::Prohibited),
        _ => return Err(NoRoute::Group),
    }
    let mut route = Route::default();
    // For a route with a single next hop, the next-hop flags are the low byte of the route's flags.
    let bits = u8::try_from(message.header.flags.bits() & 0xff).unwrap_or(0);
    let mut device = None;
    let mut hop_attributes = Vec::new();
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Oif(index) => device = Some(index),
            RouteAttribute::Gateway(via) => {
                hop_attributes.push(RouteNextHopAttribute::Gateway(via))
            }
            RouteAttribute::Via(via) => hop_attributes.push(RouteNextHopAttribute::Via(via)),
            RouteAttribute::EncapType(kind) => {
                hop_attributes.push(RouteNextHopAttribute::EncapType(kind))
            }
            RouteAttribute::MultiPath(hops) => route.hops.extend(hops.iter().map(|path| {
                parse_hop(path.interface_index, path.hops, path.flags, &path.attributes)
            })),
            RouteAttribute::PrefSource(source) => route.source = to_ip_addr(&source),
            RouteAttribute::Metrics(metrics) => {
                route.mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(bytes) => Some(*bytes),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let flags = RouteNextHopFlags::from_bits_retain(bits);
    route.hops.extend(device.map(|device| parse_hop(device, 0, flags, &hop_attributes)));
    Ok(route)
}

fn parse_hop(
    device: u32,
    weight_minus_one: u8,
    flags: RouteNextHopFlags,
    attributes: &[RouteNextHopAttribute],
) -> NextHop {
    let mut gateway = None;
    let mut is_encapsulated = false;
    for attribute in attributes {
        match attribute {
            RouteNextHopAttribute::Gateway(via) => gateway = to_ip_addr(via),
            RouteNextHopAttribute::Via(RouteVia::Inet(via)) => gateway = Some((*via).into()),
            RouteNextHopAttribute::Via(RouteVia::Inet6(via)) => gateway = Some((*via).into()),
            RouteNextHopAttribute::EncapType(_) => is_encapsulated = true,
            _ => {}
        }
    }
    let is_down = flags.intersects(RouteNextHopFlags::Dead | RouteNextHopFlags::LinkDown);
    let state = NextHopState::from_flags(is_down, is_encapsulated);
    NextHop { device, gateway, weight: u16::from(weight_minus_one) + 1, state }
}

pub(super) fn to_ip_addr(attribute: &RouteAddress) -> Option<IpAddr> {
    match attribute {
        RouteAddress::Inet(address) => Some((*address).into()),
        RouteAddress::Inet6(address) => Some((*address).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::NextHopState::{Down, Usable};
    use super::*;
    use crate::testing::{TempNetns, host_with_veth, parse_ip, wait_until};

    fn lookup(namespace: &TempNetns, to: &str, from: Option<&str>) -> Result<Route, NoRoute> {
        namespace.with_netlink(|nl| nl.route(parse_ip(to), from.map(parse_ip)).unwrap())
    }

    /// The gateway, weight and state of each next hop.
    type Hops = Vec<(Option<IpAddr>, u16, NextHopState)>;

    /// The next hops, sorted because their order varies for IPv6.
    fn sorted_hops(route: Result<Route, NoRoute>) -> Hops {
        let mut hops: Vec<_> =
            route.unwrap().hops.iter().map(|hop| (hop.gateway, hop.weight, hop.state)).collect();
        hops.sort_by_key(|hop| hop.0);
        hops
    }

    fn via(gateways: &[(&str, u16)], state: NextHopState) -> Hops {
        gateways.iter().map(|(gateway, w)| (Some(parse_ip(gateway)), *w, state)).collect()
    }

    #[test]
    fn route_lookup_returns_all_next_hops() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        let on_link_route = lookup(&namespace, "192.0.2.7", None).unwrap();
        let hop = NextHop { device: index, gateway: None, weight: 1, state: Usable };
        let source = Some(parse_ip("192.0.2.1"));
        assert_eq!(on_link_route, Route { hops: vec![hop], source, mtu: None });
        assert_eq!(lookup(&namespace, "2001:db8::7", None).unwrap().hops, [hop]);
        for arguments in [
            "route add 198.51.100.0/24 via 192.0.2.2 mtu 1400",
            "route add 198.51.101.0/24 nexthop via 192.0.2.2 nexthop via 192.0.2.3 weight 67",
            "route add 198.51.102.0/24 via inet6 2001:db8::2",
            "-6 route add 2001:db8:1::/64 nexthop via 2001:db8::2 nexthop via 2001:db8::3",
            "-6 route add 2001:db8:2::/64 via 2001:db8::2",
        ] {
            namespace.ip(arguments);
        }
        let cases = [
            ("198.51.100.1", &[("192.0.2.2", 1)][..]),
            ("198.51.101.1", &[("192.0.2.2", 1), ("192.0.2.3", 67)]),
            ("198.51.102.1", &[("2001:db8::2", 1)]),
            ("2001:db8:1::1", &[("2001:db8::2", 1), ("2001:db8::3", 1)]),
            ("2001:db8:2::1", &[("2001:db8::2", 1)]),
        ];
        for (to, gateways) in cases {
            assert_eq!(sorted_hops(lookup(&namespace, to, None)), via(gateways, Usable), "{to}");
        }
        assert_eq!(lookup(&namespace, "198.51.100.1", None).unwrap().mtu, Some(1400));
        // Without carrier, all next hops are down. The kernel marks them asynchronously, IPv4
        // before IPv6.
        namespace.ip("link set b0 down");
        wait_until("the link is down", || {
            sorted_hops(lookup(&namespace, "192.0.2.7", None))[0].2 == Down
        });
        for (to, gateways) in cases {
            wait_until(&format!("the next hops to {to} are down"), || {
                sorted_hops(lookup(&namespace, to, None)) == via(gateways, Down)
            });
        }
    }

    #[test]
    fn route_listing_is_unavailable_with_custom_policy_rules() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        namespace.ip("route add default via 192.0.2.2 metric 67");
        namespace.ip("-6 route add default via 2001:db8::2");
        namespace.ip("route add blackhole 198.51.100.0/24");
        namespace.ip("route add 203.0.113.0/24 via 192.0.2.3 table 67");
        let list_routes = || namespace.with_netlink(|nl| nl.routes().unwrap());
        let entries = list_routes().expect("there are no other rules");
        let find_route = |to: &str, length| {
            let has_prefix = |entry: &&Entry| entry.prefix == (parse_ip(to), length);
            entries.iter().find(has_prefix).map(|entry| (entry.rank, entry.route.clone()))
        };
        let (rank, route) = find_route("0.0.0.0", 0).unwrap();
        assert_eq!((rank, sorted_hops(route)), ((1, 67), via(&[("192.0.2.2", 1)], Usable)));
        assert_eq!(sorted_hops(find_route("::", 0).unwrap().1), via(&[("2001:db8::2", 1)], Usable));
        assert_eq!(find_route("192.0.2.0", 24).unwrap().1.unwrap().hops[0].device, index);
        assert_eq!(find_route("198.51.100.0", 24).unwrap().1, Err(NoRoute::Blackhole));
        for (local, length) in [("192.0.2.1", 32), ("2001:db8::1", 128)] {
            assert_eq!(find_route(local, length).unwrap(), ((0, 0), Err(NoRoute::Local)));
        }
        assert_eq!(find_route("203.0.113.0", 24), None, "no default rule uses table 67");
        namespace.ip("rule add from 192.0.2.1 table 67");
        assert_eq!(list_routes(), None);
    }

    #[test]
    fn lookup_of_an_unusable_route_reports_the_route_type() {
        crate::require_root!();
        let (namespace, _) = host_with_veth();
        for (kind, octet) in [("blackhole", 1), ("unreachable", 2), ("prohibit", 3)] {
            namespace.ip(&format!("route add {kind} 198.51.{octet}.0/24"));
            namespace.ip(&format!("-6 route add {kind} 2001:db8:{octet}::/64"));
        }
        for (to, reason) in [
            ("203.0.113.1", NoRoute::NoRoute),
            ("2001:db8:9::1", NoRoute::NoRoute),
            ("198.51.1.1", NoRoute::Blackhole),
            ("2001:db8:1::1", NoRoute::Blackhole),
            ("198.51.2.1", NoRoute::Unreachable),
            ("2001:db8:2::1", NoRoute::Unreachable),
            ("198.51.3.1", NoRoute::Prohibited),
            ("2001:db8:3::1", NoRoute::Prohibited),
            ("192.0.2.1", NoRoute::Local),
            ("2001:db8::1", NoRoute::Local),
            ("192.0.2.255", NoRoute::Group),
        ] {
            assert_eq!(lookup(&namespace, to, None), Err(reason), "{to}");
        }
    }

    #[test]
    fn lookup_applies_source_based_rules() {
        crate::require_root!();
        let (namespace, _) = host_with_veth();
        namespace.ip("route add default via 192.0.2.2 table 67");
        namespace.ip("rule add from 192.0.2.1 table 67");
        assert_eq!(lookup(&namespace, "203.0.113.1", None), Err(NoRoute::NoRoute));
        let next_hops = sorted_hops(lookup(&namespace, "203.0.113.1", Some("192.0.2.1")));
        assert_eq!(next_hops, via(&[("192.0.2.2", 1)], Usable));
    }
}
