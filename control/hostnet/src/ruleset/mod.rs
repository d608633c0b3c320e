//! heddle's two nftables tables, as pure functions of the [`HostSetup`].
//! `docs/reference/egress-nat.md` explains them to administrators.

mod floating;
mod guard;
mod marks;
mod published;
mod sites;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;

use config::{GatewayMode, nft_identifier};
use dataplane::wire::protocol::{ICMP, ICMPV6, TCP, UDP};
use ipnet::IpNet;
use netdev::netlink::address::Prefix;
use netdev::netlink::nftables::{
    Action, Chain, ChainKind, Hook, Key, Mark, Match, Rule, Set, Table, state, status,
};

use crate::{Forward, HostSetup, NetworkDevice};
pub(crate) use guard::{guard_name, guard_table};
pub(crate) use marks::ROUTE_MARK;
use published::PublishedRules;
pub(crate) use sites::{exits, listed_networks};

/// The DNAT chains run just before `NF_IP_PRI_NAT_DST`, so they precede Docker's rules for a port
/// that its swarm also publishes.
const DNAT_PRIO: i32 = -101;
/// `NF_IP_PRI_FILTER`.
const FILTER_PRIO: i32 = 0;
/// The SNAT chain runs after `NF_IP_PRI_NAT_SRC`, so an administrator's SNAT wins: the first chain
/// to translate a connection decides.
const SNAT_PRIO: i32 = 110;

/// The name of the nftables set that holds the per-network devices through which the host reaches
/// endpoints.
const DEVICE_SET: &str = "setup";

const LOOPBACK_V4: Prefix = (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);
const LOOPBACK_V6: Prefix = (IpAddr::V6(Ipv6Addr::LOCALHOST), 128);
const LINK_LOCAL: Prefix = (IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

const ESTABLISHED: Match = Match::State(state::ESTABLISHED | state::RELATED);

/// The source ports of heddle's health checks. Replies to these ports at a gateway address go to
/// heddle, not to the host.
const PROBE_PORTS: RangeInclusive<u16> = 61_440..=u16::MAX;
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
const FIRST_USER_PORT: u16 = 1024;
/// The smallest range of unprivileged ports that masquerading uses; a smaller one would be
/// exhausted too easily.
const MIN_SNAT_RANGE_LEN: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TableWithSets {
    pub table: Table,
    pub sets: Vec<(String, Set)>,
}

struct Sets(Vec<(String, Set)>);

impl Sets {
    fn add(&mut self, purpose: &str, set: Set) -> String {
        let name = format!("{purpose}-{}", self.0.len());
        self.0.push((name.clone(), set));
        name
    }

    /// Adds a set with the host ports of `forwards`, and returns a match on that set; `None` if
    /// there are no ports.
    fn add_ports<'f>(
        &mut self,
        purpose: &str,
        forwards: impl Iterator<Item = &'f Forward>,
    ) -> Option<Match> {
        let ports = forwards.map(|forward| forward.publication.ports.clone());
        self.add_port_ranges(purpose, ports.collect())
    }

    fn add_port_ranges(&mut self, purpose: &str, ports: Vec<RangeInclusive<u16>>) -> Option<Match> {
        (!ports.is_empty()).then(|| Match::DestinationPortIn(self.add(purpose, Set::Ports(ports))))
    }

    /// Adds a set with the IPv4 or IPv6 subnets of the devices for which `filter` returns true.
    fn add_subnets(
        &mut self,
        purpose: &str,
        setup: &HostSetup,
        is_v4: bool,
        filter: impl Fn(&NetworkDevice) -> bool,
    ) -> Option<String> {
        let devices = setup.on_link().filter(|device| filter(device));
        let subnets: Vec<_> =
            devices.flat_map(|device| device.subnets(is_v4)).map(to_prefix).collect();
        (!subnets.is_empty()).then(|| self.add(purpose, Set::Prefixes(is_v4, subnets)))
    }

    /// Adds one set per IP version with the subnets that need SNAT, omitting empty sets. Returns
    /// `(is_v4, set name)` pairs.
    fn add_snat_subnets(&mut self, setup: &HostSetup) -> Vec<(bool, String)> {
        let add_snat_set = |is_v4| {
            let has_snat = |device: &NetworkDevice| device.network.translates(is_v4);
            self.add_subnets("masqueraded", setup, is_v4, has_snat).map(|set| (is_v4, set))
        };
        [true, false].into_iter().filter_map(add_snat_set).collect()
    }
}

