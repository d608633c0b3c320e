//! The two paths of egress NAT: through the host's kernel, or directly by the underlay device.

use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Kind;

use crate::packet::address::{Address, Socket};
use crate::packet::rewrite::has_ports;
use crate::tables::conntrack::Connection;
use crate::tables::conntrack::snat::SNAT_PORTS;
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

/// The underlay's port, by which packets for external hosts bypass the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectEgress {
    /// The port.
    pub underlay: PortId,
    /// The station of its device.
    pub station: MacAddr,
    /// The host's own addresses there, as which endpoints are known: one, or one of each IP version.
    pub addresses: Vec<Address>,
    /// Who is reached by it.
    pub hops: Arc<NextHops>,
    /// Whether endpoints leave by it.
    pub masquerades: bool,
    /// Whether answers for clients of published ports do that have come to another host: direct server return.
    pub returns: bool,
}

impl DirectEgress {
    /// As whom a host outside knows those who reach it this way; `None` if they don't. The identifiers of echoes are
    /// the kernel's to give.
    pub(crate) fn address(&self, protocol: u8, remote: Socket) -> Option<Socket> {
        let is_v4 = remote.address.is_v4();
        let own = self.addresses.iter().find(|own| own.is_v4() == is_v4)?;
        let leaves = self.masquerades && has_ports(protocol);
        self.next_hop(remote.address).filter(|_| leaves)?;
        Some(Socket { address: *own, port: 0 })
    }

    /// The station by which a host outside is reached.
    pub(crate) fn next_hop(&self, remote: Address) -> Option<MacAddr> {
        self.hops.find(remote)?
    }

    /// Whether a connection leads outside this way.
    pub(crate) fn has(&self, connection: &Connection) -> bool {
        let Socket { address, port } = connection.service;
        self.masquerades && SNAT_PORTS.contains(&port) && self.addresses.contains(&address)
    }
}
