//! Errors of planning: why the desired state can't be realised.

use std::net::IpAddr;

use config::Family;
use dataplane::ids::{MacAddr, Mtu};
use pipelines::tables::trunk::TrunkError;
use thiserror::Error;

use super::service;
use crate::IdError;
use crate::ipam;

/// Why what is desired can't be.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlanError {
    /// An endpoint does not get an address.
    #[error("endpoint `{endpoint}`: {source}")]
    Address {
        /// The endpoint's name.
        endpoint: String,
        /// Why.
        source: ipam::Error,
    },
    /// A service does not get a virtual IP address.
    #[error("service `{service}`: {source}")]
    Vip {
        /// The service's name.
        service: String,
        /// Why.
        source: ipam::Error,
    },
    /// A service asks for a published port that was chosen for another one.
    #[error(
        "service `{service}`: port {port} is already published for service `{owner}`; choose \
         another port"
    )]
    Published {
        /// The service's name.
        service: String,
        /// The port.
        port: u16,
        /// The other service's name.
        owner: String,
    },
    /// No published port is left for a service.
    #[error(
        "service `{service}`: no port from 30000 to 32767 is free; set the published port \
         explicitly"
    )]
    NoPort {
        /// The service's name.
        service: String,
    },
    /// A network's bridge has the name of another device.
    #[error(
        "network `{network}`: the host has a device `{device}` that heddle did not create; choose \
         another name for the bridge, or attach the network to that device with `parent`"
    )]
    BridgeTaken {
        /// The network's name.
        network: String,
        /// The bridge's name.
        device: String,
    },
    /// An endpoint asks for the MAC address of its network's gateway.
    #[error("endpoint `{endpoint}`: {mac} is the gateway's MAC address in the network `{network}`")]
    GatewayMac {
        /// The endpoint's name.
        endpoint: String,
        /// The network's name.
        network: String,
        /// The address.
        mac: MacAddr,
    },
    /// An endpoint asks for the MAC address that another one was given.
    #[error("endpoint `{endpoint}`: {mac} is already used by `{owner}` in the network `{network}`")]
    TakenMac {
        /// The endpoint's name.
        endpoint: String,
        /// The network's name.
        network: String,
        /// The address.
        mac: MacAddr,
        /// Who has it.
        owner: String,
    },
    /// The underlay has no address, and neither has its device.
    #[error("[underlay]: {device} has no {family:?} address: assign one, or set `address`")]
    NoUnderlayAddress {
        /// The underlay's device.
        device: String,
        /// The family of the peers.
        family: Family,
    },
    /// A peer has the address that the underlay's device gives this host.
    #[error("peer `{peer}`: {address} is this host's own address on the underlay")]
    PeerIsSelf {
        /// The peer's name.
        peer: String,
        /// The address.
        address: IpAddr,
    },
    /// The packets of an overlay network do not fit the underlay.
    #[error(
        "network `{network}`: mtu {mtu} is too large: an underlay mtu of {underlay} allows {most}"
    )]
    Mtu {
        /// The network's name.
        network: String,
        /// What it asks for, or at least needs.
        mtu: Mtu,
        /// What it can have, in bytes.
        most: u16,
        /// The underlay's.
        underlay: Mtu,
    },
    /// An endpoint of this host has the address of one on another host.
    #[error(
        "remote {remote}: {address} in the network `{network}` is already used by `{owner}` on \
         this host"
    )]
    RemoteAddress {
        /// What the remote is called.
        remote: String,
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// The endpoint of this host.
        owner: String,
    },
    /// The VLANs of a network contradict those of others with its parent.
    #[error("network `{network}`: {source}")]
    Vlans {
        /// The network's name.
        network: String,
        /// Why.
        source: TrunkError,
    },
    /// There are no numbers left for a network, its uplink, an endpoint, a peer or the underlay.
    #[error("`{name}`: {source}")]
    Number {
        /// The object's name.
        name: String,
        /// Why.
        source: IdError,
    },
}

impl PlanError {
    /// That the owner of leases gets no address.
    pub(crate) fn address(owner: &str, source: ipam::Error) -> Self {
        match service::named(owner) {
            Some(service) => Self::Vip { service: service.to_owned(), source },
            None => Self::Address { endpoint: owner.to_owned(), source },
        }
    }
}
