//! A port: a `[[port]]` table, or an endpoint in an API request.

pub(crate) mod access;
mod device;
pub(crate) mod dscp;
pub(crate) mod guest;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod mirror;
pub(crate) mod remote;
pub(crate) mod selectors;

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use thiserror::Error;

use self::dscp::Dscp;
use self::guest::Guest;
use self::keys::PortKeys as Keys;
use self::limits::Limits;
use self::mirror::Mirror;
use crate::device::Device;
use crate::document::{Fields, Format, values};
use crate::network::subnet::Family;
use crate::policy::Policy;
use crate::policy::released::Rule;
use crate::schema::shape::Shape;

/// A port, with all defaults filled in that don't depend on other objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The name of the port's network.
    pub network: String,
    /// The port's name, which is unique across all networks.
    pub name: String,
    /// The port's device.
    pub device: Device,
    /// The explicitly configured IP addresses. heddle may allocate more: see [`Self::is_given`].
    pub addresses: Vec<Address>,
    /// Whether heddle allocates IP addresses for this port.
    pub allocate: bool,
    /// Whether explicit addresses are assigned even if they were recently released and are still
    /// quarantined; for callers with their own IPAM.
    pub reuse: bool,
    /// The MAC address; `None` derives it from the IP address.
    pub mac: Option<MacAddr>,
    /// Additional DNS names.
    pub aliases: Vec<String>,
    /// The rate limits.
    pub limits: Limits,
    /// The endpoint's access rules; with `None`, only the network's apply. It is derived from the
    /// [`Policy`], and allows less than one that is not [basic](Policy::is_basic).
    pub acl: Option<Vec<Rule>>,
    /// The DSCP set on outgoing packets; `None` keeps the endpoint's marks.
    pub dscp: Option<Dscp>,
    /// The port mirror, if any.
    pub mirror: Option<Mirror>,
}

/// An address of a port, with or without the length of its subnet's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Address {
    /// The address itself.
    pub ip: IpAddr,
    /// The prefix length, which must equal the subnet's.
    pub prefix_len: Option<u8>,
}

const PORT_ADDRESS: Format<Address> = Format::new(
    Shape::text(
        "an IP address with an optional prefix length",
        "10.0.9.65/24",
        "^[0-9A-Fa-f.:]+(/[0-9]{1,3})?$",
    ),
    |node| values::parse(node, "an address such as \"10.0.9.65/24\" or \"fd00:9::65/64\""),
);

impl Port {
    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let network = fields.explicit(Keys::network);
        let name = fields.explicit(Keys::name);
        let device = Device::read(fields, name.as_deref().unwrap_or_default());
        let is_handover = device.as_ref().is_some_and(Device::is_an_engines);
        let is_lan = fields.get(Keys::lan);
        let mut port = Self {
            addresses: fields.list(Keys::address),
            allocate: fields
                .explicit(Keys::allocate)
                .unwrap_or(Keys::allocate.default() && !is_lan),
            reuse: fields.explicit(Keys::reuse).unwrap_or(Keys::reuse.default() || is_handover),
            mac: fields.explicit(Keys::mac),
            aliases: fields.list(Keys::aliases),
            limits: fields.table(Keys::limits, Limits::read).unwrap_or_default(),
            acl: Policy::read(fields, keys::POLICY_KEYS).to_acl(),
            dscp: fields.get(Keys::dscp),
            mirror: Mirror::read(fields),
            network: network?,
            name: name?,
            device: device?,
        };
        if fields.explicit(Keys::kind) == Some(device::DeviceKind::Guest) {
            port = Guest::read(fields, port).port;
        }
        fields.is_valid().then_some(port)
    }

    /// Whether heddle may allocate addresses in addition to the explicit ones. This is false if a
    /// container engine manages the device and has specified an address, because the engine would
    /// not configure any others.
    pub fn takes_more(&self) -> bool {
        self.allocate && (self.addresses.is_empty() || !self.device.is_an_engines())
    }

    /// Whether heddle allocates an address of `family`, if the network has such a subnet.
    pub fn is_given(&self, family: Family) -> bool {
        self.takes_more() && !self.addresses.iter().any(|address| Family::of(address.ip) == family)
    }

    /// The port as an API body, from which [`Port::from_json`] reads the same port.
    pub fn to_json(&self) -> serde_json::Value {
        Keys::to_json(self)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.prefix_len {
            None => self.ip.fmt(f),
            Some(length) => write!(f, "{}/{length}", self.ip),
        }
    }
}

/// A string that is not an address with an optional prefix length.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not an address like 10.0.9.65/24")]
pub struct BadAddress(pub String);

impl FromStr for Address {
    type Err = BadAddress;

    fn from_str(text: &str) -> Result<Self, BadAddress> {
        if let Ok(ip) = text.parse() {
            return Ok(Self { ip, prefix_len: None });
        }
        let net: IpNet = text.parse().map_err(|_| BadAddress(text.to_owned()))?;
        Ok(Self { ip: net.addr(), prefix_len: Some(net.prefix_len()) })
    }
}
