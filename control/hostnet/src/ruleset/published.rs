//! The nftables rules for published ports: DNAT, and the exceptions for clients that the userland
//! proxy serves instead.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use dataplane::wire::protocol::{TCP, UDP};
use netdev::netlink::nftables::{Action, Key, Match, Rule, Set, status};

use super::marks::MarkedGateways;
use super::{
    DEVICE_SET, ESTABLISHED, LINK_LOCAL, LOOPBACK_V4, LOOPBACK_V6, Sets, floating, marks, to_prefix,
};
use crate::{Forward, HostSetup};

/// A published port range longer than this gets its own DNAT rule instead of one map element per
/// port, if DNAT keeps its port numbers.
const MAX_MAPPED_RANGE: usize = 128;

#[derive(Default)]
pub(super) struct PublishedRules {
    pub prerouting: Vec<Rule>,
    pub output: Vec<Rule>,
    pub input: Vec<Rule>,
    pub postrouting: Vec<Rule>,
    /// The DNAT of floating addresses, which has no exceptions and so comes first.
    floating: Vec<Rule>,
}

/// The ports that one DNAT rule serves.
#[derive(Default)]
struct Group {
    ports: Vec<RangeInclusive<u16>>,
    sockets: BTreeMap<u16, SocketAddr>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    clients: Clients,
    protocol: u8,
    /// The host address; `None` for all addresses of the IP version.
    address: Option<IpAddr>,
    is_v4: bool,
    /// The DNAT address of the whole group, if DNAT keeps the port numbers. With `None`, each
    /// port's target is in an nftables map.
    dnat_ip: Option<IpAddr>,
    /// Whether only marked packets are routed to the targets.
    needs_mark: bool,
    is_floating: bool,
}

/// The clients that a DNAT rule applies to. Rules are in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Clients {
    /// Those whose source port has a low byte below this limit.
    Below(u8),
    All,
}

impl PublishedRules {
    pub(super) fn of(setup: &HostSetup, sets: &mut Sets) -> Self {
        let mut rules = Self { input: internal_client_rules(setup, sets), ..Self::default() };
        let groups = group_ports(setup);
        if groups.is_empty() && setup.redirected.is_empty() {
            return rules;
        }
        let exemptions: Vec<_> = exemption_rules(setup).collect();
        let bridge_rules = hairpin_rules(setup, sets);
        // Skip DNAT for loopback destinations and link-local sources, which cannot be forwarded.
        // The kernel's own check against external packets for 127.0.0.1 runs only after DNAT, so it
        // would not catch them.
        let skip_dnat = |loopback| {
            [Match::Destination(loopback), Match::Source(LINK_LOCAL)]
                .map(|condition| Rule::new([condition], Action::Accept))
        };
        let shared_rules = [&exemptions[..], &redirect_rules(setup)].concat();
        rules.prerouting = [&shared_rules[..], &bridge_rules, &skip_dnat(LOOPBACK_V4)].concat();
        rules.output = [&shared_rules[..], &skip_dnat(LOOPBACK_V6)].concat();
        if groups.keys().any(|key| key.protocol == UDP) {
            rules.input.push(Rule::new([Match::IsReply], Action::Accept));
            rules.input.extend([&exemptions[..], &bridge_rules, &skip_dnat(LOOPBACK_V6)].concat());
        }
        let target_sets = [true, false].map(|is_v4| {
            let sockets = setup.forwards.iter().flat_map(Forward::dnat_choices).map(|(_, to)| to);
            let prefixes =
                sockets.filter(|to| to.is_ipv4() == is_v4).map(|to| to_prefix(to.ip().into()));
            sets.add("targets", Set::Prefixes(is_v4, prefixes.collect()))
        });
        let gateways = MarkedGateways::of(setup, sets);
        for (key, group) in groups {
            let targets = &target_sets[usize::from(!key.is_v4)];
            rules.add(setup, sets, key, group, targets, gateways.as_ref());
        }
        let first_rules =
            [std::mem::take(&mut rules.floating), floating::last_dnat_rules(setup)].concat();
        rules.prerouting.splice(..0, first_rules.clone());
        rules.output.splice(..0, first_rules);
        rules.input.splice(..0, floating::input_rules(setup, sets));
        rules
    }

