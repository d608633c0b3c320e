//! Which firewalls a host has, and whether they forward heddle's traffic.

use std::collections::BTreeSet;
use std::net::IpAddr;

use derive_more::Display;
use ipnet::IpNet;

use super::Error;
use super::blocker::Outcome;
use super::packet::{Connection, Device, Original, Packet, Version, source_address_for};
use super::ruleset::{Backend, Ruleset, Table};

/// Reads the host's firewalls, and evaluates them for endpoints in `subnets` behind `device`. It
/// changes nothing, and neither the device nor a running heddle is needed.
pub fn inspect(device: &str, subnets: &[IpNet]) -> Result<Report, Error> {
    inspect_devices(device, &[(device.to_owned(), subnets.to_vec())])
}

/// Like [`inspect`], for several devices with their subnets. heddle's own nftables tables, named
/// after `link`, are ignored.
pub fn inspect_devices(link: &str, devices: &[(String, Vec<IpNet>)]) -> Result<Report, Error> {
    let ruleset = Ruleset::load(link)?;
    let mut auto_ruleset = ruleset.clone();
    for (device, _) in devices.iter() {
        auto_ruleset.add_allow_rules(device);
    }
    let evaluate = |(subnet, traffic, packet)| Forwarding {
        subnet,
        traffic,
        now: ruleset.evaluate(&packet),
        with_allow_rules: auto_ruleset.evaluate(&packet),
    };
    let samples = devices.iter().flat_map(|(device, subnets)| sample_packets(device, subnets));
    let forwarding = samples.map(evaluate).collect();
    let firewalls: BTreeSet<Kind> = ruleset.tables.iter().flat_map(Kind::from_table).collect();
    Ok(Report { firewalls: firewalls.into_iter().collect(), forwarding, ruleset, auto_ruleset })
}

/// The result of [`inspect`].
#[derive(Debug, Clone)]
pub struct Report {
    /// The firewalls that have chains for received or forwarded packets.
    pub firewalls: Vec<Kind>,
    /// One entry per subnet and kind of traffic.
    pub forwarding: Vec<Forwarding>,
    ruleset: Ruleset,
    /// The ruleset with the allow rules that heddle adds under `firewall = "auto"`.
    auto_ruleset: Ruleset,
}

/// A firewall. `Display` gives its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "kebab-case")]
pub enum Kind {
    /// Docker Engine's chains.
    #[display("Docker")]
    Docker,
    /// ufw's chains.
    Ufw,
    /// firewalld's table or chains.
    Firewalld,
    /// iptables with the nftables back end.
    IptablesNft,
    /// iptables with the legacy back end.
    IptablesLegacy,
    /// Another nftables table, by name.
    #[display("nftables table {_0}")]
    Nftables(String),
}

/// Whether one kind of traffic of one subnet is forwarded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Forwarding {
    /// The subnet of the endpoints.
    pub subnet: IpNet,
    /// The kind of traffic.
    pub traffic: Traffic,
    /// The outcome with the current firewall rules.
    pub now: Outcome,
    /// The outcome once heddle runs with `firewall = "auto"`.
    pub with_allow_rules: Outcome,
}

/// Traffic between heddle's device and the device of the default route. `Display` describes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
pub enum Traffic {
    /// A TCP connection from an endpoint to port 443 on the Internet.
    #[display("connections to the outside")]
    Egress,
    /// The reply to an egress connection.
    #[display("replies from the outside")]
    Replies,
    /// A TCP connection from the Internet to a published port.
    #[display("connections to published ports")]
    Published,
}

impl Report {
    /// Whether a rule is one that `host.last_drop_is_policy` applies to.
    pub fn is_last_drop(&self, blocker: &super::Blocker) -> bool {
        let mut last_drops = self.ruleset.tables.iter().filter_map(|table| {
            let chain = table.iptables_forward()?;
            let rule = &chain.rules[super::iptables::last_drop(chain)?];
            Some(super::Blocker::new(table, super::ruleset::FORWARD, Some(rule.number)))
        });
        last_drops.any(|rule| rule == *blocker)
    }

    /// The verdict for a new connection to this host from `peer`, or from the
    /// Internet. `port` is `None` for a protocol without ports, such as ESP.
    pub fn inbound(
        &self,
        version: Version,
        peer: Option<IpAddr>,
        protocol: u8,
        port: Option<u16>,
    ) -> Outcome {
        let source = peer.unwrap_or(version.internet_address());
        // Set a real destination address. If it were unknown, rules for other addresses (the
        // kubelet's for 127.0.0.0/8) could match.
        let destination = source_address_for(source);
        self.ruleset.evaluate(&Packet {
            version,
            input: Device::towards(source).unwrap_or_default(),
            source: Some(source),
            destination,
            protocol,
            source_port: port.map(|_| CLIENT_PORT),
            destination_port: port,
            original: Original::Probably(destination),
            ..Packet::from_device("")
        })
    }

