//! Measures how long control plane operations take with a large configuration.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use super::host::{Host, Port};
use super::overlay;
use super::rig::{Rig, TIMEOUT, in_netns, max_time, percentile};
use crate::lab::network::{self, Kind};
use crate::lab::traffic::http;
use crate::lab::{Error, Result, query};

const PEER_COUNT: u32 = 67;
const REMOTE_COUNT: u32 = 5003;
const PORT_COUNT: u32 = 1003;
const NETWORK_COUNT: u32 = 500;

/// An API request's method, path and body. `%` is replaced by the iteration number.
pub(super) type Request = (&'static str, &'static str, &'static str);

#[rustfmt::skip]
const API_REQUESTS: [Request; 9] = [
    ("POST", "peers", r#"{"name": "new-%", "address": "172.30.0.%"}"#),
    ("PATCH", "peers/new-%", r#"{"address": "172.29.0.%"}"#),
    ("POST", "remotes", r#"{"name": "r%", "network": "large", "peer": "peer-0", "address": "10.1.254.%"}"#),
    ("PATCH", "remotes/r%", r#"{"peer": "peer-%"}"#),
    ("PATCH", "remotes/r%", r#"{"peer": "new-%"}"#),
    ("POST", "endpoints", r#"{"name": "e%", "network": "large", "kind": "memory"}"#),
    ("DELETE", "endpoints/e%", ""),
    ("DELETE", "remotes/r%", ""),
    ("DELETE", "peers/new-%", ""),
];

/// The given percentile of API request latency with many peers and remote endpoints, for the
/// slowest kind of configuration change.
pub(super) fn config_change_time(rig: &Rig<'_>, percent: usize) -> Result<Duration> {
    let mut plan = overlay::two_host_plan("udp");
    plan.settings.more = large_overlay_toml(REMOTE_COUNT);
    let hosts = overlay::start(rig, plan)?;
    slowest_request_time(hosts.api(0), &API_REQUESTS, percent, &mut || Ok(()))
}

/// Repeats each of these API requests, and returns the highest of their latency percentiles.
/// `prepare` runs before each request's repeats.
pub(super) fn slowest_request_time(
    api: &Path,
    changes: &[Request],
    percent: usize,
    prepare: &mut dyn FnMut() -> Result<()>,
) -> Result<Duration> {
    max_time(changes, |(method, path, body)| {
        prepare()?;
        percentile(percent, 31, &mut |number| {
            let [path, body] =
                [path, body].map(|text| text.replace('%', &(number + 1).to_string()));
            time_request(api, method, &format!("/v1/{path}"), &body)
        })
    })
}

/// How long a Prometheus scrape blocks heddle's control thread with about 1,000 ports, according to
/// heddle's own metric.
pub(super) fn metrics_scrape_time(rig: &Rig<'_>) -> Result<Duration> {
    let host =
        Host::start(rig, Port::Created(Kind::Tap), &large_network_toml("bridge", PORT_COUNT - 2))?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9477));
    let metrics_text = in_netns(host.host.netns(), address, &|| {
        http::exchange(address, "GET /metrics HTTP/1.1\r\nhost: heddle\r\n\r\n", TIMEOUT)
    })?;
    let metric = "heddle_metrics_reading_seconds";
    let seconds =
        metrics_text.lines().find_map(|line| line.strip_prefix(metric)?.trim().parse().ok());
    seconds.map(Duration::from_secs_f64).ok_or_else(|| Error::Shown(format!("no metric {metric}")))
}

/// The time from process start to the first forwarded packet, on a host that is a member of many
/// networks.
pub(super) fn start_time_with_many_networks(rig: &Rig<'_>) -> Result<Duration> {
    let network_toml = |number: u32| {
        let subnets = format!("[\"10.{}.{}.0/24\"]", 1 + number / 256, number % 256);
        network::network_toml(&format!("n{number}"), "bridge", &subnets)
    };
    let (tables, started) =
        ((0..NETWORK_COUNT).map(network_toml).collect::<String>(), Instant::now());
    let _host = Host::start(rig, Port::Created(Kind::VethByPacketSockets), &tables)?;
    Ok(started.elapsed())
}

/// The time of the API request that publishes 30,000 ports of a container on a different port
/// range.
pub(super) fn port_publishing_time(rig: &Rig<'_>) -> Result<Duration> {
    const SERVICE_JSON: &str = r#"{"name": "range", "network": "site", "mode": "dnsrr",
        "ports": ["10000-39999:20000-49999"], "backends": [{"endpoint": "p0"}]}"#;
    let host = Host::start(rig, Port::Existing("af_packet"), "")?;
    time_request(&host.api, "POST", "/v1/services", SERVICE_JSON)
}

/// Measures the latency of one API request. Fails unless the status is 2xx.
fn time_request(api: &Path, method: &str, path: &str, body: &str) -> Result<Duration> {
    let started = Instant::now();
    match query::request(api, method, path, body)? {
        (200..300, _) => Ok(started.elapsed()),
        (_, error) => Err(Error::Shown(error)),
    }
}

fn large_network_toml(driver: &str, ports: u32) -> String {
    let ports = (0..ports).map(|port| network::memory_port_toml("large", &format!("m{port}")));
    let vni = if driver == "overlay" { "vni = 5003\n" } else { "" };
    network::network_toml("large", driver, "[\"10.0.0.0/14\"]") + vni + &ports.collect::<String>()
}

pub(super) fn large_overlay_toml(remote_count: u32) -> String {
    let mut toml = large_network_toml("overlay", 2);
    for peer in 0..PEER_COUNT {
        toml +=
            &format!("[[peer]]\nname = \"peer-{peer}\"\naddress = \"192.0.2.{}\"\n", 100 + peer);
    }
    for remote in 0..remote_count {
        let (peer, address) = (remote % PEER_COUNT, Ipv4Addr::from(0x0a01_0100 + remote));
        toml += &format!(
            "[[remote]]\nnetwork = \"large\"\npeer = \"peer-{peer}\"\naddress = \"{address}\"\n"
        );
    }
    toml
}
