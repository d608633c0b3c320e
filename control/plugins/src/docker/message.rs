//! Requests from Docker to its network and IPAM drivers, with the fields that heddle uses.

use std::collections::BTreeMap;

use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

#[derive(Debug, Deserialize)]
pub(super) struct CreateNetwork {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    #[serde(rename = "Options", default)]
    pub(super) options: BTreeMap<String, Value>,
    #[serde(rename = "IPv4Data", default)]
    pub(super) v4: Option<Vec<Subnet>>,
    #[serde(rename = "IPv6Data", default)]
    pub(super) v6: Option<Vec<Subnet>>,
}

/// Asks before `CreateNetwork` whether a network needs gateway addresses.
#[derive(Debug, Deserialize)]
pub(super) struct GatewayCheck {
    #[serde(rename = "Options", default)]
    pub(super) options: BTreeMap<String, Value>,
}

/// A subnet chosen by Docker's IPAM driver.
#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Subnet {
    #[serde(rename = "AddressSpace", default)]
    pub(super) space: String,
    pub(super) pool: IpNet,
    pub(super) gateway: Option<IpNet>,
    #[serde(rename = "AuxAddresses", default)]
    pub(super) reserved: BTreeMap<String, IpNet>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RequestPool {
    /// The requested subnet; empty for any.
    pub(super) pool: String,
    /// The range within `pool` from which addresses are allocated (`--ip-range`).
    pub(super) sub_pool: String,
    pub(super) options: Option<BTreeMap<String, Value>>,
    pub(super) v6: bool,
}

/// A request about a pool or one of its addresses; an empty address means any.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct AddressRequest {
    #[serde(rename = "PoolID")]
    pub(super) pool: String,
    #[serde(default)]
    pub(super) address: String,
    pub(super) options: Option<BTreeMap<String, Value>>,
}

#[derive(Debug, Deserialize)]
pub(super) struct NetworkRequest {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EndpointRequest {
    #[serde(rename = "NetworkID")]
    pub(super) network: String,
    #[serde(rename = "EndpointID")]
    pub(super) endpoint: String,
    /// The path of the container's network namespace.
    #[serde(rename = "SandboxKey", default)]
    pub(super) sandbox: String,
    pub(super) interface: Option<Interface>,
    pub(super) options: Option<Options>,
}

impl EndpointRequest {
    /// The container's port bindings.
    pub(super) fn bindings(&self) -> &[PortBinding] {
        self.options.as_ref().and_then(|options| options.published.as_deref()).unwrap_or_default()
    }
}

/// The addresses that Docker has assigned to an endpoint. The driver chooses those that are empty.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Interface {
    pub(super) address: String,
    #[serde(rename = "AddressIPv6")]
    pub(super) address_v6: String,
    pub(super) mac_address: String,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Options {
    #[serde(rename = "com.docker.network.portmap", default)]
    pub(super) published: Option<Vec<PortBinding>>,
    /// Whether the container's IPv4 and IPv6 gateways differ. Engine 28 tells both endpoints, and
    /// Engine 29 only that of IPv4.
    #[serde(rename = "com.docker.network.driver.private.no_proxy_6to4", default)]
    pub(super) has_two_gateways: bool,
    /// Docker's own options and the user's `driver-opt`.
    #[serde(flatten)]
    pub(super) others: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct PortBinding {
    /// The IP protocol number.
    pub(super) proto: u8,
    pub(super) port: u16,
    #[serde(rename = "HostIP", default)]
    pub(super) host_ip: String,
    /// The first host port of the range; 0 for any.
    #[serde(default)]
    pub(super) host_port: u16,
    #[serde(default)]
    pub(super) host_port_end: u16,
}
