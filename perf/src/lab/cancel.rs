//! The cancellation flag of a lab, which lets Ctrl-C stop it and clean up.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::Error;
#[doc(hidden)]
pub use crate::released::lab::cancel::*;

/// The longest time that any wait in the lab goes without checking the flag.
pub const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A wish to end, shared between a signal handler and everything that waits. It is never
/// taken back.
#[derive(Clone, Default, Debug)]
pub struct Cancel(Arc<AtomicBool>);

impl Cancel {
    /// A flag that nobody has set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Wishes for an early end. Everything that waits gives up within [`CANCEL_POLL_INTERVAL`].
    pub fn cancel(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Whether the end was wished for.
    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Ends a sequence of steps early.
    ///
    /// # Errors
    /// [`Error::Cancelled`] once the flag is set.
    pub fn check(&self) -> Result<(), Error> {
        if self.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
    }
}
