//! Scenario `services`: a service with four backends on three hosts. Internal and external clients
//! send requests while backends are drained, killed, and lost with their host.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::checks::{Checks, FAMILY_NAMES, STABLE_PERIOD, Sample, failed_row};
use super::host::Lab;
use super::overlay::{HostKind, Plan, Topology};
use super::report::{Report, Row, Unit};
use super::switch::Switch;
use super::traffic::http::{Clients, Outcome, Server};
use super::underlay::Underlay;
use super::{Options, Result, RunningScenario};

const BASELINE: &str = "direct requests to one backend";

/// The indices of the client container and of the backend containers.
const CLIENT_INDEX: usize = 0;
const BACKENDS: [usize; 4] = [1, 2, 3, 4];
/// The indices of the heddle hosts and of the external client's host.
const HOSTS: [usize; 3] = [0, 1, 2];
const EXTERNAL_HOST: usize = 3;

/// The service's IPv4 and IPv6 virtual IPs, its port, and its published host port.
const VIPS: (Ipv4Addr, Ipv6Addr) =
    (Ipv4Addr::new(10, 200, 1, 200), Ipv6Addr::new(0xfd00, 0x200, 1, 0, 0, 0, 0, 0x200));
const SERVICE_PORT: u16 = 80;
const PUBLISHED_PORT: u16 = 8080;

const CONCURRENT_CLIENTS: usize = 2;
/// The minimum number of requests in a reachability check.
const MIN_REQUESTS: u64 = 257;
/// The time allowed for the [`MIN_REQUESTS`] requests of a reachability check. It is generous,
/// because the rate is not checked.
const REACH_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before each change, and between a backend's failure and marking it as down.
const CHANGE_DELAY: Duration = Duration::from_millis(100);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

const REPEATS: usize = 5;
const RATE_TEST_TIME: Duration = Duration::from_millis(250);

/// Builds the scenario and runs its checks. It fails as [`super::run`] does; a failed check is only
/// a row of the report.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario)> {
    let checks = Checks::new(lab);
    checks.show_progress("building three hosts");
    let underlay = Underlay { plain: options.plain_underlay, ..Underlay::default() };
    let container_counts = [2, 2, 1].into_iter();
    let plan = container_counts
        .fold(Plan::new("", underlay), |plan, count| plan.host(HostKind::Heddle, count));
    let mut plan = plan.host(HostKind::Kernel, 0);
    plan.settings.more = service_toml(&plan, |_| "active");
    let topology = Topology::start(lab, &options.heddle, plan)?;
    let start_server = |member: &usize| {
        let container = topology.container(*member);
        Server::start(container.netns(), SERVICE_PORT, container.name()).map(Some)
    };
    let servers = BACKENDS.iter().map(start_server).collect::<Result<_, _>>()?;
    let mut services =
        ServicesScenario { topology, checks, servers, backend_states: ["active"; 4] };
    services.check_reachability()?;
    services.check_curl()?;
    services.compare_request_rate()?;
    services.check_draining()?;
    services.kill_backend_and_host()?;
    Ok((services.checks.finish("services", BASELINE), services.topology.standing()))
}

/// The `[[service]]` table, which is the same on every host.
fn service_toml(plan: &Plan, state: impl Fn(usize) -> &'static str) -> String {
    let mut backends = String::new();
    for (index, &member) in BACKENDS.iter().enumerate() {
        for address in plan.addresses(member) {
            let state = state(index);
            backends += &format!("  {{ address = \"{address}\", state = \"{state}\" }},\n");
        }
    }
    let (ipv4, ipv6) = VIPS;
    format!(
        "\n[[service]]\nname = \"frontend\"\nnetwork = \"web\"\nvip = [\"{ipv4}\", \"{ipv6}\"]\n\
         ports = [{{ target = {SERVICE_PORT}, published = {PUBLISHED_PORT} }}]\nbackends = [\n{backends}]\n"
    )
}

