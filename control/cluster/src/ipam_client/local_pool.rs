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

/// Addresses per IP version to keep free where addresses are assigned automatically, so that
/// containers can start while no manager is reachable.
const MIN_FREE_ADDRESSES: usize = 2;
/// How long to wait before repeating a request that the managers refused.
pub const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// Blocks that are being released, and since when. The host no longer assigns from them. If it
/// still holds one after a while, the release was lost.
#[derive(Debug, Default)]
pub struct PendingReleases {
    slices: Vec<(AddressBlock, Instant)>,
    /// Everybody who waits has a copy.
    waiting: Rc<()>,
}

/// Held by a caller that has sent a request to the managers and will use the grant at once.
#[derive(Debug)]
pub struct PendingGrant {
    since: Instant,
    _own: Rc<()>,
}

impl PendingReleases {
    /// Gives a slice back, by what managers are then to be asked.
    pub fn put(&mut self, slice: AddressBlock, now: Instant) -> AllocRequest {
        let ask = release_request(&slice);
        self.slices.push((slice, now));
        ask
    }

    /// Somebody is about to ask managers for something.
    pub fn wait(&self, now: Instant) -> PendingGrant {
        PendingGrant { since: now, _own: Rc::clone(&self.waiting) }
    }

    /// Whether what seems to be idle may have been granted for somebody who does not know it yet.
    pub fn is_awaited(&self) -> bool {
        Rc::strong_count(&self.waiting) > 1
    }

    /// Managers have granted somebody a slice, perhaps again: then it was given back before he asked.
    pub fn take(&mut self, slice: &AddressBlock, by: &PendingGrant) {
        self.slices.retain(|(returned, since)| returned != slice || *since >= by.since);
    }

    /// Of what the host has, what is its to choose, by networks.
    pub fn choice(
        &mut self,
        held: &[AddressBlock],
        now: Instant,
    ) -> BTreeMap<String, Vec<ipam::AddressBlock>> {
        self.slices.retain(|(slice, since)| {
            held.contains(slice) && now.duration_since(*since) < REFUSAL_RETRY_INTERVAL
        });
        let mut own: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for slice in self.left_of(held.to_vec()) {
            own.entry(slice.network).or_default().push((slice.first, slice.last));
        }
        own
    }

    /// The same as slices.
    pub fn left_of(&self, mut held: Vec<AddressBlock>) -> Vec<AddressBlock> {
        held.retain(|slice| !self.slices.iter().any(|(returned, _)| returned == slice));
        held
    }
}

/// How managers are asked to take a slice back.
pub fn release_request(slice: &AddressBlock) -> AllocRequest {
    AllocRequest::Return { network: slice.network.clone(), first: slice.first }
}

/// What managers have to be asked for before something on a network has addresses: those that it names, and one of each IP
/// version that it names none of, if it is given some. `None` if nothing is missing.
pub fn missing(
    ipam: &Ipam,
    (network, own): (&NetworkDefinition, &[AddressBlock]),
    (named, is_given): (&[IpAddr], bool),
    now: Duration,
) -> Option<AllocRequest> {
    let NetworkDefinition { name, subnets, .. } = network;
    let is_own = |address: &IpAddr| {
        own.iter().any(|slice| slice.network == *name && slice.contains(*address))
    };
    if let Some(&address) = named.iter().find(|address| !is_own(address)) {
        return Some(AllocRequest::Claim { network: name.clone(), address });
    }
    let lacks = |family: &Family| {
        let is_wanted = is_given && !named.iter().any(|own| Family::of(*own) == *family);
        let is_served = subnets.iter().any(|subnet| Family::of(subnet.addr()) == *family);
        is_wanted && is_served && ipam.left_to_choose(name, *family, now) == 0
    };
    let family = [Family::V4, Family::V6].into_iter().find(lacks)?;
    Some(AllocRequest::Lease { network: name.clone(), v6: family == Family::V6 })
}

/// Which addresses of a network that is in use are missing, by what managers are to be asked, and which slices are too
/// many.
pub fn rebalance(
    ipam: &Ipam,
    name: &str,
    own: &[AddressBlock],
    now: Duration,
) -> (Vec<AllocRequest>, Vec<AddressBlock>) {
    let leases: Vec<_> = ipam.leases_of(name).collect();
    let held = leases.iter().filter(|(_, lease)| lease.rests_until.is_none());
    let strange = held.filter(|(address, _)| !own.iter().any(|slice| slice.contains(*address)));
    let strange: Vec<IpAddr> = strange.map(|(address, _)| *address).collect();
    let (mut asks, mut idle) = (Vec::new(), Vec::new());
    for family in [Family::V4, Family::V6] {
        let mut left = ipam.left_to_choose(name, family, now);
        let own = own.iter().filter(|slice| Family::of(slice.first) == family);
        let (single, several): (Vec<_>, Vec<_>) = own.partition(|s| s.first == s.last);
        // Who has joined with addresses needs others for those that another host turns out to have.
        let is_new = strange.iter().any(|address| Family::of(*address) == family);
        if left < MIN_FREE_ADDRESSES && (is_new || !several.is_empty()) {
            asks.push(AllocRequest::Lease { network: name.to_owned(), v6: family == Family::V6 });
        }
        let is_free = |slice: &AddressBlock| !leases.iter().any(|(own, _)| slice.contains(*own));
        idle.extend(single.into_iter().filter(|slice| is_free(slice)).cloned());
        for slice in several.into_iter().filter(|slice| is_free(slice)) {
            let size = ipam.left_in(name, (slice.first, slice.last), now);
            // As much again is kept, so that nothing goes to and fro.
            if left >= 2 * size && left - size >= MIN_FREE_ADDRESSES {
                left -= size;
                idle.push(slice.clone());
            }
        }
    }
    // Last, so that there is something to choose from when one is refused.
    asks.extend(
        strange
            .into_iter()
            .map(|address| AllocRequest::Claim { network: name.to_owned(), address }),
    );
    (asks, idle)
}
