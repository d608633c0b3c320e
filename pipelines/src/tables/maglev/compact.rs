//! A Maglev table of few candidates as a formula and a list of exceptions.
//!
//! A slot goes to the candidate that reaches it first. Candidates of equal weight advance through their
//! permutations at nearly the same speed, so that is nearly always the one for which the slot has the lowest
//! *rank*. With weights, a candidate has passed the share `p` of its permutation at a time proportional to
//! `-log(1 - p) / weight`, as in weighted rendezvous hashing.
//!
//! The exceptions come from a comparison with the filled table, so the formula determines only the size. On average
//! there are 14 of them for 2 candidates, 54 for 3, and 900 for 32.

use std::sync::Arc;

use super::{Permutation, RING_SIZE, SIZE};

/// The most candidates in a compact table. A lookup takes about ten instructions per candidate.
const MAX_CANDIDATES: usize = 1 << INDEX_BITS;
const INDEX_BITS: u32 = 5;
/// The most exceptions in a compact table; with more, the full table would take less memory.
const MAX_EXCEPTIONS: usize = RING_SIZE / 2;
/// The number of slots whose ranks are computed at once, with SIMD instructions.
const LANES: u32 = 16;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Compact {
    rankings: Arc<[Ranking]>,
    /// The sorted slots for which the formula picks the wrong backend. Each word has the slot, and in its lowest bits the index of the
    /// right backend.
    exceptions: Arc<[u32]>,
}

/// The inverse of a backend's [`Permutation`]: it gives each slot's rank in that backend's order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ranking {
    backend_index: u16,
    /// The rank of slot 0; `step` is what each further slot adds to the rank.
    first_rank: u32,
    rank_step: u32,
    /// The smallest weight of all backends divided by this backend's, in 16.16 fixed point. `None` if all weights are equal.
    inverse_weight: Option<u32>,
}

impl Compact {
    /// Compresses the table `owners`, which `permutations` have filled; `None` if the full table is better.
    pub(super) fn of(permutations: &[Permutation], owners: &[u16]) -> Option<Self> {
        (permutations.len() <= MAX_CANDIDATES).then_some(())?;
        let min_weight = permutations.iter().map(|permutation| permutation.weight).min()?;
        let is_weighted = permutations.iter().any(|permutation| permutation.weight != min_weight);
        let ranking = |permutation: &Permutation| {
            let rank_step = inverse_mod(permutation.skip);
            let inverse_weight = is_weighted.then(|| (min_weight << 16) / permutation.weight);
            Ranking {
                backend_index: permutation.backend_index,
                first_rank: mul_mod(SIZE - permutation.offset, rank_step),
                rank_step,
                inverse_weight,
            }
        };
        let rankings: Arc<[_]> = permutations.iter().map(ranking).collect();
        let exceptions = find_exceptions(&rankings, owners);
        (exceptions.len() < MAX_EXCEPTIONS)
            .then(|| Self { rankings, exceptions: exceptions.into() })
    }

    #[inline(never)]
    pub(super) fn backend_at(&self, slot: u32) -> u16 {
        let word = match self.exceptions.binary_search_by_key(&slot, |word| word >> INDEX_BITS) {
            Ok(position) => self.exceptions[position],
            Err(_) => {
                let rankings = (0..).zip(&*self.rankings);
                let claim_times =
                    rankings.map(|(index, ranking)| ranking.claim_time(ranking.rank(slot), index));
                claim_times.min().unwrap_or_default()
            }
        };
        self.rankings.get(unpack_index(word)).map_or(0, |ranking| ranking.backend_index)
    }

    #[cfg(test)]
    pub(super) fn size_bytes(&self) -> usize {
        size_of_val(&*self.rankings) + size_of_val(&*self.exceptions)
    }
}

impl Ranking {
    #[inline(always)]
    fn rank(self, slot: u32) -> u32 {
        (self.first_rank + mul_mod(slot, self.rank_step)) % SIZE
    }

    /// The estimated time at which this backend reaches `rank` while the table is filled, with `index` in the lowest bits. It is below
    /// 2^31.
    #[inline(always)]
    fn claim_time(self, rank: u32, index: u32) -> u32 {
        let time = self.inverse_weight.map_or(rank, |inverse_weight| {
            let scaled = (log2(SIZE) - log2(SIZE - rank)) * u64::from(inverse_weight);
            u32::try_from(scaled >> 11).unwrap_or_default()
        });
        time << INDEX_BITS | index
    }
}

/// The slots whose backend in the filled table differs from the one that the formula predicts.
fn find_exceptions(rankings: &[Ranking], owners: &[u16]) -> Vec<u32> {
    let mut earliest_times = vec![i32::MAX; RING_SIZE.next_multiple_of(LANES as usize)];
    for (index, ranking) in (0..).zip(rankings) {
        let mut slots = 0..;
        let mut ranks = [(); LANES as usize]
            .map(|()| slots.next().map_or(0, |position| ranking.rank(position)));
        let step = mul_mod(LANES, ranking.rank_step);
        // Signed, because SSE2 has no unsigned comparison.
        for times in earliest_times.as_chunks_mut::<{ LANES as usize }>().0 {
            for (time, rank) in times.iter_mut().zip(&mut ranks) {
                *time = ranking.claim_time(*rank, index).cast_signed().min(*time);
                *rank += step;
                *rank -= if rank.cast_signed() >= SIZE.cast_signed() { SIZE } else { 0 };
            }
        }
    }
    let mut exceptions = Vec::new();
    let chunks = earliest_times.chunks(LANES as usize).zip(owners.chunks(LANES as usize));
    for (first, (times, owners)) in (0..).step_by(LANES as usize).zip(chunks) {
        let pairs = || times.iter().zip(owners);
        let is_mispredicted = |(time, owner): (&i32, &u16)| {
            time.cast_unsigned() % (1 << INDEX_BITS) != u32::from(*owner)
        };
        if pairs().fold(false, |any, pair| any | is_mispredicted(pair)) {
            let misses = (first..).zip(pairs()).filter(|(_, pair)| is_mispredicted(*pair));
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
    u32::try_from(u64::from(a) * u64::from(b) % u64::from(SIZE)).unwrap_or_default()
}

/// The inverse modulo the Maglev table's size: by Fermat's little theorem, `x` to the power of 2^16 - 1.
fn inverse_mod(x: u32) -> u32 {
    (1..16).fold(x, |power, _| mul_mod(mul_mod(power, power), x))
}

/// The binary logarithm in 16.16 fixed point, with an error of about 10 units: linear between powers of two, with a polynomial correction.
#[inline(always)]
fn log2(x: u32) -> u64 {
    const ONE: u64 = 1 << 16;
    let exponent = x.max(1).ilog2();
    let fraction = ((u64::from(x) * ONE) >> exponent) % ONE;
    let factor = 28_710 - fraction * (15_512 - fraction * 5_263 / ONE) / ONE;
    u64::from(exponent) * ONE + fraction + fraction * (ONE - fraction) / ONE * factor / ONE
}
