//! Maglev consistent hashing (D. Eisenbud and others: Maglev, a fast and reliable software network
//! load balancer, 2016, 3.4): picks a backend as a pure function of the flow and the backends. All
//! hosts pick the same one, and adding or removing a backend moves few flows of the others.

mod compact;

use std::sync::Arc;

use compact::Compact;

/// The number of slots in a Maglev table. It is a prime, so that every step size visits all of
/// them. With a hundred backends each one's share is right within 1 %.
pub const RING_SIZE: usize = SLOT_COUNT as usize;
const SLOT_COUNT: u32 = 65_537;

/// The lookup table: the number of a candidate for each slot. Copies share its memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring(Storage);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Storage {
    Compact(Compact),
    /// The full table: 128 KiB.
    Full(Arc<[u16]>),
}

/// A backend, as the input of a Maglev table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// A hash that identifies the backend on every host and across restarts.
    pub identity: u64,
    /// The relative weight; zero gets no slots.
    pub weight: u16,
}

/// A backend's Maglev permutation: the order in which it tries to claim slots.
struct Permutation {
    backend_index: u16,
    offset: u32,
    skip: u32,
    weight: u32,
}

const FREE_SLOT: u16 = u16::MAX;

/// The multipliers of [`mix`].
const SPLITMIX_FIRST: u64 = 0xbf58_476d_1ce4_e5b9;
const SPLITMIX_SECOND: u64 = 0x94d0_49bb_1331_11eb;

impl Ring {
    /// Builds the table; `None` if no candidate has a weight.
    pub fn new(candidates: &[Candidate]) -> Option<Self> {
        if candidates.len() >= usize::from(FREE_SLOT) {
            return None;
        }
        let mut weighted_candidates: Vec<_> =
            (0..).zip(candidates).filter(|(_, candidate)| candidate.weight > 0).collect();
        // Sort by identity, so that the order of the list does not matter.
        weighted_candidates.sort_by_key(|(_, candidate)| candidate.identity);
        let permutations: Vec<_> = weighted_candidates.into_iter().map(Permutation::of).collect();
        let slot_owners = populate(&permutations)?;
        let backend_index = |index: &u16| permutations[usize::from(*index)].backend_index;
        Some(Self(match Compact::compress(&permutations, &slot_owners) {
            Some(compact) => Storage::Compact(compact),
            None => Storage::Full(slot_owners.iter().map(backend_index).collect()),
        }))
    }

    /// The index of the backend that a flow hash selects.
    #[inline(always)]
    pub fn pick(&self, flow: u64) -> usize {
        self.backend_at(scale_hash(flow, SLOT_COUNT)).into()
    }

    /// The index of each slot's backend.
    pub(crate) fn slot_owners(&self) -> impl Iterator<Item = u16> {
        (0..SLOT_COUNT).map(|slot| self.backend_at(slot))
    }

    #[inline(always)]
    fn backend_at(&self, slot: u32) -> u16 {
        match &self.0 {
            Storage::Compact(compact) => compact.backend_at(slot),
            Storage::Full(owners) => owners.get(slot as usize).copied().unwrap_or_default(),
        }
    }
}

impl Permutation {
    fn of((backend_index, candidate): (u16, &Candidate)) -> Self {
        Self {
            backend_index,
            offset: scale_hash(mix(candidate.identity), SLOT_COUNT),
            skip: 1 + scale_hash(mix(candidate.identity ^ u64::MAX), SLOT_COUNT - 1),
            weight: candidate.weight.into(),
        }
    }

    #[inline(always)]
    fn next_slot(&self, slot: u32) -> u32 {
        let unwrapped_slot = slot + self.skip;
        unwrapped_slot.min(unwrapped_slot.wrapping_sub(SLOT_COUNT))
    }
}

