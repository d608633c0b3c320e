//! Errors of planning: why the desired state can't be realised.

use std::net::IpAddr;

use config::Family;
use dataplane::ids::{MacAddr, Mtu};
use pipelines::tables::trunk::TrunkError;
use thiserror::Error;

use super::service;
use crate::IdError;
use crate::ipam;

/// An error that prevents planning the desired state.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PlanError {
    /// An endpoint's address can't be leased.
    #[error("endpoint `{endpoint}`: {source}")]
    Address {
        /// The endpoint's name.
        endpoint: String,
        /// The IPAM error.
        source: ipam::Error,
    },
    /// A service's virtual IP address can't be leased.
    #[error("service `{service}`: {source}")]
    Vip {
        /// The service's name.
        service: String,
        /// The IPAM error.
        source: ipam::Error,
    },
    /// A service requests a published port that is allocated to another service.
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
    /// An endpoint requests the MAC address of its network's gateway.
    #[error("endpoint `{endpoint}`: {mac} is the gateway's MAC address in the network `{network}`")]
    GatewayMac {
        /// The endpoint's name.
        endpoint: String,
        /// The network's name.
        network: String,
        /// The address.
        mac: MacAddr,
    },
    /// An endpoint requests a MAC address that another endpoint has.
    #[error("endpoint `{endpoint}`: {mac} is already used by `{owner}` in the network `{network}`")]
    TakenMac {
        /// The endpoint's name.
        endpoint: String,
        /// The network's name.
        network: String,
        /// The address.
        mac: MacAddr,
        /// The endpoint that has it.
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
    /// A peer has this host's own underlay address.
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
        /// The requested MTU, or the minimum that the network needs.
        mtu: Mtu,
        /// The largest possible MTU, in bytes.
        most: u16,
        /// The underlay's MTU.
        underlay: Mtu,
    },
    /// An endpoint of this host has the address of one on another host.
    #[error(
        "remote {remote}: {address} in the network `{network}` is already used by `{owner}` on \
         this host"
    )]
    RemoteAddress {
        /// The remote's name in messages.
        remote: String,
        /// The network's name.
        network: String,
        /// The address.
        address: IpAddr,
        /// The endpoint of this host.
        owner: String,
    },
    /// A network's VLANs conflict with those of other networks on its parent.
    #[error("network `{network}`: {source}")]
    Vlans {
        /// The network's name.
        network: String,
        /// The conflict.
        source: TrunkError,
    },
    /// No ID is free for a network, an uplink, an endpoint, a peer or the underlay.
    #[error("`{name}`: {source}")]
    Number {
        /// The object's name.
        name: String,
        /// The allocator's error.
        source: IdError,
    },
}

impl PlanError {
    /// The error for a lease owner, which is an endpoint or a service.
    pub(crate) fn address(owner: &str, source: ipam::Error) -> Self {
        match service::name_of_owner(owner) {
            Some(service) => Self::Vip { service: service.to_owned(), source },
            None => Self::Address { endpoint: owner.to_owned(), source },
        }
    }
}