    fn add(
        &mut self,
        setup: &HostSetup,
        sets: &mut Sets,
        key: GroupKey,
        group: Group,
        targets: &str,
        gateways: Option<&MarkedGateways>,
    ) {
        let GroupKey { clients, protocol, address, is_v4, dnat_ip, needs_mark, is_floating } = key;
        let ports = sets.add("published", Set::Ports(group.ports));
        let port_match = Match::DestinationPortIn(ports.clone());
        let conditions =
            [match_daddr(address, is_v4), Match::Protocol(protocol), port_match, Match::ToLocal];
        let dnat_map = dnat_ip
            .is_none()
            .then(|| sets.add("dnat", Set::Sockets(is_v4, group.sockets.into_iter().collect())));
        let dnat = |conditions: &[Match]| {
            let conditions = conditions.iter().cloned();
            let rule = match dnat_ip {
                Some(target) => Rule::new(conditions, Action::Dnat(target)),
                None => {
                    Rule::dnat_by_port(conditions, dnat_map.as_deref().unwrap_or_default(), is_v4)
                }
            };
            let rule = match clients {
                Clients::Below(limit) => rule.if_source_port_byte_below(limit),
                Clients::All => rule,
            };
            if needs_mark { marks::mark_dnat(rule) } else { rule }
        };
        let [port_conditions @ .., _to_local] = &conditions;
        if is_floating {
            self.floating.push(dnat(port_conditions));
        } else {
            self.prerouting.push(dnat(&conditions));
            self.output.push(dnat(&conditions));
        }
        if let Some(gateways) = gateways.filter(|_| is_v4 && address.is_none()) {
            self.prerouting.push(gateways.restrict(dnat(port_conditions)));
        }
        // The group for all clients has the same ports, and adds the remaining rules.
        if clients != Clients::All {
            return;
        }
        // A UDP flow that predates the rules has a conntrack entry without NAT until heddle deletes
        // it. Drop the flow's packets meanwhile, since a reply from the userland proxy would
        // recreate the entry.
        self.input
            .extend((protocol == UDP && !is_floating).then(|| Rule::new(conditions, Action::Drop)));
        // Masquerade clients on this host to the gateway address. Connections that another program
        // has DNATed keep their source.
        let masquerade = |client: Option<Match>| {
            let conditions =
                [Match::Status(status::DNAT), Match::IsIpv4(is_v4), Match::Protocol(protocol)];
            Rule::new(conditions.into_iter().chain(client), Action::Masquerade(None))
        };
        let snat_rules = [
            masquerade(None).if_in(Key::Input, DEVICE_SET),
            masquerade(Some(Match::Input(setup.device.clone()))),
            masquerade(Some(Match::FromLocal)),
        ];
        self.postrouting.extend(snat_rules.map(|rule| {
            let rule = rule.if_in(Key::Output, DEVICE_SET).if_in(Key::Destination(is_v4), targets);
            rule.if_in(Key::OriginalPort, &ports)
        }));
    }
}

/// Lets a network's endpoints keep their addresses at its published ports, where access rules need
/// them. The pipeline returns the replies to the kernel. No other client may then arrive with an
/// address of the network.
pub(super) fn identified_client_rules(setup: &HostSetup) -> Vec<Rule> {
    let mut rules = Vec::new();
    for device in setup.on_link().filter(|device| device.identifies_clients && !device.is_bridge) {
        let targets = setup.forwards.iter().flat_map(Forward::dnat_choices).map(|(_, to)| to.ip());
        let input = || Match::Input(device.name.clone());
        for target in BTreeSet::from_iter(targets.filter(|target| device.contains(*target))) {
            let target = to_prefix(target.into());
            let conditions = [input(), Match::Status(status::DNAT), Match::Destination(target)];
            rules.push(Rule::new(conditions, Action::Accept).unless(Match::Source(target)));
        }
        for gateway in &device.addresses {
            let conditions = [
                Match::Output(device.name.clone()),
                Match::Status(status::DNAT),
                Match::Source(to_prefix(gateway.trunc())),
            ];
            rules.push(Rule::new(conditions, Action::Snat(gateway.addr())).unless(input()));
        }
    }
    rules
}

fn group_ports(setup: &HostSetup) -> BTreeMap<GroupKey, Group> {
    let mut groups = BTreeMap::<_, Group>::new();
    let marked_subnets: Vec<_> = setup.marked_gateways().collect();
    for forward @ Forward { publication, .. } in &setup.forwards {
        let address = publication.address.filter(|address| !address.is_unspecified());
        for (limit, socket) in forward.dnat_choices() {
            let clients = limit.map_or(Clients::All, Clients::Below);
            let keeps_ports = socket.port() == *publication.ports.start()
                && (publication.targets.contains(&socket.ip())
                    || publication.ports.len() > MAX_MAPPED_RANGE);
            let is_v4 = socket.is_ipv4();
            let dnat_ip = keeps_ports.then(|| socket.ip());
            let needs_mark = marked_subnets.iter().any(|subnet| subnet.contains(&socket.ip()));
            let key = GroupKey {
                clients,
                protocol: publication.protocol,
                address,
                is_v4,
                dnat_ip,
                needs_mark,
                is_floating: forward.is_floating,
            };
            let group = groups.entry(key).or_default();
            group.ports.push(publication.ports.clone());
            if !keeps_ports {
                for (port, target_port) in publication.ports.clone().zip(socket.port()..=u16::MAX) {
                    group.sockets.insert(port, SocketAddr::new(socket.ip(), target_port));
                }
            }
        }
    }
    groups
}

