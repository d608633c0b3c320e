//! One trial of a path MTU search: a set of sizes probed together, in rounds.

use std::time::Instant;

/// Rounds of a trial (`MAX_PROBES`).
const ROUNDS: u8 = 3;

/// A trial under way.
#[derive(Debug)]
pub(super) struct Trial {
    pub(super) purpose: Purpose,
    /// Ascending.
    pub(super) sizes: Vec<u16>,
    pub(super) rounds: u8,
    /// When the last round was sent.
    pub(super) began: Instant,
    /// The largest size that was answered, zero before.
    pub(super) answered: u16,
    /// Sizes from this one on are known to fail.
    pub(super) refused: u16,
}

/// What a trial is to tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Does a silent host answer?
    Knock,
    /// Does what is reported pass?
    Confirm,
    /// What passes above it?
    Widen,
    /// Does `high` really fail?
    Doubt,
}

impl Trial {
    pub(super) fn new(purpose: Purpose, sizes: Vec<u16>, now: Instant) -> Self {
        Self { purpose, sizes, rounds: 0, began: now, answered: 0, refused: u16::MAX }
    }

    /// Whether all that could be answered is: a size passes if a larger one does.
    pub(super) fn is_answered(&self) -> bool {
        let sizes = self.sizes.iter().copied();
        let largest = sizes.filter(|&size| size < self.refused).max();
        self.rounds > 0 && largest.is_some_and(|largest| largest <= self.answered)
    }

    /// Whether there is no further round.
    pub(super) fn is_over(&self) -> bool {
        self.rounds >= if self.purpose == Purpose::Knock { 1 } else { ROUNDS }
    }
}