    /// The verdicts for a TCP connection from a machine of this site's `subnet` into a routed link, and
    /// for one from the other site. `None` if the host does not forward to the subnet.
    pub fn through_link(&self, link: &str, subnet: IpNet, remote: IpNet) -> Option<[Outcome; 2]> {
        let own = (Device::towards(sample_address(&subnet))?, sample_address(&subnet));
        let other = (Device::named(link), sample_address(&remote));
        let evaluate = |[(input, source), (output, destination)]: [&(Device, IpAddr); 2]| {
            self.ruleset.evaluate(&Packet {
                version: Version::of(*source),
                input: input.clone(),
                output: Some(output.clone()),
                source: Some(*source),
                destination: Some(*destination),
                source_port: Some(CLIENT_PORT),
                destination_port: Some(SERVER_PORT),
                ..Packet::from_device("")
            })
        };
        (own.0 != other.0).then(|| [[&own, &other], [&other, &own]].map(evaluate))
    }

    /// The verdict for a TCP connection from an endpoint in `subnet` to the host, at a port
    /// that has no rule of its own. With `is_allowed`, heddle's allow rules count as present.
    pub fn to_gateway(&self, device: &str, subnet: IpNet, is_allowed: bool) -> Outcome {
        let ruleset = if is_allowed { &self.auto_ruleset } else { &self.ruleset };
        let gateway = subnet.hosts().find(|host| *host != subnet.network());
        ruleset.evaluate(&Packet {
            version: Version::of(subnet.addr()),
            source: Some(sample_address(&subnet)),
            destination: gateway,
            source_port: Some(CLIENT_PORT),
            destination_port: Some(UNASSIGNED_PORT),
            input: Device::named(device),
            original: Original::Probably(gateway),
            subnet: Some(subnet),
            ..Packet::from_device(device)
        })
    }
}

pub(super) fn sample_packets(device: &str, subnets: &[IpNet]) -> Vec<(IpNet, Traffic, Packet)> {
    let device = Device::named(device);
    let [uplink_v4, uplink_v6] = [Version::V4, Version::V6]
        .map(|version| Device::towards(version.internet_address()).unwrap_or_default());
    let subnet_samples = |subnet: &IpNet| {
        let version = Version::of(subnet.addr());
        let uplink = version.select(&uplink_v4, &uplink_v6);
        let egress = Packet {
            version,
            input: device.clone(),
            output: Some(uplink.clone()),
            source: Some(sample_address(subnet)),
            destination: Some(version.internet_address()),
            source_port: Some(CLIENT_PORT),
            destination_port: Some(SERVER_PORT),
            subnet: Some(*subnet),
            ..Packet::from_device("")
        };
        let reply = egress.reply();
        let dnat_packet = Packet {
            source_port: Some(CLIENT_PORT),
            destination_port: None,
            connection: Connection::Dnat,
            ..reply.clone()
        };
        [(Traffic::Egress, egress), (Traffic::Replies, reply), (Traffic::Published, dnat_packet)]
            .map(|(traffic, packet)| (*subnet, traffic, packet))
    };
    subnets.iter().flat_map(subnet_samples).collect()
}

fn sample_address(subnet: &IpNet) -> IpAddr {
    match subnet.prefix_len() {
        0 => Version::of(subnet.addr()).internet_address(),
        _ => subnet.hosts().nth(2).unwrap_or(subnet.addr()),
    }
}

impl Packet {
    /// The reply to a masqueraded packet.
    pub(super) fn reply(&self) -> Self {
        Self {
            input: self.output.clone().unwrap_or_default(),
            output: Some(self.input.clone()),
            source: self.destination,
            destination: self.source,
            source_port: self.destination_port,
            destination_port: self.source_port,
            connection: Connection::Reply,
            original: Original::Probably(self.destination.and_then(source_address_for)),
            ..*self
        }
    }
}

impl Kind {
    fn from_table(table: &Table) -> Vec<Self> {
        let has_chain = |prefix: &str| table.chains.keys().any(|name| name.starts_with(prefix));
        let backend = match table.backend {
            _ if table.is_firewalld() => Self::Firewalld,
            Some(Backend::Nft) => Self::IptablesNft,
            Some(Backend::Legacy) => Self::IptablesLegacy,
            None if table.name == "docker-bridges" => Self::Docker,
            None => Self::Nftables(table.name.clone()),
        };
        let front_ends =
            [has_chain("DOCKER").then_some(Self::Docker), has_chain("ufw").then_some(Self::Ufw)];
        front_ends.into_iter().flatten().chain([backend]).collect()
    }
}

const CLIENT_PORT: u16 = 49_152;
const SERVER_PORT: u16 = 443;
const UNASSIGNED_PORT: u16 = 49_151;