/// Blocks internal networks' access to the proxy, which would connect them to other networks.
fn internal_client_rules(setup: &HostSetup, sets: &mut Sets) -> Vec<Rule> {
    let subnets = setup.subnets.iter().filter(|subnet| subnet.is_internal);
    let devices = setup.on_link().filter(|device| device.is_internal);
    let device_subnets =
        devices.flat_map(|device| &device.addresses).map(|net| (net.trunc(), net.addr()));
    let mut rules = Vec::new();
    for (subnet, gateway) in
        subnets.map(|subnet| (subnet.prefix, subnet.gateway)).chain(device_subnets)
    {
        for protocol in [TCP, UDP] {
            let is_bridged = setup.device_of(gateway).is_some_and(|device| device.is_bridge);
            let is_proxied = |forward @ Forward { publication, .. }: &&Forward| {
                publication.overlaps(protocol, (gateway, *publication.ports.start()).into())
                    && (is_bridged || !forward.has_dnat(gateway.is_ipv4()))
            };
            // The input hook sees a redirected port.
            let ports_of = |Forward { publication, .. }: &Forward| {
                let proxy_port = setup.proxy_port_of(publication);
                let other_port = proxy_port.filter(|port| !publication.ports.contains(port));
                [publication.ports.clone()].into_iter().chain(other_port.map(|port| port..=port))
            };
            let ports = setup.forwards.iter().filter(is_proxied).flat_map(ports_of);
            if let Some(to) = sets.add_port_ranges("proxied", ports.collect()) {
                let conditions = [Match::Source(to_prefix(subnet)), Match::Protocol(protocol), to];
                rules.push(Rule::new(conditions, Action::Drop).unless(ESTABLISHED));
            }
        }
    }
    rules
}

/// Skips DNAT for clients and targets on the same Linux bridge, which the proxy serves. With
/// `br_netfilter`, the bridge would have to send the translated frame to the port that it came
/// from.
fn hairpin_rules(setup: &HostSetup, sets: &mut Sets) -> Vec<Rule> {
    let mut rules = Vec::new();
    for bridge in setup.on_link().filter(|device| device.is_bridge) {
        for protocol in [TCP, UDP] {
            let is_hairpin = |forward: &&Forward| {
                forward.publication.protocol == protocol
                    && forward.sockets.iter().any(|to| bridge.contains(to.ip()))
            };
            if let Some(to) = sets.add_ports("bridged", setup.forwards.iter().filter(is_hairpin)) {
                let conditions = [Match::Input(bridge.name.clone()), Match::Protocol(protocol), to];
                rules.push(Rule::new(conditions, Action::Accept));
            }
        }
    }
    rules
}

/// Skips DNAT for local programs that listen on a published port.
fn exemption_rules(setup: &HostSetup) -> impl Iterator<Item = Rule> {
    setup.exempt.iter().map(|(protocol, socket)| {
        let address = match socket.ip() {
            IpAddr::V6(any) if any.is_unspecified() => None,
            address => Some(match_daddr(Some(address), address.is_ipv4())),
        };
        let port_matches =
            [Match::Protocol(*protocol), Match::DestinationPorts(socket.port()..=socket.port())];
        Rule::new(address.into_iter().chain(port_matches), Action::Accept)
    })
}

/// Redirects the proxy's clients to its socket, where that is not at the published port.
fn redirect_rules(setup: &HostSetup) -> Vec<Rule> {
    let mut rules = Vec::new();
    for forward @ Forward { publication, .. } in &setup.forwards {
        let Some(port) = setup.proxy_port_of(publication) else { continue };
        let (first, last) = publication.ports.clone().into_inner();
        let first = if first == port { first.saturating_add(1) } else { first };
        let serves_family =
            |is_v4: &bool| publication.address.is_none_or(|ip| ip.is_ipv4() == *is_v4);
        let bridge = forward.sockets.iter().find_map(|to| setup.device_of(to.ip()));
        let bridge = bridge
            .filter(|device| device.is_bridge)
            .map(|device| Match::Input(device.name.clone()));
        for is_v4 in [true, false].into_iter().filter(serves_family) {
            let unroutable = [Match::Destination(LOOPBACK_V6), Match::Source(LINK_LOCAL)];
            let unroutable = unroutable.into_iter().filter(|_| !is_v4).chain(bridge.clone());
            let client_matches =
                if forward.has_dnat(is_v4) { unroutable.map(Some).collect() } else { vec![None] };
            rules.extend(client_matches.into_iter().map(|client| {
                let ports = Match::DestinationPorts(first..=last);
                let address = match_daddr(publication.address, is_v4);
                let protocol = publication.protocol;
                let matches = [address, Match::Protocol(protocol), ports];
                let conditions = matches.into_iter().chain(client).chain([Match::ToLocal]);
                Rule::new(conditions, Action::DestinationPort(port))
            }));
        }
    }
    rules
}

/// A match on the destination `address`, or on the IP version alone if the address is absent or
/// unspecified.
fn match_daddr(address: Option<IpAddr>, is_v4: bool) -> Match {
    let address = address.filter(|address| !address.is_unspecified());
    address.map_or(Match::IsIpv4(is_v4), |address| Match::Destination(to_prefix(address.into())))
}
