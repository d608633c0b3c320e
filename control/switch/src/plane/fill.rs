//! The AF_XDP fill ring budget: all queues together may hold three quarters of the workers' small
//! frames.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The maximum number of frames for one queue: 4 MiB.
const MAX_FILL_DEPTH: usize = 1024;
/// The same with `dedicated_cores`, for longer bursts. It leaves less for the queues of later ports.
const MAX_DEDICATED_FILL_DEPTH: usize = 2048;
const MIN_FILL_DEPTH: usize = 8;

#[derive(Debug)]
pub(super) struct Budget {
    frames: usize,
    worker_count: usize,
    max_depth: usize,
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
        Self { frames, worker_count, max_depth: MAX_FILL_DEPTH, reserved: Arc::default() }
    }

    /// Applies `dedicated_cores` to later reservations.
    pub(super) fn set_dedicated(&mut self, is_dedicated: bool) {
        self.max_depth = if is_dedicated { MAX_DEDICATED_FILL_DEPTH } else { MAX_FILL_DEPTH };
    }

    /// Reserves the same number of frames for each queue of a new device; `None` if too few remain.
    ///
    /// A quarter of the budget is kept for queues of minimum depth. From a worker's share of the
    /// remainder, each of its k new queues gets 1/(2n + k + 2), where n is the number of queues
    /// that it already has. So the first few queues can absorb the segments of several GSO packets
    /// even with little memory, and hundreds of queues still fit.
    pub(super) fn reserve(&self, queues: NonZeroU32) -> Option<Grant> {
        let queue_count = queues.get() as usize;
        let remaining_frames = self.frames.saturating_sub(self.reserved.frames.load(Relaxed));
        let existing_queues = self.reserved.queues.load(Relaxed).div_ceil(self.worker_count);
        let free_frames = remaining_frames.saturating_sub(self.frames / 4);
        let depth = (free_frames
            / self.worker_count
            / (2 * existing_queues + queue_count.div_ceil(self.worker_count) + 2))
            .clamp(MIN_FILL_DEPTH, self.max_depth);
        if depth * queue_count > remaining_frames {
            return None;
        }
        Some(self.charge(queues.get(), u32::try_from(depth).ok()?))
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
        budget.reserve(NonZeroU32::new(queues).unwrap())
    }

    #[test]
    fn fill_depth_shrinks_as_queues_are_added() {
        // A typical budget for two workers with 512 MiB.
        let budget = Budget::new(40_000, 2);
        let reservations: Vec<_> = std::iter::from_fn(|| reserve(&budget, 2)).collect();
        let depths: Vec<_> = reservations.iter().map(Grant::depth).collect();
        assert_eq!(depths[0], 1024);
        assert!(depths[9] > 256 && depths[66] > 16, "{depths:?}");
        assert!(depths.is_sorted_by(|depth, next| depth >= next));
        assert!(depths.len() > 512, "{}", depths.len());
        assert_eq!(depths.last(), Some(&8));
    }

    #[test]
    fn dedicated_cores_double_the_depth_of_the_first_queues() {
        let mut budget = Budget::new(40_000, 2);
        budget.set_dedicated(true);
        assert_eq!(reserve(&budget, 2).map(|grant| grant.depth()), Some(2048));
    }

    #[test]
    fn nic_with_many_queues_leaves_fill_ring_frames_for_a_second_nic() {
        let budget = Budget::new(28_000, 8);
        let nic = reserve(&budget, 64).unwrap();
        assert!(nic.depth() >= 256, "{}", nic.depth());
        assert!(reserve(&budget, 64).is_some());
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
                prop_assert!(reserved.iter().all(|grant| (8..=1024).contains(&grant.depth())));
            }
        }
    }
}
