//! Request and response bodies of the API, as far as the container plugins use them.
//!
//! In responses, unknown fields are ignored and missing ones take their defaults, so that a plugin
//! works with older and newer daemons.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use config::service::{HostPorts, PortRange};
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value};

/// The settings of a configuration table such as `[[network]]`, as an unvalidated JSON object. The
/// daemon validates them.
pub type Keys = Map<String, Value>;

/// A network.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Network {
    /// The network's name.
    pub name: String,
    /// `bridge`, `vlan` or `overlay`.
    pub driver: String,
    /// The network's subnets.
    #[serde(deserialize_with = "prefixes")]
    pub subnets: Vec<IpNet>,
    /// The ranges that automatic addresses come from.
    #[serde(deserialize_with = "prefixes")]
    pub ip_range: Vec<IpNet>,
    gateway: Vec<IpAddr>,
    gateway6: Vec<IpAddr>,
    /// Addresses that are never allocated, by name.
    pub reserved: BTreeMap<String, IpAddr>,
    /// The parent device.
    pub parent: Option<String>,
    /// Whether endpoints get no default route.
    pub internal: bool,
    /// Whether overlay traffic is encrypted.
    pub encrypted: bool,
    /// The VNI of an overlay.
    pub vni: Option<u32>,
    /// The names of its endpoints on this host.
    pub endpoints: Vec<String>,
    /// The network's whole JSON object, including the fields above, for comparison with the user's
    /// free-form options.
    #[serde(skip)]
    pub keys: Keys,
}

impl Network {
    /// Whether the network's flows can be offloaded to the kernel, which a parent device with
    /// `io = "af_xdp"` prevents. In an encrypted network, only flows that stay on this host are
    /// offloaded.
    pub fn has_offload(&self) -> bool {
        let has_af_xdp = self.keys.get("io").is_some_and(|io| io == "af_xdp");
        !(self.parent.is_some() && has_af_xdp)
    }

    /// The device type for a new container: a veth if flows can be offloaded, and otherwise a TAP,
    /// which is about 5 % faster without offload.
    pub fn endpoint_kind(&self) -> EndpointKind {
        if self.has_offload() { EndpointKind::Veth } else { EndpointKind::Tap }
    }

    /// Decodes a network from its JSON object, and keeps that object in the field `keys`.
    pub fn from_keys(keys: Keys) -> Result<Self, serde_json::Error> {
        let network = Self::deserialize(&keys)?;
        Ok(Self { keys, ..network })
    }

    /// The network's IPv4 and IPv6 gateway addresses.
    pub fn gateways(&self) -> Vec<IpAddr> {
        [&self.gateway[..], &self.gateway6].concat()
    }

    /// Next hops for default routes, in order of preference: the LAN's routers, then the gateways.
    pub fn next_hops(&self) -> Vec<IpAddr> {
        let routers = ["router", "router6"].into_iter().filter_map(|key| self.reserved.get(key));
        routers.copied().chain(self.gateways()).collect()
    }
}

/// An entry of the list of networks.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct NetworkSummary {
    /// The network's name.
    pub name: String,
    /// The number of endpoints in the network.
    pub endpoints: Option<u64>,
    /// The network's parent device.
    pub parent: Option<String>,
    subnets: Vec<Subnet>,
}

#[derive(Debug, Deserialize)]
struct Subnet {
    prefix: IpNet,
    host_route: Option<String>,
}

impl NetworkSummary {
    /// The subnets that the host should have a route to but has none, each with the reason.
    pub fn missing_routes(&self) -> impl Iterator<Item = (IpNet, &str)> {
        self.subnets.iter().filter_map(|subnet| {
            Some((subnet.prefix, subnet.host_route.as_ref()?.strip_prefix("no: ")?))
        })
    }

    /// Whether one of its subnets overlaps `other`.
    pub fn overlaps(&self, other: &IpNet) -> bool {
        let mut prefixes = self.subnets.iter().map(|subnet| &subnet.prefix);
        prefixes.any(|prefix| prefix.contains(other) || other.contains(prefix))
    }
}

/// A request to create an endpoint. The daemon chooses what is `None`.
#[derive(Debug, Default, Serialize)]
pub struct EndpointSpec<'a> {
    /// The endpoint's name.
    pub name: &'a str,
    /// The name of the endpoint's network.
    pub network: &'a str,
    /// The type of the endpoint's device.
    pub kind: EndpointKind,
    /// The name of the endpoint's device.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub device: Option<&'a str>,
    /// The path of the device's network namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub netns: Option<&'a str>,
    /// Static addresses, with or without a prefix length.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<Vec<String>>,
    /// A static MAC address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<&'a str>,
    /// Additional DNS names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aliases: Option<Vec<&'a str>>,
    /// The I/O backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub io: Option<&'a str>,
    /// Rate limits by direction, `ingress` or `egress`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<&'a str, RateLimit>,
    /// Whether the endpoint may take its static addresses even if they were released so recently
    /// that they are still held back from reuse.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reuse: bool,
    /// Whether the daemon allocates addresses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocate: Option<bool>,
}

/// An endpoint after a change, and what has not taken effect.
#[derive(Debug, Deserialize)]
pub struct EndpointStatus {
    /// Why its device is not open.
    pub waiting: Option<String>,
    /// Why its container is not confined as its rules ask.
    pub unconfined: Option<String>,
    /// The endpoint.
    #[serde(flatten)]
    pub endpoint: Endpoint,
}

/// A member of the cluster.
#[derive(Debug, Deserialize)]
pub struct ClusterMember {
    /// The member's host ID.
    pub host: u64,
    /// The member's role.
    pub role: ClusterRole,
    /// The member's address for cluster traffic.
    pub address: SocketAddr,
}

