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
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PlanError {
    #[error("endpoint `{endpoint}`: {source}")]
    Address { endpoint: String, source: ipam::Error },
    #[error("service `{service}`: {source}")]
    Vip { service: String, source: ipam::Error },
    #[error(
        "service `{service}`: port {port} is already published for service `{owner}`; choose \
         another port"
    )]
    Published { service: String, port: u16, owner: String },
    #[error(
        "service `{service}`: no port from 30000 to 32767 is free; set the published port \
         explicitly"
    )]
    NoPort { service: String },
    #[error(
        "network `{network}`: the host has a device `{device}` that heddle did not create; choose \
         another name for the bridge, or attach the network to that device with `parent`"
    )]
    BridgeTaken { network: String, device: String },
    #[error("endpoint `{endpoint}`: {mac} is the gateway's MAC address in the network `{network}`")]
    GatewayMac { endpoint: String, network: String, mac: MacAddr },
    #[error("endpoint `{endpoint}`: {mac} is already used by `{owner}` in the network `{network}`")]
    TakenMac { endpoint: String, network: String, mac: MacAddr, owner: String },
    #[error("[underlay]: {device} has no {family:?} address: assign one, or set `address`")]
    NoUnderlayAddress { device: String, family: Family },
    #[error("peer `{peer}`: {address} is this host's own address on the underlay")]
    PeerIsSelf { peer: String, address: IpAddr },
    #[error(
        "network `{network}`: mtu {mtu} is too large: an underlay mtu of {underlay} allows {most}"
    )]
    Mtu {
        network: String,
        /// The requested MTU, or the minimum that the network needs.
        mtu: Mtu,
        /// The largest possible MTU, in bytes.
        most: u16,
        underlay: Mtu,
    },
    #[error(
        "remote {remote}: {address} in the network `{network}` is already used by `{owner}` on \
         this host"
    )]
    RemoteAddress { remote: String, network: String, address: IpAddr, owner: String },
    #[error("network `{network}`: {source}")]
    Vlans { network: String, source: TrunkError },
    #[error("`{name}`: {source}")]
    Number { name: String, source: IdError },
}

impl PlanError {
    /// Wraps an IPAM error with the endpoint or service that `owner` names.
    pub(crate) fn from_ipam(owner: &str, source: ipam::Error) -> Self {
        match service::service_of_owner(owner) {
            Some(service) => Self::Vip { service: service.to_owned(), source },
            None => Self::Address { endpoint: owner.to_owned(), source },
        }
    }
}
