//! A hundred heddle processes with default settings, three of them managers. Each has a container in
//! one encrypted network, which is a backend of a service with a published port.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::Value;

use super::lan::{self, Lan};
use super::rig::{Rig, concurrently, longest, with_sockets};
use super::{Figures, footprint};
use crate::lab::switch::Switch;
use crate::lab::{Error, cpu, network};

const HOSTS: usize = 100;
const QUICK_HOSTS: usize = 20;
const MANAGERS: usize = 3;
/// How many hosts join or attach at once. All share this machine's cores.
const BATCH: usize = 5;
const CHANGES: usize = 5;
/// The time from the last change to the measurement of idle hosts.
const SETTLING_TIME: Duration = Duration::from_secs(15);
/// How long idle hosts are measured: one cycle of path MTU probes.
const IDLE_TIME: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
const PORT: u16 = 7;

struct Cluster<'a> {
    rig: &'a Rig<'a>,
    switches: Vec<Switch>,
    apis: Vec<PathBuf>,
}

/// A container's socket, and its address.
type Endpoint = (UdpSocket, SocketAddr);

pub(super) fn measure(rig: &Rig<'_>, figures: &mut Figures<'_, '_>) -> Result<(), Error> {
    let hosts = if figures.is_quick { QUICK_HOSTS } else { HOSTS };
    let mut cluster = Cluster::start(rig, &Lan::build(rig, hosts)?)?;
    let started = Instant::now();
    cluster.join()?;
    figures.add_time(&format!("{hosts} hosts join"), started.elapsed(), None);
    let started = Instant::now();
    let endpoints = cluster.attach()?;
    figures.add_time("all attach and have keys", started.elapsed(), None);
    cluster.create_service()?;
    thread::sleep(SETTLING_TIME);
    cluster.measure_idle(figures)?;
    let slowest_change = longest(0..CHANGES, |number| cluster.change(number, &endpoints))?;
    figures.add_time("a new container reaches all, slowest", slowest_change, Some(2000.0));
    for (workload, message) in [
        ("hosts declared dead", "cluster host is dead"),
        ("failed key exchanges", "key exchange with a peer failed"),
    ] {
        figures.add(
            workload,
            ("log lines", "lines"),
            cluster.count_logged(message)? as f64,
            Some(1.0),
        );
    }
    cluster.switches.iter_mut().try_for_each(Switch::check)
}

impl<'a> Cluster<'a> {
    fn start(rig: &'a Rig<'a>, lan: &Lan) -> Result<Self, Error> {
        let switches = lan.hosts.iter().map(|host| {
            let host_table = network::host_table(&rig.lab, host, &[]);
            let text = format!("{host_table}\n[underlay]\ndevice = \"{}\"\n", lan::DEVICE);
            Switch::start(&rig.lab, host, rig.heddle, &text)
        });
        let apis = lan.hosts.iter().map(|host| network::api(&rig.lab, host)).collect();
        Ok(Self { rig, switches: switches.collect::<Result<_, _>>()?, apis })
    }

    /// Forms the cluster, and waits until every host reports all members as alive.
    fn join(&self) -> Result<(), Error> {
        let (founder, joiners) = (&self.apis[0], &self.apis[1..]);
        self.rig.run(founder, "cluster init")?;
        for (role, apis) in
            [("manager", &joiners[..MANAGERS - 1]), ("worker", &joiners[MANAGERS - 1..])]
        {
            let token = self.rig.run(founder, &format!("cluster token {role}"))?;
            let join = format!("cluster join {token} {}", lan::address(0));
            for batch in apis.chunks(BATCH) {
                concurrently(batch, |api| self.rig.run(api, &join))?;
            }
        }
        let is_alive = |member: &Value| member["state"] == "alive";
        (0..self.apis.len()).try_for_each(|host| {
            self.wait_for(host, ["cluster", "members"], self.apis.len(), is_alive)
        })
    }

    /// Gives each host a container, and waits for the keys of all pairs.
    fn attach(&self) -> Result<Vec<Endpoint>, Error> {
        self.rig.run(
            &self.apis[0],
            "network create web --driver overlay --encrypted --subnet 10.0.0.0/16",
        )?;
        let (hosts, mut endpoints): (Vec<_>, _) = ((0..self.apis.len()).collect(), Vec::new());
        for batch in hosts.chunks(BATCH) {
            endpoints.extend(concurrently(batch, |&host| {
                let mut is_known =
                    || Ok(self.rig.run(&self.apis[host], "network ls")?.contains("web"));
                self.rig.wait_long("the network", &mut is_known)?;
                self.add_container(host, &format!("web-{host}"))
            })?);
            let has_key = |peer: &Value| peer["cipher"].is_string();
            batch.iter().try_for_each(|host| {
                self.wait_for(*host, ["keys", "peers"], endpoints.len() - 1, has_key)
            })?;
        }
        Ok(endpoints)
    }

