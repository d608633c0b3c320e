//! Maglev consistent hashing (D. Eisenbud and others: Maglev, a fast and reliable software network
//! load balancer, 2016, 3.4): picks a backend as a pure function of the flow and the backends. All
//! hosts pick the same one, and adding or removing a backend moves few flows of the others.

use std::sync::Arc;

/// Slots of a ring: a prime, so that every step size visits all of them. With a hundred backends
/// each one's share is right within 1 %.
pub const RING_SIZE: usize = 65_537;

/// Places, each of which a backend has, by its number. Copies share them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ring(Arc<[u16]>);

/// What a ring is made for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Candidate {
    /// A hash of what makes it the same backend everywhere and always.
    pub identity: u64,
    /// Its share beside others'; zero for none.
    pub weight: u16,
}

/// A candidate's order of preference over the slots: its offset and its step.
struct Permutation {
    next: usize,
    step: usize,
    weight: u32,
    credit: u32,
}

impl Ring {
    /// Gives out the places: in turn, each candidate takes the first free one on its way. `None` if nobody
    /// has a share.
    pub fn new(candidates: &[Candidate]) -> Option<Self> {
        const NOBODY: u16 = u16::MAX;
        let heaviest = candidates.iter().map(|candidate| u32::from(candidate.weight)).max()?;
        if heaviest == 0 || candidates.len() >= usize::from(NOBODY) {
            return None;
        }
        // Turns go by identity, so that the order of the list does not matter.
        let mut walks: Vec<_> = (0..).zip(candidates.iter().map(Permutation::of)).collect();
        walks.sort_by_key(|(number, _): &(u16, _)| candidates[usize::from(*number)].identity);
        let mut places = vec![NOBODY; RING_SIZE];
        let mut free = RING_SIZE;
        loop {
            for (number, walk) in &mut walks {
                // Those of less weight miss turns.
                walk.credit += walk.weight;
                if walk.credit < heaviest {
                    continue;
                }
                walk.credit -= heaviest;
                while places[walk.next] != NOBODY {
                    walk.next = (walk.next + walk.step) % RING_SIZE;
                }
                places[walk.next] = *number;
                free -= 1;
                if free == 0 {
                    return Some(Self(places.into()));
                }
            }
        }
    }

    /// The number of the candidate that a flow goes to.
    #[inline(always)]
    pub fn pick(&self, flow: u64) -> usize {
        let place = ((flow >> 32) * RING_SIZE as u64) >> 32;
        usize::try_from(place).ok().and_then(|place| self.0.get(place)).map_or(0, |&n| n.into())
    }
}

impl Permutation {
    fn of(candidate: &Candidate) -> Self {
        let below = |hash: u64, limit: usize| {
            usize::try_from(((hash >> 32) * limit as u64) >> 32).unwrap_or_default()
        };
        Self {
            next: below(mix(candidate.identity), RING_SIZE),
            step: 1 + below(mix(candidate.identity ^ u64::MAX), RING_SIZE - 1),
            weight: candidate.weight.into(),
            credit: 0,
        }
    }
}

/// All bits depend on all (G. Steele and others: Fast splittable pseudorandom number generators,
/// 2014, with D. Stafford's constants).
pub const fn mix(word: u64) -> u64 {
    let word = (word ^ word >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ word >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ word >> 31
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn candidates(count: u64) -> Vec<Candidate> {
        (1..=count).map(|identity| Candidate { identity, weight: 1 }).collect()
    }

    fn shares(ring: &Ring, count: usize) -> Vec<usize> {
        let mut shares = vec![0; count];
        ring.0.iter().for_each(|&number| shares[usize::from(number)] += 1);
        shares
    }

    #[test]
    fn shares_are_equal_within_one_percent() {
        let shares = shares(&Ring::new(&candidates(100)).unwrap(), 100);
        assert!(shares.iter().all(|share| (649..=661).contains(share)), "{shares:?}");
    }

    #[test]
    fn shares_follow_weights() {
        let mut some = candidates(4);
        (some[0].weight, some[1].weight, some[2].weight) = (6, 3, 0);
        let shares = shares(&Ring::new(&some).unwrap(), 4);
        assert_eq!(shares[2], 0);
        for (share, expected) in shares.iter().zip([0.6, 0.3, 0.0, 0.1]) {
            assert!((*share as f64 / RING_SIZE as f64 - expected).abs() < 0.001, "{shares:?}");
        }
    }

    #[test]
    fn one_of_a_hundred_that_goes_moves_few_others() {
        let all = candidates(100);
        let (before, after) = (Ring::new(&all).unwrap(), Ring::new(&all[..99]).unwrap());
        let kept = |(before, after): &(&u16, &u16)| **before == 99 || before == after;
        let moved = RING_SIZE - before.0.iter().zip(&*after.0).filter(kept).count();
        assert!(moved * 50 < RING_SIZE, "{moved} places");
    }

    #[test]
    fn the_order_of_the_list_does_not_matter() {
        let identities = |all: Vec<Candidate>| -> Vec<u64> {
            Ring::new(&all).unwrap().0.iter().map(|&n| all[usize::from(n)].identity).collect()
        };
        let reversed = candidates(50).into_iter().rev().collect();
        assert!(identities(candidates(50)) == identities(reversed));
    }

    #[test]
    fn nobody_is_picked_of_none() {
        assert_eq!(Ring::new(&[]), None);
        assert_eq!(Ring::new(&[Candidate { identity: 1, weight: 0 }]), None);
        let ring = Ring::new(&candidates(3)).unwrap();
        let picked: Vec<_> = (0..3000).map(|flow| ring.pick(mix(flow))).collect();
        assert!((0..3).all(|n| picked.iter().filter(|picked| **picked == n).count() > 900));
    }
}
