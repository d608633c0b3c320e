//! The address blocks and published ports that a host holds.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::allocator::{AllocRequest, Grant};
use super::catalog::CatalogChange;

/// A contiguous, inclusive range of a network's addresses that this host may assign.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AddressBlock {
    /// The network's name.
    pub network: String,
    /// The first address.
    pub first: IpAddr,
    /// The last address of the block; equal to `first` in a block of one address.
    pub last: IpAddr,
}

impl AddressBlock {
    /// Whether the block contains an address.
    pub fn contains(&self, address: IpAddr) -> bool {
        (self.first..=self.last).contains(&address)
    }
}

/// A port that is published on all hosts for a service of this host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PortGrant {
    /// The transport protocol's number.
    pub protocol: u8,
    /// The published port number.
    pub port: u16,
    /// The service's name.
    pub service: String,
    /// The name of the service's network.
    pub network: String,
}

/// The address blocks and ports that the managers have granted to this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldGrants {
    /// The address blocks.
    pub slices: Vec<AddressBlock>,
    /// Published ports.
    pub ports: Vec<PortGrant>,
}

impl HeldGrants {
    pub(crate) fn apply_grant(&mut self, grant: &Grant) {
        match grant.clone() {
            Grant::Addresses { network, first, last } => {
                let grant = AddressBlock { network, first, last };
                self.slices.retain(|block| *block != grant);
                self.slices.push(grant);
            }
            Grant::Port { protocol, port, service, network } => {
                let grant = PortGrant { protocol, port, service, network };
                self.ports.retain(|old| (old.protocol, old.port) != (protocol, port));
                self.ports.push(grant);
            }
            Grant::All(grants) => {
                *self = Self::default();
                grants.iter().for_each(|grant| self.apply_grant(grant));
            }
            Grant::Network(_) | Grant::Done => {}
        }
    }

    pub(crate) fn apply_release(&mut self, op: &AllocRequest) {
        match op {
            AllocRequest::Catalog(CatalogChange::ReturnSpares { network, addresses }) => {
                self.slices
                    .retain(|block| block.network != *network || !addresses.contains(&block.first));
            }
            AllocRequest::Return { network, first } => {
                self.slices.retain(|block| block.network != *network || block.first != *first);
            }
            AllocRequest::Unpublish { protocol, port, service } => {
                let released = (*protocol, *port, service);
                self.ports.retain(|grant| (grant.protocol, grant.port, &grant.service) != released);
            }
            _ => {}
        }
    }
}