pub(crate) fn nat_table(setup: &HostSetup) -> TableWithSets {
    let mut sets = Sets(vec![(DEVICE_SET.to_owned(), Set::Devices(device_names(setup, |_| true)))]);
    let PublishedRules { mut prerouting, output, mut input, mut postrouting, .. } =
        PublishedRules::of(setup, &mut sets);
    prerouting.extend(marks::gateway_dnat(setup));
    let snat_sets = sets.add_snat_subnets(setup);
    // Accept connections from external hosts into a network early, since no later rule translates
    // them.
    let to_network = Rule::new([], Action::Accept).if_in(Key::Output, DEVICE_SET);
    let accept_inbound = unless_from_this_host(setup, to_network);
    // Put the rules for the most frequent connections first.
    postrouting.splice(..0, [accept_inbound].into_iter().chain(egress_rules(setup, &snat_sets)));
    postrouting.splice(..0, sites::snat_exemptions(setup));
    postrouting.splice(..0, marks::client_snat(setup, &mut sets));
    postrouting.splice(..0, published::identified_client_rules(setup));
    postrouting.extend(shared_link_snat(setup));
    postrouting.extend(unfiltered_snat(setup));
    // Drop endpoints' packets to or from 127.0.0.0/8: with `route_localnet` they would reach the
    // host's loopback servers.
    let loopback = [Match::Destination(LOOPBACK_V4), Match::Source(LOOPBACK_V4)];
    let loopback = loopback.map(|condition| {
        Rule::new([condition], Action::Drop).if_in(Key::Input, DEVICE_SET).unless(ESTABLISHED)
    });
    input.splice(..0, loopback.into_iter().filter(|_| setup.on_link().next().is_some()));
    let new_chain = |name, kind, hook, priority, rules| Chain { name, kind, hook, priority, rules };
    let mut chains = vec![
        new_chain("postrouting", ChainKind::Nat, Hook::Postrouting, SNAT_PRIO, postrouting),
        new_chain("prerouting", ChainKind::Nat, Hook::Prerouting, DNAT_PRIO, prerouting),
        new_chain("output", ChainKind::Nat, Hook::Output, DNAT_PRIO, output),
        new_chain("input", ChainKind::Filter, Hook::Input, FILTER_PRIO, input),
    ];
    chains.extend(marks::chains(setup, &mut sets));
    chains.push(floating::chain(setup));
    chains.retain(|chain| !chain.rules.is_empty());
    let table = Table { name: nft_identifier(&setup.device), port_sets: Vec::new(), chains };
    TableWithSets { table, sets: sets.0 }
}

impl TableWithSets {
    /// Prepends the rules that filter traffic into the networks to this table's forward chain. They
    /// share that chain with the guard table's rules, because each additional base chain slows a
    /// short connection by about 1 %.
    pub(crate) fn add_network_filter(&mut self, setup: &HostSetup) {
        let mut sets = Sets(std::mem::take(&mut self.sets));
        if !sets.0.iter().any(|(name, _)| name == DEVICE_SET) {
            sets.0.push((DEVICE_SET.to_owned(), Set::Devices(device_names(setup, |_| true))));
        }
        let mut rules = forward_rules(setup, &mut sets);
        let chains = &mut self.table.chains;
        for chain in chains.extract_if(.., |chain| chain.hook == Hook::Forward) {
            rules.extend(chain.rules);
        }
        let kind = ChainKind::Filter;
        let hook = Hook::Forward;
        chains.insert(0, Chain { name: "forward", kind, hook, priority: FILTER_PRIO, rules });
        self.sets = sets.0;
    }
}

