//! In-flight path MTU probes to one peer, and the round-trip time estimate from their replies.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::search::Timing;
use super::status::Counts;

/// Unanswered probes that are tracked: those of a trial, and some late ones.
pub(super) const MAX_IN_FLIGHT: usize = 64;

/// A probe that is to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Probe {
    /// Bytes of the packet, its IP header included.
    pub size: u16,
    /// Tells it from others to the same host.
    pub sequence: u16,
    /// What nobody can know who has not seen it.
    pub token: u64,
}

/// The unanswered probes to one peer.
#[derive(Debug, Default)]
pub(super) struct ProbesInFlight {
    pub(super) sent: VecDeque<Sent>,
    round_trip: Option<RoundTrip>,
    pub(super) counts: Counts,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    probe: Probe,
    at: Instant,
}

/// RFC 6298, 2, without its granularity.
#[derive(Debug, Clone, Copy)]
struct RoundTrip {
    smoothed: Duration,
    variation: Duration,
}

impl ProbesInFlight {
    /// Makes a probe, unlike all that are under way.
    pub(super) fn probe(
        &mut self,
        size: u16,
        now: Instant,
        random: &mut impl FnMut() -> u64,
    ) -> Probe {
        let [low, high, ..] = random().to_ne_bytes();
        let mut sequence = u16::from_ne_bytes([low, high]);
        while self.sent.iter().any(|sent| sent.probe.sequence == sequence) {
            sequence = sequence.wrapping_add(1);
        }
        let probe = Probe { size, sequence, token: random() };
        self.sent.push_back(Sent { probe, at: now });
        self.counts.sent += 1;
        probe
    }

    /// Takes the probe that a reply of `size` bytes answers, if there is one, and answers its size.
    pub(super) fn land(
        &mut self,
        sequence: u16,
        token: u64,
        size: usize,
        now: Instant,
    ) -> Option<u16> {
        let is_it = |sent: &Sent| {
            let probe = sent.probe;
            (probe.sequence, probe.token, usize::from(probe.size)) == (sequence, token, size)
        };
        let sent = self.sent.remove(self.sent.iter().position(is_it)?)?;
        self.counts.answered += 1;
        let measured = now.saturating_duration_since(sent.at);
        self.round_trip = Some(RoundTrip::with(self.round_trip, measured));
        Some(sent.probe.size)
    }

    /// Takes a probe of which no answer will come, and answers its size.
    pub(super) fn lose(&mut self, sequence: u16) -> Option<u16> {
        let index = self.sent.iter().position(|sent| sent.probe.sequence == sequence)?;
        let sent = self.sent.remove(index)?;
        self.counts.lost += 1;
        Some(sent.probe.size)
    }

    /// Gives up what was sent long ago.
    pub(super) fn forget(&mut self, now: Instant, timing: Timing) {
        let patience = 4 * timing.most;
        while let Some(first) = self.sent.front()
            && (first.at + patience <= now || self.sent.len() > MAX_IN_FLIGHT)
        {
            self.sent.pop_front();
            self.counts.lost += 1;
        }
    }

    /// How long an answer is waited for.
    pub(super) fn timeout(&self, timing: Timing) -> Duration {
        let Timing { least, most, .. } = timing;
        let of = |known: RoundTrip| (known.smoothed + 4 * known.variation).clamp(least, most);
        self.round_trip.map_or(most, of)
    }

    /// The smoothed round-trip time.
    pub(super) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.map(|known| known.smoothed)
    }
}

impl RoundTrip {
    fn with(before: Option<Self>, measured: Duration) -> Self {
        let Some(Self { smoothed, variation }) = before else {
            return Self { smoothed: measured, variation: measured / 2 };
        };
        let variation = (variation * 3 + smoothed.abs_diff(measured)) / 4;
        Self { smoothed: (smoothed * 7 + measured) / 8, variation }
    }
}
