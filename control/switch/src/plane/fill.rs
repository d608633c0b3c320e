//! The AF_XDP fill ring budget: all queues together may hold three quarters of the workers' small
//! frames.

use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Beyond this many frames, a queue of heddle's own veths takes only half of its share, since
/// hundreds of them may follow.
const AMPLE_FILL_DEPTH: usize = 1024;
const MIN_FILL_DEPTH: usize = 8;
/// The frames for a queue of one of the host's devices. mlx5 posts buffers in groups of 64 or not at
/// all, and needs a second group to receive while the first is replaced.
const DEVICE_FILL_DEPTHS: RangeInclusive<usize> = 128..=4096;

/// The kind of device that gets frames.
#[derive(Debug, Clone, Copy)]
pub(super) enum Consumer {
    OwnVeth,
    /// A virtual device of the host.
    Virtual,
    /// A card, with the descriptors of each receive ring.
    Card(usize),
}

/// The budget has too few frames for a device.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "too little packet memory is left to give {queues} AF_XDP queues {depth} buffers each: raise \
     `host.memory` by {percent} %, or use fewer queues"
)]
pub struct Exhausted {
    queues: usize,
    depth: usize,
    percent: usize,
}

#[derive(Debug)]
pub(super) struct Budget {
    frames: usize,
    worker_count: usize,
    reserved: Arc<GrantTotals>,
}

/// Totals of frames and queues that have been granted. Only the control thread changes them.
#[derive(Debug, Default)]
struct GrantTotals {
    frames: AtomicUsize,
    queues: AtomicUsize,
}

/// The frames reserved for one device's queues. Dropping it returns them to the budget.
#[derive(Debug)]
pub struct Grant {
    fill_depth: u32,
    queues: usize,
    totals: Arc<GrantTotals>,
}

impl Budget {
    pub(super) fn new(frames: usize, workers: usize) -> Self {
        let worker_count = workers.max(1);
        Self { frames, worker_count, reserved: Arc::default() }
    }

    /// Reserves the same number of frames for each queue of a new device.
    ///
    /// A quarter of the budget is kept for queues of minimum depth. From a worker's share of the
    /// remainder, each of its k new queues gets 1/(2n + k + 2), where n is the number of queues
    /// that it already has. So the first few queues can absorb the segments of several GSO packets
    /// even with little memory, and hundreds of queues still fit. A card's whole rings are filled
    /// if the remainder suffices.
    pub(super) fn reserve(&self, queues: NonZeroU32, by: Consumer) -> Result<Grant, Exhausted> {
        let count = queues.get() as usize;
        let (per_worker, kept) = (count.div_ceil(self.worker_count), self.frames / 4);
        let remaining = self.frames.saturating_sub(self.reserved.frames.load(Relaxed));
        let existing_queues = self.reserved.queues.load(Relaxed).div_ceil(self.worker_count);
        let free = remaining.saturating_sub(kept) / self.worker_count;
        let share = free / (2 * existing_queues + per_worker + 2);
        let (least, most) = DEVICE_FILL_DEPTHS.into_inner();
        let (wanted, required) = match by {
            Consumer::OwnVeth => {
                (share.min((share / 2).clamp(AMPLE_FILL_DEPTH, most)), MIN_FILL_DEPTH)
            }
            // Many virtual devices must not use up what is kept.
            Consumer::Virtual => {
                (share.min(most).max(least.min(free / per_worker)), MIN_FILL_DEPTH)
            }
            Consumer::Card(ring) => (share.min(most).max(ring.min(free / per_worker)), least),
        };
        let depth = wanted.max(required);
        let needed = depth * count;
        if needed > remaining {
            // More memory raises both the remainder and what is kept, at least in proportion.
            let percent_of = |wanted: usize, now: usize| (100 * wanted).div_ceil(now.max(1));
            let overdrawn = kept.saturating_sub(remaining);
            let percent = percent_of(needed, remaining).min(percent_of(needed + overdrawn, kept));
            return Err(Exhausted { queues: count, depth, percent: percent - 100 });
        }
        Ok(self.charge(queues.get(), u32::try_from(depth).unwrap_or(u32::MAX)))
    }

    /// Charges the budget for queues that already exist and hold `fill_depth` frames each, as after
    /// a hot restart.
    pub(super) fn charge(&self, queues: u32, fill_depth: u32) -> Grant {
        let queues = queues as usize;
        self.reserved.frames.fetch_add(queues * fill_depth as usize, Relaxed);
        self.reserved.queues.fetch_add(queues, Relaxed);
        Grant { fill_depth, queues, totals: Arc::clone(&self.reserved) }
    }
}

