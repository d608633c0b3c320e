//! The syntax of a listener's `target` and `published` values.
//!
//! The host address is part of `published` instead of a separate key. Cluster members ignore
//! unknown keys but reject unknown values, so no member can mistake a port on one address for a
//! port on all addresses.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::str::FromStr;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use thiserror::Error;

/// Consecutive ports from 1 to 65535: `80` or `10000-19999`. One port is serialised as a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortRange {
    pub(super) first: u16,
    pub(super) count: u16,
}

/// The value of `published`: `8080`, `auto` or `8080-8090`, optionally after `127.0.0.1:` or
/// `[::1]:`. One port without an address is serialised as a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostPorts {
    /// The host address; `None` is all addresses.
    pub address: Option<IpAddr>,
    /// The ports; `None` is one port that heddle allocates.
    pub ports: Option<PortRange>,
}

/// A syntax error in a port range or a host address.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PortSyntaxError {
    #[error("`{0}` is not a port from 1 to 65535")]
    Port(String),
    #[error("the range {0}-{1} is reversed; write {1}-{0}")]
    Reversed(u16, u16),
    #[error("`{0}` is not an IP address")]
    Address(String),
    #[error("an IPv6 address needs brackets, as in [::1]:8080")]
    Brackets,
    #[error(
        "cannot publish a port on `{0}`: zoned and IPv6 link-local addresses are not supported"
    )]
    Zoned(String),
    #[error("cannot publish a port on {0}: it is a multicast or broadcast address")]
    NotUnicast(IpAddr),
}

impl PortRange {
    /// The ports from `first` to `last`, inclusive.
    pub fn new(first: u32, last: u32) -> Result<Self, PortSyntaxError> {
        let to_port = |number: u32| match u16::try_from(number) {
            Ok(port @ 1..) => Ok(port),
            _ => Err(PortSyntaxError::Port(number.to_string())),
        };
        let first = to_port(first)?;
        let last = to_port(last)?;
        let span = last.checked_sub(first).ok_or(PortSyntaxError::Reversed(first, last))?;
        Ok(Self { first, count: span + 1 })
    }

    /// The lowest port.
    pub const fn first(self) -> u16 {
        self.first
    }

    /// The highest port.
    pub const fn last(self) -> u16 {
        self.first.saturating_add(self.count.saturating_sub(1))
    }
}

impl FromStr for PortRange {
    type Err = PortSyntaxError;

    fn from_str(text: &str) -> Result<Self, PortSyntaxError> {
        let parse_number = |digits: &str| {
            let number = digits.parse().ok().filter(|_| !digits.starts_with('+'));
            number.ok_or_else(|| PortSyntaxError::Port(digits.to_owned()))
        };
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Self::new(parse_number(first)?, parse_number(last)?)
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            ..=1 => write!(f, "{}", self.first),
            _ => write!(f, "{}-{}", self.first, self.last()),
        }
    }
}

impl Serialize for PortRange {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.count {
            ..=1 => serializer.serialize_u16(self.first),
            _ => serializer.collect_str(self),
        }
    }
}

impl FromStr for HostPorts {
    type Err = PortSyntaxError;

    fn from_str(text: &str) -> Result<Self, PortSyntaxError> {
        let (address, ports) = match text.rsplit_once(':') {
            Some((address, ports)) => (Some(parse_bind_address(address)?), ports),
            None => (None, text),
        };
        Ok(Self { address, ports: if ports == "auto" { None } else { Some(ports.parse()?) } })
    }
}

impl fmt::Display for HostPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(IpAddr::V4(address)) => write!(f, "{address}:")?,
            Some(IpAddr::V6(address)) => write!(f, "[{address}]:")?,
            None => {}
        }
        match self.ports {
            Some(ports) => write!(f, "{ports}"),
            None => f.write_str("auto"),
        }
    }
}

impl Serialize for HostPorts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self { address: None, ports: Some(ports) } => ports.serialize(serializer),
            _ => serializer.collect_str(self),
        }
    }
}

/// Parses `[IP:][PUBLISHED:]PORT[/PROTOCOL][,mode=MODE]` into an element of a service's `ports`.
///
/// # Errors
///
/// [`PortSyntaxError`] for the ports and the address. The protocol and the mode are not checked.
pub fn short_port(text: &str) -> Result<Value, PortSyntaxError> {
    let (ports, mode) =
        text.split_once(",mode=").map_or((text, None), |(ports, mode)| (ports, Some(mode)));
    let (ports, protocol) = ports.split_once('/').unwrap_or((ports, "tcp"));
    let (published, target) = ports
        .rsplit_once(':')
        .map_or((None, ports), |(published, target)| (Some(published), target));
    let mut listener = json!({ "target": target.parse::<PortRange>()?, "protocol": protocol });
    if let Some(text) = published {
        // An address without a port, as in Docker's `127.0.0.1::80`, means `auto`.
        let with_auto_port =
            || format!("{}:auto", text.strip_suffix(':').unwrap_or(text)).parse().ok();
        listener["published"] =
            json!(text.parse::<HostPorts>().or_else(|error| with_auto_port().ok_or(error))?);
    }
    if let Some(mode) = mode {
        listener["mode"] = mode.into();
    }
    Ok(listener)
}

/// Parses an address, without brackets, on which a port can be published. An IPv4-mapped address
/// is returned as IPv4.
pub fn host_address(text: &str) -> Result<IpAddr, PortSyntaxError> {
    let zone_id_error = || PortSyntaxError::Zoned(text.to_owned());
    match text.parse().map(|address: IpAddr| address.to_canonical()) {
        Ok(IpAddr::V6(address)) if address.is_unicast_link_local() => Err(zone_id_error()),
        Ok(address) if address.is_multicast() || address == Ipv4Addr::BROADCAST => {
            Err(PortSyntaxError::NotUnicast(address))
        }
        Ok(address) => Ok(address),
        Err(_) if text.contains('%') => Err(zone_id_error()),
        Err(_) => Err(PortSyntaxError::Address(text.to_owned())),
    }
}

fn parse_bind_address(text: &str) -> Result<IpAddr, PortSyntaxError> {
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(inner) => host_address(inner),
        None if text.contains(':') => Err(PortSyntaxError::Brackets),
        None => host_address(text),
    }
}
