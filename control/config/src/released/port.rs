//! The released parts of a [`PortConfig`].

use std::sync::Arc;

use dataplane::ids::MacAddr;
use serde_json::{Value, json};

use crate::policy::Policy;
use crate::{
    Address, Container, Device, Dscp, Family, Limits, Mirror, Mobility, Network, PortConfig,
    PortDevice, Problem, Remote, Rule,
};

/// The keys of a [`PortConfig`] that version 0.2.0 had.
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

/// The [`Port`] of a virtual machine, with the keys that only a guest has.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Guest {
    /// The endpoint while the guest is on this host.
    pub port: Port,
    /// The user who may open the TAP.
    pub user: Option<String>,
    /// The group that may open the TAP.
    pub group: Option<String>,
    /// The number of queues that the hypervisor opens.
    pub queues: u16,
    /// Whether the guest can migrate.
    pub mobility: Mobility,
}

/// The keys of a [`PortConfig`] that access control and DNS use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Access {
    /// Its own policy.
    pub policy: Option<Arc<Policy>>,
    /// Its container, once the engine has described it.
    pub container: Option<Arc<Container>>,
    /// `cluster_dns`.
    pub has_cluster_dns: bool,
}

impl Port {
    /// Reads an endpoint from an API body: JSON with the keys of `[[port]]`.
    pub fn from_json(json: Value) -> Result<Self, Vec<Problem>> {
        Ok(Self::from(&PortConfig::from_json(json)?))
    }

    /// The port as an API body, from which [`Port::from_json`] reads the same port.
    pub fn to_json(&self) -> Value {
        PortConfig::from(self).to_json()
    }

    /// See [`PortConfig::takes_more`].
    pub fn takes_more(&self) -> bool {
        PortConfig::from(self).takes_more()
    }

    /// See [`PortConfig::is_given`].
    pub fn is_given(&self, family: Family) -> bool {
        PortConfig::from(self).is_given(family)
    }

    /// These keys, and the others of `rest`.
    pub fn with_rest(&self, rest: PortConfig) -> PortConfig {
        let has_same_device = self.device == Device::from(&rest.device);
        PortConfig {
            network: self.network.clone(),
            name: self.name.clone(),
            device: if has_same_device { rest.device } else { (&self.device).into() },
            addresses: self.addresses.clone(),
            allocate: self.allocate,
            reuse: self.reuse,
            mac: self.mac,
            aliases: self.aliases.clone(),
            limits: self.limits,
            policy: Arc::new(self.acl.as_deref().map(Policy::from_acl).unwrap_or_default()),
            dscp: self.dscp,
            mirror: self.mirror.clone(),
            ..rest
        }
    }
}

impl From<&PortConfig> for Port {
    fn from(port: &PortConfig) -> Self {
        Self {
            network: port.network.clone(),
            name: port.name.clone(),
            device: (&port.device).into(),
            addresses: port.addresses.clone(),
            allocate: port.allocate,
            reuse: port.reuse,
            mac: port.mac,
            aliases: port.aliases.clone(),
            limits: port.limits,
            acl: port.policy.to_acl(),
            dscp: port.dscp,
            mirror: port.mirror.clone(),
        }
    }
}

impl From<&Port> for PortConfig {
    fn from(port: &Port) -> Self {
        port.with_rest(Self::new(String::new(), String::new(), PortDevice::Memory))
    }
}

impl Guest {
    /// The value of the key `kind`.
    pub const KIND: &str = PortConfig::GUEST_KIND;

    /// Reads an API body. `None` if it is invalid or of another kind.
    pub fn from_json(body: &Value) -> Option<Self> {
        let port = PortConfig::from_json(body.clone()).ok()?;
        port.is_guest.then(|| Self::from(&port))
    }

    /// The guest as an API body.
    pub fn to_json(&self) -> Value {
        PortConfig::from(self).to_json()
    }

    /// Whether the guest can migrate.
    pub fn is_movable(&self) -> bool {
        self.mobility != Mobility::Fixed
    }

    /// The TAP's name.
    pub fn tap(&self) -> &str {
        self.port.device.name().unwrap_or_default()
    }

    /// See [`PortConfig::guest_mac`].
    pub fn mac(&self, network: &Network) -> MacAddr {
        PortConfig::from(self).guest_mac(&network.into())
    }

    /// See [`PortConfig::standby_port`].
    pub fn standby_port(&self) -> Port {
        Port::from(&PortConfig::from(self).standby_port())
    }

    /// See [`PortConfig::remote_on`].
    pub fn remote_on(&self, network: &Network, peer: &str) -> Remote {
        PortConfig::from(self).remote_on(&network.into(), peer)
    }

    /// These keys, and the others of `rest`.
    pub(super) fn with_rest(&self, rest: PortConfig) -> PortConfig {
        PortConfig {
            is_guest: true,
            user: self.user.clone(),
            group: self.group.clone(),
            queues: self.queues,
            mobility: self.mobility,
            ..self.port.with_rest(rest)
        }
    }
}

impl From<&PortConfig> for Guest {
    fn from(port: &PortConfig) -> Self {
        Self {
            port: port.into(),
            user: port.user.clone(),
            group: port.group.clone(),
            queues: port.queues,
            mobility: port.mobility,
        }
    }
}

impl From<&Guest> for PortConfig {
    fn from(guest: &Guest) -> Self {
        guest.with_rest(Self::from(&guest.port))
    }
}

impl Access {
    /// Reads an API body that has already passed [`Port::from_json`].
    pub fn from_json(body: &Value) -> Self {
        let policy = Policy::of_endpoint(body.clone());
        Self {
            policy: (!policy.is_unset()).then(|| Arc::new(policy)),
            container: Container::of_endpoint(body.clone()),
            has_cluster_dns: body["cluster_dns"] == true,
        }
    }

    /// Writes its keys into the JSON of its endpoint.
    pub fn add_to_json(&self, json: &mut Value) {
        if let Some(policy) = &self.policy {
            policy.add_to_json(json);
        }
        if let Some(container) = &self.container {
            json["container"] = container.to_json();
        }
        if self.has_cluster_dns {
            json["cluster_dns"] = json!(true);
        }
    }

    /// These keys, and the others of `rest`.
    pub fn with_rest(&self, rest: PortConfig) -> PortConfig {
        PortConfig {
            policy: self.policy.clone().unwrap_or_default(),
            container: self.container.clone(),
            cluster_dns: self.has_cluster_dns,
            ..rest
        }
    }
}

impl From<&PortConfig> for Access {
    fn from(port: &PortConfig) -> Self {
        Self {
            policy: (!port.policy.is_unset()).then(|| Arc::clone(&port.policy)),
            container: port.container.clone(),
            has_cluster_dns: port.cluster_dns,
        }
    }
}
