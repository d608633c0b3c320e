//! One trial of a path MTU search: a set of sizes probed together, in rounds.

use std::time::Instant;

/// Rounds of a trial (`MAX_PROBES`).
const ROUNDS: u8 = 3;

#[derive(Debug)]
pub(super) struct Trial {
    pub(super) purpose: Purpose,
    /// In ascending order.
    pub(super) sizes: Vec<u16>,
    pub(super) rounds: u8,
    /// When the last round was sent.
    pub(super) began: Instant,
    /// The largest size answered so far, or zero.
    pub(super) answered: u16,
    /// Sizes from this one on are known to fail.
    pub(super) refused: u16,
}

/// The question that a trial answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Does an unresponsive peer answer again?
    Liveness,
    /// Does the reported MTU still pass?
    Confirm,
    /// Which larger sizes pass?
    Raise,
    /// Does `high` really fail, or was its probe lost?
    Recheck,
}

impl Trial {
    pub(super) fn new(purpose: Purpose, sizes: Vec<u16>, now: Instant) -> Self {
        Self { purpose, sizes, rounds: 0, began: now, answered: 0, refused: u16::MAX }
    }

    /// Whether the largest size that could be sent was answered, which implies that smaller ones
    /// pass.
    pub(super) fn is_answered(&self) -> bool {
        let sizes = self.sizes.iter().copied();
        let largest = sizes.filter(|&size| size < self.refused).max();
        self.rounds > 0 && largest.is_some_and(|largest| largest <= self.answered)
    }

    pub(super) fn is_over(&self) -> bool {
        self.rounds >= if self.purpose == Purpose::Liveness { 1 } else { ROUNDS }
    }
}
