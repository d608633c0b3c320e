//! Work that runs concurrently with a test.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

/// Maps each item on a thread of its own.
pub fn concurrently<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// A thread that calls a function in a loop and collects the results, until it is stopped or
/// dropped.
#[derive(Debug)]
pub struct Repeater<T> {
    is_stopping: Arc<AtomicBool>,
    results: Arc<Mutex<Vec<T>>>,
    thread: Option<JoinHandle<()>>,
}

impl<T: Send + 'static> Repeater<T> {
    /// Starts the thread.
    pub fn start(mut step: impl FnMut() -> T + Send + 'static) -> Self {
        let (is_stopping, results) = <(Arc<AtomicBool>, Arc<Mutex<Vec<T>>>)>::default();
        let (stop, shared_results) = (Arc::clone(&is_stopping), Arc::clone(&results));
        let thread = thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                let result = step();
                shared_results.lock().unwrap().push(result);
            }
        });
        Self { is_stopping, results, thread: Some(thread) }
    }

    /// The number of results so far that match.
    pub fn count(&self, matches: impl Fn(&T) -> bool) -> usize {
        self.results.lock().unwrap().iter().filter(|result| matches(result)).count()
    }

    /// Waits for the current call, and returns all results. Panics if a call has panicked.
    pub fn stop(mut self) -> Vec<T> {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        std::mem::take(&mut self.results.lock().unwrap())
    }
}

impl<T> Drop for Repeater<T> {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        _ = self.thread.take().map(JoinHandle::join);
    }
}
