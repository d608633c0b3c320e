//! Measures what a container's flood costs its neighbour on a [server](crate::lab::server), without
//! rate limits. The host has its default number of workers, so no more than cores.

use std::thread;
use std::time::Duration;

use super::Results;
use super::rig::Rig;
use super::server::{fill_tables, start_host};
use crate::lab::Result;
use crate::lab::overlay::{Family, WEB};
use crate::lab::server::CONTAINERS;
use crate::lab::traffic::flood::{Flood, Request, SERVICE_PORT, Targets};
use crate::lab::traffic::ping::ping;

const REQUESTS: usize = 200;
const INTERVAL: Duration = Duration::from_millis(5);
/// Shorter than the retransmission of a SYN.
const LOSS_TIMEOUT: Duration = Duration::from_millis(900);
const DELAY_TARGET_MS: f64 = 1.0;

struct Series {
    name: String,
    median: Duration,
    lost: usize,
}

pub(super) fn measure(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    let hosts = start_host(rig, "floods", CONTAINERS, "", None)?;
    fill_tables(&hosts)?;
    let vip = hosts.plan().addresses(CONTAINERS + 1)[0];
    let ports = format!("--port {SERVICE_PORT} --port {SERVICE_PORT}/udp");
    let options =
        format!("--network {} --vip {vip} --backend {}", WEB.name, hosts.container(1).name());
    rig.run_cli(hosts.api(0), &format!("service create flooded {ports} {options}"))?;
    let pair = hosts.pair(0, 1, Family::V4);
    let targets = Targets::open(pair.server, WEB.gateways()[0], vip)?;
    let cancel = rig.lab.cancel();
    let time_ping = || {
        let trips = ping(pair.client, pair.address, 1, 56, cancel).ok()?;
        (trips.lost() == 0).then(|| Duration::from_secs_f64(trips.p50_us / 1e6))
    };
    let measure_all = || {
        let mut series = vec![Series::measure("ping".to_owned(), time_ping)];
        for request in Request::ALL {
            let time = || request.time(pair.client, &targets, LOSS_TIMEOUT);
            series.push(Series::measure(request.to_string(), time));
        }
        series
    };
    let when_quiet = measure_all();
    // A flood's backlog would delay the next one from the same container. That of broadcasts takes
    // seconds, so they are last.
    for (flood, member) in Flood::ALL.iter().rev().zip(2..) {
        let when_flooded = flood.during(hosts.container(member).netns(), &targets, measure_all)?;
        for (quiet, flooded) in when_quiet.iter().zip(when_flooded) {
            let workload = format!("{flood}, {}", flooded.name);
            let delay_ms = flooded.median.saturating_sub(quiet.median).as_secs_f64() * 1e3;
            results.add(&workload, ("added delay", "ms"), delay_ms, Some(DELAY_TARGET_MS));
            results.add(&workload, ("lost", "requests"), flooded.lost as f64, Some(0.5));
        }
    }
    Ok(())
}

impl Series {
    fn measure(name: String, time: impl Fn() -> Option<Duration>) -> Self {
        let mut times = Vec::new();
        for _ in 0..REQUESTS {
            thread::sleep(INTERVAL);
            times.extend(time());
        }
        times.sort_unstable();
        let median = times.get(REQUESTS / 2).copied().unwrap_or(LOSS_TIMEOUT);
        Self { name, median, lost: REQUESTS - times.len() }
    }
}
