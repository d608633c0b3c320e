//! What the host's kernel does with a packet that heddle hands to it, or that it forwards to heddle.

use std::fs;
use std::net::IpAddr;

use dataplane::device::netlink::Netlink;

use super::Error;
use super::blocker::Outcome;
use super::packet::{Connection, Device, Packet, Version};
use super::ruleset::Ruleset;

/// The headers of a packet between heddle and the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Flow {
    /// Its source address.
    pub source: IpAddr,
    /// Its destination address.
    pub destination: IpAddr,
    /// Its IP protocol number.
    pub protocol: u8,
    /// Its source and destination port, if the protocol has ports.
    pub ports: Option<(u16, u16)>,
    /// Whether it starts a connection.
    pub is_new: bool,
}

/// The path of a packet through the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Onward {
    /// It is for the host itself, with this outcome in the input hook.
    Local(Outcome),
    /// It is routed.
    Forwarded {
        /// The name of the output device.
        device: String,
        /// The outcome in the forward hook.
        request: Outcome,
        /// The outcome for a reply to it.
        reply: Outcome,
    },
    /// The host has no route to the destination.
    NoRoute,
    /// IP forwarding is disabled by this sysctl.
    NotForwarding(String),
}

impl Flow {
    /// Routes the packet as if `device` had received it, and evaluates the foreign rules for it.
    ///
    /// # Errors
    /// As [`Ruleset::load`].
    pub fn onward(&self, device: &str) -> Result<Onward, Error> {
        let version = Version::of(self.destination);
        let mut packet = self.packet(device);
        if is_local(self.destination)? {
            return Ok(Onward::Local(Ruleset::load(device)?.evaluate(&packet)));
        }
        let sysctl = version
            .select(
                format!("net/ipv4/conf/{device}/forwarding").as_str(),
                "net/ipv6/conf/all/forwarding",
            )
            .to_owned();
        if fs::read_to_string(format!("/proc/sys/{sysctl}")).is_ok_and(|value| value.trim() == "0")
        {
            return Ok(Onward::NotForwarding(sysctl));
        }
        let Some(output) = Device::towards(self.destination) else { return Ok(Onward::NoRoute) };
        packet.output = Some(output.clone());
        let ruleset = Ruleset::load(device)?;
        Ok(Onward::Forwarded {
            device: output.name,
            request: ruleset.evaluate(&packet),
            reply: ruleset.evaluate(&packet.reply()),
        })
    }

    /// Evaluates the foreign rules for a client's packet that was DNATed to an address behind `device`.
    ///
    /// # Errors
    /// As [`Ruleset::load`].
    pub fn inbound(&self, device: &str) -> Result<Outcome, Error> {
        Ok(Ruleset::load(device)?.evaluate(&Packet {
            input: Device::towards(self.source).unwrap_or_default(),
            output: Some(Device::named(device)),
            connection: Connection::Dnat,
            ..self.packet(device)
        }))
    }

    fn packet(&self, input: &str) -> Packet {
        Packet {
            version: Version::of(self.destination),
            input: Device::named(input),
            output: None,
            source: Some(self.source),
            destination: Some(self.destination),
            protocol: self.protocol,
            source_port: self.ports.map(|(source, _)| source),
            destination_port: self.ports.map(|(_, destination)| destination),
            connection: if self.is_new { Connection::New } else { Connection::Reply },
        }
    }
}

fn is_local(address: IpAddr) -> Result<bool, Error> {
    let routes = Netlink::open()?.host_routes()?;
    let mut local = routes.iter().filter(|route| route.is_local);
    Ok(local.any(|route| {
        ipnet::IpNet::new(route.prefix.0, route.prefix.1).is_ok_and(|net| net.contains(&address))
    }))
}