    fn create_service(&self) -> Result<(), Error> {
        let backends: Vec<_> =
            (0..self.apis.len()).map(|host| format!("--backend web-{host}")).collect();
        let create =
            format!("service create front --network web --port 8080:80 {}", backends.join(" "));
        self.rig.run(&self.apis[0], &create)?;
        (0..self.apis.len())
            .try_for_each(|host| self.wait_for(host, ["services", "services"], 1, |_| true))
    }

    fn measure_idle(&self, figures: &mut Figures<'_, '_>) -> Result<(), Error> {
        let pids: Vec<_> = self.switches.iter().map(Switch::pid).collect();
        let mut shares = cpu::percent_of_core(&pids, IDLE_TIME, self.rig.lab.cancel())?;
        let (managers, workers) = shares.split_at_mut(MANAGERS);
        workers.sort_by(f64::total_cmp);
        let cpu = ("CPU", "% of a core");
        figures.add("idle worker, median", cpu, workers[workers.len() / 2], None);
        figures.add("idle worker, highest", cpu, highest(workers.iter().copied()), Some(0.5));
        figures.add("idle manager, highest", cpu, highest(managers.iter().copied()), Some(0.5));
        let memory = pids.into_iter().map(footprint::memory).collect::<Result<Vec<_>, _>>()?;
        let (hosts, mib) = (memory.iter(), ("memory", "MiB"));
        figures.add(
            "resident, highest",
            mib,
            highest(hosts.clone().map(|host| host.resident)),
            Some(64.0),
        );
        figures.add("of that anonymous", mib, highest(hosts.map(|host| host.anonymous)), None);
        Ok(())
    }

    /// The time from the command that creates a container until it has had a reply from all others.
    fn change(&self, number: usize, peers: &[Endpoint]) -> Result<Duration, Error> {
        let (started, host) = (Instant::now(), number * (peers.len() - 1) / (CHANGES - 1));
        let (socket, _) = self.add_container(host, &format!("new-{number}"))?;
        let mut unanswered: Vec<_> = peers.iter().collect();
        self.rig.wait("replies from all containers", &mut || {
            // A datagram that cannot be sent is lost.
            unanswered.iter().for_each(|(_, address)| _ = socket.send_to(&[0], address));
            thread::sleep(PROBE_INTERVAL);
            for (peer, _) in &unanswered {
                while let Ok((_, from)) = peer.recv_from(&mut [0]) {
                    let _ = peer.send_to(&[0], from);
                }
            }
            while let Ok((_, from)) = socket.recv_from(&mut [0]) {
                unanswered.retain(|(_, address)| *address != from);
            }
            Ok(unanswered.is_empty())
        })?;
        Ok(started.elapsed())
    }

    fn add_container(&self, host: usize, name: &str) -> Result<Endpoint, Error> {
        let container = self.rig.lab.container(name)?;
        // As Docker does on a network without IPv6. Router solicitations would be flooded to all hosts.
        container.disable_ipv6()?;
        let create =
            format!("endpoint create {name} --network web --netns {}", container.netns_name());
        let text = self.rig.run(&self.apis[host], &create)?;
        let endpoint: Value = serde_json::from_str(&text).unwrap_or_default();
        let address =
            endpoint["address"][0].as_str().and_then(|net| net.split('/').next()?.parse().ok());
        let address: IpAddr = address.ok_or(Error::Shown(text))?;
        let wildcard = SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT));
        let socket = with_sockets(container.netns(), wildcard, &|| {
            let socket = UdpSocket::bind(wildcard)?;
            socket.set_nonblocking(true).map(|()| socket)
        })?;
        Ok((socket, SocketAddr::new(address, PORT)))
    }

    /// Waits until `count` items of a list in `heddle show TOPIC` satisfy `is_match`.
    fn wait_for(
        &self,
        host: usize,
        [topic, list]: [&str; 2],
        count: usize,
        is_match: impl Fn(&Value) -> bool,
    ) -> Result<(), Error> {
        let mut is_complete = || {
            let report = self.rig.show(&self.apis[host], topic)?;
            Ok(report[list].as_array().into_iter().flatten().filter(|item| is_match(item)).count()
                >= count)
        };
        self.rig
            .wait_long(&format!("{count} {list} on {}", lan::name(host)), &mut is_complete)
            .map(drop)
    }

    fn count_logged(&self, message: &str) -> Result<usize, Error> {
        let count = |host| {
            let log = self.rig.lab.directory().join(lan::name(host)).with_extension("log");
            let text = fs::read_to_string(&log).map_err(|e| Error::file("read", &log, e))?;
            Ok(text.matches(message).count())
        };
        (0..self.apis.len()).map(count).sum()
    }
}

fn highest(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
