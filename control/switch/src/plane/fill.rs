//! The AF_XDP fill ring budget: all queues together may hold three quarters of the workers' small
//! frames.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// Most frames for one queue: 4 MiB.
const MAX_FILL_DEPTH: usize = 1024;
/// Fewest frames for one queue.
const MIN_FILL_DEPTH: usize = 8;

/// What there is to be shared out.
#[derive(Debug)]
pub(super) struct Budget {
    frames: usize,
    workers: usize,
    given: Arc<Granted>,
}

/// Totals of frames and queues that have been granted. Only the control thread changes them.
#[derive(Debug, Default)]
struct Granted {
    frames: AtomicUsize,
    queues: AtomicUsize,
}

/// The frames of one device's queues. Dropping it gives them back.
#[derive(Debug)]
pub struct Grant {
    depth: u32,
    queues: usize,
    given: Arc<Granted>,
}

impl Budget {
    /// All of `frames` for the queues of so many workers.
    pub(super) fn new(frames: usize, workers: usize) -> Self {
        Self { frames, workers: workers.max(1), given: Arc::default() }
    }

    /// Frames for so many queues of one more device, the same for each; nothing if too few are
    /// left.
    ///
    /// A quarter of all is kept for those that get the least. Of the rest of its worker's share the
    /// first queue gets a third, and one after n others a part in 2n + 3 of what is left of that;
    /// each of k queues that a worker has of one device gets a part in 2n + k + 2.
    /// So few queues take a burst of some super-packets' segments each, also where memory is
    /// small, and hundreds still find something.
    pub(super) fn grant(&self, queues: NonZeroU32) -> Option<Grant> {
        let count = queues.get() as usize;
        let left = self.frames.saturating_sub(self.given.frames.load(Relaxed));
        let others = self.given.queues.load(Relaxed).div_ceil(self.workers);
        let free = left.saturating_sub(self.frames / 4);
        let depth = (free / self.workers / (2 * others + count.div_ceil(self.workers) + 2))
            .clamp(MIN_FILL_DEPTH, MAX_FILL_DEPTH);
        (depth * count <= left).then_some(())?;
        Some(self.note(queues.get(), u32::try_from(depth).ok()?))
    }

    /// Notes what so many queues have already.
    pub(super) fn note(&self, queues: u32, depth: u32) -> Grant {
        let queues = queues as usize;
        self.given.frames.fetch_add(queues * depth as usize, Relaxed);
        self.given.queues.fetch_add(queues, Relaxed);
        Grant { depth, queues, given: Arc::clone(&self.given) }
    }
}

impl Grant {
    /// Frames for each queue.
    pub(super) fn depth(&self) -> u32 {
        self.depth
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.given.frames.fetch_sub(self.queues * self.depth as usize, Relaxed);
        self.given.queues.fetch_sub(self.queues, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn grant(budget: &Budget, queues: u32) -> Option<Grant> {
        budget.grant(NonZeroU32::new(queues).unwrap())
    }

    #[test]
    fn few_queues_get_much_and_hundreds_get_something() {
        // A part of the small frames of two workers, at 512 MiB.
        let budget = Budget::new(40_000, 2);
        let devices: Vec<_> = std::iter::from_fn(|| grant(&budget, 2)).collect();
        let depths: Vec<_> = devices.iter().map(Grant::depth).collect();
        assert_eq!(depths[0], 1024);
        assert!(depths[9] > 256 && depths[66] > 16, "{depths:?}");
        assert!(depths.is_sorted_by(|one, next| one >= next));
        assert!(depths.len() > 512, "{}", depths.len());
        assert_eq!(depths.last(), Some(&8));
    }

    #[test]
    fn a_card_with_many_more_queues_than_workers_leaves_room() {
        let budget = Budget::new(28_000, 8);
        let card = grant(&budget, 64).unwrap();
        assert!(card.depth() >= 256, "{}", card.depth());
        assert!(grant(&budget, 64).is_some());
    }

    #[test]
    fn what_is_given_back_is_given_again() {
        let budget = Budget::new(4 * 67, 1);
        let all: Vec<_> = std::iter::from_fn(|| grant(&budget, 1)).collect();
        assert!(grant(&budget, 1).is_none());
        drop(all);
        assert_eq!((budget.given.frames.load(Relaxed), budget.given.queues.load(Relaxed)), (0, 0));
        assert_eq!(grant(&budget, 1).map(|grant| grant.depth()), Some(67));
    }

    proptest! {
        /// Whatever comes and goes, no more is out than there is, and what is out is known.
        #[test]
        fn no_more_is_given_than_there_is(
            frames in 0usize..50_000,
            workers in 0usize..9,
            steps in prop::collection::vec((any::<bool>(), 1u32..67), 1..257),
        ) {
            let budget = Budget::new(frames, workers);
            let mut out: Vec<Grant> = Vec::new();
            for (give_back, number) in steps {
                if give_back && !out.is_empty() {
                    let index = usize::try_from(number).unwrap() % out.len();
                    out.swap_remove(index);
                } else {
                    out.extend(grant(&budget, number));
                }
                let sum: usize = out.iter().map(|grant| grant.queues * grant.depth as usize).sum();
                prop_assert_eq!(sum, budget.given.frames.load(Relaxed));
                prop_assert!(sum <= frames);
                prop_assert!(out.iter().all(|grant| (8..=1024).contains(&grant.depth())));
            }
        }
    }
}
