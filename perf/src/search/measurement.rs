//! The result of one trial on a packet generator, and the attribution of its loss to the device or
//! to the tester.

use std::time::Duration;

use derive_more::Display;
use thiserror::Error;

use super::Trial;
use crate::document::Conditions;

/// A packet generator and sink around a device.
pub(crate) trait Meter {
    /// Offers `load` frames per second for `duration`. Frames count as received until
    /// `drain_timeout` after that.
    fn measure(
        &mut self,
        load: f64,
        duration: Duration,
        drain_timeout: Duration,
    ) -> Result<Measurement, Interrupted>;
}

/// A signal ended a trial early.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("interrupted")]
pub struct Interrupted;

/// The counts and times of one trial.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Measurement {
    /// The intended load, in frames per second.
    pub load: f64,
    pub duration: Duration,
    /// Frames that were due.
    pub intended: u64,
    pub sent: u64,
    /// Whether frames were not sent because they exceed the MTU.
    pub is_oversized: bool,
    /// Whether a link of the tester went down.
    pub has_link_failed: bool,
    /// Frames that arrived intact, each counted once.
    pub received: u64,
    /// Frames that reached the tester, which dropped them.
    pub missed: u64,
    /// How much longer the device delayed frames at the end of the trial than with an empty queue.
    pub queue_growth: Duration,
    /// `None` if no frame with a time stamp arrived.
    pub latency: Option<Latency>,
    pub conditions: Conditions,
}

/// The one-way latency of a trial's frames, in microseconds.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Latency {
    pub min_us: f64,
    pub mean_us: f64,
    pub median_us: f64,
    pub p99_us: f64,
    pub max_us: f64,
}

/// Why the tester could not test a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
pub(crate) enum TesterFault {
    #[display("could not send that fast")]
    TooSlow,
    #[display("could not send frames that exceed its MTU")]
    Oversized,
    #[display("lost a link")]
    LinkDown,
    #[display("dropped frames that the device had forwarded")]
    Dropped,
    #[display("stalled for too long")]
    Stalled,
}

/// The fraction of a trial's frames that may remain unsent, as after a stall at its very end.
const MAX_SHORTFALL: f64 = 0.001;

/// The frames that may become overdue in a stall of the tester before their burst can explain a
/// loss: half of a heddle queue.
const MAX_BACKLOG_FRAMES: f64 = 512.0;

/// A queue counts as stable if it grows by no more than this time, this fraction of the trial, or
/// this number of frames.
const MAX_GROWTH: Duration = Duration::from_millis(2);
const MAX_RELATIVE_GROWTH: f64 = 0.001;
const MAX_GROWTH_FRAMES: u64 = 2;

/// In a shorter trial, a growing queue cannot be told from one scheduling delay of the device.
pub(super) const MIN_TRIAL_FOR_GROWTH: Duration = Duration::from_millis(100);

/// Retries of a short trial whose loss may be due to scheduling noise.
const MAX_RETRIES: usize = 3;

impl Measurement {
    /// Runs a trial, and repeats it while its loss may be due to scheduling noise.
    pub(crate) fn with_retries(
        mut measure: impl FnMut() -> Result<Self, Interrupted>,
    ) -> Result<Self, Interrupted> {
        let mut measurement = measure()?;
        for _ in 0..MAX_RETRIES {
            let is_noisy = !measurement.conditions.undisturbed() || measurement.has_long_stall();
            if !measurement.exceeds(0.0) || !is_noisy {
                break;
            }
            measurement = measure()?;
        }
        Ok(measurement)
    }

    /// The counts for the search. Unsent frames and the tester's drops count as lost, so that an
    /// untested load cannot pass; [`Self::tester_fault`] tells them apart.
    pub(crate) fn trial(&self) -> Trial {
        let unsent = if self.is_offered() { 0 } else { self.unsent().max(1) };
        let lost = unsent + self.sent.saturating_sub(self.received) + self.queued();
        Trial { sent: self.intended.max(1), lost }
    }

    /// Whether the trial misses a goal with this loss ratio.
    pub(crate) fn exceeds(&self, loss_ratio: f64) -> bool {
        let Trial { sent, lost } = self.trial();
        lost as f64 / sent as f64 > loss_ratio
    }

    /// The tester's fault, if the trial misses a goal only because of it.
    pub(crate) fn tester_fault(&self, loss_ratio: f64) -> Option<TesterFault> {
        // A stall of the tester delays reception, which looks like a queue.
        let is_stall = self.queue_growth.as_secs_f64() * 1e6 <= self.conditions.longest_gap_us;
        let queued = if is_stall { 0 } else { self.queued() };
        let excess = (self.device_lost() + queued) as f64 - loss_ratio * self.sent as f64;
        if !self.exceeds(loss_ratio) {
            None
        } else if self.has_link_failed {
            Some(TesterFault::LinkDown)
        } else if excess > 0.0 {
            let is_explained = self.has_long_stall() && excess <= self.overdue_frames();
            is_explained.then_some(TesterFault::Stalled)
        } else if self.is_oversized {
            Some(TesterFault::Oversized)
        } else if !self.is_offered() {
            Some(TesterFault::TooSlow)
        } else if self.missed > 0 {
            Some(TesterFault::Dropped)
        } else {
            Some(TesterFault::Stalled)
        }
    }

