//! heddle's two nftables tables, as pure functions of the [`Setup`]. `docs/egress-nat.md` explains
//! them to administrators.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use config::nft_identifier;
use dataplane::device::netlink::address::Prefix;
use dataplane::device::netlink::nftables::{
    Action, Chain, ChainKind, Hook, Match, Rule, Table, state, status,
};
use dataplane::wire::protocol::{TCP, UDP};
use ipnet::IpNet;

use crate::{Publication, Setup};

/// Before `NF_IP_PRI_NAT_DST`, and so before Docker's rules for a port that its swarm publishes too.
const DNAT: i32 = -101;
/// `NF_IP_PRI_FILTER` and `NF_IP_PRI_NAT_SRC`.
const FILTER: i32 = 0;
const SNAT: i32 = 100;

const LOOPBACK_V4: Prefix = (IpAddr::V4(Ipv4Addr::new(127, 0, 0, 0)), 8);
const LOOPBACK_V6: Prefix = (IpAddr::V6(Ipv6Addr::LOCALHOST), 128);
const LINK_LOCAL: Prefix = (IpAddr::V6(Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 0)), 10);

const KNOWN: Match = Match::State(state::ESTABLISHED | state::RELATED);

/// At a gateway's address, replies to these ports go to heddle's health checks.
const PROBE_PORTS: RangeInclusive<u16> = 61_440..=u16::MAX;
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
const FIRST_UNPRIVILEGED: u16 = 1024;
/// A smaller range of unprivileged ports is too easily exhausted to masquerade to.
const MIN_RANGE: usize = 256;

/// The table for NAT, and for what may be forwarded into the device.
pub(crate) fn nat(setup: &Setup) -> Table {
    let mut port_sets = Vec::new();
    let published = published(setup, &mut port_sets);
    // The kernel cannot forward these. The proxy serves them.
    let unroutable = |loopback| {
        [Match::Destination(loopback), Match::Source(LINK_LOCAL)]
            .map(|condition| Rule::new([condition], Action::Accept))
    };
    let dnat = |loopback| {
        let dnat =
            published.iter().map(|one| Rule::new(one.conditions(), Action::Dnat(one.target)));
        exempt(setup).chain(redirections(setup)).chain(unroutable(loopback)).chain(dnat).collect()
    };
    let chain = |name, kind, hook, priority, rules| Chain { name, kind, hook, priority, rules };
    let mut chains = vec![
        chain("forward", ChainKind::Filter, Hook::Forward, FILTER, forward(setup)),
        chain("postrouting", ChainKind::Nat, Hook::Postrouting, SNAT, snat(setup)),
    ];
    if !published.is_empty() || !setup.redirected.is_empty() {
        // DNAT precedes the check that drops packets for 127.0.0.1 from a link.
        chains.push(chain("prerouting", ChainKind::Nat, Hook::Prerouting, DNAT, dnat(LOOPBACK_V4)));
        chains.push(chain("output", ChainKind::Nat, Hook::Output, DNAT, dnat(LOOPBACK_V6)));
    }
    let mut proxied = proxy_filter(setup, &mut port_sets);
    // A UDP flow from before the rules has a conntrack entry without NAT, until that is deleted. A
    // reply of the proxy would create it again.
    let untranslated = published.iter().filter(|one| one.protocol == UDP);
    let untranslated: Vec<_> =
        untranslated.map(|one| Rule::new(one.conditions(), Action::Drop)).collect();
    if !untranslated.is_empty() {
        proxied.push(Rule::new([Match::IsReply], Action::Accept));
        proxied.extend(exempt(setup).chain(unroutable(LOOPBACK_V6)).chain(untranslated));
    }
    if !proxied.is_empty() {
        chains.push(chain("input", ChainKind::Filter, Hook::Input, FILTER, proxied));
    }
    Table { name: nft_identifier(&setup.device), port_sets, chains }
}

