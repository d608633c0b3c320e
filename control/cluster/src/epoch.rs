//! Cluster epochs: each disaster recovery after a lost quorum starts a new epoch.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// An epoch's first Raft log index is its number shifted by this many bits, which allows 2^20
/// entries per second between recoveries.
const LOG_INDEX_SHIFT: u32 = 20;

/// The number of a recovery epoch, the period between two disaster recoveries. The first is 0. A
/// later one is the Unix time of its recovery in seconds, so the later of two independent
/// recoveries wins.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Epoch(pub(crate) u32);

impl Epoch {
    pub(crate) fn next(self, now: Duration) -> Self {
        Self(self.0.saturating_add(1).max(u32::try_from(now.as_secs()).unwrap_or_default()))
    }

    /// The first Raft log index of this epoch. Cluster view revisions are log indices, so they keep
    /// increasing from one epoch to the next.
    pub(crate) fn first_log_index(self) -> u64 {
        u64::from(self.0) << LOG_INDEX_SHIFT
    }
}
