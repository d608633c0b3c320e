//! The published ports of this host, and the network that each leads to.

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Kind;

use crate::packet::address::{Address, Socket};

/// A published port: it leads to a service from every host's address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    /// TCP or UDP.
    pub protocol: u8,
    /// Whether it is one of IPv4 addresses.
    pub is_v4: bool,
    /// The published port.
    pub port: u16,
}

impl Frontend {
    /// That at a host's address and port.
    #[inline(always)]
    pub fn at(protocol: u8, socket: Socket) -> Self {
        Self { protocol, is_v4: socket.address.is_v4(), port: socket.port }
    }
}

/// What this host has published.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Published {
    /// The underlay's port, by which clients come.
    pub underlay: PortId,
    /// The station of its device.
    pub station: MacAddr,
    /// Its addresses: one, or one of each IP version.
    pub addresses: Vec<Address>,
    /// The network that each leads to, in order.
    pub entrances: Vec<(Frontend, SegmentId)>,
}

impl Published {
    /// This host's address for packets of this kind.
    pub(crate) fn own(&self, kind: Kind) -> Option<Address> {
        let is_v4 = kind == Kind::Ipv4;
        self.addresses.iter().copied().find(|own| own.is_v4() == is_v4)
    }

    /// The network that an entrance leads to, if it is one of this host's at `address`.
    pub(crate) fn find(&self, entrance: Frontend, address: Address) -> Option<SegmentId> {
        if !self.addresses.contains(&address) {
            return None;
        }
        let place = self.entrances.binary_search_by_key(&entrance, |(own, _)| *own).ok()?;
        Some(self.entrances[place].1)
    }
}