/// The role of a host. Docker's swarm uses the same names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterRole {
    /// A host that only forwards traffic.
    Worker,
    /// A host that also votes on changes of the cluster.
    Manager,
}

/// The type of an endpoint's device.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndpointKind {
    /// A TAP device.
    #[default]
    Tap,
    /// A veth pair.
    Veth,
    /// A device that a container engine moves into the container.
    Handover,
    /// No device.
    Memory,
    /// Any other type; only in responses.
    #[serde(other)]
    Other,
}

/// A rate limit in one direction.
#[derive(Debug, Serialize)]
pub struct RateLimit {
    /// The rate with its unit, such as `1Mbps`.
    pub rate: String,
    /// The burst size with its unit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub burst: Option<String>,
}

/// An endpoint.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Endpoint {
    /// The endpoint's MAC address.
    pub mac: Option<String>,
    /// The endpoint's addresses, with the prefix lengths of their subnets.
    #[serde(deserialize_with = "prefixes")]
    pub address: Vec<IpNet>,
}

/// The settings of an endpoint, as far as they locate its device.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct EndpointDetails {
    /// The name of the endpoint's network.
    pub network: String,
    /// The device's name.
    pub device: Option<String>,
    /// The device's network namespace.
    pub netns: Option<String>,
    /// The endpoint's addresses.
    #[serde(flatten)]
    pub addresses: Endpoint,
}

/// A change of an endpoint. What is empty stays as it is.
#[derive(Debug, Default, Serialize)]
pub struct EndpointPatch {
    /// The MAC address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mac: Option<String>,
    /// Rate limits by direction, `ingress` or `egress`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub limits: BTreeMap<&'static str, RateLimit>,
}

/// The run-time state of an endpoint.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Port {
    /// The endpoint's name.
    pub name: String,
    /// The name of the endpoint's network.
    pub network: String,
    /// The type of the endpoint's device.
    pub kind: EndpointKind,
    /// Whether the switch forwards its frames.
    pub state: PortState,
    /// The reason that the switch does not forward the port's frames.
    pub reason: Option<String>,
    /// The current name of the endpoint's device.
    pub device: Option<String>,
    /// The device's network namespace.
    pub netns: Option<String>,
    /// The endpoint's addresses.
    #[serde(deserialize_with = "prefixes")]
    pub addresses: Vec<IpNet>,
}

/// Whether the switch forwards a port's frames.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PortState {
    /// The switch forwards the port's frames.
    Serving,
    /// The port is waiting for its device.
    #[default]
    #[serde(other)]
    Waiting,
}

/// A request to create a service.
#[derive(Debug, Default, Clone, PartialEq, Serialize)]
pub struct ServiceSpec {
    /// The service's name.
    pub name: String,
    /// The name of the service's network.
    pub network: String,
    /// `vip`, the default, or `dnsrr`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<&'static str>,
    /// Static virtual IP addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub vip: Vec<IpAddr>,
    /// The service's ports; empty if they are given as the key `ports` in `options`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<HostPort>,
    /// The service's backends.
    pub backends: Vec<BackendSpec>,
    /// Further configuration keys of the `[[service]]` table.
    #[serde(flatten)]
    pub options: Keys,
}

/// A service port that is published only on hosts that have a backend.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "mode", rename = "host")]
pub struct HostPort {
    /// The backend's ports.
    pub target: PortRange,
    /// `tcp`, `udp` or `sctp`.
    pub protocol: String,
    /// The host's address and ports.
    pub published: HostPorts,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(untagged)]
pub enum BackendSpec {
    /// An endpoint.
    Endpoint {
        /// The endpoint's name.
        endpoint: String,
    },
    /// An address in the service's network.
    Address {
        /// The address.
        address: IpAddr,
        /// `active` or `draining`.
        state: &'static str,
    },
    /// A backend with any keys.
    Keys(serde_json::Value),
}

/// A service.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    origin: String,
}

impl Service {
    /// Whether the service is defined cluster-wide instead of on this host.
    pub fn is_from_cluster(&self) -> bool {
        self.origin == "cluster"
    }
}

/// Deserializes a list of addresses in CIDR notation, and skips entries of any other form.
fn prefixes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let list = Value::deserialize(deserializer)?;
    let items = list.as_array().into_iter().flatten();
    Ok(items.filter_map(|item| item.as_str()?.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn request_bodies_serialize_with_the_api_field_names() {
        let port_json = |published: &str| {
            let (target, published) = ("80".parse().unwrap(), published.parse().unwrap());
            json!(HostPort { target, protocol: "tcp".into(), published })
        };
        let expected_json = |published| json!({ "target": 80, "protocol": "tcp", "published": published, "mode": "host" });
        assert_eq!(port_json("auto"), expected_json(json!("auto")));
        assert_eq!(port_json("8080"), expected_json(json!(8080)));
        assert_eq!(port_json("[::1]:8080"), expected_json(json!("[::1]:8080")));
        let endpoint = EndpointSpec { name: "db", network: "web", ..EndpointSpec::default() };
        assert_eq!(json!(endpoint), json!({ "name": "db", "network": "web", "kind": "tap" }));
    }

    #[test]
    fn responses_with_unknown_fields_and_enum_values_still_parse() {
        let port = json!({ "name": "db", "kind": "vhost", "state": "paused", "colour": "red" });
        let port = Port::deserialize(port).unwrap();
        assert_eq!((port.kind, port.state), (EndpointKind::Other, PortState::Waiting));
    }
}
