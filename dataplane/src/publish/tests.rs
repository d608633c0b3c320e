//! Sequential tests of publication and grace periods.

use super::*;

/// A snapshot that reports which thread dropped it.
struct Snapshot(&'static str, std::sync::mpsc::Sender<(&'static str, std::thread::ThreadId)>);

impl Drop for Snapshot {
    fn drop(&mut self) {
        // Ignore send errors: the receiver is already dropped at the end of a test.
        let _ = self.1.send((self.0, std::thread::current().id()));
    }
}

#[test]
fn refresh_adopts_a_new_snapshot_once() {
    let publication = Publication::new(Arc::new(1), 1);
    let mut worker = publication.subscribe(WorkerId(0)).unwrap();
    assert!(!worker.refresh());
    let generation = publication.publish(Arc::new(2));
    assert!(worker.is_stale() && **worker.current() == 1);
    assert!(worker.refresh() && **worker.current() == 2);
    assert!(!worker.refresh());
    assert_eq!(worker.generation(), generation);
}

#[test]
fn grace_period_ends_when_the_last_worker_refreshes() {
    let publication = Publication::new(Arc::new(()), 67);
    let mut workers: Vec<_> =
        (0..67).map(|n| publication.subscribe(WorkerId(n)).unwrap()).collect();
    let generation = publication.advance();
    for worker in &mut workers {
        assert!(!publication.quiesced(generation));
        assert!(worker.refresh());
    }
    assert!(publication.quiesced(generation));
}

#[test]
fn grace_period_skips_offline_and_dropped_workers() {
    let publication = Publication::new(Arc::new(1), 2);
    let mut offline_worker = publication.subscribe(WorkerId(0)).unwrap();
    let dropped_worker = publication.subscribe(WorkerId(1)).unwrap();
    let generation = publication.publish(Arc::new(2));
    assert!(!publication.quiesced(generation));
    drop(dropped_worker);
    offline_worker.offline(|| assert!(publication.quiesced(generation)));
    assert_eq!(**offline_worker.current(), 2, "back online, it is up to date");
    assert!(!publication.quiesced(publication.advance()));
}

#[test]
fn control_thread_frees_retired_snapshots() {
    let (drops, dropped) = std::sync::mpsc::channel();
    let publication = Publication::new(Arc::new(Snapshot("old", drops.clone())), 1);
    let mut worker = publication.subscribe(WorkerId(0)).unwrap();
    publication.publish(Arc::new(Snapshot("new", drops)));
    assert_eq!(publication.collect(), 1, "the worker still uses it");
    std::thread::scope(|scope| scope.spawn(|| worker.refresh()).join().unwrap());
    assert!(dropped.try_recv().is_err(), "the worker freed it");
    assert_eq!(publication.collect(), 0);
    assert_eq!(dropped.try_recv(), Ok(("old", std::thread::current().id())));
}

#[test]
fn duplicate_and_unknown_subscribers_are_rejected() {
    let publication = Publication::new(Arc::new(()), 1);
    let worker = publication.subscribe(WorkerId(0)).unwrap();
    let error_of = |id| publication.subscribe(WorkerId(id)).err();
    assert_eq!(error_of(0), Some(SubscribeError::Taken(WorkerId(0))));
    let unknown_error = SubscribeError::Unknown { worker: WorkerId(1), workers: 1 };
    assert_eq!(error_of(1), Some(unknown_error));
    drop(worker);
    assert_eq!(error_of(0), None);
}
