//! Reloading the configuration file, with notifications to systemd.

use base::systemd::tell_systemd;
use sd_notify::NotifyState;

use crate::{Daemon, Reloaded};

/// Takes up the changed configuration file, and tells systemd meanwhile.
///
/// # Errors
///
/// [`enum@daemon::Error`]; a file that is wrong changes nothing.
pub fn reload(daemon: &mut Daemon) -> Result<Reloaded, crate::Error> {
    if let Ok(now) = NotifyState::monotonic_usec_now() {
        tell_systemd(&[NotifyState::Reloading, now]);
    }
    let reloaded = daemon.reload();
    tell_systemd(&[NotifyState::Ready]);
    reloaded
}
