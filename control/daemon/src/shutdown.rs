//! Shutdown requests: any part of the daemon can request one, and the main loop waits for it.

use std::cell::Cell;

use tokio::sync::Notify;

/// A shutdown request that the main loop can wait for.
#[derive(Debug, Default)]
pub struct ShutdownSignal {
    wish: Cell<Option<ShutdownMode>>,
    wished: Notify,
}

/// Why the daemon exits, which decides what it leaves in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// Containers keep their devices, for a successor.
    Leave,
    /// Nothing of heddle stays.
    Detach,
    /// The data plane failed, and a successor is to take over.
    Failed,
    /// A successor has taken over.
    Succeeded,
}

impl ShutdownSignal {
    /// Wishes for the end. The first wish counts.
    pub fn wish(&self, end: ShutdownMode) {
        if self.wish.get().is_none() {
            self.wish.set(Some(end));
        }
        self.wished.notify_one();
    }

    /// Waits for the wish. One waits at a time.
    pub async fn wished(&self) -> ShutdownMode {
        loop {
            if let Some(end) = self.wish.get() {
                return end;
            }
            self.wished.notified().await;
        }
    }
}
