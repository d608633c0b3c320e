//! Scenario `services`: a service with four backends on three hosts. Internal and external clients
//! send requests while backends are drained, killed, and lost with their host.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::checks::{Checks, FAMILIES, Sample, failed};
use super::host::Lab;
use super::overlay::{HostKind, Plan, Topology};
use super::report::{Report, Row, Unit};
use super::traffic::http::{Clients, Outcome, Server};
use super::underlay::Underlay;
use super::{Error, Options, RunningScenario};
use crate::machine::Machine;

const BASELINE: &str = "direct requests to one backend";

/// The client in the network, and the containers that serve.
const CLIENT: usize = 0;
const BACKENDS: [usize; 4] = [1, 2, 3, 4];
/// The hosts with a heddle, and the one outside.
const HOSTS: [usize; 3] = [0, 1, 2];
const OUTSIDE: usize = 3;

/// The service's addresses, its port, and the one that is published.
const VIPS: [&str; 2] = ["10.200.1.200", "fd00:200:1::200"];
const PORT: u16 = 80;
const PUBLISHED: u16 = 8080;

/// Concurrent clients at each location.
const CONCURRENT_CLIENTS: usize = 2;
/// Requests of each check that is about who answers, at least.
const REQUESTS: u64 = 257;
/// How long clients run before a change.
const LEAD_TIME: Duration = Duration::from_millis(100);
/// How long no request may fail after a change. Longer than the client timeout.
const STABLE_PERIOD: Duration = Duration::from_millis(1200);
/// Time allowed until requests stop failing.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

const REPEATS: usize = 5;
const RATE_TIME: Duration = Duration::from_millis(250);

/// Builds the scenario and makes its checks.
///
/// # Errors
/// If it can't be built, a heddle ends, or the lab is cancelled; a check that fails is a row.
pub fn run(lab: &Lab, options: &Options) -> Result<(Report, RunningScenario), Error> {
    let machine = Machine::current();
    let started = Instant::now();
    let checks = Checks::new(lab.cancel());
    checks.begin("building three hosts");
    let underlay = Underlay { plain: options.plain_underlay, ..Underlay::default() };
    let plan = [
        (HostKind::Heddle, 2),
        (HostKind::Heddle, 2),
        (HostKind::Heddle, 1),
        (HostKind::Kernel, 0),
    ];
    let mut plan = plan
        .into_iter()
        .fold(Plan::new("", underlay), |plan, (by, containers)| plan.host(by, containers));
    plan.settings.more = service(&plan, |_| "active");
    let topology = Topology::start(lab, &options.heddle, plan)?;
    let server = |member: &usize| {
        Server::start(topology.container(*member).netns(), PORT, &name(*member)).map(Some)
    };
    let servers = BACKENDS.iter().map(server).collect::<Result<_, _>>()?;
    let mut services = Services { topology, checks, servers, states: ["active"; 4] };
    services.inside()?;
    services.outside()?;
    services.speed()?;
    services.drain()?;
    services.death()?;
    services.loss()?;
    let (seconds, rows) = (started.elapsed().as_secs_f64(), services.checks.rows);
    let report =
        Report { scenario: "services", peer: BASELINE, machine, rows, seconds, kept: Vec::new() };
    Ok((report, services.topology.standing()))
}

/// What a container is called.
fn name(member: usize) -> String {
    format!("web-{}", member + 1)
}

/// The service's table, the same for every host.
fn service(plan: &Plan, state: impl Fn(usize) -> &'static str) -> String {
    let mut backends = String::new();
    for (index, &member) in BACKENDS.iter().enumerate() {
        for address in plan.addresses(member) {
            let state = state(index);
            // Writing to a string can't fail.
            let _ = writeln!(backends, "  {{ address = \"{address}\", state = \"{state}\" }},");
        }
    }
    let [four, six] = VIPS;
    format!(
        "\n[[service]]\nname = \"frontend\"\nnetwork = \"web\"\nvip = [\"{four}\", \"{six}\"]\n\
         ports = [{{ target = {PORT}, published = {PUBLISHED} }}]\nbackends = [\n{backends}]\n"
    )
}

