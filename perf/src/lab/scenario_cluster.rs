//! Scenario `cluster`: five hosts, three of them managers, join a cluster with a token. Objects
//! created on one host are used on all, and clients send requests throughout host failures,
//! restarts and a network partition.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::checks::Checks;
use super::host::{Container, Lab};
use super::report::{Report, Row};
use super::switch::Switch;
use super::traffic::http::{Clients, Server};
use super::traffic::ping::until_answered;
use super::underlay::{self, Fabric, Underlay};
use super::{Error, Options, RunningScenario, network, query};
use crate::machine::Machine;

/// This scenario has no baseline.
const BASELINE: &str = "none";

const HOSTS: usize = 5;
const MANAGERS: usize = 3;
/// Hosts that are never killed: their clients ask from when there is a service to the end.
const STEADY: [usize; 3] = [1, 2, 3];
/// A manager and a worker, who are cut off from the others.
const MINORITY: [usize; 2] = [2, 3];
const NETWORK: &str = "app";
const SERVICE: &str = "web";
const PORT: u16 = 80;
/// The API's HTTP status for a request that the managers did not answer.
const SERVICE_UNAVAILABLE: u16 = 503;

/// Time between the requests of each client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
/// How long no request may fail after a change. Longer than the client timeout.
const STABLE_PERIOD: Duration = Duration::from_millis(1200);
/// Time allowed until requests stop failing.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for any step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Builds the scenario and makes its checks.
///
/// # Errors
/// If it can't be built, a heddle ends, or the lab is cancelled; a check that fails is a row.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let (machine, started) = (Machine::current(), Instant::now());
    let mut cluster = Cluster::build(lab, options)?;
    cluster.gather()?;
    cluster.connect()?;
    cluster.serve()?;
    cluster.lose_manager()?;
    cluster.lose_worker()?;
    cluster.part()?;
    cluster.crowd.clear();
    let (seconds, rows) = (started.elapsed().as_secs_f64(), cluster.checks.rows);
    let report =
        Report { scenario: "cluster", peer: BASELINE, machine, rows, seconds, kept: Vec::new() };
    let containers = cluster.hosts.iter().chain(&cluster.containers);
    let switches = cluster.switches.into_iter().flatten().collect();
    Ok((report, RunningScenario::new(containers, switches)))
}

/// The scenario while its checks are made.
struct Cluster<'l> {
    lab: &'l Lab,
    heddle: PathBuf,
    checks: Checks,
    /// The clients of [`STEADY`] hosts.
    crowd: Vec<Clients>,
    wire: Fabric,
    hosts: Vec<Container>,
    /// By host.
    switches: Vec<Option<Switch>>,
    /// One for each host, and what has been plugged in since.
    containers: Vec<Container>,
    addresses: Vec<IpAddr>,
    servers: Vec<Server>,
}

impl<'l> Cluster<'l> {
    fn build(lab: &'l Lab, options: &Options) -> Result<Self, Error> {
        let checks = Checks::new(lab.cancel());
        checks.begin("building five hosts");
        let hosts = (1..=HOSTS).map(|number| lab.container(&format!("host-{number}")));
        let hosts = hosts.collect::<Result<Vec<_>, _>>()?;
        let underlay = Underlay { plain: options.plain_underlay, ..Underlay::default() };
        let wire = Fabric::join(lab, "", underlay, &hosts.iter().collect::<Vec<_>>())?;
        let switches = (0..HOSTS).map(|_| None).collect();
        let (crowd, containers, addresses, servers) = Default::default();
        let heddle = options.heddle.clone();
        let mut cluster = Self {
            lab,
            heddle,
            checks,
            crowd,
            wire,
            hosts,
            switches,
            containers,
            addresses,
            servers,
        };
        (0..HOSTS).try_for_each(|host| cluster.launch(host))?;
        Ok(cluster)
    }

    /// Starts a host's heddle, which is told how others reach it, and nothing else.
    fn launch(&mut self, host: usize) -> Result<(), Error> {
        let container = &self.hosts[host];
        let heading = network::heading(self.lab, container, &[]);
        let text = format!("{heading}\n[underlay]\ndevice = \"{}\"\n", underlay::DEVICE);
        self.switches[host] = Some(Switch::start(self.lab, container, &self.heddle, &text)?);
        Ok(())
    }