/// The forward chain's rules: only replies and DNATed connections may enter a network, unless its
/// gateway mode allows more. Everything that they accept would also pass the guard table, which
/// restricts forwarding.
fn forward_rules(setup: &HostSetup, sets: &mut Sets) -> Vec<Rule> {
    let (input, output) = shared_link_matches(setup);
    let accept = || Rule::new([], Action::Accept);
    let drop = || Rule::new([], Action::Drop);
    // Accept hairpin traffic, whose input and output device are the same: routes via an endpoint,
    // and bridged frames with `br_netfilter`.
    let hairpin_set = device_names(setup, |device| device.is_bridge || !device.is_isolated);
    let hairpin_set = sets.add("within", Set::DevicePairs(hairpin_set));
    let internal_set =
        sets.add("internal", Set::Devices(device_names(setup, |device| device.is_internal)));
    let mut rules = Vec::from_iter(marks::drop_misrouted(setup, sets));
    rules.extend([
        Rule::new([ESTABLISHED], Action::Accept),
        accept().if_in(Key::InputAndOutput, &hairpin_set),
        drop().if_in(Key::Input, &internal_set),
    ]);
    let internal_subnets = setup.subnets.iter().filter(|subnet| subnet.is_internal);
    let drop_subnet = |subnet| Rule::new([input(), Match::Source(to_prefix(subnet))], Action::Drop);
    rules.extend(internal_subnets.map(|subnet| drop_subnet(subnet.prefix)));
    let internal_ports = setup.closed_ports.iter().filter(|port| port.is_internal);
    rules.extend(
        internal_ports.map(|it| Rule::new([Match::Input(it.device.clone())], Action::Drop)),
    );
    // Accept DNATed connections in a rule of their own. As an exception in the drop rules,
    // `ct status` would keep those rules from matching invalid or untracked packets.
    rules.push(Rule::new([Match::Status(status::DNAT)], Action::Accept));
    // Drop invalid packets: NAT does not apply to them, so they would leave with a private source
    // address.
    let invalid_state = || Match::State(state::INVALID);
    rules.push(Rule::new([input(), invalid_state()], Action::Drop));
    let drop_invalid = |(is_v4, set): &(bool, String)| {
        Rule::new([invalid_state()], Action::Drop).if_in(Key::Source(*is_v4), set)
    };
    rules.extend(sets.add_snat_subnets(setup).iter().map(drop_invalid));
    rules.extend(sites::forward_rules(setup));
    for (is_v4, icmp) in [(true, ICMP), (false, ICMPV6)] {
        let open_modes = [
            (GatewayMode::NatUnprotected, None),
            (GatewayMode::Unfiltered, None),
            (GatewayMode::Routed, Some(Match::Protocol(icmp))),
        ];
        for (mode, condition) in open_modes {
            let open_set =
                sets.add_subnets("open", setup, is_v4, |device| device.network.mode(is_v4) == mode);
            rules.extend(open_set.map(|set| {
                let rule = Rule::new(condition, Action::Accept).if_in(Key::Output, DEVICE_SET);
                rule.if_in(Key::Destination(is_v4), &set)
            }));
        }
    }
    rules.extend(setup.forwards.iter().flat_map(|forward| direct_access_rules(setup, forward)));
    for device in setup.on_link().filter(|device| !device.is_internal) {
        let Some((value, mask)) = device.network.accept_mark else { continue };
        rules.push(Rule::new([Match::Output(device.name.clone())], Action::Accept).if_mark_is(
            Mark::Packet,
            value,
            mask,
        ));
    }
    // Other destinations pass, since the host's default route may lead through a firewall guest.
    for port in &setup.closed_ports {
        rules.extend(port.subnets.iter().map(|subnet| {
            let to = [Match::Output(port.device.clone()), Match::Destination(to_prefix(*subnet))];
            Rule::new(to, Action::Drop)
        }));
    }
    rules.extend([drop().if_in(Key::Output, DEVICE_SET), Rule::new([output()], Action::Drop)]);
    rules
}

/// Accepts connections to a published port's targets at their own addresses: in a routed network,
/// and with direct routing.
fn direct_access_rules(setup: &HostSetup, forward: &Forward) -> Vec<Rule> {
    let publication = &forward.publication;
    let port_span = publication.ports.end() - publication.ports.start();
    let accept = |to: SocketAddr, input: Option<&str>| {
        let conditions = [
            Match::Destination(to_prefix(to.ip().into())),
            Match::Protocol(publication.protocol),
            Match::DestinationPorts(to.port()..=to.port().saturating_add(port_span)),
        ];
        let input = input.map(|device| Match::Input(device.to_owned()));
        Rule::new(conditions.into_iter().chain(input), Action::Accept)
            .if_in(Key::Output, DEVICE_SET)
    };
    let mut rules: Vec<_> = forward.routed.iter().map(|to| accept(*to, None)).collect();
    if publication.address.is_some_and(|address| address.is_loopback()) {
        return rules;
    }
    for to in forward.dnat_sockets() {
        let Some(device) = setup.device_of(to.ip()) else { continue };
        rules.extend(device.network.direct_inputs().map(|input| accept(to, input)));
    }
    rules
}

