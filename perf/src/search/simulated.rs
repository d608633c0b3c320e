//! Simulated devices with a known loss curve, for tests of the search.

use std::time::Duration;

use super::{Device, Interrupted, Latency, Measurement, Meter, Trial};
use crate::document::Conditions;
use crate::pipeline::traffic::Random;

/// A device without loss up to `knee`, and with growing loss from there to its capacity.
#[derive(Clone, Debug)]
pub(super) struct SimulatedDevice {
    /// The greatest load without loss, in packets per second.
    pub knee: f64,
    /// The maximum forwarding rate, in packets per second.
    pub capacity: f64,
    /// The percentage of trials that lose an additional [`NOISE_LOSS`].
    pub noise_percent: u32,
    pub random: Random,
    /// The number and total duration of the trials so far.
    pub trials: u32,
    pub total_time: Duration,
}

/// The loss ratio that a device with gradually rising loss has when the load reaches its capacity.
const LOSS_AT_CAPACITY: f64 = 0.004;
/// The additional loss ratio of a disturbed trial.
const NOISE_LOSS: f64 = 0.02;

impl SimulatedDevice {
    /// A device that loses only the load above its capacity.
    pub(super) fn with_hard_limit(capacity: f64) -> Self {
        Self {
            knee: capacity,
            capacity,
            noise_percent: 0,
            random: Random(67),
            trials: 0,
            total_time: Duration::ZERO,
        }
    }

    fn lost_per_second(&mut self, load: f64) -> f64 {
        let load_above_knee = (load.min(self.capacity) - self.knee).max(0.0);
        let knee_fraction =
            if load_above_knee > 0.0 { load_above_knee / (self.capacity - self.knee) } else { 0.0 };
        let soft_loss = load * LOSS_AT_CAPACITY * knee_fraction.powi(2);
        let noise =
            if self.random.below(100) < self.noise_percent { load * NOISE_LOSS } else { 0.0 };
        (load - self.capacity).max(0.0) + soft_loss + noise
    }
}

impl Device for SimulatedDevice {
    type Error = !;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, !> {
        self.trials += 1;
        self.total_time += duration;
        let seconds = duration.as_secs_f64();
        let sent = round_up(load * seconds);
        Ok(Trial { sent, lost: round_up(self.lost_per_second(load) * seconds).min(sent) })
    }
}

/// A tester around a shaper with a queue. Rates are in frames per second.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SimulatedPath {
    pub capacity: f64,
    /// The time in which the shaper empties a full queue.
    pub queue: Duration,
    pub delay: Duration,
    /// The device also drops one in this many frames.
    pub drop_interval: u64,
    pub send_limit: f64,
    pub receive_limit: f64,
    /// The total trial time at which a signal arrives.
    pub interrupt_at: Duration,
    pub elapsed: Duration,
    pub total_sent: u64,
}

impl SimulatedPath {
    /// A shaper with a queue of 100 ms, and a tester without limits.
    pub(crate) fn shaper(capacity: f64) -> Self {
        Self {
            capacity,
            queue: Duration::from_millis(100),
            delay: Duration::from_micros(67),
            drop_interval: u64::MAX,
            send_limit: f64::MAX,
            receive_limit: 1e12,
            interrupt_at: Duration::MAX,
            elapsed: Duration::ZERO,
            total_sent: 0,
        }
    }

    fn periodic_drops(&mut self, sent: u64) -> u64 {
        let before = self.total_sent / self.drop_interval;
        self.total_sent += sent;
        self.total_sent / self.drop_interval - before
    }

    fn latency(&self, queue_growth: Duration) -> Latency {
        let [min_us, max_us] =
            [self.delay, self.delay + queue_growth].map(|time| time.as_secs_f64() * 1e6);
        let mean_us = min_us.midpoint(max_us);
        Latency { min_us, mean_us, median_us: mean_us, p99_us: max_us, max_us }
    }
}

impl Meter for SimulatedPath {
    fn measure(
        &mut self,
        load: f64,
        duration: Duration,
        drain_timeout: Duration,
    ) -> Result<Measurement, Interrupted> {
        self.elapsed += duration;
        if self.elapsed > self.interrupt_at {
            return Err(Interrupted);
        }
        let frames = |rate: f64, time: Duration| round_up(rate * time.as_secs_f64());
        let offered = load.min(self.send_limit);
        let sent = frames(offered, duration);
        let overload = (offered / self.capacity - 1.0).max(0.0);
        let queue_growth = duration.mul_f64(overload).min(self.queue);
        let shaped = sent.min(frames(self.capacity, duration + self.queue));
        let forwarded = shaped.saturating_sub(self.periodic_drops(sent));
        let arrived = if self.delay > drain_timeout { 0 } else { forwarded };
        let received = arrived.min(frames(self.receive_limit, duration));
        Ok(Measurement {
            load,
            duration,
            intended: frames(load, duration),
            sent,
            is_oversized: false,
            has_link_failed: false,
            received,
            missed: arrived - received,
            queue_growth,
            latency: (received > 0).then(|| self.latency(queue_growth)),
            conditions: Conditions { share: 1.0, longest_gap_us: 0.0 },
        })
    }
}

/// Rounds a packet count up, so that any loss is visible even in a short trial.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "loads are in range")]
fn round_up(packets: f64) -> u64 {
    packets.ceil() as u64
}
