//! A Maglev table of few candidates as a formula and a list of exceptions.
//!
//! A slot goes to the candidate that reaches it first. Candidates of equal weight advance through
//! their permutations at nearly the same speed, so that is nearly always the one for which the slot
//! has the lowest *rank*. With weights, a candidate has passed the share `p` of its permutation at
//! a time proportional to `-log(1 - p) / weight`, as in weighted rendezvous hashing.
//!
//! The exceptions come from a comparison with the filled table, so the formula determines only the
//! size. On average there are 14 of them for 2 candidates, 54 for 3, and 900 for 32.

use std::sync::Arc;

use super::{Permutation, RING_SIZE, SLOT_COUNT};

/// The maximum number of backends in a compact table. A lookup takes about ten instructions per
/// backend.
const MAX_CANDIDATES: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 5;
/// The maximum number of mispredicted slots in a compact table. With more, the full table is
/// smaller.
const MAX_EXCEPTIONS: usize = RING_SIZE / 2;
/// The number of slots whose ranks are computed at once, with SIMD instructions.
const SIMD_LANES: u32 = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Compact {
    rankings: Arc<[Ranking]>,
    /// The sorted slots for which the formula picks the wrong backend. Each word has the slot, and
    /// in its lowest bits the index of the right backend.
    slot_overrides: Arc<[u32]>,
}

/// The inverse of a backend's [`Permutation`]: it gives each slot's rank in that backend's order of
/// preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ranking {
    backend_index: u16,
    /// The rank of slot 0 in this backend's permutation. Each further slot adds `rank_step`.
    first_rank: u32,
    rank_step: u32,
    /// The smallest weight of all backends divided by this backend's, in 16.16 fixed point. `None`
    /// if all weights are equal.
    inverse_weight: Option<u32>,
}

impl Compact {
    /// Compresses the full Maglev table `owners`; `None` if it has too many backends or
    /// mispredicted slots.
    pub(super) fn compress(permutations: &[Permutation], owners: &[u16]) -> Option<Self> {
        if permutations.len() > MAX_CANDIDATES {
            return None;
        }
        let min_weight = permutations.iter().map(|permutation| permutation.weight).min()?;
        let is_weighted = permutations.iter().any(|permutation| permutation.weight != min_weight);
        let ranking_of = |permutation: &Permutation| {
            let rank_step = inverse_mod(permutation.skip);
            let inverse_weight = is_weighted.then(|| (min_weight << 16) / permutation.weight);
            Ranking {
                backend_index: permutation.backend_index,
                first_rank: mul_mod(SLOT_COUNT - permutation.offset, rank_step),
                rank_step,
                inverse_weight,
            }
        };
        let rankings: Arc<[_]> = permutations.iter().map(ranking_of).collect();
        let exceptions = find_exceptions(&rankings, owners);
        (exceptions.len() < MAX_EXCEPTIONS)
            .then(|| Self { rankings, slot_overrides: exceptions.into() })
    }

    #[inline(never)]
    pub(super) fn backend_at(&self, slot: u32) -> u16 {
        let packed_owner =
            match self.slot_overrides.binary_search_by_key(&slot, |word| word >> INDEX_BITS) {
                Ok(position) => self.slot_overrides[position],
                Err(_) => {
                    let rankings = (0..).zip(&*self.rankings);
                    let claim_times = rankings
                        .map(|(index, ranking)| ranking.claim_time(ranking.rank(slot), index));
                    claim_times.min().unwrap_or_default()
                }
            };
        self.rankings.get(unpack_index(packed_owner)).map_or(0, |ranking| ranking.backend_index)
    }

    #[cfg(test)]
    pub(super) fn size_bytes(&self) -> usize {
        size_of_val(&*self.rankings) + size_of_val(&*self.slot_overrides)
    }
}

impl Ranking {
    #[inline(always)]
    fn rank(self, slot: u32) -> u32 {
        (self.first_rank + mul_mod(slot, self.rank_step)) % SLOT_COUNT
    }

