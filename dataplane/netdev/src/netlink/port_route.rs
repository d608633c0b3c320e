//! Policy routing by UDP ports: a table that only some of the host's datagrams use.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, DelRule, GetRule, NewRoute, NewRule};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage, RulePortRange};
use netlink_packet_route::{AddressFamily, IpProtocol};
use rustix::io::Errno;

use super::address::{Prefix, address_family, route_message};
use super::host_route::to_host_route;
use super::route_dump::RouteFilter;
use super::source::{RULE_PRIORITY, TABLE_ID_BASE};
use super::{Context, Error, Netlink, ignore_errnos};

const CONTEXT: Context<'static> =
    Context { operation: "change the policy routes of", device: "this host" };

/// The datagrams from some source ports to one destination port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UdpPorts {
    /// The source ports.
    pub source: RangeInclusive<u16>,
    /// The destination port.
    pub destination: u16,
}

/// A unicast route through one device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceRoute {
    /// The destination.
    pub prefix: Prefix,
    /// The next hop, unless the destination is on the link.
    pub gateway: Option<IpAddr>,
    /// The index of the device.
    pub device: u32,
}

impl Netlink {
    /// Makes the datagrams of `ports` try `routes` before the main table. An IP version without
    /// routes has no rule either. `owner` tells the tables of several instances apart.
    pub fn set_port_routes(
        &mut self,
        owner: u32,
        ports: &[UdpPorts],
        routes: &BTreeSet<DeviceRoute>,
    ) -> Result<(), Error> {
        let table = TABLE_ID_BASE - owner;
        let present = self.dump_routes(RouteFilter::table(table))?;
        let present = BTreeSet::from_iter(present.iter().filter_map(DeviceRoute::parse));
        for route in present.difference(routes) {
            let result = self.modify(CONTEXT, DelRoute(route.to_message(table)), 0);
            ignore_errnos(&[Errno::SRCH], result)?;
        }
        for route in routes.difference(&present) {
            self.modify(CONTEXT, NewRoute(route.to_message(table)), NLM_F_CREATE | NLM_F_REPLACE)?;
        }
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            let has_routes = routes.iter().any(|route| address_family(route.prefix.0) == family);
            let rules = ports.iter().filter(|_| has_routes).map(|it| it.to_rule(family, table));
            self.set_rules(family, table, &Vec::from_iter(rules))?;
        }
        Ok(())
    }

    fn set_rules(
        &mut self,
        family: AddressFamily,
        table: u32,
        desired: &[RuleMessage],
    ) -> Result<(), Error> {
        let mut request = RuleMessage::default();
        request.header.family = family;
        let rules = match self.dump(CONTEXT, &GetRule(request)) {
            // The kernel lacks policy routing, or this IP version.
            Err(_) if desired.is_empty() => Vec::new(),
            result => result?,
        };
        let present = Vec::from_iter(rules.into_iter().filter_map(|message| match message {
            NewRule(rule) if rule.attributes.contains(&RuleAttribute::Table(table)) => Some(rule),
            _ => None,
        }));
        // The kernel lists further attributes.
        let is_listing_of = |listed: &RuleMessage, rule: &RuleMessage| {
            rule.attributes.iter().all(|attribute| listed.attributes.contains(attribute))
        };
        for rule in desired.iter().filter(|rule| !present.iter().any(|it| is_listing_of(it, rule)))
        {
            self.modify(CONTEXT, NewRule(rule.clone()), NLM_F_CREATE)?;
        }
        for listed in
            present.iter().filter(|it| !desired.iter().any(|rule| is_listing_of(it, rule)))
        {
            ignore_errnos(&[Errno::NOENT], self.modify(CONTEXT, DelRule(listed.clone()), 0))?;
        }
        Ok(())
    }
}

impl UdpPorts {
    fn to_rule(&self, family: AddressFamily, table: u32) -> RuleMessage {
        let mut rule = RuleMessage::default();
        rule.header.family = family;
        rule.header.action = RuleAction::ToTable;
        let source = RulePortRange::new(*self.source.start(), *self.source.end());
        rule.attributes = vec![
            // Forwarded packets have another input device.
            RuleAttribute::IifName("lo".to_owned()),
            RuleAttribute::IpProtocol(IpProtocol::Udp),
            RuleAttribute::SourcePortRange(source),
            RuleAttribute::DestinationPortRange(RulePortRange::new(
                self.destination,
                self.destination,
            )),
            RuleAttribute::Table(table),
            RuleAttribute::Priority(RULE_PRIORITY),
            // systemd-networkd removes other programs' rules unless they have this protocol.
            RuleAttribute::Protocol(RouteProtocol::Kernel),
        ];
        rule
    }
}

impl DeviceRoute {
    /// The routes of the main table that have one device, by ascending metric for each prefix.
    pub fn of_main_table(netlink: &mut Netlink) -> Result<Vec<Self>, Error> {
        let routes = netlink.main_routes()?.into_iter();
        Ok(routes
            .filter_map(|(route, gateway)| {
                Some(Self { prefix: route.prefix, gateway, device: route.device? })
            })
            .collect())
    }

    fn parse(message: &RouteMessage) -> Option<Self> {
        let (route, gateway) = to_host_route(message)?;
        Some(Self { prefix: route.prefix, gateway, device: route.device? })
    }

    fn to_message(self, table: u32) -> RouteMessage {
        let mut route = route_message(self.prefix, self.gateway, self.device);
        route.header.table = RouteHeader::RT_TABLE_UNSPEC;
        route.header.protocol = RouteProtocol::Kernel;
        if self.gateway.is_some() {
            route.header.flags = RouteFlags::OnLink;
        }
        route.attributes.push(RouteAttribute::Table(table));
        route
    }
}
