//! Measures one switch, with the packet generator attached to its two containers.

use std::time::Duration;

use super::{Detail, Traffic, switches};
use crate::compare::Comparison;
use crate::compare::table::{Reading, Table};
use crate::document::{Better, Conditions, PERCENTILE, Point, disturbance_text};
use crate::generator::{PERCENTILES, SendBackend, Trials};
use crate::lab::peers::{AttachedTester, Connection, Subject, Testbed};
use crate::lab::{Error, Result};
use crate::search::{Goal, Search};
use crate::spread::Spread;

/// The number of frames that the generator sends back to back, as a real sender batches them.
pub(super) const BURST_FRAMES: u64 = 16;

pub(super) const FULL_LOAD: &str = "received at full load";
pub(super) const PARTIAL_LOSS: &str = "0.5 %-loss rate";
const ZERO_LOSS: &str = "zero-loss rate";
const BUSY_TIME: &str = "busy time per packet";

/// The fractions of the zero-loss rate at which latency is measured.
const LATENCY_LOADS: [(&str, f64); 3] = [("10 %", 0.1), ("50 %", 0.5), ("90 %", 0.9)];

/// The length of a trial. It is short, because a virtual machine's speed changes within seconds.
const TRIAL: Duration = Duration::from_millis(50);
/// The time after a trial in which frames still count. A packet socket's queue holds a whole trial.
const MAX_DELAY: Duration = Duration::from_millis(2);
/// The silence after which a queue is taken for empty.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(5);
/// The precision of the searches.
const SEARCH_WIDTH: f64 = 0.03;
/// The queues that are drained per round.
const DRAINS: usize = 5;
/// A switch that loses less at full load could forward more than the generator sends.
const MIN_OVERLOAD: f64 = 0.02;
/// The share of their cores that the generator and the switch must have in the median round. With
/// two cores, they also run every other thread of the machine.
const MIN_SHARE: f64 = 0.9;

pub(super) struct System<'a> {
    name: &'static str,
    connection: Box<dyn Connection>,
    tester: AttachedTester,
    /// Of each round at full load.
    conditions: Vec<Conditions>,
    loss_ratios: Vec<f64>,
    _testbed: Testbed<'a>,
}

impl<'a> System<'a> {
    pub(super) fn start(
        context: &'a Comparison<'a>,
        subject: &dyn Subject,
        traffic: Traffic,
        size: u16,
    ) -> Result<Self> {
        let (testbed, mut connection) = context.connect(subject, "packets")?;
        let backend = match traffic {
            Traffic::SingleFrames | Traffic::SingleFramesToService => SendBackend::AfXdp,
            _ => SendBackend::PacketSocket,
        };
        connection.rest(false)?;
        let destination = switches::resolve_destination(&testbed, traffic)?;
        connection.rest(true)?;
        let mut tester =
            testbed.attach_tester(testbed.udp_stream_to(destination, size)?, backend)?;
        tester.bench.set_drain_timeout(DRAIN_TIMEOUT);
        if traffic == Traffic::Tunnelled {
            tester.bench.count_only();
        }
        let mut system = Self {
            name: subject.name(),
            connection,
            tester,
            conditions: Vec::new(),
            loss_ratios: Vec::new(),
            _testbed: testbed,
        };
        system.warm_up(context)?;
        Ok(system)
    }

    /// Sends until most frames arrive.
    fn warm_up(&mut self, context: &Comparison<'_>) -> Result<()> {
        self.connection.rest(false)?;
        let mut trials = self.tester.trials(None, BURST_FRAMES, context.cancel);
        let mut forwards = || {
            let run = trials.run(Some(20_000.0), TRIAL);
            Ok(2 * run.lost() < run.intended)
        };
        context.cancel.poll("the first frames", TRIAL, Duration::from_secs(30), &mut forwards)?;
        self.connection.rest(true)
    }

    /// Measures one round.
    pub(super) fn measure(
        &mut self,
        context: &Comparison<'_>,
        table: &mut Table<'_>,
        row: &str,
        detail: Detail,
    ) -> Result<()> {
        context.show_progress(&format!("{row}: {}", self.name));
        self.connection.rest(false)?;
        let mut trials = self.tester.trials(self.connection.worker(), BURST_FRAMES, context.cancel);
        // A switch that was paused first runs its overdue timers.
        trials.run(None, TRIAL / 5);
        trials.bench.set_max_delay(Some(MAX_DELAY));
        let run = trials.run(None, 2 * TRIAL);
        let full_rate = run.arrivals.received as f64 / (run.seconds + MAX_DELAY.as_secs_f64());
        table.add(row, self.name, rate_reading(FULL_LOAD, full_rate));
        self.conditions.push(run.conditions);
        self.loss_ratios.push(run.lost() as f64 / run.intended.max(1) as f64);
        if detail >= Detail::LossFreeRates {
            let [zero_loss, partial_loss] = search_rates(context, &mut trials, full_rate)?;
            table.add(row, self.name, rate_reading(ZERO_LOSS, zero_loss));
            table.add(row, self.name, rate_reading(PARTIAL_LOSS, partial_loss));
            if detail == Detail::Latency && zero_loss > 0.0 {
                measure_latency(&mut trials, table, [row, self.name], zero_loss);
            }
        }
        trials.bench.set_max_delay(None);
        if let Some(nanoseconds) = self.busy_time()? {
            table.add(row, self.name, Reading::new(BUSY_TIME, "ns", Better::Lower, nanoseconds));
        }
        self.connection.rest(true)?;
        context.cancel.check()
    }

