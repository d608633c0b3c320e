//! A hundred heddle processes with default settings, three of them managers. Each has a container
//! in one encrypted network, which is a backend of a service with a published port.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;

use super::Results;
use super::footprint::{self, Memory};
use super::rig::{Rig, in_netns, max_time};
use crate::lab::cluster::Cluster;
use crate::lab::lan::{self, Lan};
use crate::lab::switch::Switch;
use crate::lab::{Error, Result, cpu};
use crate::threads::parallel_map;

const HOST_COUNT: usize = 100;
const QUICK_HOST_COUNT: usize = 20;
const MANAGER_COUNT: usize = 3;
/// How many hosts join or attach at once. All share this machine's cores.
const CONCURRENT_JOINS: usize = 5;
const NEW_CONTAINERS: usize = 5;
/// How long to wait after the last configuration change before idle CPU and memory are measured.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// How long idle hosts are measured: one cycle of path MTU probes.
const IDLE_TIME: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const ECHO_PORT: u16 = 7;

struct LargeCluster<'a> {
    rig: &'a Rig<'a>,
    cluster: Cluster<'a>,
    host_count: usize,
}

/// A container's UDP socket, and the address at which other containers reach that socket.
type Endpoint = (UdpSocket, SocketAddr);

pub(super) fn measure(rig: &Rig<'_>, figures: &mut Results<'_, '_>) -> Result<()> {
    let host_count = if figures.is_quick { QUICK_HOST_COUNT } else { HOST_COUNT };
    let cluster =
        Cluster::start(&rig.lab, rig.heddle, Lan::build(&rig.lab, host_count)?.hosts, lan::DEVICE)?;
    let (mut scale, started) = (LargeCluster { rig, cluster, host_count }, Instant::now());
    scale.cluster.form(lan::host_address(0), MANAGER_COUNT, CONCURRENT_JOINS)?;
    let is_alive = |member: &Value| member["state"] == "alive";
    (0..host_count).try_for_each(|host| {
        scale.wait_for_count(host, ["cluster", "members"], host_count, is_alive)
    })?;
    figures.add_time(&format!("{host_count} hosts join"), started.elapsed(), None);
    let started = Instant::now();
    let endpoints = scale.attach_all()?;
    figures.add_time("all attach and have keys", started.elapsed(), None);
    scale.create_service()?;
    thread::sleep(SETTLING_TIME);
    scale.measure_idle(figures)?;
    let slowest_change =
        max_time(0..NEW_CONTAINERS, |number| scale.time_attach(number, &endpoints))?;
    figures.add_time("a new container reaches all, slowest", slowest_change, Some(2000.0));
    for (workload, message) in [
        ("hosts declared dead", "cluster host is dead"),
        ("failed key exchanges", "key exchange with a peer failed"),
    ] {
        let log_lines = scale.count_logged(message)? as f64;
        figures.add(workload, ("log lines", "lines"), log_lines, Some(1.0));
    }
    scale.cluster.switches.iter_mut().flatten().try_for_each(Switch::check)
}