/// Populates the Maglev table: the backends take turns to claim their most preferred free slot.
/// `None` if there are no backends.
fn populate(permutations: &[Permutation]) -> Option<Vec<u16>> {
    let max_weight = permutations.iter().map(|permutation| permutation.weight).max()?;
    let mut cursors: Vec<_> =
        permutations.iter().map(|permutation| (permutation.offset, 0)).collect();
    let mut owners = vec![FREE_SLOT; RING_SIZE];
    let mut free_slots = RING_SIZE;
    loop {
        for (index, (permutation, (next, credit))) in
            (0..).zip(permutations.iter().zip(&mut cursors))
        {
            // Candidates with a lower weight skip turns.
            *credit += permutation.weight;
            if *credit < max_weight {
                continue;
            }
            *credit -= max_weight;
            let mut slot = *next;
            while owners[slot as usize] != FREE_SLOT {
                slot = permutation.next_slot(slot);
            }
            owners[slot as usize] = index;
            *next = permutation.next_slot(slot);
            free_slots -= 1;
            if free_slots == 0 {
                return Some(owners);
            }
        }
    }
}

#[inline(always)]
fn scale_hash(hash: u64, limit: u32) -> u32 {
    u32::try_from(((hash >> 32) * u64::from(limit)) >> 32).unwrap_or_default()
}

/// The SplitMix64 finaliser (G. Steele and others: Fast splittable pseudorandom number generators,
/// 2014, with D. Stafford's constants).
pub const fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(SPLITMIX_FIRST);
    let word = (word ^ word >> 27).wrapping_mul(SPLITMIX_SECOND);
    word ^ word >> 31
}

