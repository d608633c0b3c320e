//! The rows of the underlay port and of each peer: VNIs, next hops and outbound SAs.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{Mtu, PortId, SegmentId, Vni, WorkerId};

use crate::packet::outer::Template;
use crate::tables::sa;
use crate::tables::sa::OutboundSet;

/// This host's end of all tunnels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    /// The port by which outer packets come and go.
    pub id: PortId,
    /// The own address.
    pub address: IpAddr,
    /// The UDP port of both ends.
    pub port: u16,
    /// Whether UDP checksums are written: over IPv6 always, over IPv4 by choice, and never where
    /// the port's socket does it.
    pub checksum: bool,
}

/// The tunnel to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// This end.
    pub underlay: Arc<Underlay>,
    /// The networks that the peer has endpoints in, by segment.
    pub networks: Vec<Network>,
    /// The outer headers by each of the next hops that lead there at equal cost.
    pub hops: Vec<Template>,
    /// What seals packets of encrypted networks; without it they don't leave.
    pub sealing: Option<Arc<OutboundSet>>,
    /// The MTU of the other networks, if there are encrypted ones: the port's is that of those.
    pub clear_mtu: Option<Mtu>,
}

impl Tunnel {
    /// The network of a segment, if the peer has endpoints there.
    #[inline(always)]
    pub fn network(&self, segment: SegmentId) -> Option<Network> {
        let at = self.networks.binary_search_by_key(&segment, |network| network.segment).ok()?;
        Some(self.networks[at])
    }

    /// What seals the packets that a worker sends.
    #[inline(always)]
    pub(crate) fn association(&self, worker: WorkerId) -> Option<&sa::Outbound> {
        self.sealing.as_ref()?.of(worker)
    }

    /// The headers for a flow.
    #[inline(always)]
    pub(crate) fn hop(&self, flow: u32) -> Option<&Template> {
        match &*self.hops {
            [only] => Some(only),
            hops => hops.get(usize::try_from(flow).ok()?.checked_rem(hops.len())?),
        }
    }
}

/// A network of this host and a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Network {
    /// Its segment here.
    pub segment: SegmentId,
    /// Its identifier, the same on all hosts.
    pub vni: Vni,
    /// Whether what passes between hosts is encrypted: in clear it is neither sent nor accepted.
    pub sealed: bool,
}