/// The scenario while its checks are made.
struct Services {
    topology: Topology,
    checks: Checks,
    /// By backend.
    servers: Vec<Option<Server>>,
    /// What the service's table says of each.
    states: [&'static str; 4],
}

impl Services {
    fn note(&mut self, row: Row) -> Result<(), Error> {
        self.checks.note(row, self.topology.switches())
    }

    /// Clients in the network, who ask an address.
    fn members(&self, family: usize, server: SocketAddr) -> Result<Clients, Error> {
        let own = self.topology.plan().addresses(CLIENT)[family];
        let netns = self.topology.container(CLIENT).netns();
        Ok(Clients::start(netns, own, server, CONCURRENT_CLIENTS)?)
    }

    /// Clients outside, who ask a host.
    fn strangers(&self, host: usize) -> Result<Clients, Error> {
        let plan = self.topology.plan();
        let (own, entry) = (plan.host_address(OUTSIDE), plan.host_address(host));
        let netns = self.topology.host(OUTSIDE).netns();
        Ok(Clients::start(netns, own, (entry, PUBLISHED).into(), CONCURRENT_CLIENTS)?)
    }

    /// That all backends answer somebody, and see him.
    fn reach(&mut self, check: String, clients: &Clients) -> Result<(), Error> {
        self.checks.begin(&check);
        let begun = Instant::now();
        let mut outcome = clients.outcome();
        while outcome.sent() < REQUESTS && begun.elapsed() < RECOVERY_TIMEOUT {
            self.checks.cancel.check()?;
            thread::sleep(Duration::from_millis(5));
            outcome = clients.outcome();
        }
        let passed = outcome.served.len() == BACKENDS.len()
            && (outcome.failed, outcome.mistaken) == (0, 0)
            && outcome.sent() >= REQUESTS;
        self.note(Row::plain(check, passed, describe_outcome(&outcome)))
    }

    fn inside(&mut self) -> Result<(), Error> {
        for (family, name) in FAMILIES.iter().enumerate() {
            let clients = self.members(family, vip(family)?)?;
            let check =
                format!("a container reaches all backends over {name}, source address preserved");
            self.reach(check, &clients)?;
        }
        Ok(())
    }

    fn outside(&mut self) -> Result<(), Error> {
        for host in HOSTS {
            let clients = self.strangers(host)?;
            let host = host + 1;
            let check = format!(
                "an external client reaches all backends via host {host}, source address preserved"
            );
            self.reach(check, &clients)?;
        }
        self.curl()
    }

    /// The same by the program that people have, where it is installed.
    fn curl(&mut self) -> Result<(), Error> {
        let plan = self.topology.plan();
        let url = format!("http://{}:{PUBLISHED}/", plan.host_address(HOSTS[0]));
        let own = plan.host_address(OUTSIDE).to_string();
        let mut command = Command::new("curl");
        command.args(["--silent", "--show-error", "--max-time", "3", &url]);
        let Ok(output) = self.topology.host(OUTSIDE).netns().run(|| command.output())? else {
            return Ok(());
        };
        let said = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
        let passed = output.status.success() && said.ends_with(&own);
        self.note(Row::plain(format!("curl {url}"), passed, said))
    }

    /// New connections, one after the other.
    fn speed(&mut self) -> Result<(), Error> {
        let own = self.topology.plan().addresses(BACKENDS[1])[0];
        let mut sides = [vip(0)?, SocketAddr::new(own, PORT)];
        let check = "request rate of 2 clients, one connection per request";
        let measure = |server: &mut SocketAddr| {
            let clients = self.members(0, *server)?;
            let begun = Instant::now();
            thread::sleep(RATE_TIME);
            let served = clients.outcome().served.values().sum::<u64>();
            #[expect(clippy::cast_precision_loss, reason = "a few thousands")]
            let value = served as f64 / begun.elapsed().as_secs_f64();
            Ok(Sample { value, ..Sample::default() })
        };
        let row = self.checks.compare(check, REPEATS, Unit::PerSecond, &mut sides, measure)?;
        self.note(row)
    }

    /// Has every host know that a backend is to do something else.
    fn tell(&mut self, backend: usize, state: &'static str) -> Result<(), Error> {
        self.states[backend] = state;
        let mut plan = self.topology.plan().clone();
        plan.settings.more = service(&plan, |backend| self.states[backend]);
        self.topology.replan(plan)
    }

