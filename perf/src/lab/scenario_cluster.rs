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
use super::{Error, Options, RunningScenario, network, process, query};

/// This scenario has no baseline.
const BASELINE: &str = "none";

const HOSTS: usize = 5;
const MANAGERS: usize = 3;
/// The hosts that are never killed. Their clients send requests from the service's creation to the end.
const STEADY_HOSTS: [usize; 3] = [1, 2, 3];
/// The manager and the worker that the partition isolates.
const ISOLATED_HOSTS: [usize; 2] = [2, 3];
const NETWORK: &str = "app";
const SERVICE: &str = "web";
const SERVICE_PORT: u16 = 80;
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

/// Builds the scenario and runs its checks.
///
/// # Errors
/// If it cannot be built, a heddle exits, or the lab is cancelled. A failed check is only a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let mut cluster = Cluster::build(lab, options)?;
    cluster.form_cluster()?;
    cluster.check_networks()?;
    cluster.check_service()?;
    cluster.check_manager_failure()?;
    cluster.check_worker_failure()?;
    cluster.check_partition()?;
    cluster.steady_clients.clear();
    let report = cluster.checks.finish("cluster", BASELINE);
    let containers = cluster.hosts.iter().chain(&cluster.containers);
    let switches = cluster.switches.into_iter().flatten().collect();
    Ok((report, RunningScenario::new(containers, switches)))
}

