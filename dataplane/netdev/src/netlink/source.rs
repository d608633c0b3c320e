//! Source-based routing: replies leave by the device of their source address, whatever the default
//! route is.

use std::collections::BTreeSet;
use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, DelRule, GetRule, NewRoute, NewRule};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rustix::io::Errno;

use super::address::{address_family, default_prefix, route_message};
use super::route_dump::{LOCAL_TABLE, RouteFilter};
use super::{Context, Error, Netlink, ignore_errnos};

/// Each device gets its own routing table, whose ID is this base plus the device's index.
pub(super) const TABLE_ID_BASE: u32 = 0x6865_0000;
/// The priority of heddle's policy rules, ahead of the main table's 32766
/// (`fib_default_rules_init`, `net/ipv4/fib_rules.c`).
pub(super) const RULE_PRIORITY: u32 = 32_000;

impl Netlink {
    /// For each `(source, gateway)`, routes packets from that source via the gateway, unless the
    /// main table has a more specific route than its default. Removes the device's rules for other
    /// sources.
    pub fn set_source_routes(
        &mut self,
        index: u32,
        routes: &[(IpAddr, IpAddr)],
    ) -> Result<(), Error> {
        self.remove_rules(index, |source| !routes.iter().any(|(local, _)| *local == source))?;
        let copied_routes = self.copy_local_routes(index)?;
        let result = self.add_source_routes(index, routes);
        for copy in copied_routes {
            self.remove_if_present("remove a route for", index, DelRoute(copy), &[Errno::SRCH])?;
        }
        result
    }

    /// Makes the device's source routes override the main table's routes to some subnets. Each
    /// entry is a source address and a subnet's address and prefix length. It replaces the device's
    /// earlier entries.
    pub fn set_source_route_overrides(
        &mut self,
        index: u32,
        overrides: &[(IpAddr, (IpAddr, u8))],
    ) -> Result<(), Error> {
        let table = TABLE_ID_BASE + index;
        for rule in self.rules_of(index)? {
            let entry = source_of(&rule).zip(destination_of(&rule));
            if let Some((source, subnet)) = entry.filter(|entry| !overrides.contains(entry)) {
                self.remove_rule(index, override_rule(source, subnet, table))?;
            }
        }
        for &(source, subnet) in overrides {
            let rule = override_rule(source, subnet, table);
            self.add_if_missing("add a rule for", index, NewRule(rule))?;
        }
        Ok(())
    }

    fn add_source_routes(&mut self, index: u32, routes: &[(IpAddr, IpAddr)]) -> Result<(), Error> {
        let table = TABLE_ID_BASE + index;
        for &(source, gateway) in routes {
            let route = table_route(index, gateway.is_ipv6(), Some(gateway));
            let flags = NLM_F_CREATE | NLM_F_REPLACE;
            self.modify_device("add a source route through", index, NewRoute(route), flags)?;
            for rule in source_rules(source, table) {
                self.add_if_missing("add a rule for", index, NewRule(rule))?;
            }
        }
        Ok(())
    }

    /// Copies the local table's IPv4 routes into the main table, and returns the copies.
    ///
    /// The kernel keeps the two tables merged until a namespace gets its first policy rule. It then
    /// splits them before it enables rule lookup (`fib4_rule_configure`), so for a moment local
    /// addresses are reachable only through these copies. Splitting the tables in advance would
    /// slow every route lookup in containers that never get a rule.
    fn copy_local_routes(&mut self, index: u32) -> Result<Vec<RouteMessage>, Error> {
        let mut copied_routes = Vec::new();
        for mut copy in self.dump_routes_of(AddressFamily::Inet, RouteFilter::table(LOCAL_TABLE))? {
            if copy.header.kind != RouteType::Local {
                continue;
            }
            copy.header.table = RouteHeader::RT_TABLE_MAIN;
            copy.header.flags = RouteFlags::empty();
            copy.attributes.retain(|attribute| !matches!(attribute, RouteAttribute::Table(_)));
            let request = NewRoute(copy.clone());
            let flags = NLM_F_CREATE | NLM_F_EXCL;
            // Adding the copy can fail harmlessly: its device may be down, or the main table may
            // already have the route.
            if self.modify_device("copy a route for", index, request, flags).is_ok() {
                copied_routes.push(copy);
            }
        }
        Ok(copied_routes)
    }

