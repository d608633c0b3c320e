//! The rows of the underlay port and of each peer: VNIs, next hops and outbound SAs.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{Mtu, PortId, SegmentId, Vni, WorkerId};

use crate::packet::address::Address;
use crate::packet::outer::Template;
use crate::tables::sa;
use crate::tables::sa::OutboundSet;

/// This host's end of all tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    /// The port that sends and receives the outer packets.
    pub id: PortId,
    /// This host's underlay address.
    pub address: IpAddr,
    /// The UDP port of both ends.
    pub port: u16,
    /// Whether outer UDP checksums are computed: always over IPv6, optionally over IPv4, and never
    /// if the port's socket computes them.
    pub checksum: bool,
}

/// The tunnel to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// This host's end of the tunnel.
    pub underlay: Arc<Underlay>,
    /// The networks that the peer has endpoints in, by segment.
    pub networks: Vec<Network>,
    /// The outer headers for each equal-cost next hop.
    pub hops: Vec<Template>,
    /// The outbound SAs. Without them, packets of encrypted networks are dropped.
    pub sealing: Option<Arc<OutboundSet>>,
    /// The MTU of cleartext networks, if the peer also has encrypted ones. The port's MTU is then
    /// that of the encrypted ones.
    pub clear_mtu: Option<Mtu>,
    /// The peer's IPv4 [alias](super::host::alias), which stays when a NAT gives it another address.
    pub alias: Address,
}

impl Tunnel {
    /// The network of a segment, if the peer has endpoints there.
    #[inline(always)]
    pub fn network(&self, segment: SegmentId) -> Option<Network> {
        let index = self.networks.binary_search_by_key(&segment, |network| network.segment).ok()?;
        Some(self.networks[index])
    }

    #[inline(always)]
    pub(crate) fn outbound_sa(&self, worker: WorkerId) -> Option<&sa::Outbound> {
        self.sealing.as_ref()?.of(worker)
    }

    #[inline(always)]
    pub(crate) fn next_hop(&self, flow: u32) -> Option<&Template> {
        match &*self.hops {
            [only] => Some(only),
            hops => hops.get(usize::try_from(flow).ok()?.checked_rem(hops.len())?),
        }
    }
}

/// A network that this host shares with a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    /// The network's segment on this host.
    pub segment: SegmentId,
    /// The network's VNI, which is the same on all hosts.
    pub vni: Vni,
    /// Whether the network is encrypted between hosts. Cleartext is then neither sent nor accepted.
    pub encrypted: bool,
}
