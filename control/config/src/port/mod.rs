//! A port: a `[[port]]` table, or an endpoint in an API request.

pub(crate) mod dscp;
pub(crate) mod limits;
pub(crate) mod mirror;
pub(crate) mod remote;

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use thiserror::Error;

use self::dscp::Dscp;
use self::limits::Limits;
use self::mirror::Mirror;
use crate::device::Device;
use crate::document::fields::Fields;
use crate::document::report::Problem;
use crate::document::values;
use crate::document::{Node, Path};
use crate::network::acl::{self, Rule};
use crate::network::subnet::Family;
use crate::schema;

/// A port with all defaults filled in that don't depend on what else there is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// The name of its network.
    pub network: String,
    /// Unique among the ports of all networks.
    pub name: String,
    /// What its device is.
    pub device: Device,
    /// The addresses that it must have. [Others](Self::is_given) may be allocated.
    pub addresses: Vec<Address>,
    /// Whether heddle allocates any address for it.
    pub allocate: bool,
    /// Whether it takes these also while they rest: whoever asks for them keeps account of addresses himself.
    pub reuse: bool,
    /// Its station's address; `None` is made from its IP address.
    pub mac: Option<MacAddr>,
    /// Further names.
    pub aliases: Vec<String>,
    /// How much it may send and get.
    pub limits: Limits,
    /// Who may talk with it, and with whom it may; `None` leaves that to its network.
    pub acl: Option<Vec<Rule>>,
    /// How what it sends is marked; `None` leaves that to itself.
    pub dscp: Option<Dscp>,
    /// Who gets copies of its packets, if anybody does.
    pub mirror: Option<Mirror>,
}

/// An address of a port, with or without the length of its subnet's prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Address {
    /// The address itself.
    pub ip: IpAddr,
    /// Must be the subnet's, where it is given.
    pub prefix_len: Option<u8>,
}

impl Port {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let before = problems.len();
        let mut fields = Fields::open(node, path, &schema::PORT, problems)?;
        let network = fields.required("network", "a network's name", values::name);
        let name = fields.required("name", "the port's name", values::name);
        let device = Device::read(&mut fields);
        let is_an_engines = device.as_ref().is_some_and(Device::is_an_engines);
        let port = Self {
            network: network.unwrap_or_default(),
            name: name.unwrap_or_default(),
            device: device.unwrap_or(Device::Memory),
            addresses: addresses(&mut fields),
            allocate: fields.optional("allocate", values::boolean).unwrap_or(true),
            reuse: fields.optional("reuse", values::boolean).unwrap_or(is_an_engines),
            mac: fields.optional("mac", values::mac),
            aliases: fields
                .list("aliases", values::name)
                .into_iter()
                .map(|(_, name)| name)
                .collect(),
            limits: Limits::read(&mut fields),
            acl: acl::read(&mut fields, true),
            dscp: fields.optional("dscp", dscp::read).flatten(),
            mirror: Mirror::read(&mut fields),
        };
        (fields.problems() == before).then_some(port)
    }

    /// Whether heddle adds addresses to those that it names. An engine that names some gives its container no others.
    pub fn takes_more(&self) -> bool {
        self.allocate && (self.addresses.is_empty() || !self.device.is_an_engines())
    }

    /// Whether it is allocated an address of this family, if its network has a subnet of that.
    pub fn is_given(&self, family: Family) -> bool {
        self.takes_more() && !self.addresses.iter().any(|own| Family::of(own.ip) == family)
    }

    /// The port as a body that the API takes: reading it gives the same port.
    pub fn to_json(&self) -> serde_json::Value {
        let mut json = serde_json::json!({
            "network": self.network,
            "name": self.name,
            "kind": self.device.kind(),
            "address": self.addresses.iter().map(Address::to_string).collect::<Vec<_>>(),
            "aliases": self.aliases,
        });
        let netns = self.device.netns().map(|netns| ("netns", netns.to_string()));
        let name = self.device.name().map(|name| ("device", name.to_owned()));
        let io = self.device.io().map(|io| ("io", io.to_string()));
        for (key, value) in [netns, name, io].into_iter().flatten() {
            json[key] = value.into();
        }
        if !self.allocate {
            json["allocate"] = false.into();
        }
        if self.reuse != self.device.is_an_engines() {
            json["reuse"] = self.reuse.into();
        }
        if let Some(mac) = self.mac {
            json["mac"] = mac.to_string().into();
        }
        if let Some(limits) = self.limits.to_json() {
            json["limits"] = limits;
        }
        if let Some(acl) = &self.acl {
            json["acl"] = acl.iter().map(Rule::to_string).collect();
        }
        if let Some(mirror) = &self.mirror {
            json["mirror_to"] = mirror.to_json();
        }
        if let Some(dscp) = self.dscp {
            json["dscp"] = dscp.0.number().into();
        }
        json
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

/// A text that is no address, with or without a prefix length.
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

pub(crate) fn addresses(fields: &mut Fields<'_>) -> Vec<Address> {
    let read = values::parsed("an address such as \"10.0.9.65/24\" or \"fd00:9::65/64\"");
    fields.list("address", read).into_iter().map(|(_, address)| address).collect()
}
