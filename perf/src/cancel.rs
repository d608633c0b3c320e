//! The cancellation flag with which Ctrl-C stops a lab or a benchmark, so that it cleans up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The longest time that any wait in the lab goes without checking the flag.
pub const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A flag shared between a signal handler and everything that waits. It is never cleared.
#[derive(Clone, Default, Debug)]
pub struct Cancel(Arc<AtomicBool>);

impl Cancel {
    /// Creates a flag that is not set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the flag. Every wait ends within [`CANCEL_POLL_INTERVAL`].
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the flag is set.
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
