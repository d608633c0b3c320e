//! The egress paths to external hosts: the link to the host's kernel that all networks share, and
//! the underlay for direct server return.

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
    /// The segment of the link to the host's kernel.
    pub segment: SegmentId,
    /// The port of the link to the host's kernel.
    pub port: PortId,
    /// The host's MAC address on the link.
    pub next_hop: MacAddr,
    /// heddle's MAC address on the link.
    pub mac: MacAddr,
    /// The SNAT address for each IP version that has egress.
    pub addresses: Vec<IpAddr>,
    /// The host's IP addresses on the link.
    pub host: Vec<IpAddr>,
}

impl KernelEgress {
    pub(crate) fn snat_address(&self, kind: Kind) -> Option<Socket> {
        let address =
            self.addresses.iter().find(|address| address.is_ipv4() == (kind == Kind::Ipv4))?;
        Some(Socket { address: (*address).into(), port: 0 })
    }

    /// Whether endpoints may send to external hosts. Otherwise the port serves published ports
    /// only.
    pub(crate) fn has_egress(&self) -> bool {
        !self.addresses.is_empty()
    }

    pub(crate) fn is_snat_of(&self, connection: &Connection) -> bool {
        self.addresses.iter().any(|&address| connection.service.address == address.into())
    }
}

/// The underlay as an egress for replies of published ports, bypassing the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectEgress {
    /// The underlay's port.
    pub underlay: PortId,
    /// The MAC address of the underlay's device.
    pub mac: MacAddr,
    /// The host's underlay addresses: one, or one of each IP version.
    pub addresses: Vec<Address>,
    /// The next hops of external destinations.
    pub hops: Arc<NextHops>,
    /// Whether direct server return is on: replies to clients that entered at another host leave by
    /// this port.
    pub returns: bool,
}

impl DirectEgress {
    pub(crate) fn next_hop(&self, remote: Address) -> Option<MacAddr> {
        self.hops.find(remote)?
    }
}
