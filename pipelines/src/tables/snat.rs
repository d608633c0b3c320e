//! The shared link to the host's kernel, and the underlay as the way out for direct server return.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Kind;

use crate::packet::address::{Address, Socket};
use crate::tables::conntrack::Connection;
use crate::tables::prefixes::NextHops;

/// The port by which packets for external hosts go to the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelEgress {
    /// The network that leads there.
    pub segment: SegmentId,
    /// The port there behind which the host is.
    pub port: PortId,
    /// The host's station there.
    pub next_hop: MacAddr,
    /// heddle's.
    pub station: MacAddr,
    /// As whom endpoints are known, for each IP version that leads outside.
    pub addresses: Vec<IpAddr>,
    /// The host's own addresses there.
    pub host: Vec<IpAddr>,
}

impl KernelEgress {
    /// As whom endpoints are known by packets of this kind.
    pub(crate) fn address(&self, kind: Kind) -> Option<Socket> {
        let address = self.addresses.iter().find(|own| own.is_ipv4() == (kind == Kind::Ipv4))?;
        Some(Socket { address: (*address).into(), port: 0 })
    }

    /// Whether endpoints may send to external hosts. Otherwise the port serves published ports only.
    pub(crate) fn has_egress(&self) -> bool {
        !self.addresses.is_empty()
    }

    /// Whether a connection leads outside this way.
    pub(crate) fn has(&self, connection: &Connection) -> bool {
        self.addresses.iter().any(|&own| connection.service.address == own.into())
    }
}

/// The underlay's port, by which replies of published ports bypass the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectEgress {
    /// The port.
    pub underlay: PortId,
    /// The station of its device.
    pub station: MacAddr,
    /// The host's own addresses there: one, or one of each IP version.
    pub addresses: Vec<Address>,
    /// Who is reached by it.
    pub hops: Arc<NextHops>,
    /// Has no effect: endpoints leave through the kernel.
    pub masquerades: bool,
    /// Whether answers for clients of published ports do that have come to another host: direct server return.
    pub returns: bool,
}

impl DirectEgress {
    /// The station by which a host outside is reached.
    pub(crate) fn next_hop(&self, remote: Address) -> Option<MacAddr> {
        self.hops.find(remote)?
    }
}
