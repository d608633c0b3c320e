//! Measures what a crash, a restart and an upgrade cost on a large host whose heddle runs under
//! systemd, with the packaged unit.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use super::Results;
use super::probe::Probe;
use super::rig::{Rig, in_netns};
use super::server::start_host;
use crate::lab::overlay::{Encryption, Family, Topology, WEB};
use crate::lab::server::{CONTAINERS, WORKERS_TOML};
use crate::lab::switch::Switch;
use crate::lab::systemd::Systemd;
use crate::lab::{Error, Result};

const LONG_STOP: Duration = Duration::from_secs(600);
/// Longer than the lease of offloaded flows.
const QUICK_LONG_STOP: Duration = Duration::from_secs(40);
const ROUND_TRIP_TIMEOUT: Duration = Duration::from_secs(2);
const ROUNDS: usize = 5;
const PAUSE_TARGET_MS: f64 = 300.0;
/// The time between events. A round then takes over 3 s, so that the unit restarts heddle at once
/// after each crash.
const EVENT_INTERVAL: Duration = Duration::from_millis(1100);
const EMBEDDED_DNS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

#[derive(Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum Event {
    #[display("crash")]
    Crash,
    #[display("restart")]
    Restart,
    #[display("upgrade")]
    Upgrade,
}

pub(super) fn measure(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    Systemd::require()?;
    for (name, encryption) in [("clear", None), ("encrypted", Some(Encryption::Agreed))] {
        let host = LargeHost::start(rig, name, encryption)?;
        for _ in 0..if results.is_quick { 1 } else { ROUNDS } {
            for event in [Event::Crash, Event::Restart, Event::Upgrade] {
                host.measure(event, &format!("{event}, {name}"), results)?;
            }
        }
    }
    Ok(())
}

/// Counts the established connections that do not carry traffic throughout a long stop and the next
/// start. Each container is an end of one: to another container, or to the peer's.
pub(super) fn measure_long_stop(rig: &Rig<'_>, results: &mut Results<'_, '_>) -> Result<()> {
    Systemd::require()?;
    let host = LargeHost::start(rig, "stopped", None)?;
    let mut connections = Vec::new();
    for first in (1..CONTAINERS).step_by(3) {
        connections.push(host.connect(first, first + 1)?);
        connections.push(host.connect(first + 2, CONTAINERS)?);
    }
    let count = connections.len();
    let mut use_for = |time| -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < time {
            connections.retain(|ends| round_trip(ends).is_ok());
            thread::sleep(Duration::from_secs(1));
            rig.lab.cancel().check()?;
        }
        Ok(())
    };
    use_for(2 * ROUND_TRIP_TIMEOUT)?;
    host.systemd.systemctl("stop heddle")?;
    use_for(if results.is_quick { QUICK_LONG_STOP } else { LONG_STOP })?;
    host.systemd.systemctl("start heddle")?;
    use_for(2 * ROUND_TRIP_TIMEOUT)?;
    let stalled = (count - connections.len()) as f64;
    results.add(&format!("{count} connections"), ("stalled", "connections"), stalled, Some(0.5));
    Ok(())
}

fn round_trip([client, server]: &[TcpStream; 2]) -> io::Result<()> {
    for (mut from, mut to) in [(client, server), (server, client)] {
        from.write_all(&[0])?;
        to.set_read_timeout(Some(ROUND_TRIP_TIMEOUT))?;
        to.read_exact(&mut [0])?;
    }
    Ok(())
}

/// A host under systemd with many containers, and a peer with one.
struct LargeHost<'a> {
    rig: &'a Rig<'a>,
    systemd: Systemd,
    hosts: Topology,
}

impl<'a> LargeHost<'a> {
    fn start(rig: &'a Rig<'a>, name: &str, encryption: Option<Encryption>) -> Result<Self> {
        let mut hosts = start_host(rig, name, CONTAINERS, WORKERS_TOML, encryption)?;
        hosts.take(0).map_or(Ok(()), Switch::stop)?;
        // The probes' container gets a rate limit, because its flows would otherwise be offloaded
        // and have no pause.
        let port = format!("name = \"{}\"\n", hosts.container(0).name());
        let limited_port = format!("{port}limits = {{ rate = \"10Gbps\" }}\n");
        let configuration = hosts.configuration(0).replace(&port, &limited_port);
        let systemd = Systemd::boot(&rig.lab, hosts.host(0), rig.heddle, &configuration)?;
        let host = Self { rig, systemd, hosts };
        host.wait_until_ready()?;
        if let Some(reason) = rig.show(host.hosts.api(0), "flows")?["unavailable"].as_str() {
            return Err(Error::Shown(format!("flow offload is unavailable: {reason}")));
        }
        rig.time_to_reach(&host.hosts.pair(0, CONTAINERS, Family::V4))?;
        Ok(host)
    }

    fn measure(&self, event: Event, workload: &str, results: &mut Results<'_, '_>) -> Result<()> {
        let rig = self.rig;
        let probes = self.start_probes()?;
        let started = Instant::now();
        match event {
            Event::Crash => self.systemd.systemctl("kill --kill-who=main --signal=KILL heddle")?,
            Event::Restart => self.systemd.systemctl("restart heddle")?,
            Event::Upgrade => rig.run_cli(self.hosts.api(0), "upgrade")?,
        };
        thread::sleep(EVENT_INTERVAL);
        self.wait_until_ready()?;
        let pauses = probes.iter().map(|(_, probe)| probe.longest_gap(rig, started));
        let pauses = pauses.collect::<Result<Vec<_>>>()?;
        for ((path, probe), pause) in probes.into_iter().zip(pauses) {
            let workload = format!("{workload}, {path}");
            results.add_time(&workload, pause, Some(PAUSE_TARGET_MS));
            let target = (event == Event::Upgrade || path.starts_with("DNS")).then_some(1.0);
            results.add(&workload, ("lost", "packets"), probe.count_lost(rig)? as f64, target);
        }
        Ok(())
    }

    fn connect(&self, client: usize, server: usize) -> Result<[TcpStream; 2]> {
        let pair = self.hosts.pair(client, server, Family::V4);
        let address = SocketAddr::new(pair.address, 0);
        let listener = in_netns(pair.server, address, &|| TcpListener::bind(address))?;
        in_netns(pair.client, address, &|| {
            Ok([TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0])
        })
    }

    fn start_probes(&self) -> Result<[(&'static str, Probe); 4]> {
        let flow_to = |member| Probe::start(self.rig, &self.hosts.pair(0, member, Family::V4));
        let client = self.hosts.container(0);
        let queries_to = |server| Probe::dns(self.rig, client.netns(), server, client.name());
        Ok([
            ("local", flow_to(1)?),
            ("to a peer", flow_to(CONTAINERS)?),
            ("DNS at 127.0.0.11", queries_to(EMBEDDED_DNS.into())?),
            ("DNS at the gateway", queries_to(WEB.gateways()[0])?),
        ])
    }

    fn wait_until_ready(&self) -> Result<()> {
        let mut is_active = || Ok(self.systemd.systemctl("is-active heddle").is_ok());
        self.rig.wait_long("heddle.service", &mut is_active).map(drop)
    }
}
