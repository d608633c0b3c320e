//! RCU-style publication of immutable snapshots to workers, with grace periods.
//!
//! The control thread publishes each snapshot under a new [`Generation`]. Workers compare that
//! number once per batch, and take the snapshot when it has changed. A worker that reports
//! generation `g` no longer uses anything older. So anything unreachable from `g` may be reused
//! once every worker has reported at least `g` or is offline: that is the grace period.
//!
//! | state | writer | reader | freed |
//! |---|---|---|---|
//! | `generation` | control, inside the mutex | workers, once per batch | never |
//! | `current`, `retired` | control, in the mutex | workers, in the mutex, on change only | by control, as the last to refer to it |
//! | a worker's report | that worker | control | never |
//!
//! Required orderings:
//!
//! - In `Subscriber::adopt_latest`, the report comes after the last use of the old snapshot, and it
//!   is the number that was kept beside the snapshot taken. Were it the newest generation, control
//!   could hand out a port number again by which the worker still forwards.
//! - In `Subscriber::go_online`, the worker reports that it is online before the generation is
//!   read, with a fence between; in [`Publication::quiesced`], the generation was published before
//!   the reports are read, with a fence between. Swapped on either side, a worker may come back
//!   with an old generation at the moment in which control finds it offline.
//!
//! Workers hold an `Arc` each, but the control thread always has the last reference: it keeps a
//! snapshot in `retired` until the count is one, so a worker never frees a large table.

use std::sync::PoisonError;

use crossbeam_utils::CachePadded;
use derive_more::Display;
use thiserror::Error;

use crate::ids::WorkerId;
use crate::sync::{Arc, AtomicU64, Mutex, MutexGuard, Ordering, fence};

#[cfg(all(test, loom))]
mod loom_tests;
#[cfg(all(test, not(loom)))]
mod tests;

/// The version number of a published snapshot. It counts from one, and is never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Display)]
#[repr(transparent)]
pub struct Generation(u64);

impl Generation {
    const FIRST: Self = Self(1);

    /// The number, for display.
    pub const fn number(self) -> u64 {
        self.0
    }
}

/// The generation that a worker announces while it uses no snapshot. It exceeds all real
/// generations, so no grace period waits for it.
const OFFLINE: u64 = u64::MAX;

/// Why a worker could not subscribe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum SubscribeError {
    /// The publication was made for fewer workers.
    #[error("worker {worker} subscribes to a publication made for {workers} workers")]
    Unknown {
        /// The worker.
        worker: WorkerId,
        /// The number of workers of the publication.
        workers: usize,
    },
    /// The worker has already subscribed; each worker can have only one subscriber.
    #[error("worker {0} has subscribed already")]
    Taken(WorkerId),
}

/// The publisher's handle: the current snapshot, and the generation that each worker uses.
pub struct Publication<T> {
    shared: Arc<Shared<T>>,
}

struct Shared<T> {
    generation: CachePadded<AtomicU64>,
    /// The generation that each worker currently uses, or [`OFFLINE`].
    generations: Box<[CachePadded<AtomicU64>]>,
    snapshots: Mutex<Snapshots<T>>,
}

struct Snapshots<T> {
    generation: u64,
    current: Arc<T>,
    retired: Vec<Arc<T>>,
    is_subscribed: Box<[bool]>,
}

impl<T> Publication<T> {
    /// Publishes a first snapshot to `workers` workers, none of which has subscribed yet.
    pub fn new(first: Arc<T>, workers: usize) -> Self {
        let snapshots = Snapshots {
            generation: Generation::FIRST.0,
            current: first,
            retired: Vec::new(),
            is_subscribed: vec![false; workers].into(),
        };
        let generation = CachePadded::new(AtomicU64::new(Generation::FIRST.0));
        let generations = (0..workers).map(|_| CachePadded::new(AtomicU64::new(OFFLINE))).collect();
        let shared = Shared { generation, generations, snapshots: Mutex::new(snapshots) };
        Self { shared: Arc::new(shared) }
    }

    /// Makes `snapshot` the current one, frees retired ones that no worker uses any more, and
    /// returns the new generation. Sleeping workers are not woken: call
    /// [`Doorbell::ring`](crate::sleep::Doorbell::ring) for each afterwards.
    pub fn publish(&self, snapshot: Arc<T>) -> Generation {
        let mut snapshots = self.shared.lock();
        let previous = std::mem::replace(&mut snapshots.current, snapshot);
        snapshots.retired.push(previous);
        let generation = self.shared.next_generation(&mut snapshots);
        drop(snapshots);
        self.collect();
        generation
    }

    /// Starts a new generation with the same snapshot. This begins a grace period for state outside
    /// the snapshot, such as slots of a shared table.
    pub fn advance(&self) -> Generation {
        self.shared.next_generation(&mut self.shared.lock())
    }

    /// The newest generation.
    pub fn generation(&self) -> Generation {
        Generation(self.shared.generation.load(Ordering::Acquire))
    }

    /// The newest snapshot.
    pub fn current(&self) -> Arc<T> {
        self.shared.lock().current.clone()
    }

