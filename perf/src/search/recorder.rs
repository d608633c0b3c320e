//! Runs the trials of a search on a packet generator, and keeps their measurements.

use std::time::Duration;

use indicatif::ProgressBar;

use super::measurement::{Interrupted, Measurement, Meter};
use super::{Device, Trial};

/// The wait for residual frames of RFC 2544, section 23.
const MAX_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// A [`Device`] that records every trial, and shows the current one on a terminal.
pub(crate) struct Recorder<'a, M> {
    meter: &'a mut M,
    /// Whether the trials of a search are [long ones](Self::measure_long).
    pub(super) is_confirming: bool,
    pub(super) measurements: Vec<Measurement>,
    progress: ProgressBar,
}

impl<'a, M: Meter> Recorder<'a, M> {
    /// `label` precedes the progress line.
    pub(crate) fn new(meter: &'a mut M, label: &str) -> Self {
        let progress = crate::progress::spinner("{prefix}: {msg}").with_prefix(label.to_owned());
        // The ticking thread would run on the generator's core.
        progress.disable_steady_tick();
        Self { meter, is_confirming: false, measurements: Vec::new(), progress }
    }

    /// Runs a trial whose result is reported. It is repeated only after a fault of the tester, and
    /// only once.
    pub(crate) fn measure_long(
        &mut self,
        load: f64,
        duration: Duration,
    ) -> Result<Measurement, Interrupted> {
        self.show(load, duration);
        let drain_timeout = self.drain_timeout(duration);
        let mut measurement = self.meter.measure(load, duration, drain_timeout)?;
        if measurement.tester_fault(0.0).is_some() {
            measurement = self.meter.measure(load, duration, drain_timeout)?;
        }
        Ok(*self.measurements.push_mut(measurement))
    }

    fn measure_short(&mut self, load: f64, duration: Duration) -> Result<Measurement, Interrupted> {
        self.show(load, duration);
        let drain_timeout = self.drain_timeout(duration);
        let mut measure = || self.meter.measure(load, duration, drain_timeout);
        // The first trial only estimates the device's rate, and waits long after a loss.
        let is_first = self.measurements.is_empty();
        let measurement = if is_first { measure() } else { Measurement::with_retries(measure) }?;
        Ok(*self.measurements.push_mut(measurement))
    }

    fn show(&self, load: f64, duration: Duration) {
        let number = self.measurements.len() + 1;
        self.progress.set_message(format!("trial {number}, {load:.0} frames/s for {duration:?}"));
    }

    /// The first trial waits longest, and finds the delay of the path. Later ones wait for that
    /// delay and a fifth of their duration, so that short trials with loss stay short.
    fn drain_timeout(&self, duration: Duration) -> Duration {
        if self.measurements.is_empty() {
            return MAX_DRAIN_TIMEOUT;
        }
        let latencies = self.measurements.iter().filter_map(|trial| trial.latency);
        let delay_us = latencies.map(|latency| latency.min_us).reduce(f64::min).unwrap_or(0.0);
        let wait = (duration / 5).clamp(MIN_DRAIN_TIMEOUT, MAX_DRAIN_TIMEOUT);
        wait + Duration::from_secs_f64(delay_us / 1e6)
    }
}

impl<M: Meter> Device for Recorder<'_, M> {
    type Error = Interrupted;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, Interrupted> {
        let measure = if self.is_confirming { Self::measure_long } else { Self::measure_short };
        Ok(measure(self, load, duration)?.trial())
    }
}
