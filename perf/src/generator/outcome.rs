//! The result of one trial in one direction, in which every sent frame is counted exactly once.

use std::time::Duration;

use dataplane::cpu;
use hdrhistogram::Histogram;

use super::pace::to_duration;
use super::sink::{Arrivals, Tally};
use super::tester::Run;
use crate::document::Conditions;

/// The counters and latencies of one trial, in frames unless stated otherwise.
///
/// With a receiver, `sent == received + corrupted + late + lost`. Without one, all counters from
/// `received` on are zero.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Frames that the plan asked for. For a timed trial without a rate, those that were built.
    pub asked: u64,
    /// Frames that the sending device accepted.
    pub sent: u64,
    /// Unsent frames that exceeded the sending device's MTU.
    pub oversized: u64,
    /// Unsent answers to frames that arrived in another tunnel than VXLAN.
    pub encapsulated: u64,
    /// The mean length of the sent frames, in bytes without FCS.
    pub mean_sent_len: f64,
    /// The TCP connections, if they had handshakes.
    pub connections: Option<Connections>,
    /// The time spent sending, in seconds.
    pub seconds: f64,
    /// Whether the trial was cancelled before it had sent all frames.
    pub is_interrupted: bool,
    /// Whether a link of the tester went down during the trial.
    pub has_link_failed: bool,
    /// The most frames by which the sender was behind its schedule. It then sends faster than the
    /// rate until it has caught up.
    pub longest_backlog: u64,
    /// The worst scheduling conditions of the tester's threads.
    pub conditions: Conditions,
    /// Whether a device was watched for the frames.
    pub has_receiver: bool,
    /// Whether the frames had stamps, without which reordering and latency are not measured.
    pub has_stamps: bool,
    /// Frames that arrived intact and in time, and those in `missed`.
    pub received: u64,
    /// The total length of the verified received frames, in bytes.
    pub received_bytes: u64,
    /// Frames that arrived damaged.
    pub corrupted: u64,
    /// Frames that arrived intact after the drain timeout.
    pub late: u64,
    /// Frames that did not arrive.
    pub lost: u64,
    /// With a reflector, the part of `lost` that did not reach it.
    pub forward_lost: Option<u64>,
    /// Further copies of frames.
    pub duplicates: u64,
    /// Frames that a later frame of their flow had overtaken (RFC 4737, 3.3).
    pub reordered: u64,
    /// Frames that were overtaken by more than a million others. They count as arrived and not as
    /// reordered, but may be duplicates.
    pub beyond_window: u64,
    /// Frames that reached the tester or its reflector, which dropped them without verifying them.
    pub missed: u64,
    /// Frames that do not belong to the trial.
    pub foreign: u64,
    /// Latency from sending to receiving, in cycles.
    pub latencies: Histogram<u64>,
    /// The lowest latency in the last tenth of a timed trial, minus the lowest latency of the whole
    /// trial. It shows a queue that keeps growing.
    pub queue_growth: Duration,
    /// The mean difference between the latencies of successive frames, in microseconds.
    pub jitter_us: Option<f64>,
}

/// The TCP connections of one trial.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Connections {
    /// The SYNs.
    pub attempted: u64,
    /// The SYN-ACKs that came back.
    pub established: u64,
    /// The FINs that came back.
    pub closed: u64,
}

/// What the senders of one direction did in a trial.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Offered {
    pub(super) asked: u64,
    pub(super) sent: u64,
    pub(super) oversized: u64,
    pub(super) encapsulated: u64,
    /// The frames that were given to the device, and their bytes.
    pub(super) built: (u64, u64),
    pub(super) connections: Option<Connections>,
    pub(super) seconds: f64,
    pub(super) is_interrupted: bool,
    pub(super) longest_backlog: u64,
}

/// What the tester's threads have counted of one direction.
#[derive(Clone, Debug)]
pub(super) struct Counts {
    pub(super) offered: Offered,
    pub(super) conditions: Conditions,
    pub(super) has_stamps: bool,
    /// `None` without a receiver.
    pub(super) tally: Option<Tally>,
}

/// What the tester's devices, and its reflector, have counted of one direction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DeviceCounts {
    /// Frames that the sending device accepted and then dropped.
    pub(super) unsent: u64,
    pub(super) missed: u64,
    /// Frames that were left to the host.
    pub(super) foreign: u64,
    /// Frames that reached the reflector.
    pub(super) at_reflector: Option<u64>,
    pub(super) has_link_failed: bool,
}

