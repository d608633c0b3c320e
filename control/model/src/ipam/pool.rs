//! The address pool of one subnet, with next-fit allocation.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use base::cow_map::Map;
use config::{Family, Subnet};
use ipnet::IpNet;

use super::{AddressBlock, Lease};

/// What keeps addresses from being given: leases, and endpoints on other hosts.
pub(super) type Blocked<'a> = (&'a Map<IpAddr, Lease>, &'a Map<IpAddr, ()>);

/// Where the automatic addresses of a subnet come from.
#[derive(Debug, Clone)]
pub(super) struct Pool {
    pub(super) subnet: Subnet,
    /// The address, as a number, at which the next search begins.
    pub(super) cursor: u128,
    /// The gateway's and the reserved addresses in this subnet.
    excluded: BTreeSet<IpAddr>,
}

impl Pool {
    pub(super) fn new(
        subnet: &Subnet,
        network: &config::Network,
        leases: &Map<IpAddr, Lease>,
    ) -> Self {
        let reserved = network.reserved.iter().map(|reserved| reserved.address);
        let excluded = reserved.filter(|address| subnet.prefix.contains(address));
        let excluded = excluded.chain(subnet.gateway).collect();
        let mut pool = Self { subnet: subnet.clone(), cursor: 0, excluded };
        let highest = leases.last_up_to(&subnet.range.broadcast());
        let highest = highest.filter(|(address, _)| **address >= subnet.range.network());
        pool.cursor = highest.map_or(0, |(address, _)| number(*address).saturating_add(1));
        pool
    }

    pub(super) fn family(&self) -> Family {
        Family::of(self.subnet.prefix.network())
    }

    pub(super) fn is_for_endpoints(&self, address: IpAddr) -> bool {
        self.subnet.is_host(address) && !self.excluded.contains(&address)
    }

    pub(super) fn with_prefix(&self, address: IpAddr) -> IpNet {
        IpNet::new_assert(address, self.subnet.prefix.prefix_len())
    }

    /// Whether an address can be had.
    pub(super) fn is_free(
        &self,
        address: IpAddr,
        (leases, elsewhere): Blocked<'_>,
        now: Duration,
    ) -> bool {
        let is_held = leases.get(&address).is_some_and(|lease| lease.blocks(now));
        !is_held && !elsewhere.contains_key(&address) && self.is_for_endpoints(address)
    }

    /// How many addresses of the range can be had. One that was chosen here and belongs to another host's endpoint is
    /// taken twice, for as long as that lasts.
    pub(super) fn left(&self, (leases, elsewhere): Blocked<'_>) -> u128 {
        let Subnet { prefix, range, .. } = self.subnet;
        let (first, last) = (range.network(), range.broadcast());
        let edges = BTreeSet::from([prefix.network(), prefix.broadcast()]);
        let edges = edges.iter().filter(|edge| !self.subnet.is_host(**edge));
        let never = edges.chain(&self.excluded).filter(|address| range.contains(*address)).count();
        let held = leases.from(&first).take_while(|(address, _)| **address <= last).count();
        let there = elsewhere.from(&first).take_while(|(address, _)| **address <= last).count();
        let all = (number(last) - number(first)).saturating_add(1);
        all.saturating_sub((never + held + there) as u128)
    }

    /// The first address at or after the cursor, going round, of those in some slices that nothing blocks. The cursor
    /// moves behind it.
    pub(super) fn next_of(
        &mut self,
        slices: &[AddressBlock],
        blocked: Blocked<'_>,
        now: Duration,
    ) -> Option<IpNet> {
        let all = || slices.iter().flat_map(|slice| addresses(*slice));
        let free = || all().filter(|address| self.is_free(*address, blocked, now));
        let next = free().filter(|address| number(*address) >= self.cursor).min();
        let found = next.or_else(|| free().min())?;
        self.cursor = number(found).saturating_add(1);
        Some(self.with_prefix(found))
    }

    /// The first address at or after the cursor, going round, that nothing blocks. The cursor
    /// moves behind it.
    ///
    /// Of one address more than can be blocked, one is free: that bounds the search by what there
    /// is, whatever the size of the subnet.
    pub(super) fn next_free(&mut self, blocked: Blocked<'_>, now: Duration) -> Option<IpNet> {
        let range = self.subnet.range;
        let (first, last) = (number(range.network()), number(range.broadcast()));
        // The network's and the broadcast address come on top of those excluded.
        let most = blocked.0.len() + blocked.1.len() + self.excluded.len() + 2;
        let mut candidate = self.cursor.clamp(first, last);
        if candidate != self.cursor {
            candidate = first;
        }
        let others = last - first;
        for _ in 0..=u128::try_from(most).unwrap_or(u128::MAX).min(others) {
            let address = address(candidate, self.family());
            let next = if candidate == last { first } else { candidate + 1 };
            if self.is_free(address, blocked, now) {
                self.cursor = next;
                return Some(self.with_prefix(address));
            }
            candidate = next;
        }
        None
    }
}

/// All addresses of a slice.
pub(super) fn addresses((first, last): AddressBlock) -> impl Iterator<Item = IpAddr> {
    let family = Family::of(first);
    (number(first)..=number(last)).map(move |number| address(number, family))
}

/// An address as a number, within its family.
fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => v4.to_bits().into(),
        IpAddr::V6(v6) => v6.to_bits(),
    }
}

/// The inverse of [`number`]; a v4 address is the low 32 bits.
fn address(number: u128, family: Family) -> IpAddr {
    match (family, u32::try_from(number)) {
        (Family::V4, Ok(bits)) => Ipv4Addr::from_bits(bits).into(),
        _ => Ipv6Addr::from_bits(number).into(),
    }
}