/// Keeps internal networks from the proxy, which would connect them to other networks.
fn proxy_filter(setup: &Setup, sets: &mut PortSets) -> Vec<Rule> {
    let mut rules = Vec::new();
    for subnet in setup.subnets.iter().filter(|subnet| subnet.is_internal) {
        let gateway = subnet.gateway;
        for protocol in [TCP, UDP] {
            let is_proxied = |one: &&Publication| {
                one.overlaps(protocol, (gateway, *one.ports.start()).into())
                    && !one.dnat_targets().any(|target| target.is_ipv4() == gateway.is_ipv4())
            };
            let ports: Vec<_> =
                setup.publications.iter().filter(is_proxied).map(|one| one.ports.clone()).collect();
            if !ports.is_empty() {
                let name = format!("proxied-{}", sets.len());
                let (from, to) =
                    (Match::Source(prefix(subnet.prefix)), Match::DestinationPortIn(name.clone()));
                rules.push(
                    Rule::new([from, Match::Protocol(protocol), to], Action::Drop).unless(KNOWN),
                );
                sets.push((name, ports));
            }
        }
    }
    rules
}

/// The name of the [`guard`] table.
pub(crate) fn guard_name(device: &str) -> String {
    format!("{}-guard", nft_identifier(device))
}

/// The table that keeps the host from routing between its links, for the IP versions whose
/// forwarding heddle enabled.
///
/// Container engines and VPN servers that start later find forwarding on, and add no filter. Their
/// connections are recognised by NAT, which for SNAT is known only after routing.
pub(crate) fn guard(device: &str, versions: &[bool]) -> Table {
    const VIRTUAL: [&str; 2] = ["bridge", "tun"];
    let allowed = || {
        let own = [Match::Input(device.to_owned()), Match::Output(device.to_owned())];
        let all = [KNOWN, Match::Status(status::DNAT)].into_iter().chain(own);
        all.map(|condition| Rule::new([condition], Action::Accept))
    };
    let accept = |condition| Rule::new([condition], Action::Accept);
    let version = |is_v4: &bool| Match::IsIpv4(*is_v4);
    let forward = allowed()
        .chain(VIRTUAL.map(Match::InputKind).map(accept))
        .chain(versions.iter().map(|is_v4| Rule::new([version(is_v4)], Action::Drop)));
    // Some of the host's own packets have an input device here, such as those of tunnels.
    let exempt = [Match::Status(status::SNAT), Match::State(state::UNTRACKED)];
    let routed = VIRTUAL.into_iter().flat_map(|kind| {
        let conditions = move |is_v4| [Match::InputKind(kind), version(is_v4), Match::ToUnicast];
        let drop = move |is_v4| Rule::new(conditions(is_v4), Action::Drop).unless(Match::FromLocal);
        versions.iter().map(drop)
    });
    let postrouting = allowed().chain(exempt.map(accept)).chain(routed);
    let kind = ChainKind::Filter;
    let chains = vec![
        Chain {
            name: "forward",
            kind,
            hook: Hook::Forward,
            priority: FILTER,
            rules: forward.collect(),
        },
        Chain {
            name: "postrouting",
            kind,
            hook: Hook::Postrouting,
            priority: SNAT + 10,
            rules: postrouting.collect(),
        },
    ];
    Table { name: guard_name(device), port_sets: Vec::new(), chains }
}

/// Only replies and published ports are forwarded into the device.
fn forward(setup: &Setup) -> Vec<Rule> {
    let (input, output) = device(setup);
    let internal = setup.subnets.iter().filter(|subnet| subnet.is_internal);
    let internal = internal
        .map(|subnet| Rule::new([input(), Match::Source(prefix(subnet.prefix))], Action::Drop));
    let rest = [
        // NAT does not apply to these, so they would leave with a private address.
        Rule::new([input(), Match::State(state::INVALID)], Action::Drop),
        Rule::new([output()], Action::Drop).unless(Match::Status(status::DNAT)),
    ];
    [Rule::new([KNOWN], Action::Accept)].into_iter().chain(internal).chain(rest).collect()
}

