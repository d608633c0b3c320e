//! Allocation requests that hosts send to the managers, with their results and errors.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::limits::{
    MAX_BLOCKS, MAX_NETWORKS, MAX_PUBLISHED_PORTS, MAX_RESERVED, MAX_SETTINGS_BYTES, MAX_SUBNETS,
    MAX_TOTAL_SETTINGS_BYTES,
};
use super::{DYNAMIC_PORTS, RESERVED_OWNER};
use crate::HostId;

/// A subnet requested for a new network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SubnetRequest {
    /// Any one of IPv4.
    V4,
    /// Any one of IPv6.
    V6,
    /// This one. Other networks may have the same: they are apart.
    Given {
        /// The subnet.
        prefix: IpNet,
        /// Where addresses come from that nobody has asked for; the whole subnet, if nothing is said.
        range: Option<IpNet>,
        /// What endpoints never get: the gateway, and what is reserved. The first address after the subnet's own, if
        /// nothing is said.
        kept: Vec<IpAddr>,
    },
}

/// One allocation operation that a host requests from the managers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AllocRequest {
    /// Says what it has, but for networks, which are everybody's: after a start it gives back what it does not know of.
    Review,
    /// Says which overlay networks the host is in: others there get to know it.
    Attend {
        /// Their numbers on the wire.
        networks: BTreeSet<u32>,
    },
    /// Makes a network.
    CreateNetwork {
        /// Its name.
        name: String,
        /// Its subnets; one of each IP version that there are pools of, if nothing is said.
        subnets: Option<Vec<SubnetRequest>>,
        /// Its VXLAN identifier, or any one.
        vni: Option<u32>,
        /// What else its hosts have to know, in their terms.
        settings: String,
    },
    /// Removes a network in which no host has addresses.
    RemoveNetwork {
        /// Its name.
        name: String,
    },
    /// Takes a slice of a network's addresses.
    Lease {
        /// The network's name.
        network: String,
        /// Whether they are to be of IPv6.
        v6: bool,
    },
    /// Takes one address: this one.
    Claim {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
    },
    /// Gives a slice or an address back.
    Return {
        /// The network's name.
        network: String,
        /// The slice's first address.
        first: IpAddr,
    },
    /// Publishes a port on all hosts.
    Publish {
        /// The transport protocol's number.
        protocol: u8,
        /// The port, or any one.
        port: Option<u16>,
        /// The service's name.
        service: String,
        /// Its network's name.
        network: String,
    },
    /// Gives a published port up.
    Unpublish {
        /// The transport protocol's number.
        protocol: u8,
        /// The port.
        port: u16,
        /// The service's name.
        service: String,
    },
}

/// What a host has got.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Grant {
    /// What the host has.
    All(Vec<Grant>),
    /// A network.
    Network(NetworkDefinition),
    /// The addresses from the first to the last, which are one if it has asked for one.
    Addresses {
        /// The network's name.
        network: String,
        /// The first one.
        first: IpAddr,
        /// The last one.
        last: IpAddr,
    },
    /// A published port.
    Port {
        /// The transport protocol's number.
        protocol: u8,
        /// The port.
        port: u16,
        /// The service's name.
        service: String,
        /// Its network's name.
        #[serde(default)]
        network: String,
    },
    /// What it has given up is not its own any more.
    Done,
}

/// The cluster-wide definition of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkDefinition {
    /// Its name.
    pub name: String,
    /// Its VXLAN identifier.
    pub vni: u32,
    /// Its subnets.
    pub subnets: Vec<IpNet>,
    /// What else its hosts have to know, in their terms.
    pub settings: String,
}

/// Why the managers refused an allocation.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum AllocError {
    /// There is one of that name.
    #[error("network `{0}` already exists in the cluster")]
    Exists(String),
    /// There is none of that name.
    #[error("the cluster has no network `{0}`")]
    NoNetwork(String),
    /// Hosts have addresses of it.
    #[error("network `{network}` still has endpoints or services on these hosts: {}", list(hosts))]
    InUse {
        /// The network's name.
        network: String,
        /// The hosts.
        hosts: Vec<HostId>,
    },
    /// Another network has the VXLAN identifier, or had it a moment ago.
    #[error("VNI {vni} is in use by network `{network}`, or was recently released by it")]
    VniTaken {
        /// The identifier.
        vni: u32,
        /// The network's name.
        network: String,
    },
    /// No VXLAN identifier is left, or it is none.
    #[error("no VNI is available: the requested one is out of range, or all are in use")]
    NoVni,
    /// All subnets of the pools are taken.
    #[error(
        "no subnet is left in the cluster's pools ({0}): specify a subnet for the network, or add \
         a pool"
    )]
    NoSubnet(String),
    /// The network has no subnet of this IP version, or none that an address is in.
    #[error("the network `{network}` has no subnet for {wanted}")]
    OutsideSubnets {
        /// The network's name.
        network: String,
        /// An address, or an IP version.
        wanted: String,
    },
    /// All addresses are taken.
    #[error(
        "no address is left in {subnet} of the network `{network}`: {taken} of {all} are allocated \
         or were recently released"
    )]
    NoAddress {
        /// The network's name.
        network: String,
        /// The subnet, or the range in it.
        subnet: String,
        /// How many addresses can't be had.
        taken: u128,
        /// How many there are.
        all: u128,
    },
    /// Another host has it, or had it a moment ago.
    #[error("{address} in the network `{network}` is {}, or was until recently", owner(*host))]
    Taken {
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// The host.
        host: HostId,
    },
    /// Another service has the port.
    #[error("port {port} is already published for the service `{service}` of host {host}")]
    PortTaken {
        /// The port.
        port: u16,
        /// The service's name.
        service: String,
        /// The host that has published it.
        host: HostId,
    },
    /// All ports that can be chosen are taken.
    #[error("no port from {} to {} is free for publishing", DYNAMIC_PORTS.0, DYNAMIC_PORTS.1)]
    NoPort,
    /// More than managers keep, or every host can be told.
    #[error(
        "a cluster has at most {MAX_NETWORKS} networks, each with {MAX_SUBNETS} subnets, \
         {MAX_RESERVED} reserved addresses and {MAX_SETTINGS_BYTES} bytes of settings ({MAX_TOTAL_SETTINGS_BYTES} in \
         total), {MAX_BLOCKS} address blocks, and {MAX_PUBLISHED_PORTS} published ports"
    )]
    TooMuch,
    /// It is not the host's own.
    #[error("the address block or port to be released is not allocated to this host")]
    NotHeld,
}

fn owner(host: HostId) -> String {
    if host == RESERVED_OWNER {
        "the gateway or a reserved address".to_owned()
    } else {
        format!("allocated to host {host}")
    }
}

fn list(hosts: &[HostId]) -> String {
    hosts.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
