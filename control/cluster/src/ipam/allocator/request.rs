//! Allocation requests that hosts send to the managers, with their results and errors.

use std::collections::BTreeSet;
use std::net::IpAddr;

use config::Driver;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use thiserror::Error;

use super::limits::{
    MAX_BLOCKS, MAX_NETWORKS, MAX_PUBLISHED_PORTS, MAX_RESERVED_IPS, MAX_SETTINGS_BYTES,
    MAX_SUBNETS, MAX_TOTAL_SETTINGS_BYTES,
};
use super::{DYNAMIC_PORTS, RESERVED_OWNER};
use crate::HostId;
use crate::ipam::catalog::CatalogChange;

/// A subnet requested for a new network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubnetRequest {
    /// Any IPv4 subnet from the pools.
    V4,
    /// Any IPv6 subnet from the pools.
    V6,
    /// A specific subnet. It may overlap those of other networks, which are isolated from it.
    Given {
        /// The subnet.
        prefix: IpNet,
        /// The range for automatic assignment; by default the whole subnet.
        range: Option<IpNet>,
        /// The gateway and the reserved addresses, which endpoints never get. If empty, the first
        /// host address is reserved.
        kept: Vec<IpAddr>,
    },
}

/// One allocation operation that a host requests from the managers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub enum AllocRequest {
    /// Lists the host's grants, so that after a restart it can release those that it does not use.
    Review,
    /// Reports the overlay networks that the host is in, which makes it a peer of their other
    /// hosts.
    Attend {
        /// The networks' VNIs.
        networks: BTreeSet<u32>,
    },
    /// Creates a network.
    CreateNetwork {
        /// The name of the new network.
        name: String,
        /// The network's subnets; by default one for each IP version that has a pool.
        subnets: Option<Vec<SubnetRequest>>,
        /// The network's VNI, or `None` to assign one.
        vni: Option<u32>,
        /// The network's other settings, which the allocator passes on to hosts unchanged.
        settings: String,
    },
    /// Removes a network in which no host has addresses.
    RemoveNetwork {
        /// The name of the network to remove.
        name: String,
    },
    /// Leases a block of a network's addresses.
    Lease {
        /// The network's name.
        network: String,
        /// Whether to lease IPv6 addresses instead of IPv4.
        v6: bool,
    },
    /// Claims a specific address.
    Claim {
        /// The network's name.
        network: String,
        /// The IP address to claim.
        address: IpAddr,
    },
    /// Releases a block or a single address.
    Return {
        /// The network's name.
        network: String,
        /// The block's first address.
        first: IpAddr,
    },
    /// Publishes a port on all hosts.
    Publish {
        /// The transport protocol's number.
        protocol: u8,
        /// The port, or `None` to assign one.
        port: Option<u16>,
        /// The service's name.
        service: String,
        /// The name of the service's network.
        network: String,
    },
    /// Releases a published port.
    Unpublish {
        /// The transport protocol's number.
        protocol: u8,
        /// The published port number.
        port: u16,
        /// The service's name.
        service: String,
    },
    /// Changes the catalog. [`stored`](crate::stored) has its encoding.
    #[serde(skip)]
    Catalog(CatalogChange),
}

/// The result of a successful allocation operation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Grant {
    /// All address blocks and published ports that the requesting host holds.
    All(Vec<Grant>),
    /// The definition of the network that was created.
    Network(NetworkDefinition),
    /// An inclusive range of addresses, which may be a single one.
    Addresses {
        /// The network's name.
        network: String,
        /// The first address.
        first: IpAddr,
        /// The last address.
        last: IpAddr,
    },
    /// A published port.
    Port {
        /// The transport protocol's number.
        protocol: u8,
        /// The published port number.
        port: u16,
        /// The service's name.
        service: String,
        /// The name of the service's network.
        #[serde(default)]
        network: String,
    },
    /// The operation succeeded and granted nothing.
    Done,
}

/// The cluster-wide definition of a network.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NetworkDefinition {
    /// The network's name.
    pub name: String,
    /// The network's VXLAN identifier.
    pub vni: u32,
    /// The network's subnets.
    pub subnets: Vec<IpNet>,
    /// The network's other settings, which the allocator passes on to hosts unchanged.
    pub settings: String,
}

impl NetworkDefinition {
    /// The network as the JSON of a `[[network]]` table.
    pub fn body(&self) -> Value {
        let settings = serde_json::from_str(&self.settings).ok().filter(Value::is_object);
        let mut body = settings.unwrap_or_else(|| json!({}));
        // Only a host's own file or API may let the network reach that host.
        body.as_object_mut().map(|keys| keys.remove("host_member"));
        body["name"] = self.name.clone().into();
        body["driver"] = Driver::Overlay.to_string().into();
        body["vni"] = self.vni.into();
        body["subnets"] = json!(self.subnets);
        body
    }
}

/// Why the managers refused an allocation.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum AllocError {
    #[error("network `{0}` already exists in the cluster")]
    Exists(String),
    #[error("the cluster has no network `{0}`")]
    NoNetwork(String),
    #[error(
        "network `{network}` still has endpoints or services on these hosts: {}",
        join_host_ids(hosts)
    )]
    InUse { network: String, hosts: Vec<HostId> },
    #[error("VNI {vni} is in use by network `{network}`, or was recently released by it")]
    VniTaken { vni: u32, network: String },
    #[error("no VNI is available: the requested one is out of range, or all are in use")]
    NoVni,
    #[error(
        "no subnet is left in the cluster's pools ({0}): specify a subnet for the network, or add \
         a pool"
    )]
    NoSubnet(String),
    #[error("the network `{network}` has no subnet for {wanted}")]
    OutsideSubnets {
        network: String,
        /// The requested address or IP version.
        wanted: String,
    },
    #[error(
        "no address is left in {subnet} of the network `{network}`: {taken} of {all} are allocated \
         or were recently released"
    )]
    NoAddress { network: String, subnet: String, taken: u128, all: u128 },
    #[error("{address} in the network `{network}` is {}, or was until recently", describe_owner(*host))]
    Taken { network: String, address: IpAddr, host: HostId },
    #[error("port {port} is already published for the service `{service}` of host {host}")]
    PortTaken { port: u16, service: String, host: HostId },
    #[error("no port from {} to {} is free for publishing", DYNAMIC_PORTS.0, DYNAMIC_PORTS.1)]
    NoPort,
    #[error(
        "a cluster has at most {MAX_NETWORKS} networks, each with {MAX_SUBNETS} subnets, \
         {MAX_RESERVED_IPS} reserved addresses and {MAX_SETTINGS_BYTES} bytes of settings ({MAX_TOTAL_SETTINGS_BYTES} in \
         total), {MAX_BLOCKS} address blocks, and {MAX_PUBLISHED_PORTS} published ports"
    )]
    TooMuch,
    #[error("the address block or port to be released is not allocated to this host")]
    NotHeld,
    #[error(
        "this worker would exceed its share of the cluster's {0}: make the change on a manager, or \
         remove what is unused"
    )]
    OverShare(String),
}

fn describe_owner(host: HostId) -> String {
    if host == RESERVED_OWNER {
        "the gateway or a reserved address".to_owned()
    } else {
        format!("allocated to host {host}")
    }
}

fn join_host_ids(hosts: &[HostId]) -> String {
    hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
