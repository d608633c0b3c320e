//! One trial of a path MTU search: a set of sizes probed together, in rounds.

use std::time::Instant;

/// The maximum number of rounds in a trial (`MAX_RESET_PROBES` in RFC 8899).
const MAX_ROUNDS: u8 = 3;

#[derive(Debug)]
pub(super) struct Trial {
    pub(super) purpose: Purpose,
    /// The probe sizes, in ascending order.
    pub(super) sizes: Vec<u16>,
    pub(super) rounds_sent: u8,
    pub(super) sent_at: Instant,
    /// The largest size answered so far, or zero.
    pub(super) largest_answered: u16,
    /// The smallest size that is known to fail; larger sizes fail too.
    pub(super) smallest_failed: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Checks whether an unresponsive peer answers again.
    Liveness,
    /// Checks whether the reported MTU still passes.
    Confirm,
    /// Finds the larger sizes that pass.
    Raise,
    /// Checks whether the smallest failing size really fails, or only its probe was lost.
    Recheck,
}

impl Trial {
    pub(super) fn new(purpose: Purpose, sizes: Vec<u16>, now: Instant) -> Self {
        let rounds_sent = 0;
        let largest_answered = 0;
        let smallest_failed = u16::MAX;
        Self { purpose, sizes, rounds_sent, sent_at: now, largest_answered, smallest_failed }
    }

    /// Whether the largest probe that could be sent was answered, which implies that all smaller
    /// sizes pass too.
    pub(super) fn is_answered(&self) -> bool {
        let sizes = self.sizes.iter().copied();
        let largest = sizes.filter(|&size| size < self.smallest_failed).max();
        self.rounds_sent > 0 && largest.is_some_and(|largest| largest <= self.largest_answered)
    }

    pub(super) fn is_finished(&self) -> bool {
        self.rounds_sent >= if self.purpose == Purpose::Liveness { 1 } else { MAX_ROUNDS }
    }
}
