//! Runs the trials of a throughput search on the generator, and retries those whose loss may be due
//! to scheduling noise.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use super::bench::Bench;
use super::tester::{Amount, Plan, Run};
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::machine::Worker;
use crate::search::{Device, Trial};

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

/// Retries of a trial whose loss may be due to scheduling noise.
const MAX_RETRIES: usize = 3;

/// The number of frames that may pile up during a generator stall before a loss is attributed to
/// that stall: half of a heddle queue.
const MAX_BACKLOG_FRAMES: f64 = 512.0;

/// The upper bound of the search for the longest loss-free burst, in frames.
const MAX_BURST: u64 = 1 << 16;

impl Trials<'_> {
    /// Sends for `time` at `rate` frames per second, or at the maximum rate. The result has the
    /// lower of the tester's and the worker's CPU share.
    pub fn run(&mut self, rate: Option<f64>, time: Duration) -> Run {
        self.run_plan(&Plan { rate, burst: self.burst, amount: Amount::Time(time) })
    }

    fn run_plan(&mut self, plan: &Plan) -> Run {
        let runqueue_time = || self.worker.as_ref().map_or(Duration::ZERO, Worker::waited);
        let (started, before) = (Instant::now(), runqueue_time());
        let mut run = self.bench.run(plan, self.cancel);
        // Divide by the elapsed time, not the runnable time: a worker that sleeps between frames
        // waits briefly at every wake-up.
        let wait_share = (runqueue_time() - before).as_secs_f64() / started.elapsed().as_secs_f64();
        run.conditions.share = run.conditions.share.min(1.0 - wait_share);
        run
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

impl Device for Trials<'_> {
    type Error = Infallible;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, Infallible> {
        let mut run = self.run(Some(load), duration);
        for _ in 0..MAX_RETRIES {
            if run.lost() == 0 || !loss_may_be_noise(&run, load) || self.cancel.is_cancelled() {
                break;
            }
            run = self.run(Some(load), duration);
        }
        if run.lost() > 0 {
            self.conditions = Conditions::worse_of(self.conditions, Some(run.conditions));
        }
        Ok(Trial { sent: run.intended, lost: run.lost() })
    }
}

fn loss_may_be_noise(run: &Run, load: f64) -> bool {
    let backlog = run.conditions.longest_gap_us / 1e6 * load;
    !run.conditions.undisturbed() || backlog > MAX_BACKLOG_FRAMES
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