    /// All who ask while something happens: in the network, and outside by two hosts.
    fn crowd(&self) -> Result<Vec<Clients>, Error> {
        Ok(vec![self.members(0, vip(0)?)?, self.strangers(0)?, self.strangers(1)?])
    }

    /// Waits until a backend gets nothing and nothing fails for a while. Answers how long it took until then.
    fn settle(&self, crowd: &[Clients], backend: usize) -> Result<Duration, Error> {
        let name = name(BACKENDS[backend]);
        let begun = Instant::now();
        let (mut calm_since, mut last) = (begun, sum(crowd));
        while calm_since.elapsed() < STABLE_PERIOD && begun.elapsed() < RECOVERY_TIMEOUT {
            self.checks.cancel.check()?;
            thread::sleep(Duration::from_millis(5));
            let now = sum(crowd);
            if now.failed > last.failed || now.served.get(&name) > last.served.get(&name) {
                (calm_since, last) = (Instant::now(), now);
            }
        }
        Ok(calm_since - begun)
    }

    /// A row of how it went after a change, with at most so many failures.
    fn change(
        &mut self,
        check: &str,
        (backend, most_failed): (usize, u64),
        change: impl FnOnce(&mut Self) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.checks.begin(check);
        let crowd = match self.crowd() {
            Ok(crowd) => crowd,
            Err(error) => return self.note(failed(check.to_owned(), error)?),
        };
        thread::sleep(LEAD_TIME);
        let before = sum(&crowd);
        change(self)?;
        let took = self.settle(&crowd, backend)?;
        let outcome = sum(&crowd).since(&before);
        let passed = outcome.failed <= most_failed && took < RECOVERY_TIMEOUT - STABLE_PERIOD;
        let (sent, failed, took) = (outcome.sent(), outcome.failed, took.as_millis());
        let note = format!("{failed} of {sent} requests failed; settled after {took} ms");
        self.note(Row::plain(check.to_owned(), passed, note))
    }

    fn drain(&mut self) -> Result<(), Error> {
        self.change("a backend is drained", (0, 0), |this| this.tell(0, "draining"))?;
        self.change("the drained backend is reactivated", (1, 0), |this| {
            this.tell(0, "active")?;
            // The one that rests instead.
            this.tell(1, "draining")
        })?;
        self.tell(1, "active")
    }

    fn death(&mut self) -> Result<(), Error> {
        self.change("a backend is killed, and marked down after 100 ms", (2, u64::MAX), |this| {
            this.servers[2] = None;
            thread::sleep(LEAD_TIME);
            this.tell(2, "down")
        })
    }

    fn loss(&mut self) -> Result<(), Error> {
        let check = "a host stops, and its backend is marked down after 100 ms";
        self.change(check, (3, u64::MAX), |this| {
            if let Some(switch) = this.topology.take(HOSTS[2]) {
                switch.kill()?;
            }
            thread::sleep(LEAD_TIME);
            this.tell(3, "down")
        })
    }
}

fn vip(family: usize) -> Result<SocketAddr, Error> {
    let address: Result<IpAddr, _> = VIPS[family].parse();
    let address = address.map_err(|error| Error::Unavailable(error.to_string()))?;
    Ok(SocketAddr::new(address, PORT))
}

fn sum(crowd: &[Clients]) -> Outcome {
    let mut sum = Outcome::default();
    for outcome in crowd.iter().map(Clients::outcome) {
        sum.failed += outcome.failed;
        sum.mistaken += outcome.mistaken;
        for (name, count) in outcome.served {
            *sum.served.entry(name).or_default() += count;
        }
    }
    sum
}

fn describe_outcome(outcome: &Outcome) -> String {
    let served = outcome.served.iter().map(|(name, count)| format!("{name} {count}"));
    let mut parts: Vec<_> = served.collect();
    let faults = [("failed", outcome.failed), ("with a wrong source address", outcome.mistaken)];
    parts.extend(faults.iter().filter(|(_, n)| *n > 0).map(|(what, n)| format!("{n} {what}")));
    parts.join(", ")
}
