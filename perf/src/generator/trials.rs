//! Runs the trials of a throughput search on the generator.

use std::time::{Duration, Instant};

use super::bench::Bench;
use super::outcome::{Outcome, cycles_to_us};
use super::tester::{Amount, Plan, Run, Timeouts};
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::machine::Worker;
use crate::search::{
    self, Device, Interrupted, Latency, Measurement, Meter, RateSearch, Rates, Recorder, Trial,
};

/// Runs the trials of a throughput search on a packet generator, and records their scheduling
/// conditions.
pub struct Trials<'a> {
    /// The packet generator and sink.
    pub bench: &'a mut Bench,
    /// The forwarding thread whose scheduling delay is measured, if there is one.
    pub worker: Option<Worker>,
    /// Frames per burst.
    pub burst: u64,
    /// The cancellation flag, which ends the trials early.
    pub cancel: &'a Cancel,
    /// The worst scheduling conditions of the trials that lost frames.
    pub conditions: Option<Conditions>,
}

/// The silence after which the device's queue is taken for empty, so that the next trial can start.
const LATE_WAIT: Duration = Duration::from_millis(30);

/// The upper bound of the search for the longest loss-free burst, in frames.
const MAX_BURST: u64 = 1 << 16;

impl Trials<'_> {
    /// Runs a search, and chooses the drain timeout of each trial.
    ///
    /// # Errors
    ///
    /// Invalid loads or goals, or an exhausted budget or a cancellation before the confirming
    /// trials.
    pub fn search(&mut self, search: &RateSearch) -> Result<Rates, search::Error<Interrupted>> {
        search.run(&mut Recorder::new(self, "search"))
    }

    /// Sends for `time` at `rate` frames per second, or at the maximum rate. The result has the
    /// lower of the tester's and the worker's CPU share.
    pub fn run(&mut self, rate: Option<f64>, time: Duration) -> Run {
        self.run_plan(&self.timed_plan(rate, time))
    }

    fn timed_plan(&self, rate: Option<f64>, time: Duration) -> Plan {
        Plan { rate, burst: self.burst, amount: Amount::Time(time) }
    }

    fn run_plan(&mut self, plan: &Plan) -> Run {
        let cancel = self.cancel;
        let (mut run, worker_share) = self.with_worker_share(|bench| bench.run(plan, cancel));
        run.conditions.share = run.conditions.share.min(worker_share);
        run
    }

    /// Also returns the share of the time in which the worker did not wait for its core.
    fn with_worker_share<T>(&mut self, work: impl FnOnce(&mut Bench) -> T) -> (T, f64) {
        let runqueue_time = || self.worker.as_ref().map_or(Duration::ZERO, Worker::waited);
        let (started, before) = (Instant::now(), runqueue_time());
        let result = work(self.bench);
        // Divide by the elapsed time, not the runnable time: a worker that sleeps between frames
        // waits briefly at every wake-up.
        (result, 1.0 - (runqueue_time() - before).div_duration_f64(started.elapsed()))
    }

    fn to_measurement(
        &self,
        load: f64,
        duration: Duration,
        outcome: &Outcome,
    ) -> Result<Measurement, Interrupted> {
        if self.cancel.is_cancelled() {
            return Err(Interrupted);
        }
        Ok(Measurement {
            load,
            duration,
            intended: outcome.asked,
            sent: outcome.sent,
            is_oversized: outcome.oversized > 0,
            has_link_failed: outcome.has_link_failed,
            received: outcome.received - outcome.missed,
            missed: outcome.missed,
            queue_growth: outcome.queue_growth,
            latency: latency_of(outcome),
            conditions: outcome.conditions,
        })
    }

    /// The longest back-to-back burst without loss, to within 10 %.
    pub fn longest_burst(&mut self) -> u64 {
        let (mut low, mut high) = (1, MAX_BURST);
        while high > low + low / 10 + 1 {
            let middle = low.midpoint(high);
            let amount = Amount::Frames(middle);
            let run = self.run_plan(&Plan { rate: None, burst: middle, amount });
            if run.lost() == 0 { low = middle } else { high = middle }
        }
        low
    }
}

impl Meter for Trials<'_> {
    fn measure(
        &mut self,
        load: f64,
        duration: Duration,
        drain_timeout: Duration,
    ) -> Result<Measurement, Interrupted> {
        self.bench.set_timeouts(Timeouts::new(drain_timeout, LATE_WAIT));
        let (plan, cancel) = (self.timed_plan(Some(load), duration), self.cancel);
        let (mut outcome, worker_share) =
            self.with_worker_share(|bench| bench.trial(&plan, cancel));
        outcome.conditions.share = outcome.conditions.share.min(worker_share);
        self.to_measurement(load, duration, &outcome)
    }
}

/// These trials keep the drain timeout of [`Bench::run`]. After a cancellation, all fail.
impl Device for Trials<'_> {
    type Error = !;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, !> {
        let result = Measurement::with_retries(|| {
            let outcome = self.run(Some(load), duration).to_outcome();
            self.to_measurement(load, duration, &outcome)
        });
        let Ok(measurement) = result else { return Ok(Trial { sent: 1, lost: 1 }) };
        if measurement.exceeds(0.0) {
            self.conditions = Conditions::worse_of(self.conditions, Some(measurement.conditions));
        }
        Ok(measurement.trial())
    }
}

fn latency_of(outcome: &Outcome) -> Option<Latency> {
    let latencies = &outcome.latencies;
    (!latencies.is_empty()).then(|| Latency {
        min_us: cycles_to_us(latencies.min()),
        mean_us: latencies.mean() * cycles_to_us(1),
        median_us: outcome.latency_us(50.0),
        p99_us: outcome.latency_us(99.0),
        max_us: outcome.latency_us(100.0),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generator::{Source, Stream, StreamSpec};
    use crate::search::{Goal, Search};

    fn bench() -> Bench {
        let spec = StreamSpec::example(1, false);
        Bench::in_memory(0, Source::Stream(Box::new(Stream::new(spec, 67).unwrap()))).unwrap()
    }

    /// The run's duration expires before its first frame is built, which simulates a descheduled
    /// generator thread.
    #[test]
    fn overdue_frames_are_sent_after_the_deadline_only_if_they_fit_one_batch() {
        let mut bench = bench();
        let mut send_overdue = |frames: f64| {
            let amount = Amount::Time(Duration::from_nanos(1));
            let run =
                bench.run(&Plan { rate: Some(frames * 1e9), burst: 1, amount }, &Cancel::new());
            (run.intended, run.sent)
        };
        assert_eq!(send_overdue(20.5), (20, 20));
        assert_eq!(send_overdue(257.5), (257, 0));
    }

    /// The tester shares its core with the worker, so the test only checks that some load passes.
    #[test]
    fn search_finds_a_rate_for_the_in_memory_pipeline() {
        let (mut bench, cancel) = (bench(), Cancel::new());
        let mut trials =
            Trials { bench: &mut bench, worker: None, burst: 1, cancel: &cancel, conditions: None };
        let duration = Duration::from_millis(20);
        let goal = Goal {
            width: 0.5,
            initial_trial: duration,
            final_trial: duration,
            duration_sum: duration,
            ..Goal::partial_drop()
        };
        let budget = Duration::from_secs(10);
        let search = Search { goals: vec![goal], min_load: 1e3, max_load: 1e6, budget };
        let result = search.run(&mut trials).unwrap()[0].expect("a thousand frames per second");
        assert!(result.lower_bound >= 1e3 && result.conditional > 900.0, "{result:?}");
        assert!(trials.longest_burst() >= 1);
    }
}
