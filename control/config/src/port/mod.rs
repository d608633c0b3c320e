//! A port: a `[[port]]` table, or an endpoint in an API request.

pub(crate) mod container;
pub(crate) mod device;
pub(crate) mod dscp;
pub(crate) mod guest;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod mirror;
pub(crate) mod remote;
pub(crate) mod selectors;
mod vhost_user;

use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::str::FromStr;
use std::sync::Arc;

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use thiserror::Error;

use self::container::Container;
use self::device::DeviceKind;
use self::dscp::Dscp;
use self::guest::Mobility;
use self::keys::PortKeys as Keys;
use self::limits::Limits;
use self::mirror::Mirror;
use self::selectors::{ApiKeys, Selectors};
use crate::device::PortDevice;
use crate::document::{Fields, Format, values};
use crate::network::NetworkConfig;
use crate::network::subnet::Family;
use crate::policy::Policy;
use crate::schema::shape::Shape;
use crate::underlay::peer::read_site_subnets;

/// The keys of a port, with all defaults filled in that don't depend on other objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortConfig {
    /// The name of the port's network.
    pub network: String,
    /// The port's name, which is unique across all networks.
    pub name: String,
    /// The port's device.
    pub device: PortDevice,
    /// The explicitly configured IP addresses. heddle may allocate more: see [`Self::is_given`].
    pub addresses: Vec<Address>,
    /// For the kind `host`: the subnets that the peers of a routed link may reach.
    pub subnets: Vec<IpNet>,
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
    /// The endpoint's own access rules, and their settings.
    pub policy: Arc<Policy>,
    /// The DSCP set on outgoing packets; `None` keeps the endpoint's marks.
    pub dscp: Option<Dscp>,
    /// The port mirror, if any.
    pub mirror: Option<Mirror>,
    /// Whether a LAN is behind the port, whose hosts use addresses that heddle does not know.
    pub lan: bool,
    /// Whether the host routes for all machines on that LAN.
    pub route_lan: bool,
    /// The key `anti_spoof`, if it is set. [`Self::has_anti_spoof`] has the setting in effect.
    pub anti_spoof: Option<bool>,
    /// Whether the endpoint's DHCP server may serve the guests of this host.
    pub dhcp_server: bool,
    /// Whether the port is a virtual machine's. Its `device` is then the TAP that heddle creates,
    /// or a vhost-user socket.
    pub is_guest: bool,
    /// The user who may open a guest's TAP or socket.
    pub user: Option<String>,
    /// The group that may open a guest's TAP or socket.
    pub group: Option<String>,
    /// The number of queues that a guest's hypervisor opens.
    pub queues: u16,
    /// Whether a guest can migrate.
    pub mobility: Mobility,
    /// The labels by which services select the endpoint. Only the API sets them.
    pub selectors: Selectors,
    /// The endpoint's container, once the engine has described it. Only the API sets it.
    pub container: Option<Arc<Container>>,
    /// Whether `host.cluster_dns` applies to the container. Only the API sets it.
    pub cluster_dns: bool,
    /// The container's IPv6 address from a prefix that only its engine knows. Only the API sets it.
    pub engine_address: Option<Ipv6Addr>,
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

impl PortConfig {
    /// A port whose other keys have their defaults.
    pub(crate) fn new(network: String, name: String, device: PortDevice) -> Self {
        Fields::read_defaults(&keys::PORT, |fields| Self::read_keys(fields, network, name, device))
    }

