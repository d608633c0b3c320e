//! Packet rate benchmark between two containers: zero-loss throughput and latency.

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, PERCENTILE, Point};
use crate::generator::{PERCENTILES, Run, SendBackend, Trials};
use crate::lab::network::Kind;
use crate::lab::peers::{
    AttachedTester, BareForwarder, Connection, Heddle, Interface, LinuxBridge, OpenVSwitch,
    Subject, Testbed,
};
use crate::lab::{Error, Result};
use crate::pipeline::measure::on_core;

/// Workload names and frame sizes, in bytes without FCS.
const FRAME_SIZES: [(&str, u16); 2] = [("64 B", 64), ("1514 B", 1514)];

/// The number of frames that the generator sends back to back, as a real sender batches them.
const BURST_FRAMES: u64 = 16;

/// The fractions of the zero-loss rate at which latency is measured.
const LATENCY_LOADS: [(&str, f64); 3] = [("10 %", 0.1), ("50 %", 0.5), ("90 %", 0.9)];

const SYSTEMS: [&dyn Subject; 5] = [
    &Heddle { kind: Kind::VethByAfXdp, pinned: true },
    &BareForwarder,
    &LinuxBridge,
    &OpenVSwitch(Interface::System),
    &OpenVSwitch(Interface::AfXdp),
];

pub(super) fn measure(context: &Comparison<'_>, table: &mut Table<'_>) -> Result<()> {
    let [tester, worker] = context.cores;
    table.add_note(format!(
        "One thread on core {tester} sends and verifies frames in bursts of {BURST_FRAMES}, with AF_XDP \
         on the containers' devices. The switch runs on core {worker}, except the Linux bridge, \
         which runs on the tester's core. Latency is measured from a frame's scheduled send time."
    ));
    for (workload, size) in FRAME_SIZES.into_iter().take(context.budget.size_count) {
        let mut systems = Vec::new();
        for system in SYSTEMS {
            let setup_result = SystemUnderTest::new(context, system, size);
            systems.extend(table.or_unavailable(system.name(), setup_result)?);
        }
        on_core(tester, || {
            for _ in 0..context.budget.repeats {
                for subject in &mut systems {
                    context.show_progress(&format!("{workload}: {}", subject.name));
                    for (workload, reading) in subject.measure_with_retries(context, workload)? {
                        table.add(&workload, subject.name, reading);
                    }
                }
            }
            Ok::<_, Error>(())
        })??;
        systems.into_iter().try_for_each(|subject| subject.tester.close())?;
        table.set_target(workload, ZERO_LOSS_LABEL, BareForwarder.name(), 0.95);
    }
    Ok(())
}

const ZERO_LOSS_LABEL: &str = "zero-loss rate";
const PARTIAL_LOSS_LABEL: &str = "0.5 %-loss rate";

/// A switch between two containers, with the packet generator attached to their devices.
struct SystemUnderTest<'a> {
    name: &'static str,
    connection: Box<dyn Connection>,
    tester: AttachedTester,
    _testbed: Testbed<'a>,
}

impl<'a> SystemUnderTest<'a> {
    fn new(context: &'a Comparison<'a>, system: &dyn Subject, size: u16) -> Result<Self> {
        let (testbed, mut connection) = context.connect(system, "packets")?;
        let tester = testbed.wire(size, SendBackend::PacketSocket)?;
        connection.rest(true)?;
        Ok(Self { name: system.name(), connection, tester, _testbed: testbed })
    }

    /// Measures one repeat, and retries it if a thread was descheduled.
    fn measure_with_retries(
        &mut self,
        context: &Comparison<'_>,
        workload: &str,
    ) -> Result<Readings> {
        let mut readings = Vec::new();
        for _ in 0..context.budget.max_attempts {
            self.connection.rest(false)?;
            readings = self.measure(context, workload)?;
            self.connection.rest(true)?;
            if readings.iter().all(|(_, reading)| !reading.is_disturbed()) {
                break;
            }
        }
        Ok(readings)
    }

    fn measure(&mut self, context: &Comparison<'_>, workload: &str) -> Result<Readings> {
        let mut readings = Vec::new();
        let mut add_reading =
            |workload: &str, reading| readings.push((workload.to_owned(), reading));
        let mut trials = self.tester.trials(self.connection.worker(), BURST_FRAMES, context.cancel);
        let max_rates = search_rates(context, &mut trials)?;
        for (quantity, load) in [ZERO_LOSS_LABEL, PARTIAL_LOSS_LABEL].into_iter().zip(max_rates) {
            add_reading(
                workload,
                Reading { conditions: trials.conditions, ..mpps_reading(quantity, load) },
            );
        }
        let time = context.budget.time;
        let full_load_run = trials.run(None, time);
        let rx_reading = mpps_reading("received at full load", full_load_run.received_per_second());
        add_reading(workload, Reading { conditions: Some(full_load_run.conditions), ..rx_reading });
        for (load, fraction) in LATENCY_LOADS.into_iter().filter(|_| max_rates[0] > 0.0) {
            let run = trials.run(Some(max_rates[0] * fraction), time);
            let workload = format!("{workload} at {load}");
            latency_readings(&run).for_each(|reading| add_reading(&workload, reading));
        }
        let max_burst = trials.longest_burst() as f64;
        add_reading(workload, Reading::new("longest burst", "frames", Better::Higher, max_burst));
        Ok(readings)
    }
}

/// The measured values of one repeat, each with the name of its workload.
type Readings = Vec<(String, Reading)>;

/// The zero-loss and 0.5 %-loss rates in frames per second; zero if even the minimum load loses more.
fn search_rates(context: &Comparison<'_>, trials: &mut Trials<'_>) -> Result<[f64; 2]> {
    let search_results = context.budget.rate_search().run(trials);
    context.cancel.check()?;
    let results = search_results.map_err(|error| Error::Search(error.to_string()))?;
    Ok([0, 1].map(|goal| results[goal].map_or(0.0, |result| result.lower_bound)))
}

fn mpps_reading(quantity: &'static str, per_second: f64) -> Reading {
    Reading::new(quantity, "Mpps", Better::Higher, per_second / 1e6)
}

fn latency_readings(run: &Run) -> impl Iterator<Item = Reading> {
    PERCENTILES.into_iter().map(|percentile| Reading {
        point: Some(Point { axis: PERCENTILE.to_owned(), value: percentile }),
        conditions: Some(run.conditions),
        ..Reading::new("latency, one way", "µs", Better::Lower, run.latency_us(percentile))
    })
}
