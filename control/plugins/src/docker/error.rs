//! Errors of the Docker network and IPAM drivers. Docker shows their text to the user.

use std::io;

use config::service::PortSyntaxError;
use ipnet::{IpNet, PrefixLenError};
use thiserror::Error;

use super::options::OptionError;
use crate::network::Mismatch;

pub(super) type Result<T, E = DriverError> = std::result::Result<T, E>;

#[derive(Debug, Error)]
pub(super) enum DriverError {
    #[error("cannot read Docker's request: {0}")]
    Body(Box<dyn std::error::Error + Send + Sync>),
    #[error("invalid request from Docker: {0}")]
    Decode(#[from] serde_json::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    State(#[from] WriteError),
    #[error(
        "restore or remove swarm/docker.json in heddle's state directory, and restart Docker: {0}"
    )]
    UnreadableState(String),
    #[error(transparent)]
    Option(#[from] OptionError),
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    #[error(transparent)]
    Unshareable(#[from] crate::segment::Unshareable),
    #[error(transparent)]
    Port(#[from] PortSyntaxError),
    #[error(transparent)]
    PrefixLength(#[from] PrefixLenError),
    #[error("cannot publish ports of IP protocol {0}: only TCP, UDP and SCTP are supported")]
    Protocol(u8),
    #[error(
        "network `{0}` already exists in heddle; to share it, use --ipam-driver heddle --ipam-opt name={0}"
    )]
    NetworkExists(String),
    #[error("a different network named `{0}` already exists in heddle")]
    NameConflict(String),
    #[error("this node is not in heddle's cluster, so the task would be cut off: {0}")]
    NotEnrolled(String),
    #[error(
        "the rules name containers, which heddle learns from the engine: set `host.swarm` to the engine's socket"
    )]
    RulesNeedEngine,
    #[error(
        "the container's rules cannot be enforced: {0}. Rules in a swarm need Docker Engine 28 or later, and so do domain rules if the host's name server has a loopback address"
    )]
    Unconfined(String),
    #[error("cannot link to the containers' namespaces in the engine's mount namespace: {0}")]
    Sandbox(std::io::Error),
    #[error("Docker network {0} is unknown to heddle")]
    UnknownNetwork(String),
    #[error("network `{0}` no longer exists in heddle")]
    NetworkGone(String),
    #[error("network `{0}` is not internal; to create an internal one, use --ipam-opt internal")]
    NotInternal(String),
    #[error(
        "no manager has made network `{0}` internal: see `heddle doctor` on a manager, or add `--opt internal`"
    )]
    SwarmInternal(String),
    #[error(
        "heddle allocates addresses only in its own networks; name one with --ipam-opt name=NAME"
    )]
    NoNetworkName,
    #[error("with heddle's IPAM driver, pass `{0}` with --ipam-opt")]
    NeedsIpamOpt(String),
    #[error(
        "network `{network}` has no IPv{version} subnet; for a new network, use --ipam-opt subnets=…"
    )]
    NoSubnet { network: String, version: u8 },
    #[error(
        "{pool} of network `{network}` has no gateway; for a new network, name the LAN's router with --ipam-opt reserved=router=…"
    )]
    NoGateway { network: String, pool: IpNet },
    #[error("network `{network}` has no address available in {pool}")]
    NoAddress { network: String, pool: IpNet },
    #[error(
        "network `{network}` has {actual} for `{key}`, not {requested}; for a new network, use --ipam-opt {key}=…"
    )]
    NotInNetwork { network: String, key: &'static str, actual: String, requested: String },
    #[error(
        "{pool} of network `{network}` overlaps a route of this host; to use it anyway, pass --subnet {pool}"
    )]
    RouteOverlap { network: String, pool: IpNet },
    #[error("unknown address pool `{0}`")]
    UnknownPool(String),
    #[error("pool {0} was not allocated by heddle; create the network again")]
    PoolNotOffered(IpNet),
    #[error("pool {0} belongs to several networks that are being created: {1}")]
    AmbiguousPool(IpNet, String),
}

#[derive(Debug, Error)]
#[error("cannot write docker.json: {0}")]
pub(super) struct WriteError(#[from] io::Error);
