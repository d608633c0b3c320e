//! The objects of overlay networks: the underlay, peers and remote endpoints.
//!
//! The underlay and each peer are ports. Remotes are keyed by segment and MAC address, so an endpoint
//! that moves to another host is a single change.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use dataplane::ids::{MacAddr, Mtu, PortId, SegmentId, Vni};
use ipnet::IpNet;
use pipelines::tables::fdb::PortGeneration;

use super::{Network, Origin};

/// What was found out about the underlay's device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Its MTU, which counts where none is given; `None` as long as there is no device.
    pub mtu: Option<Mtu>,
    /// Its addresses. Where none is given, the one in use counts, or else the first of the peers'
    /// family; of IPv4 if there are no peers. One that is unspecified stands for what will come.
    pub addresses: Vec<IpAddr>,
    /// Its station.
    pub mac: MacAddr,
}

/// The underlay as a port: what carries the packets of all peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// Its row among the ports, kept as long as its device is the same.
    pub id: PortId,
    /// How often that row has been given.
    pub generation: PortGeneration,
    /// What was asked for.
    pub spec: config::Underlay,
    /// This host's address on it, unspecified as long as it has none.
    pub address: IpAddr,
    /// Its address there of the other IP version, if it has one: peers have no tunnels to it, but clients come there.
    pub other: Option<IpAddr>,
    /// The device's station; zero as long as there is no device.
    pub mac: MacAddr,
    /// The largest outer packet, its IP header included.
    pub mtu: Mtu,
    /// Whether outer UDP checksums are computed.
    pub udp_checksum: bool,
}

/// Another host as a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its row among the ports, kept as long as its name is the same, whatever its address.
    pub id: PortId,
    /// How often that row has been given.
    pub generation: PortGeneration,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for.
    pub spec: config::Peer,
    /// Those in which it has endpoints: floods go there.
    pub segments: BTreeSet<SegmentId>,
}

/// An endpoint on another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remote {
    /// Its network's segment.
    pub segment: SegmentId,
    /// The port of the peer that it is on.
    pub peer: PortId,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for.
    pub spec: Arc<config::Remote>,
    /// What it has: each address with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// Its station's address.
    pub mac: MacAddr,
}

/// A segment and a MAC address. It identifies a remote even if that moves to another peer or
/// changes its IP addresses.
pub type MacKey = (SegmentId, MacAddr);

/// The number of an overlay network, which must be stored before it counts; `None` if it has none
/// any more.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VniRecord {
    /// The network's name.
    pub network: String,
    /// Its number from now on.
    pub vni: Option<Vni>,
}

impl Default for Link {
    /// Ethernet, without an address.
    fn default() -> Self {
        Self { mtu: Some(Mtu::ETHERNET), addresses: Vec::new(), mac: MacAddr::default() }
    }
}

impl Link {
    /// What there is to come: of a device that nobody has seen yet.
    pub fn unseen() -> Self {
        let addresses = vec![Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
        Self { mtu: None, addresses, mac: MacAddr::default() }
    }
}

impl Underlay {
    /// This host's addresses on it.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        [self.address].into_iter().chain(self.other)
    }
}

impl Remote {
    /// An endpoint on another host, with what its network gives it.
    pub(crate) fn place(
        origin: Origin,
        spec: &Arc<config::Remote>,
        network: &Network,
        peer: PortId,
    ) -> Self {
        Self {
            segment: network.id,
            peer,
            origin,
            addresses: addresses(spec, network),
            mac: spec.station(&network.spec),
            spec: Arc::clone(spec),
        }
    }

    /// What it is known by.
    pub fn station(&self) -> MacKey {
        (self.segment, self.mac)
    }
}

fn addresses(spec: &config::Remote, network: &Network) -> Vec<IpNet> {
    let with_prefix = |address: &config::Address| {
        let subnet = network.spec.subnet_of(address.ip)?;
        IpNet::new(address.ip, subnet.prefix.prefix_len()).ok()
    };
    spec.addresses.iter().filter_map(with_prefix).collect()
}