impl LargeCluster<'_> {
    /// Gives each host a container, and waits until all pairs of hosts have negotiated ESP keys.
    fn attach_all(&self) -> Result<Vec<Endpoint>> {
        self.cluster
            .run(0, "network create web --driver overlay --encrypted --subnet 10.0.0.0/16")?;
        let (hosts, mut endpoints): (Vec<_>, _) = ((0..self.host_count).collect(), Vec::new());
        for batch in hosts.chunks(CONCURRENT_JOINS) {
            endpoints.extend(parallel_map(batch, |&host| {
                let mut has_network = || Ok(self.cluster.run(host, "network ls")?.contains("web"));
                self.rig.wait_long("the network", &mut has_network)?;
                self.add_container(host, &format!("web-{host}"))
            })?);
            let has_key = |peer: &Value| peer["cipher"].is_string();
            batch.iter().try_for_each(|host| {
                self.wait_for_count(*host, ["keys", "peers"], endpoints.len() - 1, has_key)
            })?;
        }
        Ok(endpoints)
    }

    fn create_service(&self) -> Result<()> {
        let backends: Vec<_> =
            (0..self.host_count).map(|host| format!("--backend web-{host}")).collect();
        let create =
            format!("service create front --network web --port 8080:80 {}", backends.join(" "));
        self.cluster.run(0, &create)?;
        (0..self.host_count)
            .try_for_each(|host| self.wait_for_count(host, ["services", "services"], 1, |_| true))
    }

    fn measure_idle(&self, figures: &mut Results<'_, '_>) -> Result<()> {
        let pids: Vec<_> = self.cluster.switches.iter().flatten().map(Switch::pid).collect();
        let mut cpu_percentages = cpu::percent_of_core(&pids, IDLE_TIME, self.rig.lab.cancel())?;
        let (managers, workers) = cpu_percentages.split_at_mut(MANAGER_COUNT);
        workers.sort_by(f64::total_cmp);
        let cpu = ("CPU", "% of a core");
        figures.add("idle worker, median", cpu, workers[workers.len() / 2], None);
        figures.add("idle worker, highest", cpu, maximum(workers.iter().copied()), Some(0.5));
        figures.add("idle manager, highest", cpu, maximum(managers.iter().copied()), Some(0.5));
        let footprints =
            pids.into_iter().map(footprint::process_memory).collect::<Result<Vec<_>, _>>()?;
        let mut add_memory = |workload, part: fn(&Memory) -> f64, target| {
            figures.add(workload, ("memory", "MiB"), maximum(footprints.iter().map(part)), target);
        };
        add_memory("resident, highest", |host| host.resident_mib, Some(64.0));
        add_memory("of that anonymous", |host| host.anonymous_mib, None);
        Ok(())
    }

    /// Creates one more container, and measures the time until it has received a UDP reply from
    /// every other container.
    fn time_attach(&self, number: usize, peers: &[Endpoint]) -> Result<Duration> {
        let (started, host) = (Instant::now(), number * (peers.len() - 1) / (NEW_CONTAINERS - 1));
        let (socket, _) = self.add_container(host, &format!("new-{number}"))?;
        let mut pending_peers: Vec<_> = peers.iter().collect();
        self.rig.wait("replies from all containers", &mut || {
            // Ignore send errors: the next round sends to every unanswered container again.
            pending_peers.iter().for_each(|(_, address)| _ = socket.send_to(&[0], address));
            thread::sleep(PROBE_INTERVAL);
            for (peer, _) in &pending_peers {
                while let Ok((_, from)) = peer.recv_from(&mut [0]) {
                    let _ = peer.send_to(&[0], from);
                }
            }
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                pending_peers.retain(|(_, address)| *address != from);
            }
            Ok(pending_peers.is_empty())
        })?;
        Ok(started.elapsed())
    }

    fn add_container(&self, host: usize, name: &str) -> Result<Endpoint> {
        let container = self.rig.lab.container(name)?;
        // Disable IPv6, as Docker does on an IPv4-only network. Otherwise router solicitations
        // would be flooded to all hosts.
        container.disable_ipv6()?;
        let address = self.cluster.attach(host, &container, "web")?;
        let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, ECHO_PORT));
        let socket = in_netns(container.netns(), wildcard, &|| {
            let socket = UdpSocket::bind(wildcard)?;
            socket.set_nonblocking(true).map(|()| socket)
        })?;
        Ok((socket, SocketAddr::new(address, ECHO_PORT)))
    }

    /// Waits until `count` items of a list in `heddle show TOPIC` satisfy `is_match`.
    fn wait_for_count(
        &self,
        host: usize,
        [topic, list]: [&str; 2],
        count: usize,
        is_match: impl Fn(&Value) -> bool,
    ) -> Result<()> {
        let description = format!("{count} {list} on {}", lan::host_name(host));
        let mut has_enough =
            || Ok(self.cluster.count_matching(host, [topic, list], &is_match)? >= count);
        self.rig.wait_long(&description, &mut has_enough).map(drop)
    }

    fn count_logged(&self, message: &str) -> Result<usize> {
        let count_on_host = |host| {
            let log_path =
                self.rig.lab.directory().join(lan::host_name(host)).with_extension("log");
            let text =
                fs::read_to_string(&log_path).map_err(|e| Error::file_io("read", &log_path, e))?;
            Ok(text.matches(message).count())
        };
        (0..self.host_count).map(count_on_host).sum()
    }
}

fn maximum(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