fn snat(setup: &Setup) -> Vec<Rule> {
    let (input, output) = device(setup);
    let mut rules = Vec::new();
    for transit in &setup.transits {
        let (is_v4, host) = (transit.heddle.is_ipv4(), transit.host.addr());
        let version = Match::IsIpv4(is_v4);
        let mut as_host = |condition| {
            rules.push(Rule::new(
                [output(), version.clone(), condition],
                Action::Snat(transit.client),
            ));
        };
        // Clients of published ports: endpoints, the proxy, and programs that connect to 127.0.0.1.
        as_host(input());
        as_host(Match::Source(prefix(host.into())));
        // A backend would reply to a station of its own subnet directly.
        for subnet in setup.bridged.iter().filter(|one| one.prefix.addr().is_ipv4() == is_v4) {
            as_host(Match::Input(subnet.bridge.clone()));
        }
        if is_v4 {
            as_host(Match::Source(LOOPBACK_V4));
        }
        for protocol in [TCP, UDP] {
            let ports = [Match::Protocol(protocol), Match::SourcePorts(PROBE_PORTS)];
            let conditions = [output(), version.clone()].into_iter().chain(ports);
            let action = Action::SourcePorts(EPHEMERAL_PORTS);
            rules.push(Rule::new(conditions.chain([Match::FromLocal]), action));
        }
    }
    for protocol in [TCP, UDP] {
        let bypassed = setup.bypassed.iter().filter(|(own, _)| *own == protocol);
        let ranges = free_ranges(bypassed.map(|(_, ports)| ports.clone()).collect());
        let masquerade = |condition: Option<Match>, ports: &RangeInclusive<u16>| {
            let conditions = [input(), Match::Protocol(protocol)].into_iter().chain(condition);
            Rule::new(conditions, Action::Masquerade(Some(ports.clone())))
        };
        rules.extend(
            ranges.iter().map(|ports| masquerade(Some(Match::SourcePorts(ports.clone())), ports)),
        );
        rules.extend(
            ranges.iter().max_by_key(|ports| ports.len()).map(|ports| masquerade(None, ports)),
        );
    }
    rules.push(Rule::new([input()], Action::Masquerade(None)));
    rules
}

/// The ranges between `bypassed` ports; none if there are no such ports. NAT takes one range and no
/// exceptions, so a connection is masqueraded within the range of its source port.
fn free_ranges(mut bypassed: Vec<RangeInclusive<u16>>) -> Vec<RangeInclusive<u16>> {
    bypassed.sort_by_key(|ports| *ports.start());
    let mut next = bypassed.first().map(|_| 1_u16);
    let mut gaps = Vec::new();
    for ports in &bypassed {
        gaps.extend(next.map(|first| first..=ports.start().saturating_sub(1)));
        next = next.zip(ports.end().checked_add(1)).map(|(next, after)| next.max(after));
    }
    gaps.extend(next.map(|first| first..=u16::MAX));
    // An unprivileged port must not become a privileged one.
    let split = |gap: RangeInclusive<u16>| {
        let (first, last) = gap.into_inner();
        let (low, high) =
            (first..=last.min(FIRST_UNPRIVILEGED - 1), first.max(FIRST_UNPRIVILEGED)..=last);
        [Some(low).filter(|low| !low.is_empty()), Some(high).filter(|high| high.len() >= MIN_RANGE)]
    };
    gaps.into_iter().flat_map(split).flatten().collect()
}

type PortSets = Vec<(String, Vec<RangeInclusive<u16>>)>;

/// The published ports of one protocol, host address and DNAT target.
struct PortGroup {
    protocol: u8,
    address: Option<IpAddr>,
    target: IpAddr,
    /// The name of the set of its ports.
    set: String,
}

impl PortGroup {
    fn conditions(&self) -> [Match; 4] {
        let ports = Match::DestinationPortIn(self.set.clone());
        let address = destination(self.address, self.target.is_ipv4());
        [address, Match::Protocol(self.protocol), ports, Match::ToLocal]
    }
}

