//! Readiness and reload notifications to systemd.

use sd_notify::NotifyState;

/// Sends `states` to systemd, if it started this process. A failure is only logged.
pub fn tell_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify systemd");
    }
}