#[cfg(all(test, not(loom)))]
wire::c_header! {
    "maglev.h";
    const MAGLEV_SLOTS = SLOT_COUNT, SPLITMIX_FIRST, SPLITMIX_SECOND;
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn candidates_of(pairs: impl IntoIterator<Item = (u64, u16)>) -> Vec<Candidate> {
        pairs.into_iter().map(|(identity, weight)| Candidate { identity, weight }).collect()
    }

    fn candidates(count: u64) -> Vec<Candidate> {
        candidates_of((1..=count).map(|identity| (identity, 1)))
    }

    fn slot_table(ring: &Ring) -> Vec<u16> {
        ring.slot_owners().collect()
    }

    /// The Maglev table in its plain form, which every release must match so that all
    /// hosts choose the same backend.
    fn reference_table(candidates: &[Candidate]) -> Vec<u16> {
        let scale_hash = |hash: u64, limit| usize::try_from(((hash >> 32) * limit) >> 32).unwrap();
        let max_weight =
            candidates.iter().map(|candidate| u32::from(candidate.weight)).max().unwrap();
        let first_cursor = |(number, candidate): (u16, &Candidate)| {
            let offset = scale_hash(mix(candidate.identity), 65_537);
            let skip = 1 + scale_hash(mix(candidate.identity ^ u64::MAX), 65_536);
            (number, *candidate, offset, skip, 0)
        };
        let mut permutations: Vec<_> = (0..).zip(candidates).map(first_cursor).collect();
        permutations.sort_by_key(|(_, candidate, ..)| candidate.identity);
        let (mut slots, mut free) = (vec![u16::MAX; 65_537], 65_537);
        loop {
            for (number, candidate, next, step, credit) in &mut permutations {
                *credit += u32::from(candidate.weight);
                if *credit < max_weight {
                    continue;
                }
                *credit -= max_weight;
                while slots[*next] != u16::MAX {
                    *next = (*next + *step) % 65_537;
                }
                slots[*next] = *number;
                free -= 1;
                if free == 0 {
                    return slots;
                }
            }
        }
    }

    #[test]
    fn table_is_identical_to_that_of_the_last_release() {
        let weights: [&[u16]; 5] = [&[1], &[7], &[1, 2, 5], &[3, 0, 3], &[1, u16::MAX, 100]];
        for (case, count) in (0..).zip([1, 2, 2, 2, 2, 3, 3, 5, 17, 32, 33, 67]) {
            for (weights, seed) in weights.iter().zip(0..) {
                let identities = (0..count).map(|identity| mix(case) ^ seed << 32 ^ identity);
                let pairs = identities.zip(weights.iter().copied().cycle());
                assert_matches_released_table(pairs);
            }
        }
        // Backends with the same identity, which the compact table cannot distinguish.
        for copies in [2, 3] {
            assert_matches_released_table(vec![(67, 1); copies]);
        }
    }

    fn assert_matches_released_table(pairs: impl IntoIterator<Item = (u64, u16)>) {
        let candidates = candidates_of(pairs);
        let (ring, expected) = (Ring::new(&candidates).unwrap(), reference_table(&candidates));
        assert!(slot_table(&ring) == expected, "{candidates:?}");
        for flow in (0..257).map(mix).chain([u64::MAX]) {
            let slot = usize::try_from(((flow >> 32) * 65_537) >> 32).unwrap();
            assert_eq!(ring.pick(flow), usize::from(expected[slot]), "{candidates:?}");
        }
    }

    #[test]
    fn tables_of_two_backends_take_a_few_hundred_bytes() {
        for weight in [1, 3] {
            let table_size = |identity| {
                let pair = [(identity, 1), (identity + 1000, weight)];
                match Ring::new(&candidates_of(pair)) {
                    Some(Ring(Storage::Compact(compact))) => compact.size_bytes(),
                    _ => 2 * RING_SIZE,
                }
            };
            let mean = (0..67).map(table_size).sum::<usize>() / 67;
            assert!(mean < 500, "{mean} bytes");
        }
    }

    fn slot_counts(candidates: &[Candidate]) -> Vec<usize> {
        let mut shares = vec![0; candidates.len()];
        Ring::new(candidates)
            .unwrap()
            .slot_owners()
            .for_each(|owner| shares[usize::from(owner)] += 1);
        shares
    }

    #[test]
    fn equal_backends_get_equal_shares_within_one_percent() {
        let shares = slot_counts(&candidates(100));
        assert!(shares.iter().all(|share| (649..=661).contains(share)), "{shares:?}");
    }

    #[test]
    fn backend_shares_follow_their_weights() {
        let shares = slot_counts(&candidates_of([(1, 6), (2, 3), (3, 0), (4, 1)]));
        assert_eq!(shares[2], 0);
        for (share, expected) in shares.iter().zip([0.6, 0.3, 0.0, 0.1]) {
            assert!((*share as f64 / RING_SIZE as f64 - expected).abs() < 0.001, "{shares:?}");
        }
    }

    #[test]
    fn removing_one_backend_moves_few_other_flows() {
        let backends = candidates(100);
        let (before, after) = (Ring::new(&backends).unwrap(), Ring::new(&backends[..99]).unwrap());
        let is_kept = |(before, after): &(&u16, &u16)| **before == 99 || before == after;
        let moved_slots =
            RING_SIZE - slot_table(&before).iter().zip(&slot_table(&after)).filter(is_kept).count();
        assert!(moved_slots * 50 < RING_SIZE, "{moved_slots} slots");
    }

    #[test]
    fn backend_order_does_not_affect_the_table() {
        let identities = |backends: Vec<Candidate>| -> Vec<u64> {
            let owners = slot_table(&Ring::new(&backends).unwrap());
            owners.iter().map(|&owner| backends[usize::from(owner)].identity).collect()
        };
        let reversed = candidates(50).into_iter().rev().collect();
        assert!(identities(candidates(50)) == identities(reversed));
    }

    #[test]
    fn maglev_table_is_built_only_with_a_nonzero_weight_and_uses_every_backend() {
        assert_eq!(Ring::new(&[]), None);
        assert_eq!(Ring::new(&[Candidate { identity: 1, weight: 0 }]), None);
        let ring = Ring::new(&candidates(3)).unwrap();
        let picked_backends: Vec<_> = (0..3000).map(|flow| ring.pick(mix(flow))).collect();
        assert!((0..3).all(|n| picked_backends.iter().filter(|picks| **picks == n).count() > 900));
    }
}
