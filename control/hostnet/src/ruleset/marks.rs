//! The rules for subnets that are not in the host's main routing table. External hosts may have the
//! same addresses, so a packet's connection decides its route: replies to endpoints and requests to
//! published ports get [`ROUTE_MARK`], and nothing else does.

use dataplane::wire::protocol::ICMP;
use netdev::netlink::nftables::{
    Action, Chain, ChainKind, Hook, Key, Mark, Match, Rule, Set, status,
};

use super::{DEVICE_SET, Sets, device_names, to_prefix};
use crate::{HostSetup, NetworkDevice};

/// The bit of the packet mark that selects the routes into these subnets. The default marks of
/// Docker, Kubernetes, Calico, Cilium, Tailscale and wg-quick do not have it.
pub(crate) const ROUTE_MARK: u32 = 0x1000;
/// The bits of the conntrack mark: an endpoint in such a subnet opened the connection, or heddle
/// DNATed it into one.
const FROM_ENDPOINT: u32 = 0x1000;
const TO_ENDPOINT: u32 = 0x100;

/// After conntrack and `NF_IP_PRI_MANGLE`, where other programs overwrite marks, and before DNAT,
/// which routes a local packet again.
const MARK_PRIO: i32 = -140;

/// The sets that identify endpoints' packets for the gateway of such a subnet. Ports are published
/// there, although the host does not have that address.
pub(super) struct MarkedGateways {
    devices: String,
    addresses: String,
}

impl MarkedGateways {
    pub(super) fn of(setup: &HostSetup, sets: &mut Sets) -> Option<Self> {
        let gateways = setup.marked_gateways().map(|gateway| to_prefix(gateway.addr().into()));
        let gateways: Vec<_> = gateways.collect();
        (!gateways.is_empty()).then(|| Self {
            devices: sets.add("marked", Set::Devices(device_names(setup, is_policy_routed))),
            addresses: sets.add("gateways", Set::Prefixes(true, gateways)),
        })
    }

    pub(super) fn restrict(&self, rule: Rule) -> Rule {
        rule.if_in(Key::Input, &self.devices).if_in(Key::Destination(true), &self.addresses)
    }
}

/// The chains that mark the packets of these connections.
pub(super) fn chains(setup: &HostSetup, sets: &mut Sets) -> Vec<Chain> {
    let devices = device_names(setup, is_policy_routed);
    if devices.is_empty() {
        return Vec::new();
    }
    let devices = sets.add("marked", Set::Devices(devices));
    let request = || Rule::new([], Action::Accept).unless(Match::IsReply);
    let reply = Rule::new([Match::IsReply], Action::Accept);
    let output = vec![
        reply.if_marked(Mark::Connection, FROM_ENDPOINT).marking(Mark::Packet, ROUTE_MARK),
        request().if_marked(Mark::Connection, TO_ENDPOINT).marking(Mark::Packet, ROUTE_MARK),
    ];
    let mut prerouting = output.clone();
    prerouting.push(request().if_in(Key::Input, &devices).marking(Mark::Connection, FROM_ENDPOINT));
    let chain = |name, hook, rules| Chain {
        name,
        kind: ChainKind::Filter,
        hook,
        priority: MARK_PRIO,
        rules,
    };
    vec![chain("marks", Hook::Prerouting, prerouting), chain("local-marks", Hook::Output, output)]
}

/// Makes a DNAT rule mark its connections and their first packets.
pub(super) fn mark_dnat(dnat: Rule) -> Rule {
    dnat.marking(Mark::Connection, TO_ENDPOINT).marking(Mark::Packet, ROUTE_MARK)
}

/// Delivers endpoints' packets for their gateway to the host, which does not have that address.
/// From an internal network only ICMP is delivered, since the host's proxy for published ports
/// leads to other networks.
pub(super) fn gateway_dnat(setup: &HostSetup) -> Vec<Rule> {
    let mut rules = Vec::new();
    for device in setup.on_link() {
        let Some(host) = device.policy_routed else { continue };
        for gateway in device.marked_gateways() {
            let to_gateway = Match::Destination(to_prefix(gateway.addr().into()));
            let protocol = device.is_internal.then_some(Match::Protocol(ICMP));
            let conditions = [Match::Input(device.name.clone()), to_gateway].into_iter();
            rules.push(Rule::new(conditions.chain(protocol), Action::Dnat(host)));
        }
    }
    rules
}

/// Translates clients of published ports to the gateway's address: those on this host, and external
/// ones with an address in one of these subnets, which a backend would look for on its own link.
pub(super) fn client_snat(setup: &HostSetup, sets: &mut Sets) -> Vec<Rule> {
    let Some(subnets) = sets.add_subnets("marked", setup, true, is_policy_routed) else {
        return Vec::new();
    };
    let mut rules = Vec::new();
    for gateway in setup.marked_gateways() {
        let snat = |client: Option<Match>| {
            let conditions = [Match::Destination(to_prefix(gateway.trunc()))].into_iter();
            Rule::new(conditions.chain(client), Action::Snat(gateway.addr()))
                .if_marked(Mark::Connection, TO_ENDPOINT)
        };
        rules.extend([
            snat(None).if_in(Key::Source(true), &subnets),
            snat(None).if_in(Key::Input, DEVICE_SET),
            snat(Some(Match::Input(setup.device.clone()))),
            snat(Some(Match::FromLocal)),
        ]);
    }
    // A backend in a routed subnet may be in one of these networks too.
    let to_routed_subnet = Rule::new([Match::Status(status::DNAT)], Action::Masquerade(None))
        .if_in(Key::Source(true), &subnets)
        .if_in(Key::Output, DEVICE_SET)
        .unless_in(Key::Input, DEVICE_SET);
    rules.push(to_routed_subnet);
    rules
}

/// Drops marked packets that would leave the host, as they do while another program's policy rule
/// precedes heddle's.
pub(super) fn drop_misrouted(setup: &HostSetup, sets: &mut Sets) -> Option<Rule> {
    let subnets = sets.add_subnets("marked", setup, true, is_policy_routed)?;
    let rule = Rule::new([], Action::Drop).if_marked(Mark::Packet, ROUTE_MARK);
    Some(rule.if_in(Key::Destination(true), &subnets).unless_in(Key::Output, DEVICE_SET))
}

fn is_policy_routed(device: &NetworkDevice) -> bool {
    device.policy_routed.is_some()
}
