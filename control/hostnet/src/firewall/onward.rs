//! Predicts how the host's kernel routes and filters a packet from or to heddle.

use std::fs;
use std::net::IpAddr;

use dataplane::wire::protocol::{ICMP, ICMPV6};
use netdev::netlink::Netlink;

use super::Error;
use super::blocker::Outcome;
use super::packet::{Connection, Device, Original, Packet, Version};
use super::ruleset::Ruleset;

/// The headers of a packet between heddle and the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// The packet's source address.
    pub source: IpAddr,
    /// The packet's destination address.
    pub destination: IpAddr,
    /// The packet's IP protocol number.
    pub protocol: u8,
    /// The packet's source and destination port, if the protocol has ports.
    pub ports: Option<(u16, u16)>,
    /// Whether the packet starts a connection.
    pub is_new: bool,
}

/// The path of a packet through the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Onward {
    /// The packet is for the host itself, with this outcome in the prerouting and input hooks.
    Local(Outcome),
    /// The packet is forwarded.
    Forwarded {
        /// The name of the output device.
        device: String,
        /// The outcome in the prerouting, forward and postrouting hooks.
        request: Outcome,
        /// The outcome for a reply to the packet.
        reply: Outcome,
    },
    /// The host has no route to the destination.
    NoRoute,
    /// IP forwarding is disabled by this sysctl, for the packet or for its reply.
    NotForwarding(String),
}

impl Flow {
    /// Routes the packet as if `device` had received it, and evaluates the foreign rules for it.
    pub fn onward(&self, device: &str) -> Result<Onward, Error> {
        self.path_from_device(device, device)
    }

    /// Like [`Flow::onward`], for a packet received on a per-network device. heddle's own nftables
    /// tables, named after `link`, are ignored.
    pub fn path_from_device(&self, link: &str, device: &str) -> Result<Onward, Error> {
        let version = Version::of(self.destination);
        let mut packet = self.packet_from(device);
        // Of the packets within a network, only those for the gateway reach the kernel. A host that
        // lacks that address DNATs them to itself.
        let is_for_gateway =
            Device::by_mark_towards(self.destination).is_some_and(|network| network.name == device);
        if is_for_gateway || is_local(self.destination)? {
            return Ok(Onward::Local(Ruleset::load(link)?.evaluate(&packet)));
        }
        if let Some(sysctl) = disabled_forwarding(version, device) {
            return Ok(Onward::NotForwarding(sysctl));
        }
        let Some(output) = Device::towards(self.destination) else { return Ok(Onward::NoRoute) };
        if let Some(sysctl) = disabled_forwarding(version, &output.name).filter(|_| self.is_new) {
            return Ok(Onward::NotForwarding(sysctl));
        }
        packet.output = Some(output.clone());
        let ruleset = Ruleset::load(link)?;
        Ok(Onward::Forwarded {
            device: output.name,
            request: ruleset.evaluate(&packet),
            reply: ruleset.evaluate(&packet.reply()),
        })
    }

    /// Predicts the path of a client's packet that was DNATed from `original` to an address behind
    /// `device`. `None` if the client is on this host, because locally generated packets pass other
    /// netfilter hooks.
    pub fn inbound(&self, device: &str, original: IpAddr) -> Result<Option<Onward>, Error> {
        self.path_to_device(device, device, original)
    }

    /// Like [`Flow::inbound`], for a target behind a per-network device. heddle's own nftables
    /// tables, named after `link`, are ignored.
    pub fn path_to_device(
        &self,
        link: &str,
        device: &str,
        original: IpAddr,
    ) -> Result<Option<Onward>, Error> {
        if is_local(self.source)? {
            return Ok(None);
        }
        let input = Device::towards(self.source).unwrap_or_default();
        let disabling_sysctl = |device| disabled_forwarding(Version::of(self.destination), device);
        if let Some(sysctl) = disabling_sysctl(&input.name).or_else(|| disabling_sysctl(device)) {
            return Ok(Some(Onward::NotForwarding(sysctl)));
        }
        let packet = Packet {
            input,
            output: Some(Device::named(device)),
            connection: Connection::Dnat,
            original: Original::Known(original),
            ..self.packet_from(device)
        };
        let ruleset = Ruleset::load(link)?;
        Ok(Some(Onward::Forwarded {
            device: device.to_owned(),
            request: ruleset.evaluate(&packet),
            reply: ruleset.evaluate(&Packet { original: Original::Same, ..packet.reply() }),
        }))
    }

    /// Predicts the path of a client's packet to a socket of the host. `None` if the client is on
    /// this host.
    pub fn path_to_host(&self, link: &str) -> Result<Option<Onward>, Error> {
        if is_local(self.source)? {
            return Ok(None);
        }
        let input = Device::towards(self.source).unwrap_or_default();
        let packet = Packet { input, ..self.packet_from("") };
        Ok(Some(Onward::Local(Ruleset::load(link)?.evaluate(&packet))))
    }

    pub(crate) const fn is_icmp(&self) -> bool {
        matches!(self.protocol, ICMP | ICMPV6)
    }

    fn packet_from(&self, input: &str) -> Packet {
        Packet {
            version: Version::of(self.destination),
            input: Device::named(input),
            source: Some(self.source),
            destination: Some(self.destination),
            protocol: self.protocol,
            source_port: self.ports.map(|(source, _)| source),
            destination_port: self.ports.map(|(_, destination)| destination),
            connection: if self.is_new { Connection::New } else { Connection::Reply },
            ..Packet::from_device("")
        }
    }
}

/// The sysctl that disables IPv4 forwarding on `device` or on the device of the default route.
pub fn disabled_ipv4_forwarding(device: Option<&str>) -> Option<String> {
    let uplink = Device::towards(Version::V4.internet_address()).map(|uplink| uplink.name);
    let mut devices = uplink.as_deref().into_iter().chain(device);
    devices.find_map(|device| disabled_forwarding(Version::V4, device))
}

/// The sysctl that disables forwarding of packets from `device`, if there is one.
fn disabled_forwarding(version: Version, device: &str) -> Option<String> {
    let (family, device) = version.select(("ipv4", device), ("ipv6", "all"));
    let sysctl = format!("net/{family}/conf/{device}/forwarding");
    let value = fs::read_to_string(format!("/proc/sys/{sysctl}")).ok()?;
    (value.trim() == "0").then_some(sysctl)
}

/// Whether the host has an address.
pub fn is_local(address: IpAddr) -> Result<bool, Error> {
    let routes = Netlink::open()?.local_routes()?.into_iter().filter(|route| route.is_local);
    let mut prefixes = routes.flat_map(|route| ipnet::IpNet::new(route.prefix.0, route.prefix.1));
    Ok(prefixes.any(|prefix| prefix.contains(&address)))
}
