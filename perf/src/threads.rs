//! Helpers for scoped threads that propagate a thread's panic to the caller.

use std::thread::{self, ScopedJoinHandle};

/// Waits for a thread and returns its result. If the thread panicked, resumes the panic on the
/// calling thread.
pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Runs `work` on one thread per item, and returns the results in the items' order.
pub(crate) fn parallel_map<T: Send, R: Send, E: Send>(
    items: impl IntoIterator<Item = T>,
    work: impl Fn(T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(join).collect()
    })
}
