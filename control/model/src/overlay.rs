//! The objects of overlay networks: the underlay, peers and remote endpoints.
//!
//! The underlay and each peer are ports. Remotes are keyed by segment and MAC address, so an
//! endpoint that moves to another host is a single change.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Vni};
use ipnet::IpNet;
use pipelines::tables::fdb::PortGeneration;

use super::Origin;
use crate::objects::Network;

/// The observed state of the underlay's device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// The device's MTU, used unless one is configured; `None` while the device is missing.
    pub mtu: Option<Mtu>,
    /// The device's addresses. Without a configured address, heddle keeps the one in use, or else
    /// takes the first of the peers' IP version (IPv4 without peers). An unspecified address is a
    /// placeholder for one that is not assigned yet.
    pub addresses: Vec<IpAddr>,
    /// The device's MAC address.
    pub mac: MacAddr,
}

/// The underlay's port, which carries the packets of all peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The port ID, which changes only if the underlay moves to another device.
    pub id: PortId,
    /// How often the port ID has been reused.
    pub generation: PortGeneration,
    /// The underlay's configuration.
    pub spec: config::Underlay,
    /// This host's tunnel address; unspecified while it has none.
    pub address: IpAddr,
    /// On a dual-stack underlay, this host's address of the second IP version. It serves published
    /// ports, but no tunnels.
    pub other: Option<IpAddr>,
    /// The device's MAC address; zero while the device is missing.
    pub mac: MacAddr,
    /// The largest outer packet, its IP header included.
    pub mtu: Mtu,
    /// Whether outer UDP checksums are computed.
    pub udp_checksum: bool,
}

/// The tunnel port of another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// The port ID, which is tied to the peer's name and survives a change of its address.
    pub id: PortId,
    /// How often the port ID has been reused.
    pub generation: PortGeneration,
    /// Where the peer is defined.
    pub origin: Origin,
    /// The peer's configuration.
    pub spec: config::PeerConfig,
    /// The tunnel address: the configured one, or one of its host name. It is unspecified while it
    /// is not known.
    pub address: IpAddr,
    /// The segments in which the peer has endpoints, and whose flooded frames it therefore
    /// receives.
    pub segments: BTreeSet<SegmentId>,
}

/// An endpoint on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// The layer 2 segment of the remote endpoint's network.
    pub segment: SegmentId,
    /// The tunnel port of the peer that hosts the remote.
    pub peer: PortId,
    /// Where the remote is defined.
    pub origin: Origin,
    /// The remote endpoint's configuration.
    pub spec: Arc<config::Remote>,
    /// The IP addresses, with their subnets' prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The MAC address.
    pub mac: MacAddr,
}

/// A segment and a MAC address. It identifies a remote even if that moves to another peer or
/// changes its IP addresses.
pub type MacKey = (SegmentId, MacAddr);

/// A change of an overlay's VNI, which must be stored before it takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VniRecord {
    /// The network's name.
    pub network: String,
    /// The new VNI; `None` releases it.
    pub vni: Option<Vni>,
}

impl Default for Link {
    /// A device with the standard Ethernet MTU and no IP address.
    fn default() -> Self {
        Self { mtu: Some(Mtu::ETHERNET), addresses: Vec::new(), mac: MacAddr::default() }
    }
}

impl Link {
    /// A placeholder for a device that does not exist yet.
    pub fn unseen() -> Self {
        let addresses = vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        Self { mtu: None, addresses, mac: MacAddr::default() }
    }
}

impl Underlay {
    /// This host's underlay addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        [self.address].into_iter().chain(self.other)
    }
}

impl Peer {
    /// Whether it is configured with a host name or without an address.
    pub fn is_dynamic(&self) -> bool {
        self.spec.address.ip().is_none()
    }

    /// The tunnel address, unless it is unspecified.
    pub fn known_address(&self) -> Option<IpAddr> {
        Some(self.address).filter(|address| !address.is_unspecified())
    }

    /// The peer's known underlay addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.known_address().into_iter().chain(self.spec.other)
    }
}

impl Remote {
    /// Builds a remote endpoint from its configuration, with the prefix lengths and the default MAC
    /// address that its network gives it.
    pub(crate) fn new(
        origin: Origin,
        spec: &Arc<config::Remote>,
        network: &Network,
        peer: PortId,
    ) -> Self {
        let with_prefix = |address: &config::Address| {
            let subnet = network.spec.subnet_of(address.ip)?;
            IpNet::new(address.ip, subnet.prefix.prefix_len()).ok()
        };
        let addresses = spec.addresses.iter().filter_map(with_prefix).collect();
        let mac = spec.mac_in(&network.spec);
        Self { segment: network.id, peer, origin, spec: Arc::clone(spec), addresses, mac }
    }

    /// The segment and MAC address that identify the remote.
    pub fn mac_key(&self) -> MacKey {
        (self.segment, self.mac)
    }
}
