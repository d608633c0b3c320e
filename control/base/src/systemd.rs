//! Readiness, reload and watchdog notifications to systemd.

use std::cell::Cell;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

/// Sends `states` to systemd, if it started this process. A failure is only logged.
pub fn tell_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}

/// Tells systemd that the control thread is not stuck, at most every two seconds.
pub fn feed_watchdog() {
    thread_local!(static LAST_FED: Cell<Option<Instant>> = const { Cell::new(None) });
    if LAST_FED.get().is_none_or(|time| time.elapsed() >= Duration::from_secs(2)) {
        LAST_FED.set(Some(Instant::now()));
        tell_systemd(&[NotifyState::Watchdog]);
    }
}
