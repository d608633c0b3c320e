//! Source-based routing: replies leave by the device of their source address, whatever the default
//! route is.

use std::net::{IpAddr, Ipv4Addr};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteHeader};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rustix::io::Errno;

use super::address::{EVERYTHING, family, route, unless};
use super::{Error, Netlink};

/// The routing table of a device is this and its index.
pub(super) const TABLES: u32 = 0x6865_0000;
/// Ahead of the kernel's own rule for the main table, 32766 (`fib_default_rules_init`, `net/ipv4/fib_rules.c`).
const PRIORITY: u32 = 32_000;

impl Netlink {
    /// Sends what comes from an address to a gateway through a device, unless a route that is no default one leads there,
    /// for each pair of `routes`. Addresses that had such a route and are not among them lose it.
    ///
    /// # Errors
    /// As [`Netlink::add_route`].
    pub fn set_source_routes(
        &mut self,
        index: u32,
        routes: &[(IpAddr, IpAddr)],
    ) -> Result<(), Error> {
        let table = TABLES + index;
        self.forget_sources(index, |source| !routes.iter().any(|(own, _)| *own == source))?;
        for &(source, gateway) in routes {
            let everything = EVERYTHING[usize::from(gateway.is_ipv6())];
            let mut route = route((everything, 0), Some(gateway), index);
            route.header.table = RouteHeader::RT_TABLE_UNSPEC;
            route.attributes.push(RouteAttribute::Table(table));
            let request = RouteNetlinkMessage::NewRoute(route);
            let flags = NLM_F_CREATE | NLM_F_REPLACE;
            self.change_at("add a source route through", index, request, flags)?;
            let mut first = rule(source, RouteHeader::RT_TABLE_MAIN.into(), PRIORITY);
            first.attributes.push(RuleAttribute::SuppressPrefixLen(0));
            for rule in [first, rule(source, table, PRIORITY + 1)] {
                let request = RouteNetlinkMessage::NewRule(rule);
                let flags = NLM_F_CREATE | NLM_F_EXCL;
                let added = self.change_at("add a rule for", index, request, flags);
                unless(Errno::EXIST, added)?;
            }
        }
        Ok(())
    }

    /// Makes the kernel split the namespace's local and main IPv4 tables, which it does for the
    /// first rule. During the split, packets to local addresses are dropped (`fib4_rule_configure`
    /// calls `fib_unmerge` before it sets `fib_has_custom_rules`), so this has to precede traffic.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn enable_source_routes(&mut self, index: u32) -> Result<(), Error> {
        let unused = || rule(Ipv4Addr::BROADCAST.into(), TABLES + index, PRIORITY + 1);
        let request = RouteNetlinkMessage::NewRule(unused());
        let added = self.change_at("add a rule for", index, request, NLM_F_CREATE);
        let request = RouteNetlinkMessage::DelRule(unused());
        let removed = added.and_then(|()| self.change_at("remove a rule for", index, request, 0));
        // A kernel without rules has nothing to split.
        unless(Errno::OPNOTSUPP, removed)
    }

    /// Removes the rules that [`Netlink::set_source_routes`] made for a device: they would stay without it.
    ///
    /// # Errors
    /// As [`Netlink::links`].
    pub fn remove_source_routes(&mut self, index: u32) -> Result<(), Error> {
        // A kernel without rules has none to remove.
        unless(Errno::OPNOTSUPP, self.forget_sources(index, |_| true))
    }

    /// Removes the rules of a device for these sources.
    fn forget_sources(&mut self, index: u32, is_old: impl Fn(IpAddr) -> bool) -> Result<(), Error> {
        let table = TABLES + index;
        let request = RouteNetlinkMessage::GetRule(RuleMessage::default());
        let name = format!("device {index}");
        let subject = super::Subject { operation: "list the rules for", device: &name };
        for found in self.dump(subject, &request)? {
            let RouteNetlinkMessage::NewRule(found) = found else { continue };
            if !found.attributes.contains(&RuleAttribute::Table(table)) {
                continue;
            }
            let source = found.attributes.iter().find_map(|attribute| match attribute {
                RuleAttribute::Source(source) => Some(*source),
                _ => None,
            });
            let Some(source) = source.filter(|source| is_old(*source)) else { continue };
            let mut first = rule(source, RouteHeader::RT_TABLE_MAIN.into(), PRIORITY);
            first.attributes.push(RuleAttribute::SuppressPrefixLen(0));
            for rule in [first, rule(source, table, PRIORITY + 1)] {
                let request = RouteNetlinkMessage::DelRule(rule);
                unless(Errno::NOENT, self.change_at("remove a rule for", index, request, 0))?;
            }
        }
        Ok(())
    }
}

/// What comes from this address is looked up in this table.
fn rule(source: IpAddr, table: u32, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = family(source);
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
    use super::super::route::tests::{host, ip};
    use super::*;

    #[test]
    fn answers_leave_by_the_device_that_was_asked() {
        let (guard, index) = host();
        let parse = |text: &str| -> IpAddr { text.parse().unwrap() };
        // A default route that leads elsewhere, and a neighbour behind a route of its own.
        ip(&guard, "link add c0 type veth peer name d0");
        ip(&guard, "link set c0 up");
        ip(&guard, "link set d0 up");
        ip(&guard, "address add 198.51.100.1/24 dev c0");
        ip(&guard, "route add default via 198.51.100.2");
        let hop = |to: &str, from: Option<&str>| {
            let ask = || Netlink::open().unwrap().route(parse(to), from.map(parse)).unwrap();
            let route = guard.netns.run(ask).unwrap().ok()?;
            route.hops[0].gateway
        };
        let set = |routes: &[(IpAddr, IpAddr)]| {
            let set = || Netlink::open().unwrap().set_source_routes(index, routes).unwrap();
            guard.netns.run(set).unwrap();
        };
        let both = [("192.0.2.1", "192.0.2.254"), ("2001:db8::1", "2001:db8::fe")];
        let routes = both.map(|(own, gateway)| (parse(own), parse(gateway)));
        let rules = || {
            let request = RouteNetlinkMessage::GetRule(RuleMessage::default());
            let subject = super::super::Subject { operation: "list the rules for", device: "all" };
            guard.netns.run(|| Netlink::open().unwrap().dump(subject, &request).unwrap()).unwrap()
        };
        let before = rules();
        guard.netns.run(|| Netlink::open().unwrap().enable_source_routes(index).unwrap()).unwrap();
        assert_eq!(rules(), before, "no rule is left behind");
        for _ in 0..2 {
            set(&routes);
            assert_eq!(hop("203.0.113.1", Some(both[0].0)), Some(routes[0].1));
            assert_eq!(hop("2001:db8:9::1", Some(both[1].0)), Some(routes[1].1));
        }
        assert_eq!(hop("203.0.113.1", None), Some(parse("198.51.100.2")), "others go their way");
        assert_eq!(hop("2001:db8:9::1", None), None);
        assert_eq!(hop("192.0.2.7", Some(both[0].0)), None, "neighbours are neighbours");
        set(&routes[1..]);
        assert_eq!(hop("203.0.113.1", Some(both[0].0)), Some(parse("198.51.100.2")));
        assert_eq!(hop("2001:db8:9::1", Some(both[1].0)), Some(routes[1].1));
        let remove = || Netlink::open().unwrap().remove_source_routes(index).unwrap();
        guard.netns.run(remove).unwrap();
        assert_eq!(hop("2001:db8:9::1", Some(both[1].0)), None);
    }
}