struct ServicesScenario {
    topology: Topology,
    checks: Checks,
    /// The server of each backend; `None` once it is killed.
    servers: Vec<Option<Server>>,
    backend_states: [&'static str; 4],
}

impl ServicesScenario {
    fn record(&mut self, row: Row) -> Result<()> {
        self.checks.record([row], self.topology.switches())
    }

    /// Starts clients of `server` in the client container.
    fn internal_clients(&self, family: usize, server: SocketAddr) -> Result<Clients> {
        let source = self.topology.plan().addresses(CLIENT_INDEX)[family];
        let netns = self.topology.container(CLIENT_INDEX).netns();
        Ok(Clients::start(netns, source, server, CONCURRENT_CLIENTS)?)
    }

    /// Starts external clients of a host's published port.
    fn external_clients(&self, host: usize) -> Result<Clients> {
        let plan = self.topology.plan();
        let (source, host_ip) = (plan.host_address(EXTERNAL_HOST), plan.host_address(host));
        let netns = self.topology.host(EXTERNAL_HOST).netns();
        Ok(Clients::start(netns, source, (host_ip, PUBLISHED_PORT).into(), CONCURRENT_CLIENTS)?)
    }

    /// Checks that all backends serve the clients and see their source address.
    fn check_backends(&mut self, check: String, clients: &Clients) -> Result<()> {
        let check = check + ", source address preserved";
        self.checks.show_progress(&check);
        self.checks.cancel.wait_until(Duration::from_millis(5), REACH_TIMEOUT, &mut || {
            let outcome = clients.outcome();
            Ok(outcome.sent() >= MIN_REQUESTS || outcome.failed > 0)
        })?;
        let outcome = clients.outcome();
        let passed = outcome.served.len() == BACKENDS.len()
            && (outcome.failed, outcome.mistaken) == (0, 0)
            && outcome.sent() >= MIN_REQUESTS;
        self.record(Row::plain(check, passed, describe_outcome(&outcome)))
    }

    fn check_reachability(&mut self) -> Result<()> {
        for (family, name) in FAMILY_NAMES.iter().enumerate() {
            let clients = self.internal_clients(family, vip(family))?;
            self.check_backends(format!("a container reaches all backends over {name}"), &clients)?;
        }
        for host in HOSTS {
            let clients = self.external_clients(host)?;
            let check = format!("an external client reaches all backends via host {}", host + 1);
            self.check_backends(check, &clients)?;
        }
        Ok(())
    }

    /// Requests the published port with curl, if that is installed.
    fn check_curl(&mut self) -> Result<()> {
        let plan = self.topology.plan();
        let url = format!("http://{}:{PUBLISHED_PORT}/", plan.host_address(HOSTS[0]));
        let source = plan.host_address(EXTERNAL_HOST).to_string();
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--max-time", "3", &url]);
        let Ok(output) = self.topology.host(EXTERNAL_HOST).netns().run(|| command.output())? else {
            return Ok(());
        };
        let body = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
        let passed = output.status.success() && body.ends_with(&source);
        self.record(Row::plain(format!("curl {url}"), passed, body))
    }

    /// Compares the request rate through the VIP with that to one backend.
    fn compare_request_rate(&mut self) -> Result<()> {
        let backend_ip = self.topology.plan().addresses(BACKENDS[1])[0];
        let mut vip_and_backend = [vip(0), SocketAddr::new(backend_ip, SERVICE_PORT)];
        let check = "request rate of 2 clients, one connection per request";
        let measure = |server: &mut SocketAddr| {
            let clients = self.internal_clients(0, *server)?;
            let started = Instant::now();
            thread::sleep(RATE_TEST_TIME);
            let served = clients.outcome().served.values().sum::<u64>();
            Ok(Sample::from_value(served as f64 / started.elapsed().as_secs_f64()))
        };
        let row =
            self.checks.compare(check, REPEATS, Unit::PerSecond, &mut vip_and_backend, measure)?;
        self.record(row)
    }

    fn set_state(&mut self, backend: usize, state: &'static str) -> Result<()> {
        self.backend_states[backend] = state;
        let mut plan = self.topology.plan().clone();
        plan.settings.more = service_toml(&plan, |backend| self.backend_states[backend]);
        self.topology.replan(plan)
    }