    /// Estimates when this backend would reach `rank` while the Maglev table is filled. `index` is
    /// packed into the low bits, and the result is below 2^31.
    #[inline(always)]
    fn claim_time(self, rank: u32, index: u32) -> u32 {
        let time = self.inverse_weight.map_or(rank, |inverse_weight| {
            let scaled = (log2(SLOT_COUNT) - log2(SLOT_COUNT - rank)) * u64::from(inverse_weight);
            u32::try_from(scaled >> 11).unwrap_or_default()
        });
        time << INDEX_BITS | index
    }
}

/// The slots whose backend in the filled table differs from the one that the formula predicts.
fn find_exceptions(rankings: &[Ranking], owners: &[u16]) -> Vec<u32> {
    let mut earliest_times = vec![i32::MAX; RING_SIZE.next_multiple_of(SIMD_LANES as usize)];
    for (index, ranking) in (0..).zip(rankings) {
        let mut slots = 0..;
        let mut ranks = [(); SIMD_LANES as usize]
            .map(|()| slots.next().map_or(0, |position| ranking.rank(position)));
        let step = mul_mod(SIMD_LANES, ranking.rank_step);
        // Signed, because SSE2 has no unsigned comparison.
        for times in earliest_times.as_chunks_mut::<{ SIMD_LANES as usize }>().0 {
            for (time, rank) in times.iter_mut().zip(&mut ranks) {
                *time = ranking.claim_time(*rank, index).cast_signed().min(*time);
                *rank += step;
                *rank -=
                    if rank.cast_signed() >= SLOT_COUNT.cast_signed() { SLOT_COUNT } else { 0 };
            }
        }
    }
    let mut exceptions = Vec::new();
    let chunks = earliest_times.chunks(SIMD_LANES as usize).zip(owners.chunks(SIMD_LANES as usize));
    for (first, (times, owners)) in (0..).step_by(SIMD_LANES as usize).zip(chunks) {
        let time_owner_pairs = || times.iter().zip(owners);
        let is_mispredicted = |(time, owner): (&i32, &u16)| {
            time.cast_unsigned() % (1 << INDEX_BITS) != u32::from(*owner)
        };
        if time_owner_pairs().fold(false, |any, pair| any | is_mispredicted(pair)) {
            let misses =
                (first..).zip(time_owner_pairs()).filter(|(_, pair)| is_mispredicted(*pair));
            exceptions.extend(
                misses.map(|(slot, (_, owner)): (u32, _)| slot << INDEX_BITS | u32::from(*owner)),
            );
        }
    }
    exceptions
}

#[inline(always)]
const fn unpack_index(word: u32) -> usize {
    word as usize % MAX_CANDIDATES
}

/// The product modulo the Maglev table's size.
#[inline(always)]
fn mul_mod(a: u32, b: u32) -> u32 {
    u32::try_from(u64::from(a) * u64::from(b) % u64::from(SLOT_COUNT)).unwrap_or_default()
}

/// The inverse modulo the Maglev table's size: by Fermat's little theorem, `x` to the power of
/// 2^16 - 1.
fn inverse_mod(x: u32) -> u32 {
    (1..16).fold(x, |power, _| mul_mod(mul_mod(power, power), x))
}

/// The binary logarithm in 16.16 fixed point, with an error of about 10 units: linear between
/// powers of two, with a polynomial correction.
#[inline(always)]
fn log2(x: u32) -> u64 {
    const FIXED_ONE: u64 = 1 << 16;
    let exponent = x.max(1).ilog2();
    let fraction = ((u64::from(x) * FIXED_ONE) >> exponent) % FIXED_ONE;
    let correction = 28_710 - fraction * (15_512 - fraction * 5_263 / FIXED_ONE) / FIXED_ONE;
    u64::from(exponent) * FIXED_ONE
        + fraction
        + fraction * (FIXED_ONE - fraction) / FIXED_ONE * correction / FIXED_ONE
}
