//! Runs a scenario in a swarm, and compares the swarm with the model after each step.

use tests::prelude::*;

use super::clients::Clients;
use super::engine_api::{Task, fetch};
use super::generator::Scenario;
use super::inventory::Inventory;
use super::layout::host_name;
use super::leftovers::HostState;
use super::model::{Check, Client, Model};
use super::observation::{Observer, Outcome};
use super::stack::{Driver, Stack};
use super::stale_exit;
use super::step::{MANAGER, Step};
use super::swarm::Swarm;

/// The time for the swarm to run the tasks of a step, on a busy machine.
const TASK_TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Descriptions of how the swarm differs from the model.
type Differences = Vec<String>;

pub(super) struct Comparison<'a> {
    swarm: &'a Swarm,
    scenario: &'a Scenario,
    /// The state of the hosts before the first step.
    baseline: HostState,
    stack: Stack,
    inventory: Inventory,
    /// The commands so far, with the stack files.
    transcript: String,
    /// The number of checks that have passed.
    passed: usize,
}

impl<'a> Comparison<'a> {
    /// Returns the number of checks that have passed. `case` says how to repeat a failure.
    pub(super) fn run(swarm: &'a Swarm, scenario: &'a Scenario, case: &str) -> usize {
        let mut comparison = Self {
            swarm,
            scenario,
            baseline: HostState::read(swarm),
            stack: Stack::default(),
            inventory: Inventory::default(),
            transcript: String::new(),
            passed: 0,
        };
        for (index, step) in scenario.steps.iter().enumerate() {
            let differences = comparison.run_step(step);
            assert!(
                differences.is_empty(),
                "{case}\nafter step {}, {} differences:\n{}\n\nthe steps so far:\n{}\n{}",
                index + 1,
                differences.len(),
                differences.join("\n"),
                comparison.transcript,
                swarm.diagnosis(),
            );
        }
        comparison.passed
    }

    fn run_step(&mut self, step: &Step) -> Differences {
        let has_mesh = self.swarm.driver == Driver::Heddle;
        let clients =
            has_mesh.then(|| Clients::start(self.swarm, step, &self.stack, &self.inventory));
        for (host, line) in step.commands(&self.stack, self.swarm.driver) {
            self.transcript += &format!("{}# {line}\n", host_name(host));
            if let Err(error) = self.swarm.run(host, &line) {
                return vec![format!("the last command failed: {error}")];
            }
        }
        self.stack = step.apply(&self.stack);
        let mut differences = self.converge().err().unwrap_or_default();
        differences.extend(clients.map(Clients::stop).unwrap_or_default());
        differences.extend(self.misplaced_tunnel_traffic());
        if self.swarm.driver == Driver::Heddle {
            differences.extend(self.task_errors());
        }
        if *step == Step::Remove {
            differences.extend(self.leftovers());
        }
        differences
    }

    /// Waits for one round of all checks without a difference.
    fn converge(&mut self) -> Result<(), Differences> {
        self.inventory = self.wait_for_tasks()?;
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            let checks = self.checks();
            let mut failed = self.failed(&Vec::from_iter(&checks));
            if failed.is_empty() && self.is_inventory_current() {
                self.passed += checks.len();
                return Ok(());
            }
            // The last full round shows a fault that is intermittent.
            if !failed.is_empty() && Instant::now() > deadline {
                return Err(self.describe(&failed));
            }
            while !failed.is_empty() && Instant::now() < deadline && self.is_inventory_current() {
                thread::sleep(POLL_INTERVAL);
                failed = self.failed(&Vec::from_iter(failed.iter().map(|(check, _)| *check)));
            }
            if Instant::now() > deadline + TASK_TIMEOUT {
                return Err(vec!["the swarm keeps replacing tasks".to_owned()]);
            }
            self.inventory = self.wait_for_tasks()?;
        }
    }

    fn wait_for_tasks(&self) -> Result<Inventory, Differences> {
        poll(TASK_TIMEOUT, || {
            stale_exit::repair(self.swarm).map_err(|reason| vec![reason])?;
            Inventory::take(self.swarm, &self.stack).map_err(|reason| vec![reason])
        })
    }

    fn is_inventory_current(&self) -> bool {
        Inventory::take(self.swarm, &self.stack).is_ok_and(|current| current == self.inventory)
    }

    fn checks(&self) -> Vec<Check> {
        let model = Model {
            stack: &self.stack,
            inventory: &self.inventory,
            hosts: self.swarm.layout.hosts(),
            published: self.scenario.published.clone(),
        };
        let mut checks = model.checks();
        checks.retain(|check| self.swarm.driver == Driver::Heddle || !check.needs_ipvs);
        checks
    }

    fn failed<'c>(&self, checks: &[&'c Check]) -> Vec<(&'c Check, Outcome)> {
        let observer = Observer { swarm: self.swarm, inventory: &self.inventory };
        let mut outcomes = observer.observe(checks);
        outcomes.retain(|(check, outcome)| *outcome != check.expected);
        outcomes
    }

    fn describe(&self, failed: &[(&Check, Outcome)]) -> Differences {
        let describe = |(check, outcome): &(&Check, Outcome)| {
            let Check { client, probe, expected, .. } = check;
            let members = &self.inventory.members;
            let member = members.iter().find(|member| Client::from(*member) == *client);
            let place = member.map(|member| format!(" on {}", host_name(member.host)));
            format!(
                "{client}{} {probe}: expected {expected:?}, observed {outcome:?}",
                place.unwrap_or_default()
            )
        };
        failed.iter().map(describe).collect()
    }

    /// The swarm replaces a task that fails to start, but that pauses an update by default.
    fn task_errors(&self) -> Differences {
        let tasks: Vec<Task> = fetch(&self.swarm.hosts[MANAGER], "/tasks").unwrap();
        let statuses = tasks.into_iter().map(|task| task.status);
        let failed = statuses.filter(|status| ["failed", "rejected"].contains(&&*status.state));
        let errors = failed.map(|status| status.err.unwrap_or_default());
        let errors = errors.filter(|error| error != stale_exit::TASK_ERROR);
        errors.map(|error| format!("a task has failed: {error}")).collect()
    }

    fn misplaced_tunnel_traffic(&self) -> Differences {
        let mut packets = self.swarm.wiring.tunnel_packets();
        packets
            .retain(|device, count| device != self.swarm.layout.data_path_device() && *count > 0);
        packets
            .iter()
            .map(|(device, count)| format!("{count} tunnel packets crossed {device}"))
            .collect()
    }

    fn leftovers(&self) -> Differences {
        let result = poll(CONVERGENCE_TIMEOUT, || {
            let changes = HostState::read(self.swarm).changes_since(&self.baseline);
            if changes.is_empty() { Ok(()) } else { Err(changes) }
        });
        result.err().unwrap_or_default()
    }
}

/// Repeats an attempt until it succeeds. Returns its last error after the timeout.
fn poll<T>(
    timeout: Duration,
    attempt: impl Fn() -> Result<T, Differences>,
) -> Result<T, Differences> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            result => return result,
        }
    }
}
