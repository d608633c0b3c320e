//! Simulated devices with a known loss curve, for tests of the search.

use std::convert::Infallible;
use std::time::Duration;

use super::{Device, Trial};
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
    type Error = Infallible;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, Infallible> {
        self.trials += 1;
        self.total_time += duration;
        let seconds = duration.as_secs_f64();
        let sent = round_up(load * seconds);
        Ok(Trial { sent, lost: round_up(self.lost_per_second(load) * seconds).min(sent) })
    }
}

/// Rounds a packet count up, so that any loss is visible even in a short trial.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "loads are in range")]
fn round_up(packets: f64) -> u64 {
    packets.ceil() as u64
}