    /// What a command prints on a host.
    fn run(&self, host: usize, words: &[&str]) -> Result<String, Error> {
        let mut command = Command::new(&self.heddle);
        command.arg("--api").arg(network::api(self.lab, &self.hosts[host])).args(words);
        let output = command.output().map_err(|e| Error::file("run", &self.heddle, e))?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        Err(Error::Command { command: format!("heddle {}", words.join(" ")), said })
    }

    /// How long it takes until something is so; an error if it does not become so.
    fn wait(
        &self,
        what: &str,
        is_so: impl Fn(&Self) -> Result<bool, Error>,
    ) -> Result<Duration, Error> {
        let begun = Instant::now();
        while !is_so(self)? {
            self.checks.cancel.check()?;
            if begun.elapsed() > STEP_TIMEOUT {
                return Err(Error::Unavailable(format!(
                    "timed out after {STEP_TIMEOUT:?} waiting until {what}"
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(begun.elapsed())
    }

    /// Makes a check, whose note is what comes of it. One that fails is a row.
    fn check(
        &mut self,
        check: &str,
        work: impl FnOnce(&mut Self) -> Result<(bool, String), Error>,
    ) -> Result<(), Error> {
        self.checks.begin(check);
        let row = match work(self) {
            Ok((passed, note)) => Row::plain(check, passed, note),
            Err(Error::Cancelled) => return Err(Error::Cancelled),
            Err(error) => Row::plain(check, false, error.to_string()),
        };
        self.checks.note(row, self.switches.iter_mut().flatten())
    }

    fn gather(&mut self) -> Result<(), Error> {
        self.check("five hosts join with a token, three as managers", |this| {
            this.run(0, &["cluster", "init"])?;
            let manager = Underlay::default().address(0).to_string();
            for host in 1..HOSTS {
                let role = if host < MANAGERS { "manager" } else { "worker" };
                let token = this.run(0, &["cluster", "token", role])?;
                this.run(host, &["cluster", "join", &token, &manager])?;
            }
            let took = this.wait("all hosts see five members and three voters", Self::is_whole)?;
            Ok((true, format!("membership converged after {} ms", took.as_millis())))
        })
    }

    /// Whether all hosts know of each other, and of three managers that decide.
    fn is_whole(&self) -> Result<bool, Error> {
        for host in &self.hosts {
            let shown = query::topic(&self.heddle, &network::api(self.lab, host), "cluster")?;
            let members = shown["members"].as_array().map_or(&[][..], Vec::as_slice);
            let decide = members.iter().filter(|member| member["decides"] == true).count();
            if (members.len(), decide) != (HOSTS, MANAGERS) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a host reports at least half of the voting managers as dead.
    fn lacks_majority(&self, host: usize) -> Result<bool, Error> {
        let api = network::api(self.lab, &self.hosts[host]);
        let shown = query::topic(&self.heddle, &api, "cluster")?;
        let members = shown["members"].as_array().into_iter().flatten();
        let dead = members.filter(|member| member["decides"] == true && member["state"] == "dead");
        Ok(2 * dead.count() >= MANAGERS)
    }

    /// Plugs a new container in on a host; answers its number.
    fn plug(&mut self, host: usize) -> Result<usize, Error> {
        let number = self.containers.len();
        let name = format!("{NETWORK}-{}", number + 1);
        let container = self.lab.container(&name)?;
        let netns = container.netns_name().to_owned();
        self.containers.push(container);
        let made = self
            .run(host, &["endpoint", "create", &name, "--network", NETWORK, "--netns", &netns])?;
        let made: Value = serde_json::from_str(&made).unwrap_or_default();
        let address = made["address"][0].as_str().and_then(|text| text.split('/').next());
        let address = address.and_then(|text| text.parse().ok());
        self.addresses.push(address.ok_or_else(|| Error::Shown(made.to_string()))?);
        Ok(number)
    }

    /// How long it takes until one container reaches another.
    fn reach(&self, from: usize, to: usize) -> Result<Duration, Error> {
        let (netns, address) = (self.containers[from].netns(), self.addresses[to]);
        let took = until_answered(netns, address, STEP_TIMEOUT, self.lab.cancel())?;
        let unreachable = || Error::Unreachable {
            host: self.containers[from].name().to_owned(),
            address,
            within: STEP_TIMEOUT,
        };
        took.ok_or_else(unreachable)
    }

    fn connect(&mut self) -> Result<(), Error> {
        self.check("a network created on one host is usable on all", |this| {
            let keys = ["network", "create", NETWORK, "--driver", "overlay", "--encrypted"];
            this.run(0, &keys)?;
            let mut times = Vec::new();
            for host in 0..HOSTS {
                let is_known =
                    |this: &Self| Ok(this.run(host, &["network", "ls"])?.contains(NETWORK));
                this.wait("the host lists the network", is_known)?;
                let new = this.plug(host)?;
                if new > 0 {
                    times.push(this.reach(0, new)?);
                }
            }
            let slowest = times.iter().max().map_or(0, Duration::as_millis);
            Ok((true, format!("first packet at most {slowest} ms after a container was created")))
        })?;
        self.check("a container added later is reachable from another host", |this| {
            let new = this.plug(3)?;
            let took = this.reach(4, new)?;
            Ok((true, format!("first packet after {} ms", took.as_millis())))
        })?;
        self.check("hosts report their convergence time", |this| {
            let shown = |this: &Self, key: &str| -> Result<u64, Error> {
                let shown =
                    query::topic(&this.heddle, &network::api(this.lab, &this.hosts[0]), "cluster")?;
                shown["convergence"][key].as_u64().ok_or_else(|| Error::Shown(shown.to_string()))
            };
            // The first host has been there for all but its own.
            let others = this.containers.len() as u64 - 1;
            this.wait("every container has been probed", |this| {
                Ok(shown(this, "changes")? == others)
            })?;
            let [median, slowest] =
                [shown(this, "median_us")?, shown(this, "slowest_us")?].map(Duration::from_micros);
            let note = format!("creation to first packet: median {median:.1?}, max {slowest:.1?}");
            Ok((shown(this, "unreached")? == 0, note))
        })
    }

    /// A client on every host that is `there`, who asks the service.
    fn clients(&self, there: &[usize]) -> Result<Vec<Clients>, Error> {
        let shown = self.run(there[0], &["service", "inspect", SERVICE])?;
        let shown: Value = serde_json::from_str(&shown).unwrap_or_default();
        let vip = shown["vip"][0].as_str().and_then(|text| text.parse().ok());
        let vip: IpAddr = vip.ok_or_else(|| Error::Shown(shown.to_string()))?;
        let client = |&host: &usize| {
            let netns = self.containers[host].netns();
            Ok(Clients::paced(
                netns,
                self.addresses[host],
                (vip, PORT).into(),
                (1, REQUEST_INTERVAL),
            )?)
        };
        there.iter().map(client).collect()
    }

    fn serve(&mut self) -> Result<(), Error> {
        self.check("a service created on one host is reachable on all", |this| {
            let mut words =
                vec!["service", "create", SERVICE, "--network", NETWORK, "--port", "80"];
            words.extend(["--health", "tcp,interval=200ms,timeout=200ms,fall=2"]);
            let names: Vec<_> = (1..=HOSTS).map(|number| format!("{NETWORK}-{number}")).collect();
            names.iter().for_each(|name| words.extend(["--backend", name.as_str()]));
            for (container, name) in this.containers.iter().zip(&names) {
                this.servers.push(Server::start(container.netns(), PORT, name)?);
            }
            this.run(1, &words)?;
            let has_it = |this: &Self| Ok(this.run(0, &["service", "inspect", SERVICE]).is_ok());
            this.wait("the first host lists the service", has_it)?;
            let crowd = this.clients(&[0, 1, 2, 3, 4])?;
            let took = this.wait("every client is served by all backends", |_| {
                Ok(crowd.iter().all(|client| client.outcome().served.len() == HOSTS))
            })?;
            this.crowd = this.clients(&STEADY)?;
            Ok((
                true,
                format!("every client is served by all backends after {} ms", took.as_millis()),
            ))
        })
    }

    /// What it costs clients that something happens, and how long it takes until nothing fails any more.
    fn cost(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(bool, String), Error> {
        let [sent_before, before] = self.requests();
        thread::sleep(STABLE_PERIOD);
        let begun = Instant::now();
        work(self)?;
        let (mut calm_since, mut last) = (begun, before);
        while calm_since.elapsed() < STABLE_PERIOD && begun.elapsed() < STEP_TIMEOUT {
            self.checks.cancel.check()?;
            thread::sleep(POLL_INTERVAL);
            let [_, now] = self.requests();
            if now > last {
                (calm_since, last) = (Instant::now(), now);
            }
        }
        let sent = self.requests()[0] - sent_before;
        let (lost, took) = (last - before, (calm_since - begun).as_millis());
        let note = format!("{lost} of {sent} requests failed, the last after {took} ms");
        Ok((calm_since - begun < RECOVERY_TIMEOUT, note))
    }

    /// All requests so far, and those without an answer. Whoever reaches himself by the service sees its address, which
    /// is no failure.
    fn requests(&self) -> [u64; 2] {
        let outcomes = self.crowd.iter().map(Clients::outcome);
        outcomes.fold([0, 0], |[sent, failed], one| [sent + one.sent(), failed + one.failed])
    }

    fn kill(&mut self, host: usize) -> Result<(), Error> {
        self.switches[host].take().map_or(Ok(()), Switch::kill)
    }

    fn lose_manager(&mut self) -> Result<(), Error> {
        self.check("the first manager is killed", |this| this.cost(|this| this.kill(0)))?;
        self.check("a network is created while that manager is down", |this| {
            let begun = Instant::now();
            this.run(4, &["network", "create", "other", "--driver", "overlay"])?;
            Ok((true, format!("after {} ms", begun.elapsed().as_millis())))
        })?;
        self.revive(0)
    }

    fn revive(&mut self, host: usize) -> Result<(), Error> {
        self.check("the host restarts, and its containers are reachable", |this| {
            this.launch(host)?;
            let took = this.reach(STEADY[0], host)?;
            Ok((true, format!("after {} ms", took.as_millis())))
        })
    }

    fn lose_worker(&mut self) -> Result<(), Error> {
        self.check("a worker is killed", |this| this.cost(|this| this.kill(4)))?;
        self.revive(4)
    }

    fn part(&mut self) -> Result<(), Error> {
        let [manager, worker] = MINORITY;
        self.check("network partition: a manager and a worker are isolated", |this| {
            let cost = this.cost(|this| this.wire.part(&MINORITY))?;
            this.reach(manager, worker)?;
            this.reach(0, 1)?;
            Ok(cost)
        })?;
        self.check(
            "a container starts in the minority partition, and is reachable there",
            |this| {
                let new = this.plug(worker)?;
                let took = this.reach(manager, new)?;
                Ok((true, format!("first packet after {} ms", took.as_millis())))
            },
        )?;
        self.check("the isolated manager rejects changes without a quorum", |this| {
            this.wait("the isolated manager reports no quorum", |this| {
                this.lacks_majority(manager)
            })?;
            // The message names the last manager that was tried, so only the status code is stable.
            let network = json!({ "name": "third", "driver": "overlay" });
            let api = network::api(this.lab, &this.hosts[manager]);
            let (status, body) = query::post(&api, "/v1/networks", &network, STEP_TIMEOUT)?;
            let message = body["error"].as_str().unwrap_or_default();
            Ok((status == SERVICE_UNAVAILABLE, format!("status {status}: {message}")))
        })?;
        self.check("the partition heals", |this| {
            this.wire.part(&[])?;
            let both = [this.reach(0, manager)?, this.reach(this.containers.len() - 1, 1)?];
            let slowest = both.iter().max().map_or(0, Duration::as_millis);
            this.run(worker, &["network", "create", "fourth", "--driver", "overlay"])?;
            Ok((true, format!("containers reach each other after {slowest} ms")))
        })?;
        self.check("clients were served throughout", |this| {
            let (is_calm, _) = this.cost(|_| Ok(()))?;
            let [sent, failed] = this.requests();
            Ok((is_calm && failed < sent / 10, format!("{failed} of {sent} requests failed")))
        })
    }
}
