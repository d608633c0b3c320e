//! Policy routing by packet mark: IPv4 subnets that only marked packets are routed to, so that the
//! main table keeps its own routes to those addresses.

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::RouteNetlinkMessage::{DelRoute, DelRule, GetRule, NewRoute, NewRule};
use netlink_packet_route::route::{RouteAttribute, RouteHeader, RouteMessage, RouteProtocol};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleMessage};
use rustix::io::Errno;

use super::address::{Prefix, route_message};
use super::host_route::to_host_route;
use super::route_dump::RouteFilter;
use super::source::TABLE_ID_BASE;
use super::{Context, Error, Netlink, ignore_errnos};

/// The table of the marked routes. It is no device's source routing table, because no device has
/// the index 0.
pub(super) const MARK_TABLE: u32 = TABLE_ID_BASE;
const RT_TABLE_DEFAULT: u32 = 253;
const CONTEXT: Context<'static> =
    Context { operation: "change the policy rules of", device: "this host" };

impl Netlink {
    /// Routes marked packets for an IPv4 subnet to a device. The route is in the table `default`
    /// too, because the kernel needs some route before a local packet can be marked, and for loose
    /// reverse-path filtering.
    pub fn add_marked_route(&mut self, subnet: Prefix, index: u32) -> Result<(), Error> {
        route_messages(subnet, index).into_iter().try_for_each(|route| {
            let flags = NLM_F_CREATE | NLM_F_REPLACE;
            self.modify_device("add a route through", index, NewRoute(route), flags)
        })
    }

    /// Removes the routes of [`Netlink::add_marked_route`], if they exist.
    pub fn remove_marked_route(&mut self, subnet: Prefix, index: u32) -> Result<(), Error> {
        route_messages(subnet, index).into_iter().try_for_each(|route| {
            self.remove_if_present("remove a route through", index, DelRoute(route), &[Errno::SRCH])
        })
    }

    /// The subnets that have a marked route, each with the index of its device.
    pub fn marked_routes(&mut self) -> Result<Vec<(Prefix, u32)>, Error> {
        let routes = self.dump_routes_of(AddressFamily::Inet, RouteFilter::table(MARK_TABLE))?;
        let routes = routes.iter().filter_map(to_host_route);
        Ok(routes.filter_map(|(route, _)| Some((route.prefix, route.device?))).collect())
    }

    /// Adds, moves or removes the rule that selects the marked routes for packets with the bits
    /// `mark`. It exists while there are such routes, and precedes other programs' rules, which may
    /// select a default route, as those of a VPN do.
    pub fn update_mark_rule(&mut self, mark: u32) -> Result<(), Error> {
        let has_routes = !self.marked_routes()?.is_empty();
        let mut request = RuleMessage::default();
        request.header.family = AddressFamily::Inet;
        let (own, foreign): (Vec<_>, Vec<_>) = self
            .dump(CONTEXT, &GetRule(request))?
            .into_iter()
            .filter_map(|message| match message {
                NewRule(rule) => Some(rule),
                _ => None,
            })
            .partition(|rule| rule.attributes.contains(&RuleAttribute::Table(MARK_TABLE)));
        let own: Vec<_> = own.iter().filter_map(priority).collect();
        let first_foreign = foreign.iter().filter_map(priority).min().unwrap_or(u32::MAX);
        let highest = first_foreign.saturating_sub(1).max(1);
        let desired = own.iter().copied().chain([highest]).min().filter(|_| has_routes);
        if let Some(priority) = desired.filter(|priority| !own.contains(priority)) {
            self.modify(CONTEXT, NewRule(mark_rule(mark, priority)), NLM_F_CREATE)?;
        }
        for old in own.into_iter().filter(|old| Some(*old) != desired) {
            let result = self.modify(CONTEXT, DelRule(mark_rule(mark, old)), 0);
            ignore_errnos(&[Errno::NOENT], result)?;
        }
        Ok(())
    }
}

fn route_messages(subnet: Prefix, index: u32) -> [RouteMessage; 2] {
    [MARK_TABLE, RT_TABLE_DEFAULT].map(|table| {
        let mut route = route_message(subnet, None, index);
        route.header.table = RouteHeader::RT_TABLE_UNSPEC;
        route.attributes.push(RouteAttribute::Table(table));
        route
    })
}

fn mark_rule(mark: u32, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = AddressFamily::Inet;
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::FwMark(mark),
        RuleAttribute::FwMask(mark),
        RuleAttribute::Table(MARK_TABLE),
        RuleAttribute::Priority(priority),
        // systemd-networkd removes other programs' rules unless they have this protocol.
        RuleAttribute::Protocol(RouteProtocol::Kernel),
    ];
    rule
}

/// A rule's priority; `None` for 0, which the rule of the local table has.
fn priority(rule: &RuleMessage) -> Option<u32> {
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Priority(priority) => Some(*priority).filter(|priority| *priority > 0),
        _ => None,
    })
}