    /// Starts the clients that run during a change: one in the network, and external ones through
    /// two hosts.
    fn start_load(&self) -> Result<[Clients; 3]> {
        Ok([
            self.internal_clients(0, vip(0))?,
            self.external_clients(0)?,
            self.external_clients(1)?,
        ])
    }

    /// Waits until no request has failed or reached `backend` for [`STABLE_PERIOD`]. Returns the
    /// time until the last such request.
    fn wait_until_stable(&self, clients: &[Clients], backend: usize) -> Result<Duration> {
        let name = self.topology.container(BACKENDS[backend]).name();
        let event_count = || {
            let totals = total_outcome(clients);
            totals.failed + totals.served.get(name).unwrap_or(&0)
        };
        self.checks.wait_until_stable(Instant::now(), RECOVERY_TIMEOUT, event_count(), event_count)
    }

    /// Applies a change under load. The check passes if `backend` stops getting requests and at
    /// most `max_failed` requests fail.
    fn check_change(
        &mut self,
        check: &str,
        backend: usize,
        max_failed: u64,
        change: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        self.checks.show_progress(check);
        let clients = match self.start_load() {
            Ok(clients) => clients,
            Err(error) => return self.record(failed_row(check.to_owned(), error)?),
        };
        thread::sleep(CHANGE_DELAY);
        let outcome_before = total_outcome(&clients);
        change(self)?;
        let elapsed = self.wait_until_stable(&clients, backend)?;
        let outcome = total_outcome(&clients).since(&outcome_before);
        let passed = outcome.failed <= max_failed && elapsed < RECOVERY_TIMEOUT - STABLE_PERIOD;
        let (sent, failed, elapsed) = (outcome.sent(), outcome.failed, elapsed.as_millis());
        let note = format!("{failed} of {sent} requests failed; settled after {elapsed} ms");
        self.record(Row::plain(check, passed, note))
    }

    fn check_draining(&mut self) -> Result<()> {
        self.check_change("a backend is drained", 0, 0, |services| {
            services.set_state(0, "draining")
        })?;
        self.check_change("the drained backend is reactivated", 1, 0, |services| {
            services.set_state(0, "active")?;
            // Also drain another backend, because `change` waits until the given backend stops
            // receiving requests.
            services.set_state(1, "draining")
        })?;
        self.set_state(1, "active")
    }

    fn kill_backend_and_host(&mut self) -> Result<()> {
        let check = "a backend is killed, and marked down after 100 ms";
        self.check_change(check, 2, u64::MAX, |services| {
            services.servers[2] = None;
            thread::sleep(CHANGE_DELAY);
            services.set_state(2, "down")
        })?;
        let check = "a host stops, and its backend is marked down after 100 ms";
        self.check_change(check, 3, u64::MAX, |services| {
            services.topology.take(HOSTS[2]).map_or(Ok(()), Switch::kill)?;
            thread::sleep(CHANGE_DELAY);
            services.set_state(3, "down")
        })
    }
}

fn vip(family: usize) -> SocketAddr {
    SocketAddr::new([VIPS.0.into(), VIPS.1.into()][family], SERVICE_PORT)
}

fn total_outcome(clients: &[Clients]) -> Outcome {
    let mut sum = Outcome::default();
    for outcome in clients.iter().map(Clients::outcome) {
        sum.failed += outcome.failed;
        sum.mistaken += outcome.mistaken;
        for (name, count) in outcome.served {
            *sum.served.entry(name).or_default() += count;
        }
    }
    sum
}

fn describe_outcome(outcome: &Outcome) -> String {
    let responses = outcome.served.iter().map(|(name, count)| format!("{name} {count}"));
    let faults = [(outcome.failed, "failed"), (outcome.mistaken, "with a wrong source address")];
    let faults = faults.into_iter().filter(|(count, _)| *count > 0);
    Vec::from_iter(responses.chain(faults.map(|(count, text)| format!("{count} {text}"))))
        .join(", ")
}