/// The SNAT rules for packets that the host sends to heddle's shared link, and the rules that keep
/// the host's own connections off the source ports of heddle's health checks.
fn shared_link_snat(setup: &HostSetup) -> Vec<Rule> {
    let (input, output) = shared_link_matches(setup);
    let mut rules = Vec::new();
    for transit in &setup.transits {
        let is_v4 = transit.heddle.is_ipv4();
        let host = transit.host.addr();
        let snat_to_host = |client: Option<Match>| {
            let conditions = [output(), Match::IsIpv4(is_v4)].into_iter().chain(client);
            Rule::new(conditions, Action::Snat(transit.client))
        };
        // SNAT local clients of published ports (endpoints, the proxy, programs that connect to
        // 127.0.0.1). Otherwise a backend would reply directly to a client in its own subnet.
        let bridged_subnets =
            setup.bridged.iter().filter(|subnet| subnet.prefix.addr().is_ipv4() == is_v4);
        let client_matches = [input(), Match::Source(to_prefix(host.into()))].into_iter();
        let clients =
            client_matches.chain(bridged_subnets.map(|subnet| Match::Input(subnet.bridge.clone())));
        rules.extend(
            clients.chain(is_v4.then_some(Match::Source(LOOPBACK_V4))).map(Some).map(snat_to_host),
        );
        rules.push(snat_to_host(None).if_in(Key::Input, DEVICE_SET));
    }
    for protocol in [TCP, UDP] {
        let remap_source_port = |to: Option<Match>| {
            let conditions =
                [Match::Protocol(protocol), Match::SourcePorts(PROBE_PORTS), Match::FromLocal];
            Rule::new(conditions.into_iter().chain(to), Action::SourcePorts(EPHEMERAL_PORTS))
        };
        rules.extend([
            remap_source_port(Some(output())),
            remap_source_port(None).if_in(Key::Output, DEVICE_SET),
        ]);
    }
    rules
}

/// SNAT of connections to external hosts. `snat_sets` has the set of each IP version's subnets with
/// SNAT.
fn egress_rules(setup: &HostSetup, snat_sets: &[(bool, String)]) -> Vec<Rule> {
    let (input, output) = shared_link_matches(setup);
    let mut rules = Vec::new();
    for (device, is_v4) in setup.on_link().flat_map(|device| [(device, true), (device, false)]) {
        let Some(to) =
            device.network.snat_address(is_v4).filter(|_| device.network.translates(is_v4))
        else {
            continue;
        };
        let snat = |subnet| {
            Rule::new([Match::Source(to_prefix(subnet))], Action::Snat(to))
                .if_in(Key::Input, DEVICE_SET)
        };
        rules.extend(device.subnets(is_v4).map(snat));
    }
    let mut masquerade = |conditions: &[Match], ports: Option<RangeInclusive<u16>>| {
        let masq_rule = |extra: Option<Match>| {
            Rule::new(conditions.iter().cloned().chain(extra), Action::Masquerade(ports.clone()))
        };
        let for_subnets = |(is_v4, set): &(bool, String)| {
            masq_rule(None).if_in(Key::Input, DEVICE_SET).if_in(Key::Source(*is_v4), set)
        };
        rules.extend(snat_sets.iter().map(for_subnets).chain([masq_rule(Some(input()))]));
        rules.extend(sites::exits(setup).map(|link| {
            masq_rule(Some(Match::Input(link.device.clone()))).unless(Match::IsIpv4(!link.is_v4))
        }));
    };
    for protocol in [TCP, UDP] {
        let xdp_ports = setup.bypassed.iter().filter(|(number, _)| *number == protocol);
        let ranges = snat_port_ranges(xdp_ports.map(|(_, ports)| ports.clone()).collect());
        for ports in &ranges {
            let conditions = [Match::Protocol(protocol), Match::SourcePorts(ports.clone())];
            masquerade(&conditions, Some(ports.clone()));
        }
        if let Some(ports) = ranges.into_iter().max_by_key(ExactSizeIterator::len) {
            masquerade(&[Match::Protocol(protocol)], Some(ports));
        }
    }
    masquerade(&[], None);
    rules.into_iter().map(|rule| rule.unless_in(Key::Output, DEVICE_SET).unless(output())).collect()
}