impl Outcome {
    /// Frames that were asked for and not sent.
    pub fn unsent(&self) -> u64 {
        self.asked - self.sent
    }

    /// The send rate in frames per second.
    pub fn sent_per_second(&self) -> f64 {
        self.per_second(self.sent)
    }

    /// The receive rate in frames per second.
    pub fn received_per_second(&self) -> f64 {
        self.per_second(self.received)
    }

    /// The send rate in bits per second, without FCS.
    pub fn sent_bits_per_second(&self) -> f64 {
        self.sent_per_second() * self.mean_sent_len * 8.0
    }

    /// The receive rate in bits per second, without FCS. Missed frames count with the mean length.
    pub fn received_bits_per_second(&self) -> f64 {
        let missed_bytes = self.per_second(self.missed) * self.mean_sent_len;
        (self.per_second(self.received_bytes) + missed_bytes) * 8.0
    }

    /// A latency percentile, in microseconds.
    pub fn latency_us(&self, percentile: f64) -> f64 {
        cycles_to_us(self.latencies.value_at_percentile(percentile))
    }

    pub(super) fn per_second(&self, frames: u64) -> f64 {
        if self.seconds > 0.0 { frames as f64 / self.seconds } else { 0.0 }
    }

    /// Combines the counters. The devices also count other traffic, so their drops explain at most
    /// the frames that are missing.
    pub(super) fn new(mut counts: Counts, devices: DeviceCounts) -> Self {
        let has_receiver = counts.tally.is_some();
        let mut tally = counts.tally.take().unwrap_or_else(Tally::new);
        let offered = counts.offered;
        tally.limit_to(offered.sent);
        // A GSO packet that was reported as refused may have been sent in part.
        let sent = offered.sent.saturating_sub(devices.unsent).max(tally.accounted());
        let missing = if has_receiver { sent - tally.accounted() } else { 0 };
        let missed = devices.missed.min(missing);
        let lost = missing - missed;
        let intervals = tally.last_latency.map_or(0, |_| tally.latencies.len().saturating_sub(1));
        Self {
            encapsulated: offered.encapsulated,
            mean_sent_len: offered.built.1 as f64 / offered.built.0.max(1) as f64,
            connections: offered.connections,
            jitter_us: (intervals > 0)
                .then(|| cycles_to_us(tally.latency_changes) / intervals as f64),
            asked: offered.asked.max(sent),
            sent,
            oversized: offered.oversized,
            seconds: offered.seconds,
            is_interrupted: offered.is_interrupted,
            has_link_failed: devices.has_link_failed,
            longest_backlog: offered.longest_backlog,
            conditions: counts.conditions,
            has_receiver,
            has_stamps: counts.has_stamps,
            received: tally.arrivals.received + missed,
            received_bytes: tally.arrivals.bytes,
            corrupted: tally.arrivals.corrupt,
            late: tally.late,
            lost,
            forward_lost: devices.at_reflector.map(|count| sent.saturating_sub(count).min(lost)),
            duplicates: tally.arrivals.duplicates,
            reordered: tally.arrivals.reordered,
            beyond_window: tally.beyond_window,
            missed,
            foreign: tally.arrivals.foreign + devices.foreign,
            queue_growth: to_duration(tally.queue_growth.cycles()),
            latencies: tally.latencies,
        }
    }
}

impl Offered {
    /// Counts `frames` of `length` bytes each.
    #[inline(always)]
    pub(super) fn add_built(&mut self, frames: u64, length: usize) {
        self.built = (self.built.0 + frames, self.built.1 + frames * length as u64);
    }

    /// Adds the counters of another core.
    pub(super) fn add(&mut self, other: Self) {
        self.asked += other.asked;
        self.sent += other.sent;
        self.oversized += other.oversized;
        self.encapsulated += other.encapsulated;
        self.built = (self.built.0 + other.built.0, self.built.1 + other.built.1);
        if let Some(other) = other.connections {
            let total = self.connections.get_or_insert_default();
            total.attempted += other.attempted;
            total.established += other.established;
            total.closed += other.closed;
        }
        self.seconds = self.seconds.max(other.seconds);
        self.is_interrupted |= other.is_interrupted;
        self.longest_backlog += other.longest_backlog;
    }
}

