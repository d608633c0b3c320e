//! Shutdown requests: any part of the daemon can request one, and the main loop waits for it.

use std::cell::Cell;

use tokio::sync::Notify;

/// A shutdown request that the main loop can wait for.
#[derive(Debug, Default)]
pub struct ShutdownSignal {
    mode: Cell<Option<ShutdownMode>>,
    request_signal: Notify,
}

/// Why the daemon exits. This determines whether its devices are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownMode {
    /// Containers keep their devices for the next start.
    Leave,
    /// All devices that heddle created are removed.
    Detach,
    /// The data plane failed; devices stay for the next start.
    Failed,
    /// A new process has taken over in a hot restart.
    Succeeded,
}

impl ShutdownSignal {
    /// Requests a shutdown. The mode of the first request applies.
    pub fn request(&self, mode: ShutdownMode) {
        self.mode.set(self.mode.get().or(Some(mode)));
        self.request_signal.notify_one();
    }

    /// Waits for a shutdown request. Only one task may wait at a time.
    pub async fn requested(&self) -> ShutdownMode {
        loop {
            if let Some(mode) = self.mode.get() {
                return mode;
            }
            self.request_signal.notified().await;
        }
    }
}