/// An unfiltered network with NAT masquerades to other networks too, as CNI's `ipMasq` does. They
/// may have no route back.
fn unfiltered_snat(setup: &HostSetup) -> Vec<Rule> {
    let mut rules = Vec::new();
    for (device, is_v4) in setup.on_link().flat_map(|device| [(device, true), (device, false)]) {
        if device.network.mode(is_v4) != GatewayMode::Unfiltered
            || !device.network.translates(is_v4)
        {
            continue;
        }
        for subnet in device.subnets(is_v4) {
            let conditions = [Match::Input(device.name.clone()), Match::Source(to_prefix(subnet))];
            let rule = Rule::new(conditions, Action::Masquerade(None));
            rules.push(rule.unless(Match::Output(device.name.clone())));
        }
    }
    rules
}

/// Restricts a rule to packets that come neither from an endpoint nor from a local program.
fn unless_from_this_host(setup: &HostSetup, rule: Rule) -> Rule {
    rule.unless_in(Key::Input, DEVICE_SET)
        .unless(Match::Input(setup.device.clone()))
        .unless(Match::FromLocal)
}

fn device_names(setup: &HostSetup, filter: impl Fn(&NetworkDevice) -> bool) -> Vec<String> {
    setup.on_link().filter(|device| filter(device)).map(|device| device.name.clone()).collect()
}

/// The port ranges that masquerading may use: the gaps between the `bypassed` ports, which XDP
/// redirects. Empty if there are no such ports. NAT takes one range and no exceptions, so a
/// connection is masqueraded within the range of its source port.
fn snat_port_ranges(mut bypassed: Vec<RangeInclusive<u16>>) -> Vec<RangeInclusive<u16>> {
    bypassed.sort_by_key(|ports| *ports.start());
    let mut gap_start = bypassed.first().map(|_| 1_u16);
    let mut gaps = Vec::new();
    for ports in &bypassed {
        gaps.extend(gap_start.map(|first| first..=ports.start().saturating_sub(1)));
        gap_start =
            gap_start.zip(ports.end().checked_add(1)).map(|(cursor, after)| cursor.max(after));
    }
    gaps.extend(gap_start.map(|first| first..=u16::MAX));
    // Split each gap at port 1024, so that SNAT never maps an unprivileged source port to a
    // privileged one.
    let split_gap = |gap: RangeInclusive<u16>| {
        let (first, last) = gap.into_inner();
        let system_ports = first..=last.min(FIRST_USER_PORT - 1);
        let user_ports = first.max(FIRST_USER_PORT)..=last;
        [
            (!system_ports.is_empty()).then_some(system_ports),
            (user_ports.len() >= MIN_SNAT_RANGE_LEN).then_some(user_ports),
        ]
    };
    gaps.into_iter().flat_map(split_gap).flatten().collect()
}

/// Returns two functions that build matches on the shared link: one for the input device, one for
/// the output device.
fn shared_link_matches(setup: &HostSetup) -> (impl Fn() -> Match, impl Fn() -> Match) {
    (|| Match::Input(setup.device.clone()), || Match::Output(setup.device.clone()))
}

pub(crate) fn to_prefix(net: IpNet) -> Prefix {
    (net.addr(), net.prefix_len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn masquerade_port_ranges_exclude_xdp_ports() {
        assert_eq!(snat_port_ranges(vec![]), []);
        let ranges = snat_port_ranges(vec![PROBE_PORTS, 8080..=8080, 80..=80, 8100..=8101]);
        assert_eq!(ranges, [1..=79, 81..=1023, 1024..=8079, 8102..=61_439]);
    }

    proptest! {
        #[test]
        fn no_masquerade_range_contains_a_port_redirected_by_xdp(ports in prop::collection::vec((1_u16.., 0..3000_u16), 1..9)) {
            let bypassed: Vec<_> = ports.iter().map(|&(first, extra)| first..=first.saturating_add(extra)).collect();
            for range in snat_port_ranges(bypassed.clone()) {
                prop_assert_eq!(*range.start() < FIRST_USER_PORT, *range.end() < FIRST_USER_PORT);
                let is_disjoint = |ports: &RangeInclusive<u16>| ports.end() < range.start() || range.end() < ports.start();
                prop_assert!(bypassed.iter().all(is_disjoint), "{range:?}");
            }
        }
    }
}
