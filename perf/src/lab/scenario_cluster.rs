//! Scenario `cluster`: five hosts, three of them managers, join a cluster with a token. Objects
//! created on one host are used on all, and clients send requests throughout host failures,
//! restarts and a network partition.

use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::checks::{Checks, STABLE_PERIOD, failed_row};
use super::cluster::Cluster;
use super::host::{Container, Lab};
use super::report::{Report, Row};
use super::switch::Switch;
use super::traffic::http::{Clients, Server};
use super::underlay::{self, Fabric, Underlay};
use super::{Error, Options, Result, RunningScenario, query};

const BASELINE: &str = "none";

const HOST_COUNT: usize = 5;
const MANAGER_COUNT: usize = 3;
/// The hosts that are never killed. Their clients send requests from the service's creation to the
/// end.
const SURVIVING_HOSTS: [usize; 3] = [1, 2, 3];
/// The manager and the worker that the partition isolates.
const ISOLATED_HOSTS: [usize; 2] = [2, 3];
const NETWORK: &str = "app";
const SERVICE: &str = "web";
const SERVICE_PORT: u16 = 80;
/// The API's HTTP status for a request that the managers did not answer.
const SERVICE_UNAVAILABLE: u16 = 503;

const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario)> {
    let checks = Checks::new(lab);
    checks.show_progress("building five hosts");
    let hosts = lab.containers("host", HOST_COUNT)?;
    let underlay = Underlay { plain: options.plain_underlay, ..Underlay::default() };
    let fabric = Fabric::join(lab, "", underlay, &Vec::from_iter(&hosts))?;
    let cluster = Cluster::start(lab, &options.heddle, hosts, underlay::DEVICE)?;
    let (live_clients, containers, addresses, servers) = Default::default();
    let mut scenario =
        Scenario { lab, checks, live_clients, fabric, cluster, containers, addresses, servers };
    scenario.form_cluster()?;
    scenario.check_networks()?;
    scenario.check_service()?;
    scenario.check_host_failures()?;
    scenario.check_partition()?;
    scenario.live_clients.clear();
    let containers = scenario.cluster.hosts.iter().chain(&scenario.containers);
    let switches = scenario.cluster.switches.into_iter().flatten().collect();
    Ok((scenario.checks.finish("cluster", BASELINE), RunningScenario::new(containers, switches)))
}

struct Scenario<'a> {
    lab: &'a Lab,
    checks: Checks,
    /// The HTTP clients on the hosts that are never killed.
    live_clients: Vec<Clients>,
    fabric: Fabric,
    cluster: Cluster<'a>,
    /// One container per host, followed by those that were added later.
    containers: Vec<Container>,
    addresses: Vec<IpAddr>,
    servers: Vec<Server>,
}

