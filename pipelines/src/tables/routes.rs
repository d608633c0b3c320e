//! The subnets that a network's gateway routes between.

use std::net::IpAddr;

use crate::packet::address::{Address, network_and_mask, to_bits};

/// The routing configuration of a network's gateway.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Routes {
    /// The network's subnets.
    pub subnets: Vec<Subnet>,
    /// Whether endpoints may reach addresses outside these subnets.
    pub has_egress: bool,
}

impl Routes {
    pub(crate) fn subnet(&self, address: IpAddr) -> Option<&Subnet> {
        self.subnets.iter().find(|subnet| subnet.contains(address.into()))
    }
}

/// A subnet and the gateway's address in it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subnet {
    network: u128,
    mask: u128,
    pub(crate) gateway: Option<IpAddr>,
    /// Whether the host's route to this subnet uses the network's own TAP, instead of the TAP that
    /// all networks share.
    pub(crate) is_on_link: bool,
    /// Whether other hosts may have endpoints or services in this subnet that the tables lack.
    pub(super) is_incomplete: bool,
}

impl Subnet {
    /// Creates a subnet from an address and a prefix length.
    pub fn new(subnet: (IpAddr, u8), gateway: Option<IpAddr>) -> Self {
        let (network, mask) = network_and_mask(subnet);
        Self { network, mask, gateway, is_on_link: false, is_incomplete: false }
    }

    /// Marks the subnet as a host route that leads to the network's own TAP.
    #[must_use]
    pub const fn on_link(self) -> Self {
        Self { is_on_link: true, ..self }
    }

    /// The lowest address of the subnet.
    pub const fn first(&self) -> Address {
        Address::v6(self.network.to_be_bytes())
    }

    /// The lowest address, and the prefix length.
    pub(crate) fn prefix(&self) -> (IpAddr, u8) {
        let first = IpAddr::from(self.first());
        let bits = if first.is_ipv4() { 32 } else { 128 };
        (first, u8::try_from(bits - self.mask.count_zeros()).unwrap_or(0))
    }

    pub(crate) fn contains(&self, address: Address) -> bool {
        to_bits(address) & self.mask == self.network
    }
}