    /// Runs one search with long trials.
    pub(super) fn measure_loss_free(
        &mut self,
        context: &Comparison<'_>,
        table: &mut Table<'_>,
        row: &str,
    ) -> Result<()> {
        context.show_progress(&format!("{row}: {}", self.name));
        self.connection.rest(false)?;
        let mut trials = self.tester.trials(self.connection.worker(), BURST_FRAMES, context.cancel);
        let run = trials.run(None, 2 * TRIAL);
        let rates =
            context.search_rates(&mut trials, run.sent as f64 / run.seconds, SEARCH_WIDTH)?;
        table.add(row, self.name, rate_reading("loss-free rate", rates.loss_free));
        table.add(row, self.name, rate_reading(ZERO_LOSS, rates.no_drop));
        table.add(row, self.name, rate_reading(PARTIAL_LOSS, rates.partial_drop));
        if let Some(limit) = rates.limit {
            table.add_note(format!("{row}, {}: {limit}", self.name));
        }
        self.connection.rest(true)
    }

    /// The forwarding thread's time per packet, with its rings and system calls. `None` if the
    /// switch has no such thread, or a short queue.
    fn busy_time(&mut self) -> Result<Option<f64>> {
        let Some(worker) = self.connection.worker() else { return Ok(None) };
        let mut times = Vec::new();
        for _ in 0..DRAINS {
            self.connection.rest(true)?;
            worker.wait_until_stopped();
            self.tester.bench.send_backlog(BURST_FRAMES);
            self.connection.rest(false)?;
            times.extend(self.tester.bench.time_backlog());
        }
        // The switch's other threads resume too, and can only add time.
        Ok(Spread::of(times).map(|spread| spread.low))
    }

    /// Marks the row's figures by the conditions of the median round, and releases the devices.
    pub(super) fn finish(mut self, table: &mut Table<'_>, row: &str) -> Result<()> {
        self.conditions.sort_by(|left, right| left.share.total_cmp(&right.share));
        let conditions = self.conditions[self.conditions.len() / 2];
        for quantity in [FULL_LOAD, ZERO_LOSS, PARTIAL_LOSS, BUSY_TIME] {
            let Some(figure) = table.figure_mut(row, quantity, self.name) else { continue };
            figure.conditions = Some(conditions);
            if conditions.share < MIN_SHARE {
                figure.disturbed = Some(disturbance_text(conditions.share));
            }
        }
        let is_overloaded = Spread::of(self.loss_ratios.iter().copied())
            .is_some_and(|loss| loss.median >= MIN_OVERLOAD);
        if !is_overloaded && self.connection.worker().is_some() {
            table.add_note(format!("{row}: the generator limits the rates of {}.", self.name));
        }
        self.close()
    }

    /// Releases the devices.
    pub(super) fn close(mut self) -> Result<()> {
        self.connection.rest(false)?;
        self.tester.close()
    }
}

/// The zero-loss and 0.5 %-loss rates in frames per second (RFC 9971); zero if even the minimum
/// load loses more.
fn search_rates(
    context: &Comparison<'_>,
    trials: &mut Trials<'_>,
    full_rate: f64,
) -> Result<[f64; 2]> {
    const MIN_LOAD: f64 = 1e3;
    let (width, trial) =
        if context.options.quick { (0.3, TRIAL / 10) } else { (SEARCH_WIDTH, TRIAL) };
    let shorten = |goal: Goal| Goal { width, ..goal.with_single_trial(trial) };
    let search = Search {
        goals: [Goal::no_drop(), Goal::partial_drop()].map(shorten).to_vec(),
        min_load: MIN_LOAD,
        max_load: 1.1 * full_rate.max(MIN_LOAD),
        budget: 100 * trial,
    };
    let results = search.run(trials).map_err(|error| Error::Search(error.to_string()))?;
    // The switch has had this much longer than the generator.
    let stretch = (trial + MAX_DELAY).div_duration_f64(trial);
    Ok([0, 1].map(|goal| results[goal].map_or(0.0, |result| result.lower_bound / stretch)))
}

fn measure_latency(
    trials: &mut Trials<'_>,
    table: &mut Table<'_>,
    [row, subject]: [&str; 2],
    zero_loss_rate: f64,
) {
    for (load, fraction) in LATENCY_LOADS {
        let run = trials.run(Some(zero_loss_rate * fraction), TRIAL);
        for percentile in PERCENTILES {
            let reading = Reading {
                point: Some(Point { axis: PERCENTILE.to_owned(), value: percentile }),
                ..Reading::new("latency, one way", "µs", Better::Lower, run.latency_us(percentile))
            };
            table.add(&format!("{row} at {load}"), subject, reading);
        }
    }
    trials.bench.set_max_delay(None);
    let burst = trials.longest_burst() as f64;
    table.add(row, subject, Reading::new("longest burst", "frames", Better::Higher, burst));
}

fn rate_reading(quantity: &'static str, per_second: f64) -> Reading {
    Reading::new(quantity, "Mpps", Better::Higher, per_second / 1e6)
}
