//! In-flight path MTU probes to one peer, and the round-trip time estimate from their replies.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::search::Timing;
use super::status::Counts;

/// The maximum number of unanswered probes that are tracked: enough for the current set of sizes
/// and some earlier probes.
pub(super) const MAX_IN_FLIGHT: usize = 64;

/// A probe that is to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// The packet size in bytes, including the IP header.
    pub size: u16,
    /// The ICMP echo sequence number.
    pub sequence: u16,
    /// A random value that authenticates the reply.
    pub token: u64,
}

#[derive(Debug, Default)]
pub(super) struct ProbesInFlight {
    /// The probes, oldest first, each with the time at which it was sent.
    pub(super) sent_probes: VecDeque<(Probe, Instant)>,
    round_trip: Option<RoundTrip>,
    pub(super) counts: Counts,
}

/// The RTT estimator of RFC 6298, 2, without the clock granularity term.
#[derive(Debug, Clone, Copy)]
struct RoundTrip {
    srtt: Duration,
    rttvar: Duration,
}

impl ProbesInFlight {
    /// Creates a probe with a sequence number that is not in flight.
    pub(super) fn new_probe(
        &mut self,
        size: u16,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) -> Probe {
        let [low, high, ..] = random().to_ne_bytes();
        let mut sequence = u16::from_ne_bytes([low, high]);
        while self.sent_probes.iter().any(|(probe, _)| probe.sequence == sequence) {
            sequence = sequence.wrapping_add(1);
        }
        let probe = Probe { size, sequence, token: random() };
        self.sent_probes.push_back((probe, now));
        self.counts.sent += 1;
        probe
    }

    /// Removes the probe that a reply of `size` bytes matches, and returns its size.
    pub(super) fn on_reply(
        &mut self,
        sequence: u16,
        token: u64,
        size: usize,
        now: Instant,
    ) -> Option<u16> {
        let expected = Probe { size: size.try_into().ok()?, sequence, token };
        let index = self.sent_probes.iter().position(|(probe, _)| *probe == expected)?;
        let (probe, sent_at) = self.sent_probes.remove(index)?;
        self.counts.answered += 1;
        let rtt_sample = now.saturating_duration_since(sent_at);
        self.round_trip = Some(RoundTrip::with_sample(self.round_trip, rtt_sample));
        Some(probe.size)
    }

    /// Removes a probe that an ICMP error has reported as lost, and returns its size.
    pub(super) fn on_error(&mut self, sequence: u16) -> Option<u16> {
        let index = self.sent_probes.iter().position(|(probe, _)| probe.sequence == sequence)?;
        self.counts.lost += 1;
        self.sent_probes.remove(index).map(|(probe, _)| probe.size)
    }

    pub(super) fn expire(&mut self, now: Instant, timing: Timing) {
        let max_age = 4 * timing.most;
        while let Some(&(_, sent_at)) = self.sent_probes.front()
            && (sent_at + max_age <= now || self.sent_probes.len() > MAX_IN_FLIGHT)
        {
            self.sent_probes.pop_front();
            self.counts.lost += 1;
        }
    }

    pub(super) fn timeout(&self, timing: Timing) -> Duration {
        let Timing { least: min_timeout, most: max_timeout, .. } = timing;
        let compute_rto =
            |rtt: RoundTrip| (rtt.srtt + 4 * rtt.rttvar).clamp(min_timeout, max_timeout);
        self.round_trip.map_or(max_timeout, compute_rto)
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|rtt| rtt.srtt)
    }
}

impl RoundTrip {
    fn with_sample(estimate: Option<Self>, rtt_sample: Duration) -> Self {
        let Some(Self { srtt, rttvar }) = estimate else {
            return Self { srtt: rtt_sample, rttvar: rtt_sample / 2 };
        };
        let rttvar = (rttvar * 3 + srtt.abs_diff(rtt_sample)) / 4;
        Self { srtt: (srtt * 7 + rtt_sample) / 8, rttvar }
    }
}
