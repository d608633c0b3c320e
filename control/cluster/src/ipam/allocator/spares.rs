//! Takes the hosts' spare addresses back when a network runs out.
//!
//! Only a host knows which of its addresses are unused. A host that gets none announces a
//! [`Shortage`]. Every host then splits its blocks into single addresses, and returns the unused
//! ones. These are two steps, so that whichever request or reply is lost, a host holds every
//! address that it may assign.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::limits::MAX_BLOCKS;
use super::{AllocError, AllocResult, Allocations, Subnet, to_number};
use crate::HostId;
use crate::ipam::grants::AddressBlock;

/// A network that lacks free addresses of one IP version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shortage {
    /// The network's name.
    pub network: String,
    /// Whether IPv6 addresses are lacking, instead of IPv4 ones.
    pub v6: bool,
}

impl Shortage {
    /// The most addresses that one request returns.
    pub const MAX_RETURNED: usize = 256;

    /// A shortage in this network.
    pub fn new(network: &str, v6: bool) -> Self {
        Self { network: network.to_owned(), v6 }
    }

    /// Whether a block has addresses of the kind that is lacking.
    pub fn concerns(&self, block: &AddressBlock) -> bool {
        block.network == self.network && block.first.is_ipv6() == self.v6
    }
}

impl Allocations {
    /// Fails with [`AllocError::NotHeld`] unless some host has a block that may contain spare
    /// addresses.
    pub(crate) fn check_has_spares(&mut self, shortage: &Shortage) -> AllocResult<()> {
        let mut blocks = self.short_subnets(shortage)?.flat_map(|subnet| subnet.blocks.held());
        if blocks.any(|((first, last), _)| first != last) {
            Ok(())
        } else {
            Err(AllocError::NotHeld)
        }
    }

    pub(crate) fn split_blocks(&mut self, shortage: &Shortage, host: HostId) -> AllocResult<()> {
        let room = MAX_BLOCKS.saturating_sub(self.block_count());
        let addresses_in = |subnet: &Subnet| -> Vec<u128> {
            let blocks = subnet.blocks.held().filter(|(_, holder)| **holder == host);
            blocks.flat_map(|((first, last), _)| first..=last).take(room + 1).collect()
        };
        let count: usize = self.short_subnets(shortage)?.map(|net| addresses_in(net).len()).sum();
        if count > room {
            return Err(AllocError::TooMuch);
        }
        for subnet in self.short_subnets(shortage)? {
            for number in addresses_in(subnet) {
                subnet.blocks.reassign((number, number), host);
            }
        }
        Ok(())
    }

    /// Frees single addresses without a quarantine: the host has applied its own. Those that it
    /// does not hold as such are skipped.
    pub(crate) fn return_spares(
        &mut self,
        network: &str,
        addresses: &[IpAddr],
        host: HostId,
        now: Duration,
    ) {
        for address in addresses {
            let Ok(subnet) = self.subnet_of(network, *address) else { continue };
            let number = to_number(*address);
            if subnet.blocks.is_single(number) && subnet.blocks.release(number, &host, now) {
                subnet.blocks.expire(now);
            }
        }
    }

    fn short_subnets(
        &mut self,
        shortage: &Shortage,
    ) -> AllocResult<impl Iterator<Item = &mut Subnet>> {
        let subnets = self.network_mut(&shortage.network)?.subnets.iter_mut();
        Ok(subnets.filter(|subnet| subnet.prefix.addr().is_ipv6() == shortage.v6))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::super::{AllocRequest, Grant};
    use super::*;

    const NOW: Duration = Duration::from_secs(67);

    fn first_address(grant: Grant) -> IpAddr {
        let Grant::Addresses { first, .. } = grant else { panic!("{grant:?}") };
        first
    }

    #[test]
    fn a_default_subnet_serves_253_hosts_with_one_container_each() {
        let mut allocations = Allocations::default();
        let create = AllocRequest::CreateNetwork {
            name: "app".into(),
            subnets: None,
            vni: None,
            settings: String::new(),
        };
        allocations.apply(HostId(1), create, &[], NOW).unwrap();
        let shortage = Shortage::new("app", false);
        let mut used = BTreeMap::new();
        while used.len() < 253 {
            let host = HostId((used.len() + 1).try_into().unwrap());
            let lease = AllocRequest::Lease { network: "app".into(), v6: false };
            if let Ok(grant) = allocations.apply(host, lease, &[], NOW) {
                used.insert(host, first_address(grant));
                continue;
            }
            allocations.check_has_spares(&shortage).unwrap();
            // Another host cannot return them.
            allocations.return_spares("app", &Vec::from_iter(used.values().copied()), host, NOW);
            for (host, address) in &used {
                allocations.split_blocks(&shortage, *host).unwrap();
                let held = allocations.held_by(*host).into_iter().map(first_address);
                let spares: Vec<_> = held.filter(|other| other != address).collect();
                allocations.return_spares("app", &spares, *host, NOW);
            }
        }
        assert_eq!(BTreeSet::from_iter(used.values()).len(), 253);
        assert_eq!(allocations.check_has_spares(&shortage), Err(AllocError::NotHeld));
    }
}
