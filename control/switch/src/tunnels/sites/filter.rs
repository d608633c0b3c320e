//! The nftables table that drops packets for other sites if they would leave by another device than
//! their link's. It does not look at conntrack, so it stops open connections too.
//!
//! It also drops the host's ICMP redirects. The kernel sends one before it filters the packet, and a
//! machine on the LAN would then give its packets for the other site to the LAN's router, in clear.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::OUTSIDE;
use dataplane::wire::protocol::{ICMP, ICMPV6, TCP, UDP};
use dataplane::wire::{esp, icmpv6};
use ipnet::IpNet;
use model::objects::Model;
use netdev::netlink::nftables::{Action, Chain, ChainKind, Hook, Key, Match, Rule, Set};

use super::{bypass, prefixes};
use crate::adjacency::PeerPaths;
use crate::lasting_table::Contents;
use crate::lasting_table::boot_script::table_commands;

const CHAIN_NAME: &str = "postrouting";
/// `NF_IP_PRI_FILTER`. That is before SNAT, which would give forwarded packets a local source.
const PRIORITY: i32 = 0;
/// The protocols and types of redirects (RFC 792; RFC 4861, 4.5).
const REDIRECTS: [(u8, u8); 2] = [(ICMP, 5), (ICMPV6, icmpv6::REDIRECT)];
const LOOPBACK: &str = "lo";

#[derive(Debug, PartialEq, Eq)]
pub(super) struct SiteFilter {
    guarded: Vec<IpNet>,
    guarded_at_boot: Vec<IpNet>,
    /// The devices through which some guarded destinations may leave.
    outlets: Vec<Outlet>,
    /// heddle's shared link to the kernel, which leads only to endpoints.
    shared_link: Option<String>,
    /// The protocols and ports of the tunnels and of the key exchange.
    tunnel_ports: Vec<(u8, u16)>,
    /// The peers' underlay addresses that are guarded.
    peer_addresses: Vec<IpNet>,
    /// Whether a peer has a default route.
    has_default_route: bool,
}

#[derive(Debug, PartialEq, Eq)]
struct Outlet {
    device: String,
    destinations: Vec<IpNet>,
}

impl SiteFilter {
    /// `attached` has the host's [attached](prefixes::attached) subnets, now and at the next boot.
    pub(super) fn new(
        model: &Model,
        paths: &PeerPaths,
        key_exchange_port: u16,
        attached: [&BTreeSet<IpNet>; 2],
    ) -> Self {
        let [guarded, guarded_at_boot] = attached.map(|subnets| prefixes::guarded(model, subnets));
        let links = model.routed_links().iter().map(|link| Outlet {
            device: link.device().to_owned(),
            destinations: prefixes::of_link(link).collect(),
        });
        let outlets = links.chain(network_outlets(model, &guarded)).collect();
        let vxlan = model.underlay.as_ref().map(|underlay| (UDP, underlay.spec.vxlan_port));
        let tunnel_ports = [(UDP, esp::UDP_PORT), (TCP, key_exchange_port)].into_iter();
        let tunnel_ports = tunnel_ports.chain(vxlan).collect();
        let peers = model.peers.values();
        let peers = peers.flat_map(|peer| peer.addresses().chain(paths.address(peer)));
        let peer_addresses =
            peers.map(IpNet::from).filter(|peer| prefixes::overlap(&guarded, *peer)).collect();
        let shared_link = shared_link(model).map(str::to_owned);
        let has_default_route = model.default_routes_of_peers().next().is_some();
        Self {
            guarded,
            guarded_at_boot,
            outlets,
            shared_link,
            tunnel_ports,
            peer_addresses,
            has_default_route,
        }
    }

    /// The host's own packets from a tunnel's port, or to that port of a peer. A peer without a
    /// configured address is answered before its address is known.
    fn tunnel_rules(&self, sets: &mut Sets) -> Vec<Rule> {
        let peers = sets.add("peers", &self.peer_addresses);
        let mut rules = Vec::new();
        for &(protocol, port) in &self.tunnel_ports {
            let accept = |ports| accept_if([Match::Protocol(protocol), ports, Match::FromLocal]);
            rules.push(accept(Match::SourcePorts(port..=port)));
            let to_port = || accept(Match::DestinationPorts(port..=port));
            rules.extend(peers.iter().map(|(key, set)| to_port().if_in(*key, set)));
        }
        rules
    }
}

impl Contents for SiteFilter {
    const KIND: &'static str = "sites";
    const FILTERS_ARP: bool = false;

