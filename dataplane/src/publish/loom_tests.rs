//! Loom tests: every interleaving of the publisher and one worker.

use loom::{cell::UnsafeCell, thread};

use super::*;

/// Models a worker that calls `quiesce` between two uses of its snapshot. It reads some state only
/// under the old snapshot, and the control thread overwrites that state after the grace period.
/// loom reports any read that races with the write.
fn check_grace_period(quiesce: fn(&mut Subscriber<bool>)) {
    loom::model(move || {
        let publication = Publication::new(Arc::new(true), 1);
        let retired_state = Arc::new(RetiredState(UnsafeCell::new(())));
        let mut worker = publication.subscribe(WorkerId(0)).unwrap();
        let worker_state = retired_state.clone();
        let thread = thread::spawn(move || {
            use_by_snapshot(&worker, &worker_state);
            quiesce(&mut worker);
            use_by_snapshot(&worker, &worker_state);
        });
        let generation = publication.publish(Arc::new(false));
        if publication.quiesced(generation) {
            retired_state.0.with_mut(|_| ());
        }
        thread.join().unwrap();
    });
}

struct RetiredState(UnsafeCell<()>);

fn use_by_snapshot(worker: &Subscriber<bool>, retired_state: &RetiredState) {
    if **worker.current() {
        retired_state.0.with(|_| ());
    }
}

#[test]
fn loom_retired_state_is_not_read_after_the_grace_period() {
    check_grace_period(|worker| {
        worker.refresh();
    });
}

#[test]
fn loom_worker_sees_the_new_snapshot_after_being_offline() {
    check_grace_period(|worker| worker.offline(thread::yield_now));
}

/// Panics if it is dropped on another thread than the control thread.
struct ThreadBoundSnapshot(thread::ThreadId);

impl Drop for ThreadBoundSnapshot {
    fn drop(&mut self) {
        assert_eq!(thread::current().id(), self.0, "a worker freed a snapshot");
    }
}

#[test]
fn loom_snapshots_are_never_freed_on_a_worker_thread() {
    loom::model(|| {
        let control_thread = thread::current().id();
        let publication = Publication::new(Arc::new(ThreadBoundSnapshot(control_thread)), 1);
        let mut worker = publication.subscribe(WorkerId(0)).unwrap();
        let thread = thread::spawn(move || {
            worker.refresh();
        });
        publication.publish(Arc::new(ThreadBoundSnapshot(control_thread)));
        publication.collect();
        thread.join().unwrap();
        assert_eq!(publication.collect(), 0);
    });
}

#[test]
fn loom_reported_generation_matches_the_snapshot() {
    loom::model(|| {
        let publication = Publication::new(Arc::new(1), 1);
        let mut worker = publication.subscribe(WorkerId(0)).unwrap();
        let control_thread = thread::spawn(move || {
            publication.publish(Arc::new(2));
            publication.publish(Arc::new(3));
        });
        worker.refresh();
        assert_eq!(**worker.current(), worker.generation().number());
        control_thread.join().unwrap();
    });
}