    /// Whether the grace period of `generation` has ended: every worker has reported that
    /// generation or a newer one, or is offline. No worker then uses anything that `generation`
    /// made unreachable.
    pub fn quiesced(&self, generation: Generation) -> bool {
        // The fence orders the store of the new generation before the loads of the workers'
        // generations: see the module documentation.
        fence(Ordering::SeqCst);
        self.shared.generations.iter().all(|report| report.load(Ordering::Acquire) >= generation.0)
    }

    /// Frees the retired snapshots that no worker refers to, and returns how many remain. Each
    /// worker holds at most one, until it finishes its batch or wakes up.
    pub fn collect(&self) -> usize {
        let mut snapshots = self.shared.lock();
        // Workers clone only the current snapshot, so a retired snapshot's reference count cannot
        // rise again from one.
        let unused_snapshots: Vec<_> =
            snapshots.retired.extract_if(.., |old| Arc::strong_count(old) == 1).collect();
        let still_in_use = snapshots.retired.len();
        drop(snapshots);
        // Free the snapshots after unlocking the mutex, so that a worker that needs the mutex does
        // not wait for that.
        drop(unused_snapshots);
        still_in_use
    }

    /// Subscribes `worker`, online and with the current snapshot.
    ///
    /// # Errors
    /// [`SubscribeError::Unknown`] beyond the number of workers, [`SubscribeError::Taken`] while
    /// an earlier subscriber of the same worker lives.
    pub fn subscribe(&self, worker: WorkerId) -> Result<Subscriber<T>, SubscribeError> {
        let mut snapshots = self.shared.lock();
        let worker_count = snapshots.is_subscribed.len();
        let error = SubscribeError::Unknown { worker, workers: worker_count };
        let is_subscribed = snapshots.is_subscribed.get_mut(worker.index()).ok_or(error)?;
        if std::mem::replace(is_subscribed, true) {
            return Err(SubscribeError::Taken(worker));
        }
        let current = snapshots.current.clone();
        let generation = snapshots.generation;
        drop(snapshots);
        let mut subscriber =
            Subscriber { shared: self.shared.clone(), worker, generation, current };
        subscriber.go_online();
        Ok(subscriber)
    }
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Snapshots<T>> {
        // Ignoring lock poisoning is safe: no critical section can leave a partial change behind.
        self.snapshots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn next_generation(&self, snapshots: &mut Snapshots<T>) -> Generation {
        snapshots.generation += 1;
        self.generation.store(snapshots.generation, Ordering::Release);
        Generation(snapshots.generation)
    }
}

/// A worker's handle: holds its current snapshot, and reports which generation it uses.
pub struct Subscriber<T> {
    shared: Arc<Shared<T>>,
    worker: WorkerId,
    generation: u64,
    current: Arc<T>,
}

impl<T> Subscriber<T> {
    /// Adopts a newer snapshot, if there is one, reports its generation and returns true. Call it
    /// between batches, when nothing from the old snapshot or a shared table is in use. The common
    /// case is one load and one comparison.
    #[inline(always)]
    pub fn refresh(&mut self) -> bool {
        let is_stale = self.is_stale();
        if is_stale {
            self.adopt_latest();
        }
        is_stale
    }

    /// The subscribed worker. It has no other subscriber while this one lives.
    pub fn worker(&self) -> WorkerId {
        self.worker
    }

    /// The snapshot, as of the last refresh.
    #[inline(always)]
    pub fn current(&self) -> &Arc<T> {
        &self.current
    }

    /// The generation, as of the last refresh.
    pub fn generation(&self) -> Generation {
        Generation(self.generation)
    }

    /// Whether a newer snapshot generation is available. A worker must check this once more just
    /// before it sleeps.
    #[inline(always)]
    pub fn is_stale(&self) -> bool {
        self.shared.generation.load(Ordering::Acquire) != self.generation
    }

    /// Runs `sleep` in a quiescent state, so that no grace period waits for this worker, and then
    /// adopts the newest snapshot. The mutable borrow keeps `sleep` from using the snapshot. Like
    /// [`Subscriber::refresh`], call it only between batches.
    pub fn offline<R>(&mut self, sleep: impl FnOnce() -> R) -> R {
        // This release store orders the worker's reads of shared tables before the control thread
        // can see the worker as offline.
        self.report_generation(OFFLINE);
        let result = sleep();
        self.go_online();
        result
    }

    #[cold]
    fn adopt_latest(&mut self) {
        let snapshots = self.shared.lock();
        self.current = snapshots.current.clone();
        self.generation = snapshots.generation;
        drop(snapshots);
        self.report_generation(self.generation);
    }

    /// Leaves the RCU quiescent state. The worker first reports the generation that it last used.
    /// Then either the control thread sees that report and waits for the worker, or the worker's
    /// next refresh sees the new snapshot.
    fn go_online(&mut self) {
        self.report_generation(self.generation);
        fence(Ordering::SeqCst);
        self.refresh();
    }

    fn report_generation(&self, generation: u64) {
        if let Some(report) = self.shared.generations.get(self.worker.index()) {
            report.store(generation, Ordering::Release);
        }
    }
}

impl<T> Drop for Subscriber<T> {
    fn drop(&mut self) {
        self.report_generation(OFFLINE);
        if let Some(is_subscribed) = self.shared.lock().is_subscribed.get_mut(self.worker.index()) {
            *is_subscribed = false;
        }
    }
}