impl Grant {
    pub(super) fn depth(&self) -> u32 {
        self.fill_depth
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.totals.frames.fetch_sub(self.queues * self.fill_depth as usize, Relaxed);
        self.totals.queues.fetch_sub(self.queues, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn reserve(budget: &Budget, queues: u32) -> Option<Grant> {
        reserve_for(budget, queues, Consumer::OwnVeth).ok()
    }

    fn reserve_for(budget: &Budget, queues: u32, by: Consumer) -> Result<Grant, Exhausted> {
        budget.reserve(NonZeroU32::new(queues).unwrap(), by)
    }

    #[test]
    fn fill_depth_shrinks_as_queues_are_added() {
        // A typical budget for two workers with 512 MiB.
        let budget = Budget::new(40_000, 2);
        let reservations: Vec<_> = std::iter::from_fn(|| reserve(&budget, 2)).collect();
        let depths: Vec<_> = reservations.iter().map(Grant::depth).collect();
        assert_eq!(depths[..3], [2500, 1250, 1024]);
        assert!(depths[9] > 256 && depths[66] > 16, "{depths:?}");
        assert!(depths.is_sorted_by(|depth, next| depth >= next));
        assert!(depths.len() > 512, "{}", depths.len());
        assert_eq!(depths.last(), Some(&8));
    }

    #[test]
    fn both_cards_of_a_large_server_get_two_groups_of_buffers_for_each_queue() {
        let budget = Budget::new(28_000, 8);
        let cards = [(); 2].map(|()| reserve_for(&budget, 48, Consumer::Card(1024)).unwrap());
        assert_eq!(cards.each_ref().map(Grant::depth), [437, 128]);
    }

    #[test]
    fn a_cards_whole_rings_are_filled_if_the_memory_suffices() {
        let depth =
            |frames| reserve_for(&Budget::new(frames, 4), 4, Consumer::Card(2048)).unwrap().depth();
        assert_eq!([8000, 12_000, 100_000].map(depth), [1500, 2048, 4096]);
    }

    #[test]
    fn a_refusal_names_enough_memory() {
        for (frames, cards, queues) in [(28_000, 2, 64), (28_000, 4, 48), (5000, 1, 64)] {
            let open_all = |frames| {
                let budget = Budget::new(frames, 8);
                let open = |_| reserve_for(&budget, queues, Consumer::Card(1024));
                (0..cards).map(open).collect::<Result<Vec<_>, _>>().map(drop)
            };
            // Each card that is refused asks for its own memory.
            let raise = |frames: usize| match open_all(frames) {
                Ok(()) => frames,
                Err(Exhausted { percent, .. }) => frames * (101 + percent) / 100,
            };
            assert!(open_all(frames).is_err());
            assert_eq!(open_all((1..cards.max(2)).fold(frames, |frames, _| raise(frames))), Ok(()));
        }
    }

    #[test]
    fn dropping_a_fill_ring_reservation_returns_its_frames_to_the_budget() {
        let budget = Budget::new(4 * 67, 1);
        let reservations: Vec<_> = std::iter::from_fn(|| reserve(&budget, 1)).collect();
        assert!(reserve(&budget, 1).is_none());
        drop(reservations);
        let GrantTotals { frames, queues } = &*budget.reserved;
        assert_eq!((frames.load(Relaxed), queues.load(Relaxed)), (0, 0));
        assert_eq!(reserve(&budget, 1).map(|grant| grant.depth()), Some(67));
    }

    proptest! {
        #[test]
        fn granted_frames_never_exceed_the_budget(
            frames in 0usize..50_000,
            workers in 0usize..9,
            steps in prop::collection::vec((any::<bool>(), 1u32..67), 1..257),
        ) {
            let budget = Budget::new(frames, workers);
            let mut reserved: Vec<Grant> = Vec::new();
            for (release, number) in steps {
                if release && !reserved.is_empty() {
                    let index = usize::try_from(number).unwrap() % reserved.len();
                    reserved.swap_remove(index);
                } else {
                    reserved.extend(reserve(&budget, number));
                }
                let total: usize = reserved.iter().map(|grant| grant.queues * grant.fill_depth as usize).sum();
                prop_assert_eq!(total, budget.reserved.frames.load(Relaxed));
                prop_assert!(total <= frames);
                prop_assert!(reserved.iter().all(|grant| (8..=4096).contains(&grant.depth())));
            }
        }
    }
}