impl Scenario<'_> {
    /// Polls until `condition` holds, and returns the elapsed milliseconds. Fails after
    /// [`STEP_TIMEOUT`].
    fn wait_ms(&self, event: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<u128> {
        Ok(self.lab.cancel().poll(event, POLL_INTERVAL, STEP_TIMEOUT, &mut condition)?.as_millis())
    }

    /// Runs a check, which returns whether it passed and a note. An error becomes a failed row.
    fn run_check(
        &mut self,
        check: &str,
        work: impl FnOnce(&mut Self) -> Result<(bool, String)>,
    ) -> Result<()> {
        self.checks.show_progress(check);
        let row = match work(self) {
            Ok((passed, note)) => Row::plain(check, passed, note),
            Err(error) => failed_row(check.to_owned(), error)?,
        };
        self.checks.record([row], self.cluster.switches.iter_mut().flatten())
    }

    fn form_cluster(&mut self) -> Result<()> {
        self.run_check("five hosts join with a token, three as managers", |scenario| {
            scenario.cluster.form(Underlay::default().address(0), MANAGER_COUNT, 1)?;
            let mut elapsed_ms = 0;
            for host in 0..HOST_COUNT {
                elapsed_ms += scenario.wait_ms("five members and three voters", || {
                    let voters = scenario.count_members(host, is_voter)?;
                    Ok((scenario.count_members(host, |_| true)?, voters)
                        == (HOST_COUNT, MANAGER_COUNT))
                })?;
            }
            Ok((true, format!("membership converged after {elapsed_ms} ms")))
        })
    }

    fn count_members(&self, host: usize, is_match: fn(&Value) -> bool) -> Result<usize> {
        self.cluster.count_matching(host, ["cluster", "members"], is_match)
    }

    /// Creates a container with an endpoint on a host, and returns its index.
    fn add_container(&mut self, host: usize) -> Result<usize> {
        let index = self.containers.len();
        let container =
            self.containers.push_mut(self.lab.container(&format!("{NETWORK}-{}", index + 1))?);
        self.addresses.push(self.cluster.attach(host, container, NETWORK)?);
        Ok(index)
    }

    /// Pings from the container `from` to the container `to`, and returns the milliseconds until
    /// the first reply.
    fn ms_to_reach(&self, from: usize, to: usize) -> Result<u128> {
        let (container, cancel) = (&self.containers[from], self.lab.cancel());
        Ok(container.time_to_reply(self.addresses[to], STEP_TIMEOUT, cancel)?.as_millis())
    }

    fn check_networks(&mut self) -> Result<()> {
        self.run_check("a network created on one host is usable on all", |scenario| {
            let create = format!("network create {NETWORK} --driver overlay --encrypted");
            scenario.cluster.run(0, &create)?;
            let mut slowest_ms = 0;
            for host in 0..HOST_COUNT {
                scenario.wait_ms("the network", || {
                    Ok(scenario.cluster.run(host, "network ls")?.contains(NETWORK))
                })?;
                let index = scenario.add_container(host)?;
                if index > 0 {
                    slowest_ms = slowest_ms.max(scenario.ms_to_reach(0, index)?);
                }
            }
            Ok((
                true,
                format!("first packet at most {slowest_ms} ms after a container was created"),
            ))
        })?;
        self.run_check("a container added later is reachable from another host", |scenario| {
            let index = scenario.add_container(3)?;
            Ok((true, format!("first packet after {} ms", scenario.ms_to_reach(4, index)?)))
        })?;
        self.run_check("hosts report their convergence time", |scenario| {
            let convergence_stat = |key: &str| {
                let report = scenario.cluster.show(0, "cluster")?;
                report["convergence"][key].as_u64().ok_or_else(|| Error::Shown(report.to_string()))
            };
            // Host 0 reports one convergence measurement for each container on another host.
            let remote_count = scenario.containers.len() as u64 - 1;
            scenario.wait_ms("probes of all containers", || {
                Ok(convergence_stat("changes")? == remote_count)
            })?;
            let [median, slowest] =
                [convergence_stat("median_us")?, convergence_stat("slowest_us")?]
                    .map(Duration::from_micros);
            let note = format!("creation to first packet: median {median:.1?}, max {slowest:.1?}");
            Ok((convergence_stat("unreached")? == 0, note))
        })
    }

    fn start_clients(&self, hosts: &[usize]) -> Result<Vec<Clients>> {
        let vip =
            self.cluster.query_address(hosts[0], &format!("service inspect {SERVICE}"), "vip")?;
        let start_client = |&host: &usize| {
            let (netns, address) = (self.containers[host].netns(), self.addresses[host]);
            Ok(Clients::paced(netns, address, (vip, SERVICE_PORT).into(), (1, REQUEST_INTERVAL))?)
        };
        hosts.iter().map(start_client).collect()
    }

    fn check_service(&mut self) -> Result<()> {
        self.run_check("a service created on one host is reachable on all", |scenario| {
            let mut command = format!(
                "service create {SERVICE} --network {NETWORK} --port {SERVICE_PORT} \
                 --health tcp,interval=200ms,timeout=200ms,fall=2"
            );
            for container in scenario.containers.iter().take(HOST_COUNT) {
                let name = container.name();
                command += &format!(" --backend {name}");
                scenario.servers.push(Server::start(container.netns(), SERVICE_PORT, name)?);
            }
            scenario.cluster.run(1, &command)?;
            let inspect = format!("service inspect {SERVICE}");
            scenario.wait_ms("the service", || Ok(scenario.cluster.run(0, &inspect).is_ok()))?;
            let clients = scenario.start_clients(&[0, 1, 2, 3, 4])?;
            let elapsed = scenario.wait_ms("responses of all backends to every client", || {
                Ok(clients.iter().all(|client| client.outcome().served.len() == HOST_COUNT))
            })?;
            scenario.live_clients = scenario.start_clients(&SURVIVING_HOSTS)?;
            Ok((true, format!("every client is served by all backends after {elapsed} ms")))
        })
    }

    /// Applies a fault. Returns whether requests stopped failing in time, and a note with the
    /// number of failures.
    fn measure_fault(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<(bool, String)> {
        let [sent_before, failed_before] = self.request_counts();
        thread::sleep(STABLE_PERIOD);
        let started = Instant::now();
        work(self)?;
        let count_failed = || self.request_counts()[1];
        let last_failure =
            self.checks.wait_until_stable(started, STEP_TIMEOUT, failed_before, count_failed)?;
        let [sent, failed] = self.request_counts();
        let (sent, failed, elapsed) =
            (sent - sent_before, failed - failed_before, last_failure.as_millis());
        let note = format!("{failed} of {sent} requests failed, the last after {elapsed} ms");
        Ok((last_failure < RECOVERY_TIMEOUT, note))
    }

    /// The numbers of sent and failed requests so far. Responses with an unexpected source address
    /// do not count as failed, because a hairpinned request has the VIP as its source.
    fn request_counts(&self) -> [u64; 2] {
        let outcomes = self.live_clients.iter().map(Clients::outcome);
        outcomes
            .fold([0, 0], |[sent, failed], counts| [sent + counts.sent(), failed + counts.failed])
    }

    fn kill_host(&mut self, host: usize) -> Result<()> {
        self.cluster.switches[host].take().map_or(Ok(()), Switch::kill)
    }

    fn check_host_failures(&mut self) -> Result<()> {
        self.run_check("the first manager is killed", |scenario| {
            scenario.measure_fault(|scenario| scenario.kill_host(0))
        })?;
        self.run_check("a network is created while that manager is down", |scenario| {
            let started = Instant::now();
            scenario.cluster.run(4, "network create other --driver overlay")?;
            Ok((true, format!("after {} ms", started.elapsed().as_millis())))
        })?;
        self.restart_host(0)?;
        self.run_check("a worker is killed", |scenario| {
            scenario.measure_fault(|scenario| scenario.kill_host(4))
        })?;
        self.restart_host(4)
    }

    fn restart_host(&mut self, host: usize) -> Result<()> {
        self.run_check("the host restarts, and its containers are reachable", |scenario| {
            scenario.cluster.start_heddle(host)?;
            Ok((true, format!("after {} ms", scenario.ms_to_reach(SURVIVING_HOSTS[0], host)?)))
        })
    }

    fn check_partition(&mut self) -> Result<()> {
        let [manager, worker] = ISOLATED_HOSTS;
        self.run_check("network partition: a manager and a worker are isolated", |scenario| {
            let outcome =
                scenario.measure_fault(|scenario| scenario.fabric.part(&ISOLATED_HOSTS))?;
            scenario.ms_to_reach(manager, worker)?;
            scenario.ms_to_reach(0, 1)?;
            Ok(outcome)
        })?;
        let check = "a container starts in the minority partition, and is reachable there";
        self.run_check(check, |scenario| {
            let index = scenario.add_container(worker)?;
            Ok((true, format!("first packet after {} ms", scenario.ms_to_reach(manager, index)?)))
        })?;
        self.run_check("the isolated manager rejects changes without a quorum", |scenario| {
            let is_dead_voter = |member: &Value| is_voter(member) && member["state"] == "dead";
            scenario.wait_ms("the loss of the quorum", || {
                Ok(2 * scenario.count_members(manager, is_dead_voter)? >= MANAGER_COUNT)
            })?;
            // Check only the HTTP status: the error message varies, because it names the last
            // manager that was tried.
            let (api, network) =
                (scenario.cluster.api_socket(manager), r#"{"name": "third", "driver": "overlay"}"#);
            let (status, body) = query::request(&api, "POST", "/v1/networks", network)?;
            let body: Value = serde_json::from_str(&body).map_err(|_| Error::Shown(body))?;
            let message = body["error"].as_str().unwrap_or_default();
            Ok((status == SERVICE_UNAVAILABLE, format!("status {status}: {message}")))
        })?;
        self.run_check("the partition heals", |scenario| {
            scenario.fabric.part(&[])?;
            let slowest_ms = scenario
                .ms_to_reach(0, manager)?
                .max(scenario.ms_to_reach(scenario.containers.len() - 1, 1)?);
            scenario.cluster.run(worker, "network create fourth --driver overlay")?;
            Ok((true, format!("containers reach each other after {slowest_ms} ms")))
        })?;
        self.run_check("clients were served throughout", |scenario| {
            let (has_recovered, _) = scenario.measure_fault(|_| Ok(()))?;
            let [sent, failed] = scenario.request_counts();
            Ok((has_recovered && failed < sent / 10, format!("{failed} of {sent} requests failed")))
        })
    }
}

fn is_voter(member: &Value) -> bool {
    member["decides"] == true
}
