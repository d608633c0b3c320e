//! Wall-clock time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time since the Unix epoch, for deadlines that must survive a restart, such as address
/// quarantines.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
