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

/// Who is measured, and by what.
pub struct Trials<'a> {
    /// By what.
    pub bench: &'a mut Bench,
    /// The thread that forwards, if there is one to be watched.
    pub worker: Option<Worker>,
    /// Frames that leave together.
    pub burst: u64,
    /// Ends the trials early.
    pub cancel: &'a Cancel,
    /// How undisturbed the trials were that decided something against the one that is measured.
    pub conditions: Option<Conditions>,
}

/// Retries of a trial whose loss may be due to scheduling noise.
const MAX_RETRIES: usize = 3;

/// Frames that come at once after the tester was kept from sending, and that nobody has to bear: half of what a queue of
/// heddle's holds.
const BACKLOG: f64 = 512.0;

/// The largest burst that is tried.
const MAX_BURST: u64 = 1 << 16;

impl Trials<'_> {
    /// Frames for so long: so many per second, or as many as go. The share is that of tester or worker, whoever had less of
    /// its core.
    pub fn run(&mut self, rate: Option<f64>, time: Duration) -> Run {
        self.carry_out(&Plan { rate, burst: self.burst, amount: Amount::Time(time) })
    }

    fn carry_out(&mut self, plan: &Plan) -> Run {
        let worker = self.worker.clone();
        let waited = || worker.as_ref().map_or(Duration::ZERO, Worker::waited);
        let (begun, before) = (Instant::now(), waited());
        let mut run = self.bench.run(plan, self.cancel);
        // Of all the time: who sleeps between frames waits a little each time that it wakes.
        let missed = (waited() - before).as_secs_f64() / begun.elapsed().as_secs_f64();
        run.conditions.share = run.conditions.share.min(1.0 - missed);
        run
    }

    /// How many frames can come as fast as they are sent, before one is lost: to within a tenth.
    pub fn longest_burst(&mut self) -> u64 {
        let (mut survived, mut lost) = (1, MAX_BURST);
        while lost > survived + survived / 10 + 1 {
            let middle = survived.midpoint(lost);
            let amount = Amount::Frames(middle);
            let run = self.carry_out(&Plan { rate: None, burst: middle, amount });
            if run.lost() == 0 { survived = middle } else { lost = middle }
        }
        survived
    }
}

impl Device for Trials<'_> {
    type Error = Infallible;

    fn trial(&mut self, load: f64, duration: Duration) -> Result<Trial, Infallible> {
        let mut run = self.run(Some(load), duration);
        for _ in 0..MAX_RETRIES {
            // A cancelled one is over, whatever it lost.
            if run.lost() == 0 || !is_noisy(&run, load) || self.cancel.is_cancelled() {
                break;
            }
            run = self.run(Some(load), duration);
        }
        if run.lost() > 0 {
            self.conditions = Conditions::worse(self.conditions, Some(run.conditions));
        }
        Ok(Trial { sent: run.intended, lost: run.lost() })
    }
}

/// Whether a loss may be due to the tester or the worker being descheduled.
fn is_noisy(run: &Run, load: f64) -> bool {
    let backlog = run.conditions.longest_gap_us / 1e6 * load;
    !run.conditions.undisturbed() || backlog > BACKLOG
}

#[cfg(test)]
mod tests {
    use dataplane::ids::MacAddr;

    use super::*;
    use crate::generator::{AddressRange, Flows, Order, Source, Stream, StreamSpec, Transport};
    use crate::search::{Goal, Search};

    /// With a tester that shares its core with the worker, next to nothing is certain but that some load gets through.
    #[test]
    fn a_search_finds_what_a_pipeline_in_memory_forwards() {
        let station =
            |host| AddressRange::one(MacAddr([2, 0, 0, 0, 0, host]), [10, 0, 9, host].into());
        let flows = Flows {
            sources: station(1),
            destinations: station(2),
            port: 9,
            count: 67,
            order: Order::RoundRobin,
            connection: None,
        };
        let (sizes, tags, tunnel) = (vec![(60, 1.0)], Vec::new(), None);
        let shape = StreamSpec { flows, transport: Transport::Udp, sizes, tags, tunnel, seed: 1 };
        let source = Source::Stream(Box::new(Stream::new(shape, 67).unwrap()));
        let mut bench = Bench::in_memory(0, source).unwrap();
        let cancel = Cancel::new();
        let mut trials =
            Trials { bench: &mut bench, worker: None, burst: 1, cancel: &cancel, conditions: None };
        let trial = Duration::from_millis(20);
        let goal = Goal {
            width: 0.5,
            initial_trial: trial,
            final_trial: trial,
            duration_sum: trial,
            ..Goal::partial_drop()
        };
        let budget = Duration::from_secs(10);
        let search = Search { goals: vec![goal], min_load: 1e3, max_load: 1e6, budget };
        let found = search.run(&mut trials).unwrap()[0].expect("a thousand frames per second");
        assert!(found.lower_bound >= 1e3 && found.conditional > 900.0, "{found:?}");
        assert!(trials.longest_burst() >= 1);
    }
}
