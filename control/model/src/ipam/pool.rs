//! The address pool of one subnet, with next-fit allocation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use base::cow_map::Map;
use config::{Family, Subnet};
use ipnet::IpNet;

use super::{AddressBlock, Lease};

/// The addresses that can't be allocated.
#[derive(Clone, Copy)]
pub(super) struct InUse<'a> {
    pub(super) leases: &'a Map<IpAddr, Lease>,
    /// Addresses of endpoints and services on other hosts.
    pub(super) remote_ips: &'a Map<IpAddr, ()>,
}

#[derive(Debug, Clone)]
pub(super) struct Pool {
    pub(super) subnet: Subnet,
    /// The next-fit cursor: the address, as an integer, at which the next search begins.
    pub(super) cursor: u128,
    /// The gateway's and the reserved addresses in this subnet.
    reserved_ips: BTreeSet<IpAddr>,
}

impl Pool {
    pub(super) fn new(
        subnet: &Subnet,
        network: &config::NetworkConfig,
        leases: &Map<IpAddr, Lease>,
    ) -> Self {
        let reserved = network.reserved.iter().map(|reserved| reserved.address);
        let reserved_in_subnet = reserved.filter(|address| subnet.prefix.contains(address));
        let reserved_ips = reserved_in_subnet.chain(subnet.gateway).collect();
        let last_lease = leases.last_up_to(&subnet.range.broadcast());
        let last_lease = last_lease.filter(|(address, _)| **address >= subnet.range.network());
        let cursor = last_lease.map_or(0, |(address, _)| to_number(*address).saturating_add(1));
        Self { subnet: subnet.clone(), cursor, reserved_ips }
    }

    pub(super) fn family(&self) -> Family {
        Family::of(self.subnet.prefix.network())
    }

    pub(super) fn is_for_endpoints(&self, address: IpAddr) -> bool {
        self.subnet.is_host(address) && !self.reserved_ips.contains(&address)
    }

    pub(super) fn with_prefix(&self, address: IpAddr) -> IpNet {
        IpNet::new_assert(address, self.subnet.prefix.prefix_len())
    }

    pub(super) fn is_free(
        &self,
        address: IpAddr,
        InUse { leases, remote_ips }: InUse<'_>,
        now: Duration,
    ) -> bool {
        let is_unavailable = leases.get(&address).is_some_and(|lease| lease.prevents_reuse(now));
        !is_unavailable && !remote_ips.contains_key(&address) && self.is_for_endpoints(address)
    }

    /// The number of free addresses in the allocation range. An address that both a local and a
    /// remote endpoint use counts as used twice, until that conflict is resolved.
    pub(super) fn free_count(&self, InUse { leases, remote_ips }: InUse<'_>) -> u128 {
        let Subnet { prefix, range, .. } = self.subnet;
        let first = range.network();
        let last = range.broadcast();
        let first_and_last = BTreeSet::from([prefix.network(), prefix.broadcast()]);
        let boundaries = first_and_last.iter().filter(|boundary| !self.subnet.is_host(**boundary));
        let unusable_count =
            boundaries.chain(&self.reserved_ips).filter(|address| range.contains(*address)).count();
        let lease_count = leases.from(&first).take_while(|(address, _)| **address <= last).count();
        let remote_count =
            remote_ips.from(&first).take_while(|(address, _)| **address <= last).count();
        let range_size = (to_number(last) - to_number(first)).saturating_add(1);
        range_size.saturating_sub((unusable_count + lease_count + remote_count) as u128)
    }

    /// The last free address. Below the top block, blocks whose lowest address is in use are
    /// searched last: otherwise the time to allocate thousands of addresses would be quadratic.
    pub(super) fn last_free(&self, in_use: InUse<'_>, now: Duration) -> Option<IpNet> {
        const BLOCK_LEN: u8 = 128;
        let first = to_number(self.subnet.range.network());
        let last = to_number(self.subnet.range.broadcast());
        let is_free =
            |number: &u128| self.is_free(from_number(*number, self.family()), in_use, now);
        let blocks = (first..=last).rev().step_by(BLOCK_LEN.into());
        let number = blocks
            .map(|end| end.saturating_sub((BLOCK_LEN - 1).into()).max(first)..=end)
            .filter(|block| *block.end() == last || is_free(block.start()))
            .chain(std::iter::once(first..=last))
            .find_map(|mut block| block.rfind(is_free))?;
        Some(self.with_prefix(from_number(number, self.family())))
    }

    /// Allocates the first free address of `blocks` at or after the cursor, wrapping around, and
    /// advances the cursor.
    pub(super) fn next_free_in_blocks(
        &mut self,
        blocks: &[AddressBlock],
        in_use: InUse<'_>,
        now: Duration,
    ) -> Option<IpNet> {
        let candidates = || blocks.iter().flat_map(|block| block_addresses(*block));
        let free_addresses = || candidates().filter(|address| self.is_free(*address, in_use, now));
        let after_cursor =
            free_addresses().filter(|address| to_number(*address) >= self.cursor).min();
        let address = after_cursor.or_else(|| free_addresses().min())?;
        self.cursor = to_number(address).saturating_add(1);
        Some(self.with_prefix(address))
    }

    /// Allocates the first free address at or after the cursor, wrapping around, and advances the
    /// cursor.
    ///
    /// The search ends after one more address than can be in use, so its cost does not depend on
    /// the subnet's size.
    pub(super) fn next_free(&mut self, in_use: InUse<'_>, now: Duration) -> Option<IpNet> {
        let range = self.subnet.range;
        let first = to_number(range.network());
        let last = to_number(range.broadcast());
        // The added 2 accounts for the network and broadcast addresses.
        let max_in_use =
            in_use.leases.len() + in_use.remote_ips.len() + self.reserved_ips.len() + 2;
        let mut candidate = if (first..=last).contains(&self.cursor) { self.cursor } else { first };
        let range_span = last - first;
        for _ in 0..=u128::try_from(max_in_use).unwrap_or(u128::MAX).min(range_span) {
            let address = from_number(candidate, self.family());
            let next = if candidate == last { first } else { candidate + 1 };
            if self.is_free(address, in_use, now) {
                self.cursor = next;
                return Some(self.with_prefix(address));
            }
            candidate = next;
        }
        None
    }
}

pub(super) fn block_addresses(
    (first, last): AddressBlock,
) -> impl DoubleEndedIterator<Item = IpAddr> {
    let family = Family::of(first);
    (to_number(first)..=to_number(last)).map(move |bits| from_number(bits, family))
}

fn to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

/// The inverse of [`to_number`]; an IPv4 address is the low 32 bits.
fn from_number(value: u128, family: Family) -> IpAddr {
    match (family, u32::try_from(value)) {
        (Family::V4, Ok(bits)) => Ipv4Addr::from_bits(bits).into(),
        _ => Ipv6Addr::from_bits(value).into(),
    }
}
