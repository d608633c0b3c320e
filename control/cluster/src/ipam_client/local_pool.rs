//! Policy for a host's local pool of address blocks: when to lease more, before it runs out, and
//! when to release unused ones. The daemon calls it; it does no I/O and takes `now` as an argument.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use config::Family;
use model::ipam::{self, Ipam};

use crate::AddressBlock;
use crate::ipam::allocator::{AllocRequest, NetworkDefinition};

/// The number of free addresses that a host keeps per network and IP version, so that containers
/// can start while no manager is reachable.
const MIN_FREE_ADDRESSES: usize = 2;
/// How long to wait before repeating a request that the managers refused.
pub const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// The address blocks that this host is returning to the managers. No addresses are assigned from
/// them. If the host still holds such a block after a timeout, the release request counts as lost.
#[derive(Debug, Default)]
pub struct PendingReleases {
    blocks: Vec<(AddressBlock, Instant)>,
    /// Counts the callers that wait for a grant: each [`PendingGrant`] holds a clone of this `Rc`.
    grant_waiters: Rc<()>,
}

/// A guard held while a caller waits for an address block from the managers, so that the block is
/// not released as unused.
#[derive(Debug)]
pub struct PendingGrant {
    requested_at: Instant,
    _registration: Rc<()>,
}

impl PendingReleases {
    /// Starts to release a block, and returns the request for the managers.
    pub fn put(&mut self, block: AddressBlock, now: Instant) -> AllocRequest {
        let request = release_request(&block);
        self.blocks.push((block, now));
        request
    }

    /// Registers a caller that is about to request a grant. No unused block is released while the
    /// returned guard exists.
    pub fn wait(&self, now: Instant) -> PendingGrant {
        PendingGrant { requested_at: now, _registration: Rc::clone(&self.grant_waiters) }
    }

    /// Whether a caller is waiting for an address block. If so, no unused block may be released,
    /// because it may be that caller's.
    pub fn is_awaited(&self) -> bool {
        Rc::strong_count(&self.grant_waiters) > 1
    }

    /// Makes `block` usable again after the managers granted it again: cancels any release of it
    /// that began before `grant` was requested.
    pub fn take(&mut self, block: &AddressBlock, grant: &PendingGrant) {
        self.blocks.retain(|(released, since)| released != block || *since >= grant.requested_at);
    }

    /// The address blocks in `held` from which addresses may be assigned, by network name. Also
    /// forgets finished and timed-out releases.
    pub fn choice(
        &mut self,
        held: &[AddressBlock],
        now: Instant,
    ) -> BTreeMap<String, Vec<ipam::AddressBlock>> {
        self.blocks.retain(|(block, since)| {
            held.contains(block) && now.duration_since(*since) < REFUSAL_RETRY_INTERVAL
        });
        let mut by_network: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for block in self.left_of(held.to_vec()) {
            by_network.entry(block.network).or_default().push((block.first, block.last));
        }
        by_network
    }

    /// Returns `held` without the blocks that are being released.
    pub fn left_of(&self, mut held: Vec<AddressBlock>) -> Vec<AddressBlock> {
        held.retain(|block| !self.blocks.iter().any(|(released, _)| released == block));
        held
    }
}

/// The request that releases a block.
pub fn release_request(block: &AddressBlock) -> AllocRequest {
    AllocRequest::Return { network: block.network.clone(), first: block.first }
}

/// The request that the managers must grant before an endpoint can get its addresses, if any. It
/// claims a `requested` static address or, if `assigns_automatically`, leases a block for an IP
/// version that has no static and no free address.
pub fn missing(
    ipam: &Ipam,
    (network, blocks): (&NetworkDefinition, &[AddressBlock]),
    (requested, assigns_automatically): (&[IpAddr], bool),
    now: Duration,
) -> Option<AllocRequest> {
    let NetworkDefinition { name, subnets, .. } = network;
    let is_held = |address: &IpAddr| {
        blocks.iter().any(|block| block.network == *name && block.contains(*address))
    };
    if let Some(&address) = requested.iter().find(|address| !is_held(address)) {
        return Some(AllocRequest::Claim { network: name.clone(), address });
    }
    let needs_block = |family: &Family| {
        let needs_lease = assigns_automatically
            && !requested.iter().any(|address| Family::of(*address) == *family);
        let has_subnet = subnets.iter().any(|subnet| Family::of(subnet.addr()) == *family);
        needs_lease && has_subnet && ipam.free_in_local_blocks(name, *family, now) == 0
    };
    [Family::V4, Family::V6].into_iter().find(needs_block).map(|family| lease_request(name, family))
}

fn lease_request(network: &str, family: Family) -> AllocRequest {
    AllocRequest::Lease { network: network.to_owned(), v6: family == Family::V6 }
}

/// The requests that refill a network's local pool, and the surplus blocks to release.
pub fn rebalance(
    ipam: &Ipam,
    name: &str,
    blocks: &[AddressBlock],
    now: Duration,
) -> (Vec<AllocRequest>, Vec<AddressBlock>) {
    let leases: Vec<_> = ipam.leases_of(name).collect();
    let active_leases = leases.iter().filter(|(_, lease)| lease.rests_until.is_none());
    let unclaimed_ips =
        active_leases.filter(|(address, _)| !blocks.iter().any(|block| block.contains(*address)));
    let unclaimed: Vec<IpAddr> = unclaimed_ips.map(|(address, _)| *address).collect();
    let mut requests = Vec::new();
    let mut idle_blocks = Vec::new();
    for family in [Family::V4, Family::V6] {
        let mut free_count = ipam.free_in_local_blocks(name, family, now);
        let blocks = blocks.iter().filter(|block| Family::of(block.first) == family);
        let (singles, ranges): (Vec<_>, Vec<_>) = blocks.partition(|b| b.first == b.last);
        // Addresses in use that the managers have not granted yet may belong to another host, so
        // spare addresses are leased as replacements.
        let has_unclaimed = unclaimed.iter().any(|address| Family::of(*address) == family);
        if free_count < MIN_FREE_ADDRESSES && (has_unclaimed || !ranges.is_empty()) {
            requests.push(lease_request(name, family));
        }
        let is_free =
            |block: &AddressBlock| !leases.iter().any(|(address, _)| block.contains(*address));
        idle_blocks.extend(singles.into_iter().filter(|block| is_free(block)).cloned());
        for block in ranges.into_iter().filter(|block| is_free(block)) {
            let free_in_block = ipam.free_in_block(name, (block.first, block.last), now);
            // A block is released only if at least its size in free addresses remains, so that the
            // host does not release and lease in a loop.
            if free_count >= 2 * free_in_block && free_count - free_in_block >= MIN_FREE_ADDRESSES {
                free_count -= free_in_block;
                idle_blocks.push(block.clone());
            }
        }
    }
    // Claims of specific addresses come after the leases, so that a replacement address is
    // available if a claim is refused.
    let claim = |address| AllocRequest::Claim { network: name.to_owned(), address };
    requests.extend(unclaimed.into_iter().map(claim));
    (requests, idle_blocks)
}