struct Cluster<'l> {
    lab: &'l Lab,
    heddle: PathBuf,
    checks: Checks,
    /// The clients of [`STEADY_HOSTS`] hosts.
    steady_clients: Vec<Clients>,
    fabric: Fabric,
    hosts: Vec<Container>,
    /// The heddle process of each host; `None` while it is down.
    switches: Vec<Option<Switch>>,
    /// One container per host, followed by those that were added later.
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
        let fabric = Fabric::join(lab, "", underlay, &hosts.iter().collect::<Vec<_>>())?;
        let switches = (0..HOSTS).map(|_| None).collect();
        let (steady_clients, containers, addresses, servers) = Default::default();
        let heddle = options.heddle.clone();
        let mut cluster = Self {
            lab,
            heddle,
            checks,
            steady_clients,
            fabric,
            hosts,
            switches,
            containers,
            addresses,
            servers,
        };
        (0..HOSTS).try_for_each(|host| cluster.launch(host))?;
        Ok(cluster)
    }

    /// Starts heddle on a host, with only an underlay in its configuration.
    fn launch(&mut self, host: usize) -> Result<(), Error> {
        let container = &self.hosts[host];
        let host_table = network::host_table(self.lab, container, &[]);
        let text = format!("{host_table}\n[underlay]\ndevice = \"{}\"\n", underlay::DEVICE);
        self.switches[host] = Some(Switch::start(self.lab, container, &self.heddle, &text)?);
        Ok(())
    }

    /// Runs a heddle command on a host, and returns its output.
    fn run(&self, host: usize, arguments: &[&str]) -> Result<String, Error> {
        let mut command = Command::new(&self.heddle);
        command.arg("--api").arg(network::api(self.lab, &self.hosts[host])).args(arguments);
        process::output(&mut command)
    }

    /// Polls until `condition` holds, and returns the elapsed time. Fails after [`STEP_TIMEOUT`].
    fn wait(
        &self,
        what: &str,
        condition: impl Fn(&Self) -> Result<bool, Error>,
    ) -> Result<Duration, Error> {
        let started = Instant::now();
        while !condition(self)? {
            self.checks.cancel.check()?;
            if started.elapsed() > STEP_TIMEOUT {
                return Err(Error::Unavailable(format!(
                    "timed out after {STEP_TIMEOUT:?} waiting until {what}"
                )));
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(started.elapsed())
    }

    /// Runs a check, which returns whether it passed and a note. An error becomes a failed row.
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
        self.checks.record(row, self.switches.iter_mut().flatten())
    }

    fn form_cluster(&mut self) -> Result<(), Error> {
        self.check("five hosts join with a token, three as managers", |this| {
            this.run(0, &["cluster", "init"])?;
            let manager = Underlay::default().address(0).to_string();
            for host in 1..HOSTS {
                let role = if host < MANAGERS { "manager" } else { "worker" };
                let token = this.run(0, &["cluster", "token", role])?;
                this.run(host, &["cluster", "join", &token, &manager])?;
            }
            let elapsed = this
                .wait("all hosts see five members and three voters", Self::has_full_membership)?;
            Ok((true, format!("membership converged after {} ms", elapsed.as_millis())))
        })
    }

    /// Whether every host reports all members and three voters.
    fn has_full_membership(&self) -> Result<bool, Error> {
        for host in &self.hosts {
            let report = query::topic(&self.heddle, &network::api(self.lab, host), "cluster")?;
            let members = report["members"].as_array().map_or(&[][..], Vec::as_slice);
            let voters = members.iter().filter(|member| member["decides"] == true).count();
            if (members.len(), voters) != (HOSTS, MANAGERS) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a host reports at least half of the voting managers as dead.
    fn lacks_majority(&self, host: usize) -> Result<bool, Error> {
        let api = network::api(self.lab, &self.hosts[host]);
        let report = query::topic(&self.heddle, &api, "cluster")?;
        let members = report["members"].as_array().into_iter().flatten();
        let dead = members.filter(|member| member["decides"] == true && member["state"] == "dead");
        Ok(2 * dead.count() >= MANAGERS)
    }

    /// Creates a container with an endpoint on a host, and returns its index.
    fn add_container(&mut self, host: usize) -> Result<usize, Error> {
        let number = self.containers.len();
        let name = format!("{NETWORK}-{}", number + 1);
        let container = self.lab.container(&name)?;
        let netns = container.netns_name().to_owned();
        self.containers.push(container);
        let endpoint = self
            .run(host, &["endpoint", "create", &name, "--network", NETWORK, "--netns", &netns])?;
        let endpoint: Value = serde_json::from_str(&endpoint).unwrap_or_default();
        let address = endpoint["address"][0].as_str().and_then(|text| text.split('/').next());
        let address = address.and_then(|text| text.parse().ok());
        self.addresses.push(address.ok_or_else(|| Error::Shown(endpoint.to_string()))?);
        Ok(number)
    }

    /// The time until one container gets an echo reply from another.
    fn reach(&self, from: usize, to: usize) -> Result<Duration, Error> {
        let (netns, address) = (self.containers[from].netns(), self.addresses[to]);
        let elapsed = until_answered(netns, address, STEP_TIMEOUT, self.lab.cancel())?;
        let unreachable = || Error::Unreachable {
            host: self.containers[from].name().to_owned(),
            address,
            within: STEP_TIMEOUT,
        };
        elapsed.ok_or_else(unreachable)
    }

    fn check_networks(&mut self) -> Result<(), Error> {
        self.check("a network created on one host is usable on all", |this| {
            let arguments = ["network", "create", NETWORK, "--driver", "overlay", "--encrypted"];
            this.run(0, &arguments)?;
            let mut times = Vec::new();
            for host in 0..HOSTS {
                let is_known =
                    |this: &Self| Ok(this.run(host, &["network", "ls"])?.contains(NETWORK));
                this.wait("the host lists the network", is_known)?;
                let index = this.add_container(host)?;
                if index > 0 {
                    times.push(this.reach(0, index)?);
                }
            }
            let slowest = times.iter().max().map_or(0, Duration::as_millis);
            Ok((true, format!("first packet at most {slowest} ms after a container was created")))
        })?;
        self.check("a container added later is reachable from another host", |this| {
            let index = this.add_container(3)?;
            let elapsed = this.reach(4, index)?;
            Ok((true, format!("first packet after {} ms", elapsed.as_millis())))
        })?;
        self.check("hosts report their convergence time", |this| {
            let convergence = |this: &Self, key: &str| -> Result<u64, Error> {
                let report =
                    query::topic(&this.heddle, &network::api(this.lab, &this.hosts[0]), "cluster")?;
                report["convergence"][key].as_u64().ok_or_else(|| Error::Shown(report.to_string()))
            };
            // The first host has probed every container except its own.
            let remote_count = this.containers.len() as u64 - 1;
            this.wait("every container has been probed", |this| {
                Ok(convergence(this, "changes")? == remote_count)
            })?;
            let [median, slowest] =
                [convergence(this, "median_us")?, convergence(this, "slowest_us")?]
                    .map(Duration::from_micros);
            let note = format!("creation to first packet: median {median:.1?}, max {slowest:.1?}");
            Ok((convergence(this, "unreached")? == 0, note))
        })
    }

    /// Starts a client of the service on each of `hosts`.
    fn clients(&self, hosts: &[usize]) -> Result<Vec<Clients>, Error> {
        let service = self.run(hosts[0], &["service", "inspect", SERVICE])?;
        let service: Value = serde_json::from_str(&service).unwrap_or_default();
        let vip = service["vip"][0].as_str().and_then(|text| text.parse().ok());
        let vip: IpAddr = vip.ok_or_else(|| Error::Shown(service.to_string()))?;
        let client = |&host: &usize| {
            let netns = self.containers[host].netns();
            Ok(Clients::paced(
                netns,
                self.addresses[host],
                (vip, SERVICE_PORT).into(),
                (1, REQUEST_INTERVAL),
            )?)
        };
        hosts.iter().map(client).collect()
    }

    fn check_service(&mut self) -> Result<(), Error> {
        self.check("a service created on one host is reachable on all", |this| {
            let mut arguments =
                vec!["service", "create", SERVICE, "--network", NETWORK, "--port", "80"];
            arguments.extend(["--health", "tcp,interval=200ms,timeout=200ms,fall=2"]);
            let names: Vec<_> = (1..=HOSTS).map(|number| format!("{NETWORK}-{number}")).collect();
            names.iter().for_each(|name| arguments.extend(["--backend", name.as_str()]));
            for (container, name) in this.containers.iter().zip(&names) {
                this.servers.push(Server::start(container.netns(), SERVICE_PORT, name)?);
            }
            this.run(1, &arguments)?;
            let lists_service =
                |this: &Self| Ok(this.run(0, &["service", "inspect", SERVICE]).is_ok());
            this.wait("the first host lists the service", lists_service)?;
            let clients = this.clients(&[0, 1, 2, 3, 4])?;
            let elapsed = this.wait("every client is served by all backends", |_| {
                Ok(clients.iter().all(|client| client.outcome().served.len() == HOSTS))
            })?;
            this.steady_clients = this.clients(&STEADY_HOSTS)?;
            Ok((
                true,
                format!("every client is served by all backends after {} ms", elapsed.as_millis()),
            ))
        })
    }

    /// Applies a fault. Returns whether requests stopped failing in time, and a note with the number of
    /// failures.
    fn measure_fault(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(bool, String), Error> {
        let [sent_before, failed_before] = self.requests();
        thread::sleep(STABLE_PERIOD);
        let started = Instant::now();
        work(self)?;
        let (mut last_failure, mut last_count) = (started, failed_before);
        while last_failure.elapsed() < STABLE_PERIOD && started.elapsed() < STEP_TIMEOUT {
            self.checks.cancel.check()?;
            thread::sleep(POLL_INTERVAL);
            let [_, failed_count] = self.requests();
            if failed_count > last_count {
                (last_failure, last_count) = (Instant::now(), failed_count);
            }
        }
        let sent = self.requests()[0] - sent_before;
        let (lost, elapsed) = (last_count - failed_before, (last_failure - started).as_millis());
        let note = format!("{lost} of {sent} requests failed, the last after {elapsed} ms");
        Ok((last_failure - started < RECOVERY_TIMEOUT, note))
    }

    /// The numbers of sent and failed requests so far. A client that reaches its own backend is seen with the
    /// VIP as source, which is not a failure.
    fn requests(&self) -> [u64; 2] {
        let outcomes = self.steady_clients.iter().map(Clients::outcome);
        outcomes
            .fold([0, 0], |[sent, failed], counts| [sent + counts.sent(), failed + counts.failed])
    }

    fn kill(&mut self, host: usize) -> Result<(), Error> {
        self.switches[host].take().map_or(Ok(()), Switch::kill)
    }

    fn check_manager_failure(&mut self) -> Result<(), Error> {
        self.check("the first manager is killed", |this| this.measure_fault(|this| this.kill(0)))?;
        self.check("a network is created while that manager is down", |this| {
            let started = Instant::now();
            this.run(4, &["network", "create", "other", "--driver", "overlay"])?;
            Ok((true, format!("after {} ms", started.elapsed().as_millis())))
        })?;
        self.restart_host(0)
    }

    fn restart_host(&mut self, host: usize) -> Result<(), Error> {
        self.check("the host restarts, and its containers are reachable", |this| {
            this.launch(host)?;
            let elapsed = this.reach(STEADY_HOSTS[0], host)?;
            Ok((true, format!("after {} ms", elapsed.as_millis())))
        })
    }

    fn check_worker_failure(&mut self) -> Result<(), Error> {
        self.check("a worker is killed", |this| this.measure_fault(|this| this.kill(4)))?;
        self.restart_host(4)
    }

    fn check_partition(&mut self) -> Result<(), Error> {
        let [manager, worker] = ISOLATED_HOSTS;
        self.check("network partition: a manager and a worker are isolated", |this| {
            let outcome = this.measure_fault(|this| this.fabric.part(&ISOLATED_HOSTS))?;
            this.reach(manager, worker)?;
            this.reach(0, 1)?;
            Ok(outcome)
        })?;
        self.check(
            "a container starts in the minority partition, and is reachable there",
            |this| {
                let index = this.add_container(worker)?;
                let elapsed = this.reach(manager, index)?;
                Ok((true, format!("first packet after {} ms", elapsed.as_millis())))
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
            this.fabric.part(&[])?;
            let delays = [this.reach(0, manager)?, this.reach(this.containers.len() - 1, 1)?];
            let slowest = delays.iter().max().map_or(0, Duration::as_millis);
            this.run(worker, &["network", "create", "fourth", "--driver", "overlay"])?;
            Ok((true, format!("containers reach each other after {slowest} ms")))
        })?;
        self.check("clients were served throughout", |this| {
            let (has_recovered, _) = this.measure_fault(|_| Ok(()))?;
            let [sent, failed] = this.requests();
            Ok((has_recovered && failed < sent / 10, format!("{failed} of {sent} requests failed")))
        })
    }
}
