//! Wall-clock time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Time since 1970: addresses rest across restarts, so their clock must too.
pub fn since_epoch() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}