    /// Removes the policy rules that [`Netlink::set_source_routes`] added for a device. Deleting
    /// the device would not remove them.
    pub fn remove_source_routes(&mut self, index: u32) -> Result<(), Error> {
        // `EOPNOTSUPP` means that the kernel lacks policy routing, so there are no rules to remove.
        ignore_errnos(&[Errno::OPNOTSUPP], self.remove_rules(index, |_| true))
    }

    /// Like [`Netlink::remove_source_routes`], for a device that stays: it empties its table too.
    pub fn clear_source_routes(&mut self, index: u32) -> Result<(), Error> {
        let mut sources = Vec::new();
        let list = |rules: Vec<RuleMessage>| sources.extend(rules.iter().filter_map(source_of));
        ignore_errnos(&[Errno::OPNOTSUPP], self.rules_of(index).map(list))?;
        if !sources.is_empty() {
            self.remove_source_routes(index)?;
        }
        for is_ipv6 in BTreeSet::from_iter(sources.iter().map(IpAddr::is_ipv6)) {
            self.delete_default_route(table_route(index, is_ipv6, None), index)?;
        }
        Ok(())
    }

    fn remove_rules(
        &mut self,
        index: u32,
        should_remove: impl Fn(IpAddr) -> bool,
    ) -> Result<(), Error> {
        let table = TABLE_ID_BASE + index;
        for entry in self.rules_of(index)? {
            let Some(source) = source_of(&entry).filter(|source| should_remove(*source)) else {
                continue;
            };
            let rules = match destination_of(&entry) {
                Some(subnet) => vec![override_rule(source, subnet, table)],
                None => source_rules(source, table).into(),
            };
            rules.into_iter().try_for_each(|rule| self.remove_rule(index, rule))?;
        }
        Ok(())
    }

    fn remove_rule(&mut self, index: u32, rule: RuleMessage) -> Result<(), Error> {
        self.remove_if_present("remove a rule for", index, DelRule(rule), &[Errno::NOENT])
    }

    /// The policy rules that look up a device's table.
    fn rules_of(&mut self, index: u32) -> Result<Vec<RuleMessage>, Error> {
        let table = RuleAttribute::Table(TABLE_ID_BASE + index);
        let name = format!("device {index}");
        let context = Context { operation: "list the rules for", device: &name };
        let messages = self.dump(context, &GetRule(RuleMessage::default()))?;
        let own_rule = |message| match message {
            NewRule(rule) if rule.attributes.contains(&table) => Some(rule),
            _ => None,
        };
        Ok(messages.into_iter().filter_map(own_rule).collect())
    }
}

/// The default route in a device's own table.
fn table_route(index: u32, is_ipv6: bool, gateway: Option<IpAddr>) -> RouteMessage {
    let mut route = route_message(default_prefix(is_ipv6), gateway, index);
    route.header.table = RouteHeader::RT_TABLE_UNSPEC;
    route.attributes.push(RouteAttribute::Table(TABLE_ID_BASE + index));
    route
}

fn source_of(rule: &RuleMessage) -> Option<IpAddr> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Source(source) => Some(*source),
        _ => None,
    })
}

fn destination_of(rule: &RuleMessage) -> Option<(IpAddr, u8)> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Destination(address) => Some((*address, rule.header.dst_len)),
        _ => None,
    })
}

/// A rule that looks up packets from `source` to a subnet in `table`, ahead of the
/// [`source_rules`].
fn override_rule(source: IpAddr, (address, length): (IpAddr, u8), table: u32) -> RuleMessage {
    let mut rule = rule_message(source, table, RULE_PRIORITY - 1);
    rule.header.dst_len = length;
    rule.attributes.push(RuleAttribute::Destination(address));
    rule
}

/// Builds the two policy rules for a source address: look up the main table, ignoring its default
/// route, and then `table`.
fn source_rules(source: IpAddr, table: u32) -> [RuleMessage; 2] {
    let mut main_rule = rule_message(source, RouteHeader::RT_TABLE_MAIN.into(), RULE_PRIORITY);
    main_rule.attributes.push(RuleAttribute::SuppressPrefixLen(0));
    [main_rule, rule_message(source, table, RULE_PRIORITY + 1)]
}