impl Tally {
    /// If more frames have arrived than were sent, counts the excess as duplicates. They are among
    /// the frames that could not be checked for that: those beyond the window, and corrupted ones.
    fn limit_to(&mut self, sent: u64) {
        let mut excess = self.accounted().saturating_sub(sent);
        let received = self.arrivals.received.min(self.beyond_window);
        let late = self.late.min(self.beyond_window - received);
        let corrupt = self.arrivals.corrupt;
        for (counter, unchecked) in [
            (&mut self.late, late),
            (&mut self.arrivals.received, received),
            (&mut self.arrivals.corrupt, corrupt),
        ] {
            let duplicates = excess.min(unchecked);
            *counter -= duplicates;
            excess -= duplicates;
            self.arrivals.duplicates += duplicates;
        }
    }
}

impl From<Outcome> for Run {
    fn from(outcome: Outcome) -> Self {
        let Outcome { sent, seconds, missed, reordered, duplicates, foreign, .. } = outcome;
        let received = outcome.received - missed;
        let (bytes, corrupt) = (outcome.received_bytes, outcome.corrupted);
        let arrivals = Arrivals { received, bytes, reordered, duplicates, corrupt, foreign };
        let Outcome { asked: intended, latencies, conditions, .. } = outcome;
        Self { intended, sent, seconds, missed, arrivals, latencies, conditions }
    }
}

impl Run {
    pub(super) fn to_outcome(&self) -> Outcome {
        let Self { intended: asked, sent, seconds, missed, arrivals, conditions, .. } = *self;
        let tally = Tally { arrivals, latencies: self.latencies.clone(), ..Tally::new() };
        let built = (arrivals.received, arrivals.bytes);
        let offered = Offered { asked, sent, seconds, built, ..Offered::default() };
        let counts = Counts { offered, conditions, has_stamps: true, tally: Some(tally) };
        Outcome::new(counts, DeviceCounts { missed, ..DeviceCounts::default() })
    }
}

pub(super) fn cycles_to_us(cycles: u64) -> f64 {
    cycles as f64 / (cpu::tsc_frequency() as f64 / 1e6)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn outcome(sent: u64, tally: Tally, devices: DeviceCounts) -> Outcome {
        let offered = Offered { asked: 1000, sent, seconds: 1.0, ..Offered::default() };
        let conditions = Conditions { share: 1.0, longest_gap_us: 0.0 };
        Outcome::new(Counts { offered, conditions, has_stamps: true, tally: Some(tally) }, devices)
    }

    fn tally(received: u64) -> Tally {
        Tally { arrivals: Arrivals { received, ..Arrivals::default() }, ..Tally::new() }
    }

    #[test]
    fn unsent_frames_and_the_testers_drops_are_not_lost() {
        let devices = DeviceCounts { unsent: 3, missed: 7, ..DeviceCounts::default() };
        let outcome = outcome(257, tally(242), devices);
        assert_eq!((outcome.sent, outcome.received, outcome.lost), (254, 249, 5));
        assert!(
            outcome.to_string().contains("7 of the received frames were dropped by the tester")
        );
    }

    #[test]
    fn frames_beyond_the_window_are_marked() {
        let outcome =
            outcome(257, Tally { beyond_window: 3, ..tally(259) }, DeviceCounts::default());
        assert_eq!((outcome.received, outcome.duplicates, outcome.lost), (257, 2, 0));
        let mut figures = outcome.figures().into_iter();
        assert!(figures.find(|figure| figure.key.quantity == "lost").unwrap().disturbed.is_some());
    }

    proptest! {
        #[test]
        fn every_sent_frame_is_counted_once(numbers in any::<[u8; 8]>()) {
            let [sent, received, corrupt, late, beyond_window, unsent, missed, at_reflector] =
                numbers.map(u64::from);
            let mut tally = Tally { late, beyond_window, ..tally(received) };
            tally.arrivals.corrupt = corrupt;
            let at_reflector = Some(at_reflector);
            let devices = DeviceCounts { unsent, missed, at_reflector, ..DeviceCounts::default() };
            let outcome = outcome(sent, tally, devices);
            let Outcome { sent, received, corrupted, late, lost, .. } = outcome;
            prop_assert_eq!(sent, received + corrupted + late + lost);
            prop_assert!(outcome.forward_lost <= Some(lost) && sent <= outcome.asked);
        }
    }
}
