//! Packet rate benchmark between two containers: zero-loss throughput and latency.

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, PERCENTILE, Point};
use crate::generator::{PERCENTILES, Run, SendBackend, Trials};
use crate::lab::Error;
use crate::lab::network::Kind;
use crate::lab::peers::{
    AttachedTester, BareForwarder, Connection, Heddle, Interface, LinuxBridge, OpenVSwitch,
    Subject, Testbed,
};
use crate::pipeline::measure::on_core;

/// What is sent: bytes of a frame without FCS.
const SIZES: [(&str, u16); 2] = [("64 B", 64), ("1514 B", 1514)];

/// Frames that leave together: as a sender hands them to its device.
const BURST: u64 = 16;

/// The parts of the zero-loss rate at which latencies are taken.
const LOADS: [(&str, f64); 3] = [("10 %", 0.1), ("50 %", 0.5), ("90 %", 0.9)];

/// Who competes.
fn peers() -> Vec<Box<dyn Subject>> {
    vec![
        Box::new(Heddle { kind: Kind::VethByAfXdp, pinned: true }),
        Box::new(BareForwarder),
        Box::new(LinuxBridge),
        Box::new(OpenVSwitch(Interface::System)),
        Box::new(OpenVSwitch(Interface::AfXdp)),
    ]
}

/// Measures all who can be had, by turns.
///
/// # Errors
/// If the lab fails or is cancelled. A peer that can't be had is told in the table.
pub(super) fn measure(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    let [tester, worker] = lineup.cores;
    table.note(format!(
        "One thread on core {tester} sends and verifies frames in bursts of {BURST}, with AF_XDP \
         on the containers' devices. The switch runs on core {worker}, except the Linux bridge, \
         which runs on the tester's core. Latency is measured from a frame's scheduled send time."
    ));
    for (workload, size) in SIZES.into_iter().take(lineup.effort.sizes) {
        let mut contestants = Vec::new();
        for peer in peers() {
            contestants
                .extend(table.available(peer.name(), SystemUnderTest::new(lineup, &*peer, size))?);
        }
        on_core(tester, || {
            for _ in 0..lineup.effort.repeats {
                for contestant in &mut contestants {
                    lineup.begin(&format!("{workload}: {}", contestant.name));
                    for (workload, reading) in contestant.compete(lineup, workload)? {
                        table.add(&workload, contestant.name, reading);
                    }
                }
            }
            Ok::<_, Error>(())
        })??;
        contestants.into_iter().try_for_each(|contestant| contestant.wire.close())?;
        table.target(workload, ZERO_LOSS, BareForwarder.name(), 0.95);
    }
    Ok(())
}

const ZERO_LOSS: &str = "zero-loss rate";
const HALF_PERCENT: &str = "0.5 %-loss rate";

/// A switch between two containers, with a tester attached to their devices.
struct SystemUnderTest<'a> {
    name: &'static str,
    connection: Box<dyn Connection>,
    wire: AttachedTester,
    _site: Testbed<'a>,
}

impl<'a> SystemUnderTest<'a> {
    fn new(lineup: &'a Comparison<'a>, peer: &dyn Subject, size: u16) -> Result<Self, Error> {
        let (site, mut connection) = lineup.connect(peer, "packets")?;
        let wire = site.wire(size, SendBackend::PacketSocket)?;
        connection.rest(true)?;
        Ok(Self { name: peer.name(), connection, wire, _site: site })
    }

    /// One repeat of everything, and again where somebody was kept from working.
    fn compete(&mut self, lineup: &Comparison<'_>, workload: &str) -> Result<Readings, Error> {
        let mut readings = Vec::new();
        for _ in 0..lineup.effort.attempts {
            self.connection.rest(false)?;
            readings = self.measure(lineup, workload)?;
            self.connection.rest(true)?;
            if readings.iter().all(|(_, reading)| !reading.is_disturbed()) {
                break;
            }
        }
        Ok(readings)
    }

    fn measure(&mut self, lineup: &Comparison<'_>, workload: &str) -> Result<Readings, Error> {
        let mut readings = Vec::new();
        let mut add = |workload: &str, reading| readings.push((workload.to_owned(), reading));
        let mut trials = self.wire.trials(self.connection.worker(), BURST, lineup.cancel);
        let found = throughputs(lineup, &mut trials)?;
        for (quantity, load) in [ZERO_LOSS, HALF_PERCENT].into_iter().zip(found) {
            add(workload, Reading { conditions: trials.conditions, ..rate(quantity, load) });
        }
        let time = lineup.effort.time;
        let full = trials.run(None, time);
        let received = rate("received at full load", full.received_per_second());
        add(workload, Reading { conditions: Some(full.conditions), ..received });
        for (load, part) in LOADS.into_iter().filter(|_| found[0] > 0.0) {
            let run = trials.run(Some(found[0] * part), time);
            let workload = format!("{workload} at {load}");
            latencies(&run).for_each(|reading| add(&workload, reading));
        }
        let burst = trials.longest_burst() as f64;
        add(workload, Reading::new("longest burst", "frames", Better::Higher, burst));
        Ok(readings)
    }
}

/// What was measured in one repeat, each with its workload.
type Readings = Vec<(String, Reading)>;

/// What gets through without a loss and with half a percent, in frames per second; zero where even the least load loses more.
fn throughputs(lineup: &Comparison<'_>, trials: &mut Trials<'_>) -> Result<[f64; 2], Error> {
    let found = lineup.effort.search().run(trials);
    lineup.cancel.check()?;
    let found = found.map_err(|error| Error::Search(error.to_string()))?;
    let load =
        |goal: usize| found.get(goal).copied().flatten().map_or(0.0, |found| found.lower_bound);
    Ok([load(0), load(1)])
}

fn rate(quantity: &'static str, per_second: f64) -> Reading {
    Reading::new(quantity, "Mpps", Better::Higher, per_second / 1e6)
}

fn latencies(run: &Run) -> impl Iterator<Item = Reading> {
    PERCENTILES.into_iter().map(|percentile| Reading {
        at: Some(Point { axis: PERCENTILE.to_owned(), value: percentile }),
        conditions: Some(run.conditions),
        ..Reading::new("latency, one way", "µs", Better::Lower, run.latency_us(percentile))
    })
}