/// A rule that looks up packets from `source` in `table`.
fn rule_message(source: IpAddr, table: u32, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(source);
    rule.header.src_len = if source.is_ipv4() { 32 } else { 128 };
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Source(source),
        RuleAttribute::Table(table),
        RuleAttribute::Priority(priority),
    ];
    rule
}

#[cfg(test)]
mod tests {
    use std::net::{SocketAddr, UdpSocket};
    use std::thread;
    use std::time::Duration;

    use super::*;
    use crate::testing::{host_with_veth, parse_ip};

    #[test]
    fn source_routes_override_the_default_route() {
        crate::require_root!();
        let (namespace, index) = host_with_veth();
        // Add a default route through a second device, which the source routes must override.
        namespace.ip("link add c0 type veth peer name d0; link set c0 up; link set d0 up");
        namespace.ip("address add 198.51.100.1/24 dev c0");
        namespace.ip("route add default via 198.51.100.2");
        let hop = |to: &str, from: Option<&str>| {
            let route = namespace.with_netlink(|nl| nl.route(parse_ip(to), from.map(parse_ip)));
            route.unwrap().ok()?.hops[0].gateway
        };
        let apply_routes = |routes: &[(IpAddr, IpAddr)]| {
            namespace.with_netlink(|nl| nl.set_source_routes(index, routes).unwrap());
        };
        let pairs = [("192.0.2.1", "192.0.2.254"), ("2001:db8::1", "2001:db8::fe")];
        let routes = pairs.map(|(local, gateway)| (parse_ip(local), parse_ip(gateway)));
        for _ in 0..2 {
            apply_routes(&routes);
            assert_eq!(hop("203.0.113.1", Some(pairs[0].0)), Some(routes[0].1));
            assert_eq!(hop("2001:db8:9::1", Some(pairs[1].0)), Some(routes[1].1));
        }
        let default = Some(parse_ip("198.51.100.2"));
        assert_eq!(hop("203.0.113.1", None), default, "other sources use the default route");
        assert_eq!(hop("2001:db8:9::1", None), None);
        assert_eq!(hop("192.0.2.7", Some(pairs[0].0)), None, "an on-link host needs no gateway");
        let other_subnet = [(routes[0].0, (parse_ip("198.51.100.0"), 24))];
        for (overrides, expected) in [(&[][..], None), (&other_subnet, Some(routes[0].1))].repeat(2)
        {
            namespace.with_netlink(|nl| nl.set_source_route_overrides(index, overrides).unwrap());
            assert_eq!(hop("198.51.100.7", Some(pairs[0].0)), expected);
            assert_eq!(hop("198.51.100.7", None), None, "other sources stay on the link");
        }
        apply_routes(&routes[1..]);
        assert!(!namespace.ip("rule").contains("198.51.100.0"));
        assert_eq!(hop("203.0.113.1", Some(pairs[0].0)), default);
        assert_eq!(hop("2001:db8:9::1", Some(pairs[1].0)), Some(routes[1].1));
        namespace.with_netlink(|nl| nl.remove_source_routes(index).unwrap());
        assert_eq!(hop("2001:db8:9::1", Some(pairs[1].0)), None);
    }

    #[test]
    fn local_addresses_stay_reachable_while_the_first_policy_rule_is_added() {
        crate::require_root!();
        for _ in 0..8 {
            let (namespace, index) = host_with_veth();
            let local = SocketAddr::from(([192, 0, 2, 1], 9));
            let socket = namespace.run(|| UdpSocket::bind(local)).unwrap();
            let routes = [(local.ip(), [192, 0, 2, 254].into())];
            socket.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            let set_routes = |nl: &mut Netlink| nl.set_source_routes(index, &routes).unwrap();
            thread::scope(|scope| {
                let route_thread = scope.spawn(|| namespace.with_netlink(set_routes));
                while !route_thread.is_finished() {
                    socket.send_to(&[1], local).unwrap();
                    socket.recv(&mut [0]).expect("the datagram arrives");
                }
            });
            assert!(!namespace.ip("route").contains("local"));
        }
    }
}
