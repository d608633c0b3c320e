//! Benchmarks of the control plane: forwarding stalls during reconfiguration, restart time, and
//! memory use.

use std::fmt::Write;
use std::thread;
use std::time::{Duration, Instant};

use super::Comparison;
use super::table::{Reading, Table};
use crate::document::{Better, HEDDLE};
use crate::generator::{Amount, Plan, SendBackend};
use crate::lab::network::{self, Kind};
use crate::lab::peers::{Heddle, NETWORK, Testbed};
use crate::lab::switch::Switch;
use crate::lab::traffic::ping;
use crate::lab::{Error, process};
use crate::pipeline::measure::on_core;

/// Frames per second while tables change: one each 10 µs, so that a pause of that length shows.
const RATE: f64 = 100_000.0;

/// Time between two configuration reloads.
const RELOAD_INTERVAL: Duration = Duration::from_millis(50);

/// Endpoints that come and go with each change. They are in memory: devices would be the kernel's work.
const ENDPOINTS: usize = 50;

/// Services of the large configuration, and the memory in MiB that the daemon may take with them.
const SERVICES: u16 = 10_000;
const SERVICES_TARGET: f64 = 100.0;

/// Measures heddle.
///
/// # Errors
/// If the lab fails or is cancelled.
pub(super) fn measure(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    table.note(format!(
        "Blocked: frames lost while {ENDPOINTS} endpoints are added or removed every {} ms, \
         divided by the rate of {RATE} frames per second. Start: time from process start to the \
         first ping reply between two containers whose devices already exist.",
        RELOAD_INTERVAL.as_millis()
    ));
    for _ in 0..lineup.effort.repeats {
        blocked(lineup, table)?;
        starts(lineup, table)?;
        services(lineup, table)?;
    }
    Ok(())
}

fn blocked(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    let [tester, core] = lineup.cores;
    let site = Testbed::new(lineup.lab, &lineup.options.heddle, &lineup.name("changes"), core)?;
    let heddle = Heddle { kind: Kind::VethByAfXdp, pinned: true };
    let mut running = heddle.start(&site)?;
    let mut wire = site.wire(64, SendBackend::AfXdp)?;
    let plan = Plan { rate: Some(RATE), burst: 1, amount: Amount::Time(lineup.effort.time * 5) };
    let texts = [running.configuration.clone(), with_more(&running.configuration)];
    let run = thread::scope(|scope| {
        let run = scope.spawn(|| on_core(tester, || wire.bench.run(&plan, lineup.cancel)));
        for text in texts.iter().cycle() {
            if run.is_finished() {
                break;
            }
            running.switch.configure(text)?;
            running.switch.reload()?;
            thread::sleep(RELOAD_INTERVAL);
        }
        let run = run.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok::<_, Error>(run?)
    })?;
    let microseconds = run.lost() as f64 / RATE * 1e6;
    table.add(
        "tables change",
        HEDDLE,
        Reading {
            // Who was kept from working and lost nothing all the same has shown it.
            conditions: (run.lost() > 0).then_some(run.conditions),
            ..Reading::new("blocked", "µs", Better::Lower, microseconds)
        },
    );
    wire.close()?;
    running.switch.stop()
}

/// heddle is started again where its devices are.
fn starts(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    let site =
        Testbed::new(lineup.lab, &lineup.options.heddle, &lineup.name("starts"), lineup.cores[1])?;
    let running = Heddle { kind: Kind::Tap, pinned: false }.start(&site)?;
    running.switch.stop()?;
    let started = Instant::now();
    let switch = Switch::start(lineup.lab, &running.host, site.heddle, &running.configuration)?;
    let pair = site.pair(false);
    // One after the other, each with half a second.
    let answered = ping::ping(pair.client, pair.address, 1, 56, lineup.cancel)?.received > 0
        || ping::ping(pair.client, pair.address, 9, 56, lineup.cancel)?.received > 0;
    let milliseconds = started.elapsed().as_secs_f64() * 1e3;
    let disturbed = (!answered).then(|| "no ping reply".to_owned());
    let reading = Reading {
        disturbed,
        ..Reading::new("time to first answer", "ms", Better::Lower, milliseconds)
    };
    table.add("start", HEDDLE, reading);
    table.add("2 endpoints", HEDDLE, own_memory(&switch));
    switch.stop()
}

/// A start with many services. Each has other backend ports, so no two have the same Maglev table.
fn services(lineup: &Comparison<'_>, table: &mut Table<'_>) -> Result<(), Error> {
    let host = lineup.lab.container(&lineup.name("services"))?;
    let mut text = network::heading(lineup.lab, &host, &[]);
    text += "[[network]]\nname = \"large\"\ndriver = \"bridge\"\nsubnets = [\"10.1.0.0/16\"]\n";
    for name in ["a", "b"] {
        text += &format!("[[port]]\nnetwork = \"large\"\nname = \"{name}\"\nkind = \"memory\"\n");
    }
    for port in 1..=SERVICES {
        text += &format!(
            "[[service]]\nname = \"s{port}\"\nnetwork = \"large\"\nports = [{port}]\n\
             backends = [{{ endpoint = \"a\" }}, {{ endpoint = \"b\" }}]\n"
        );
    }
    let started = Instant::now();
    let switch = Switch::start(lineup.lab, &host, &lineup.options.heddle, &text)?;
    let (workload, seconds) = (format!("{SERVICES} services"), started.elapsed().as_secs_f64());
    table.add(&workload, HEDDLE, Reading::new("time until ready", "s", Better::Lower, seconds));
    let memory = own_memory(&switch);
    let quantity = memory.quantity;
    table.add(&workload, HEDDLE, memory);
    table.target(&workload, quantity, HEDDLE, SERVICES_TARGET);
    switch.stop()
}

fn own_memory(switch: &Switch) -> Reading {
    let memory = process::own_memory(switch.pid()).unwrap_or(0) as f64 / f64::from(1 << 20);
    Reading::new("own memory", "MiB", Better::Lower, memory)
}

/// A configuration with further endpoints.
fn with_more(text: &str) -> String {
    let mut text = text.to_owned();
    for number in 0..ENDPOINTS {
        // Writing to a string can't fail.
        let _ = write!(
            text,
            "\n[[port]]\nnetwork = \"{}\"\nname = \"more-{number}\"\nkind = \"memory\"\n",
            NETWORK.name
        );
    }
    text
}