/// Groups the ports that DNAT serves, and adds their sets.
fn published(setup: &Setup, sets: &mut PortSets) -> Vec<PortGroup> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for one in &setup.publications {
        let address = one.address.filter(|address| !address.is_unspecified());
        for target in one.dnat_targets() {
            groups.entry((one.protocol, address, target)).or_default().push(one.ports.clone());
        }
    }
    let group = |((protocol, address, target), ports)| {
        let set = format!("published-{}", sets.len());
        sets.push((set.clone(), ports));
        PortGroup { protocol, address, target, set }
    };
    groups.into_iter().map(group).collect()
}

/// Leaves local programs at published ports their traffic.
fn exempt(setup: &Setup) -> impl Iterator<Item = Rule> {
    setup.exempt.iter().map(|(protocol, socket)| {
        let address = match socket.ip() {
            IpAddr::V6(any) if any.is_unspecified() => None,
            address => Some(destination(Some(address), address.is_ipv4())),
        };
        let port =
            [Match::Protocol(*protocol), Match::DestinationPorts(socket.port()..=socket.port())];
        Rule::new(address.into_iter().chain(port), Action::Accept)
    })
}

/// Leads the proxy's clients at a long range to its first port.
fn redirections(setup: &Setup) -> Vec<Rule> {
    let mut rules = Vec::new();
    for one in &setup.redirected {
        let (port, last) = one.ports.clone().into_inner();
        let has_version = |is_v4: &bool| one.address.is_none_or(|own| own.is_ipv4() == *is_v4);
        for is_v4 in [true, false].into_iter().filter(has_version) {
            let clients = match one.dnat_targets().any(|target| target.is_ipv4() == is_v4) {
                false => vec![None],
                true if is_v4 => Vec::new(),
                true => {
                    vec![Some(Match::Destination(LOOPBACK_V6)), Some(Match::Source(LINK_LOCAL))]
                }
            };
            rules.extend(clients.into_iter().map(|client| {
                let ports = Match::DestinationPorts(port.saturating_add(1)..=last);
                let at = [destination(one.address, is_v4), Match::Protocol(one.protocol), ports];
                let conditions = at.into_iter().chain(client).chain([Match::ToLocal]);
                Rule::new(conditions, Action::DestinationPort(port))
            }));
        }
    }
    rules
}

/// The condition for one host address, or for all of an IP version.
fn destination(address: Option<IpAddr>, is_v4: bool) -> Match {
    let address = address.filter(|address| !address.is_unspecified());
    address.map_or(Match::IsIpv4(is_v4), |address| Match::Destination(prefix(address.into())))
}

/// The conditions that a packet comes from heddle's device, and that it goes there.
fn device(setup: &Setup) -> (impl Fn() -> Match, impl Fn() -> Match) {
    (|| Match::Input(setup.device.clone()), || Match::Output(setup.device.clone()))
}

fn prefix(net: IpNet) -> Prefix {
    (net.addr(), net.prefix_len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn masquerading_keeps_to_the_ranges_between_bypassed_ports() {
        assert_eq!(free_ranges(vec![]), []);
        let free = free_ranges(vec![PROBE_PORTS, 8080..=8080, 80..=80, 8100..=8101]);
        assert_eq!(free, [1..=79, 81..=1023, 1024..=8079, 8102..=61_439]);
    }

    proptest! {
        #[test]
        fn no_free_range_has_a_bypassed_port(ports in prop::collection::vec((1_u16.., 0..3000_u16), 1..9)) {
            let bypassed: Vec<_> = ports.iter().map(|&(first, more)| first..=first.saturating_add(more)).collect();
            for free in free_ranges(bypassed.clone()) {
                prop_assert_eq!(*free.start() < FIRST_UNPRIVILEGED, *free.end() < FIRST_UNPRIVILEGED);
                let is_apart = |ports: &RangeInclusive<u16>| ports.end() < free.start() || free.end() < ports.start();
                prop_assert!(bypassed.iter().all(is_apart), "{free:?}");
            }
        }
    }
}
