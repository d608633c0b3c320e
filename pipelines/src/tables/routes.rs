//! The subnets that a network's gateway routes between.

use std::net::IpAddr;

use crate::packet::address::{Address, bits, prefix};

/// What the gateway of a network passes on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Routes {
    /// The network's subnets.
    pub subnets: Vec<Subnet>,
    /// Whether endpoints reach what is outside of them.
    pub lead_out: bool,
}

impl Routes {
    pub(crate) fn subnet(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.has(address.into()))
    }
}

/// A subnet, and who heddle is there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    network: u128,
    mask: u128,
    pub(crate) gateway: Option<IpAddr>,
    /// In a route of the host: whether it leads to the network's host port, and not to the shared link.
    pub(crate) is_on_link: bool,
}

impl Subnet {
    /// That of an address and the length of its prefix.
    pub fn new(subnet: (IpAddr, u8), gateway: Option<IpAddr>) -> Self {
        let (network, mask) = prefix(subnet);
        Self { network, mask, gateway, is_on_link: false }
    }

    /// The same as a route of the host that leads to the network's host port.
    #[must_use]
    pub const fn on_link(self) -> Self {
        Self { is_on_link: true, ..self }
    }

    /// Its lowest address.
    pub const fn first(&self) -> Address {
        Address::v6(self.network.to_be_bytes())
    }

    pub(crate) fn has(&self, address: Address) -> bool {
        bits(address) & self.mask == self.network
    }
}