    /// Whether the tester sent at the intended load.
    pub(crate) fn is_offered(&self) -> bool {
        self.sent > 0 && self.unsent() as f64 <= self.intended as f64 * MAX_SHORTFALL
    }

    /// The offered load (RFC 2285, section 3.5.2), in frames per second.
    pub(crate) fn offered_load(&self) -> f64 {
        self.sent as f64 / self.duration.as_secs_f64()
    }

    /// Sent frames that did not reach the tester intact and in time.
    pub(crate) fn device_lost(&self) -> u64 {
        self.sent.saturating_sub(self.received + self.missed)
    }

    fn unsent(&self) -> u64 {
        self.intended.saturating_sub(self.sent)
    }

    /// Frames that arrived only because a growing queue held them, and that a longer trial would
    /// lose. The device needed `duration + queue_growth` for the received frames.
    fn queued(&self) -> u64 {
        let tolerance = MAX_GROWTH.max(self.duration.mul_f64(MAX_RELATIVE_GROWTH));
        if self.duration < MIN_TRIAL_FOR_GROWTH || self.queue_growth <= tolerance {
            return 0;
        }
        let busy_time = self.duration + self.queue_growth;
        let frames = u128::from(self.received) * self.queue_growth.as_nanos();
        let frames = u64::try_from(frames / busy_time.as_nanos()).unwrap_or(self.received);
        if frames > MAX_GROWTH_FRAMES { frames } else { 0 }
    }

    fn has_long_stall(&self) -> bool {
        self.longest_backlog() > MAX_BACKLOG_FRAMES
    }

    fn longest_backlog(&self) -> f64 {
        self.conditions.longest_gap_us / 1e6 * self.load
    }

    /// An estimate of the frames that became due in all stalls.
    fn overdue_frames(&self) -> f64 {
        self.longest_backlog().max((1.0 - self.conditions.share) * self.intended as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One second at 100,000 frames per second, without loss.
    const CLEAN: Measurement = Measurement {
        load: 1e5,
        duration: Duration::from_secs(1),
        intended: 100_000,
        sent: 100_000,
        is_oversized: false,
        has_link_failed: false,
        received: 100_000,
        missed: 0,
        queue_growth: Duration::ZERO,
        latency: None,
        conditions: Conditions { share: 1.0, longest_gap_us: 0.0 },
    };

    #[test]
    fn loss_is_attributed_to_the_tester_only_if_the_device_met_the_goal() {
        let slow = Measurement { sent: 67_000, received: 67_000, ..CLEAN };
        assert_eq!(slow.tester_fault(0.0), Some(TesterFault::TooSlow));
        let dropping = Measurement { received: 99_000, missed: 1_000, ..CLEAN };
        assert_eq!(dropping.tester_fault(0.0), Some(TesterFault::Dropped));
        assert_eq!([slow.device_lost(), dropping.device_lost()], [0, 0]);
        let both = Measurement { missed: 999, ..dropping };
        assert_eq!(both.tester_fault(0.0), None);
        assert_eq!(both.tester_fault(0.005), Some(TesterFault::Dropped));
        let unplugged = Measurement { has_link_failed: true, ..both };
        assert_eq!(unplugged.tester_fault(0.0), Some(TesterFault::LinkDown));
        assert_eq!(CLEAN.tester_fault(0.0), None);
    }

    #[test]
    fn a_stall_explains_no_more_loss_than_its_backlog() {
        let conditions = Conditions { share: 0.99, longest_gap_us: 1e4 };
        let fault = |received| Measurement { received, conditions, ..CLEAN }.tester_fault(0.0);
        assert_eq!(fault(99_100), Some(TesterFault::Stalled));
        assert_eq!(fault(98_900), None);
        let queue_growth = Duration::from_millis(7);
        let delayed = Measurement { queue_growth, conditions, ..CLEAN };
        assert_eq!(delayed.tester_fault(0.0), Some(TesterFault::Stalled));
        assert_eq!(Measurement { queue_growth, ..CLEAN }.tester_fault(0.0), None);
    }

    #[test]
    fn a_growing_queue_counts_as_loss() {
        let lost = |millis| {
            Measurement { queue_growth: Duration::from_millis(millis), ..CLEAN }.trial().lost
        };
        assert_eq!([lost(2), lost(250)], [0, 20_000]);
    }

    #[test]
    fn a_trial_without_frames_does_not_pass() {
        let empty = Measurement { intended: 0, sent: 0, received: 0, ..CLEAN };
        assert_eq!(empty.tester_fault(0.005), Some(TesterFault::TooSlow));
        let oversized = Measurement { intended: 67, is_oversized: true, ..empty };
        assert_eq!(oversized.tester_fault(0.0), Some(TesterFault::Oversized));
    }
}