    /// Reads a `[[port]]` table.
    pub(crate) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let network = fields.explicit(Keys::network).unwrap_or_default();
        let name = fields.explicit(Keys::name).unwrap_or_default();
        let device = PortDevice::read(fields, &name);
        let is_complete = !network.is_empty() && !name.is_empty() && device.is_some();
        let mut port = Self::read_keys(fields, network, name, device.unwrap_or(PortDevice::Memory));
        if !is_complete {
            return None;
        }
        if fields.explicit(Keys::kind) == Some(DeviceKind::Guest) {
            port.read_guest_keys(fields);
        }
        if port.lan {
            fields.forbid(&["anti_spoof"], "with `lan = true`", "for ports without a LAN");
        } else if port.route_lan {
            fields.conflict("route_lan", true, "a port with `lan = true`");
        }
        if !port.is_host() {
            fields.forbid(&["subnets"], "with this `kind`", "with kind = \"host\"");
        }
        fields.is_valid().then_some(port)
    }

    /// Reads an endpoint in the API, which has further keys.
    pub(crate) fn read_endpoint(fields: &mut Fields<'_>) -> Option<Self> {
        let selectors = Selectors::read(fields);
        let container = fields.table(ApiKeys::container, Container::read).map(Arc::new);
        let cluster_dns = fields.get(ApiKeys::cluster_dns);
        let engine_address = fields.explicit(ApiKeys::engine_address);
        Some(Self { selectors, container, cluster_dns, engine_address, ..Self::read(fields)? })
    }

    /// Reads the keys that every kind of port has.
    fn read_keys(
        fields: &mut Fields<'_>,
        network: String,
        name: String,
        device: PortDevice,
    ) -> Self {
        let lan = fields.get(Keys::lan);
        let is_handover = device.is_an_engines();
        Self {
            network,
            name,
            device,
            lan,
            route_lan: fields.get(Keys::route_lan),
            anti_spoof: fields.explicit(Keys::anti_spoof),
            addresses: fields.list(Keys::address),
            subnets: read_site_subnets(fields, Keys::subnets),
            allocate: fields.explicit(Keys::allocate).unwrap_or(Keys::allocate.default() && !lan),
            reuse: fields.explicit(Keys::reuse).unwrap_or(Keys::reuse.default() || is_handover),
            mac: fields.explicit(Keys::mac),
            aliases: fields.list(Keys::aliases),
            limits: fields.table(Keys::limits, Limits::read).unwrap_or_default(),
            policy: Arc::new(Policy::read(fields, keys::POLICY_KEYS)),
            dscp: fields.get(Keys::dscp),
            mirror: Mirror::read(fields),
            dhcp_server: fields.get(Keys::dhcp_server),
            is_guest: false,
            user: None,
            group: None,
            queues: Keys::queues.default(),
            mobility: Mobility::Fixed,
            selectors: Selectors::default(),
            container: None,
            cluster_dns: false,
            engine_address: None,
        }
    }

    /// The value of the key `kind`.
    pub fn kind(&self) -> &'static str {
        if self.is_guest { Self::GUEST_KIND } else { self.device.kind() }
    }

    /// Whether the port has `kind = "host"`.
    pub const fn is_host(&self) -> bool {
        matches!(self.device, PortDevice::Host { .. })
    }

    /// Whether a DHCP server behind the port may serve this host's guests. The host's always may.
    pub const fn serves_dhcp(&self) -> bool {
        self.dhcp_server || self.is_host()
    }

    /// Whether the port may send only from its own addresses.
    pub fn has_anti_spoof(&self, network: &NetworkConfig) -> bool {
        self.anti_spoof.unwrap_or(network.anti_spoof && !self.lan && !self.is_host())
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

    /// Whether `new` differs only in keys on which no address, device or other object depends, or
    /// by a container engine's move of the device.
    pub fn can_change_in_place(&self, new: &Self) -> bool {
        let with_old_keys = Self {
            device: self.device.clone(),
            aliases: self.aliases.clone(),
            policy: Arc::clone(&self.policy),
            dscp: self.dscp,
            limits: self.limits,
            selectors: self.selectors.clone(),
            container: self.container.clone(),
            cluster_dns: self.cluster_dns,
            engine_address: self.engine_address,
            ..new.clone()
        };
        with_old_keys == *self
            && self.device.vhost_user() == new.device.vhost_user()
            && self.device.is_as_good_as(&new.device)
    }

    /// The port as an API body, from which [`Self::from_json`] reads the same port.
    pub fn to_json(&self) -> serde_json::Value {
        let mut body = Keys::to_json(self);
        if let (Some(keys), serde_json::Value::Object(api_keys)) =
            (body.as_object_mut(), ApiKeys::to_json(self))
        {
            keys.extend(api_keys);
        }
        body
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
