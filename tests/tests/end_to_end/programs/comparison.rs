//! Runs cases on the kernel and on heddle, and compares the outcomes.

use std::collections::{BTreeMap, BTreeSet};

use super::expected_failures;
use super::outcome::Outcome;
use super::process::{Client, Files, Server};
use super::program::Program;
use super::topology::{Driver, Path, Topology};
use super::workload::{self, Case, Workload};

/// Panics with every case whose outcome on heddle is not the expected one.
pub(super) fn compare(path: Path, cases: &[Case]) {
    let files = Files::create(&programs(cases));
    let reference = run(&Topology::start(path, Driver::Kernel), &files, cases);
    for (case, outcome) in &reference {
        assert!(outcome.errors.is_empty(), "{case} fails on the kernel: {outcome:#?}");
    }
    let mut faults = Vec::new();
    for (driver, batch) in batches(path, cases) {
        let topology = Topology::start(path, driver);
        for (case, outcome) in run(&topology, &files, &batch) {
            if let Err(fault) = check(&topology, case, &outcome, &reference[&case]) {
                let drops = topology.drops();
                faults.push(format!("{case}, {driver:?}: {fault}\n{outcome:?}\ndrops: {drops:?}"));
            }
        }
    }
    assert!(faults.is_empty(), "{path:?}:\n{}", faults.join("\n"));
}

/// The groups of cases that share a heddle. An expected failure runs alone, because the conntrack
/// entries that it leaves can cause or hide another failure.
fn batches(path: Path, cases: &[Case]) -> Vec<(Driver, Vec<Case>)> {
    let mut batches = Vec::new();
    for driver in [Driver::Default, Driver::OffloadOff] {
        let (failing, passing): (Vec<Case>, _) =
            cases.iter().partition(|case| expected_failures::find(path, driver, **case).is_some());
        batches.push((driver, passing));
        batches.extend(failing.into_iter().map(|case| (driver, vec![case])));
    }
    batches
}

fn programs(cases: &[Case]) -> BTreeSet<Program> {
    cases.iter().map(|case| case.program).collect()
}

/// Starts the servers and runs the cases.
fn run(topology: &Topology, files: &Files, cases: &[Case]) -> BTreeMap<Case, Outcome> {
    let programs = programs(cases);
    let route = topology.route();
    let mut servers = Vec::new();
    for (netns, address) in &route.servers {
        servers
            .extend(programs.iter().map(|program| Server::start(files, *program, netns, *address)));
    }
    let client = |case: Case| Client::new(files, case.program, &route.client, route.destination);
    let (pooled, others): (BTreeSet<Case>, _) =
        cases.iter().partition(|case| case.workload == Workload::Pool);
    // The pools idle at the same time.
    let run_one = |case| (case, run_case(topology, case, client(case)));
    let mut outcomes = workload::concurrently(pooled, run_one);
    outcomes.extend(others.into_iter().map(run_one));
    outcomes.into_iter().collect()
}

fn run_case(topology: &Topology, case: Case, client: Client<'_>) -> Outcome {
    let rounds = expected_failures::find(topology.path, topology.driver, case)
        .map_or(1, |failure| failure.max_rounds);
    let mut outcome = Outcome::default();
    for _ in 0..rounds {
        outcome.extend(case.workload.run(client));
        if !outcome.errors.is_empty() {
            break;
        }
    }
    if case.program == Program::MariaDb
        && [Workload::Short, Workload::Greeting].contains(&case.workload)
    {
        let (path, driver, lost) = (topology.path, topology.driver, outcome.failed());
        let total = lost + outcome.succeeded;
        println!("figure: {case}, {path:?}, {driver:?}: {lost} of {total} connections lost");
    }
    outcome
}

fn check(
    topology: &Topology,
    case: Case,
    outcome: &Outcome,
    kernel: &Outcome,
) -> Result<(), String> {
    match expected_failures::find(topology.path, topology.driver, case) {
        Some(failure) => failure.check(topology, outcome, kernel),
        None if outcome == kernel => Ok(()),
        None => Err(format!("the kernel gives {kernel:?}")),
    }
}