    fn chain(&self) -> (Chain, Vec<(String, Set)>) {
        let mut sets = Sets::default();
        let guarded = sets.add("guarded", &self.guarded);
        let mut rules = Vec::from_iter(REDIRECTS.map(|(protocol, kind)| {
            Rule::new(
                [Match::Protocol(protocol), Match::IcmpType(kind), Match::FromLocal],
                Action::Drop,
            )
        }));
        // Unrelated packets leave the chain after one lookup.
        rules.extend([true, false].map(|is_v4| {
            match guarded.iter().find(|(key, _)| *key == Key::Destination(is_v4)) {
                Some((key, set)) => accept_if([]).unless_in(*key, set),
                None => accept_if([Match::IsIpv4(is_v4)]),
            }
        }));
        for (number, Outlet { device, destinations }) in self.outlets.iter().enumerate() {
            for (key, set) in sets.add(&format!("outlet{number}"), destinations) {
                rules.push(accept_if([Match::Output(device.clone())]).if_in(key, &set));
            }
        }
        let local_devices = self.shared_link.iter().cloned().chain([LOOPBACK.to_owned()]);
        rules.extend(local_devices.map(|device| accept_if([Match::Output(device)])));
        rules.extend(self.tunnel_rules(&mut sets));
        rules.extend(bypass::DATAGRAMS.into_iter().filter(|_| self.has_default_route).map(
            |ports| {
                let destination = Match::DestinationPorts(ports.destination..=ports.destination);
                accept_if([
                    Match::Protocol(UDP),
                    Match::SourcePorts(ports.source),
                    destination,
                    Match::FromLocal,
                ])
            },
        ));
        // With `br_netfilter`, the frames that a Linux bridge forwards pass this hook too.
        rules.push(
            accept_if([Match::NoInput, Match::OutputKind("bridge")]).unless(Match::FromLocal),
        );
        rules.push(Rule::new([], Action::Drop));
        let (kind, hook) = (ChainKind::Filter, Hook::Postrouting);
        (Chain { name: CHAIN_NAME, kind, hook, priority: PRIORITY, rules }, sets.0)
    }

    /// Until heddle runs, there are no outlets and no tunnels.
    fn boot_commands(&self, table: &str) -> String {
        let mut rules = vec![
            format!("oifname \"{LOOPBACK}\" accept"),
            "meta iif 0 meta oifkind \"bridge\" fib saddr type != local accept".to_owned(),
            "icmp type redirect drop".to_owned(),
            "icmpv6 type nd-redirect drop".to_owned(),
        ];
        for (is_v4, family) in [(true, "ip"), (false, "ip6")] {
            let prefixes = of_version(&self.guarded_at_boot, is_v4).map(IpNet::to_string);
            let list = Vec::from_iter(prefixes).join(", ");
            if !list.is_empty() {
                rules.push(format!("{family} daddr {{ {list} }} counter drop"));
            }
        }
        table_commands(&format!("inet {table}"), CHAIN_NAME, (CHAIN_NAME, PRIORITY), &rules)
    }
}

#[derive(Default)]
struct Sets(Vec<(String, Set)>);

impl Sets {
    /// Adds a set for each IP version of `prefixes`. Returns the key and the name of each.
    fn add(&mut self, purpose: &str, prefixes: &[IpNet]) -> Vec<(Key, String)> {
        let mut added = Vec::new();
        for (is_v4, suffix) in [(true, "v4"), (false, "v6")] {
            let to_pair = |prefix: &IpNet| -> (IpAddr, u8) { (prefix.addr(), prefix.prefix_len()) };
            let elements = Vec::from_iter(of_version(prefixes, is_v4).map(to_pair));
            if !elements.is_empty() {
                let name = format!("{purpose}-{suffix}");
                self.0.push((name.clone(), Set::Prefixes(is_v4, elements)));
                added.push((Key::Destination(is_v4), name));
            }
        }
        added
    }
}

/// The name of the shared link's device.
pub(super) fn shared_link(model: &Model) -> Option<&str> {
    model.endpoints.get(OUTSIDE)?.spec.device.name()
}

/// The devices of heddle's networks whose subnets are guarded. The host has no address in those
/// subnets, and routes only their connections there, by a mark.
fn network_outlets(model: &Model, guarded: &[IpNet]) -> impl Iterator<Item = Outlet> {
    model.networks.values().filter_map(|network| {
        let port = model.host_port(&network.spec.name)?;
        let device = network.spec.bridge().or(port.spec.device.name())?.to_owned();
        let subnets = network.spec.subnets.iter().map(|subnet| subnet.prefix);
        let destinations =
            Vec::from_iter(subnets.filter(|subnet| prefixes::overlap(guarded, *subnet)));
        (!destinations.is_empty()).then_some(Outlet { device, destinations })
    })
}

fn accept_if(conditions: impl IntoIterator<Item = Match>) -> Rule {
    Rule::new(conditions, Action::Accept)
}

fn of_version(prefixes: &[IpNet], is_v4: bool) -> impl Iterator<Item = &IpNet> {
    prefixes.iter().filter(move |prefix| prefix.addr().is_ipv4() == is_v4)
}
