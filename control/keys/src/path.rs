//! NAT detection, and what follows from it for the path to a peer.
//!
//! In an exchange, each host states its own address and the one at which it sees the other. A host
//! is behind NAT if the two views of it differ, as in IKEv2 (RFC 7296, 2.23).

use std::net::IpAddr;

use config::KeyPolicy;
use dataplane::ids::Spi;
use serde::{Deserialize, Serialize};

use crate::{KeyingSpec, Links, Peer};

/// A [`KeyingSpec`] whose peers may be behind NAT.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyingConfig {
    pub(crate) address: Option<IpAddr>,
    pub(crate) port: u16,
    pub(crate) hosts: Vec<IpAddr>,
    pub(crate) peers: Vec<(Peer, Reachability)>,
    pub(crate) policy: KeyPolicy,
    pub(crate) taken: Vec<Spi>,
    /// Whether peers may connect to any address of this host.
    pub answers_any_address: bool,
    /// What this host tells its static peers.
    pub links: Links,
}

/// What is known of how a peer can be reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reachability {
    /// Each host reaches the other's ports, as the members of a cluster do.
    Direct,
    /// The peer has an address, and either host may be behind NAT.
    Unknown,
    /// The peer has no address. It may connect from any, and counts as behind NAT.
    AnyAddress,
}

/// The path to a peer, as the last exchange has found it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// The peer's address in that exchange.
    pub peer_address: IpAddr,
    /// Whether this host is behind NAT.
    pub is_behind_nat: bool,
    /// Whether the peer is behind NAT.
    pub is_peer_behind_nat: bool,
    /// Whether this host leaves it to the peer to start exchanges.
    pub is_passive: bool,
    /// This host's address in that exchange, unless it is the underlay's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_address: Option<IpAddr>,
}

/// What the key exchange reports about a peer, apart from its SAs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathEvent {
    /// The SAs that are installed next use this path.
    Negotiated(Option<Path>),
    /// New keys are due, and the peer has to be asked to start the exchange.
    RekeyDue,
}

/// One host's view of an exchange's addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Addresses {
    pub(crate) own: IpAddr,
    /// `None` if the host will never connect to its peer.
    pub(crate) peer: Option<IpAddr>,
    /// Always true. A peer may make its path MTU probes in the tunnel depend on this field.
    #[serde(default)]
    pub(crate) answers_probes: bool,
}

impl KeyingConfig {
    /// Completes a spec. A peer's address may be unspecified, as long as it is not known.
    pub fn new(spec: KeyingSpec, reachability: impl Fn(&Peer) -> Reachability) -> Self {
        let KeyingSpec { address, port, hosts, peers, policy, taken } = spec;
        let peers = peers.into_iter().map(|peer| (peer, reachability(&peer))).collect();
        let links = Links::default();
        Self { address, port, hosts, peers, policy, taken, answers_any_address: false, links }
    }
}

impl Default for KeyingConfig {
    fn default() -> Self {
        Self::from(&KeyingSpec::default())
    }
}

impl From<&KeyingSpec> for KeyingConfig {
    fn from(spec: &KeyingSpec) -> Self {
        Self::new(spec.clone(), |_| Reachability::Direct)
    }
}

impl Path {
    /// Compares both hosts' views. A host that has connected to its peer can do so again, so only a
    /// responder becomes passive.
    pub(crate) fn new(
        local: Addresses,
        remote: Addresses,
        peer_address: IpAddr,
        is_responder: bool,
        underlay_address: Option<IpAddr>,
    ) -> Self {
        let is_behind_nat = remote.peer != Some(local.own);
        let is_peer_behind_nat = local.peer != Some(remote.own);
        let is_passive = is_responder && is_peer_behind_nat;
        let local_address = Some(local.own).filter(|own| Some(*own) != underlay_address);
        Self { peer_address, is_behind_nat, is_peer_behind_nat, is_passive, local_address }
    }

    /// Whether either host is behind NAT. Both then send ESP from UDP port 4500.
    pub fn has_nat(self) -> bool {
        self.is_behind_nat || self.is_peer_behind_nat
    }
}
