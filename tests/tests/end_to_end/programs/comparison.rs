//! Runs cases on the kernel and on heddle, and compares the outcomes.

use super::process::{Client, Files, Server};
use super::program::Program;
use super::topology::{Driver, Path, Topology};
use super::workload::{Case, Exchange, IDLE_TIME, Pool, Workload};
use tests::prelude::*;

/// The deterministic part of a case's result: the number of successful exchanges, their distinct
/// observations, and a count per error message.
#[derive(PartialEq, Eq, Default, Debug)]
struct Outcome {
    succeeded: usize,
    observations: BTreeSet<String>,
    errors: BTreeMap<String, usize>,
}

impl From<Vec<Exchange>> for Outcome {
    fn from(exchanges: Vec<Exchange>) -> Self {
        let mut errors = BTreeMap::new();
        for error in exchanges.iter().filter_map(|exchange| exchange.clone().err()) {
            *errors.entry(error).or_default() += 1;
        }
        let succeeded = exchanges.iter().flatten().count();
        Self { succeeded, observations: exchanges.into_iter().flatten().collect(), errors }
    }
}

/// Panics with every case whose outcome on heddle differs from the kernel's.
pub(super) fn compare(path: Path, cases: &[Case]) {
    let files = Files::create(&programs(cases));
    let reference = run_cases(&mut Topology::start(path, Driver::Kernel), &files, cases);
    for (case, outcome) in &reference {
        assert!(outcome.errors.is_empty(), "{case:?} fails on the kernel: {outcome:#?}");
    }
    let mut mismatches = Vec::new();
    for driver in [Driver::Default, Driver::OffloadOff] {
        let mut topology = Topology::start(path, driver);
        for (case, outcome) in run_cases(&mut topology, &files, cases) {
            let kernel_outcome = &reference[&case];
            if outcome != *kernel_outcome {
                let drops = topology.drops();
                mismatches.push(format!(
                    "{case:?}, {driver:?}: {outcome:?}\nthe kernel: {kernel_outcome:?}\ndrops: {drops:?}"
                ));
            }
        }
    }
    assert!(mismatches.is_empty(), "{path:?}:\n{}", mismatches.join("\n"));
}

fn programs(cases: &[Case]) -> BTreeSet<Program> {
    cases.iter().map(|case| case.program).collect()
}

fn run_cases(topology: &mut Topology, files: &Files, cases: &[Case]) -> BTreeMap<Case, Outcome> {
    let programs = programs(cases);
    let route = topology.route();
    let mut servers = Vec::new();
    for (netns, ip) in &route.servers {
        servers.extend(programs.iter().map(|program| Server::start(files, *program, netns, *ip)));
    }
    let client = |case: Case| Client::new(files, case.program, &route.client, route.destination);
    let (pool_cases, other_cases): (BTreeSet<Case>, _) =
        cases.iter().partition(|case| case.workload == Workload::Pool);
    // All connection pools are opened concurrently, so that their idle periods overlap.
    let pools = concurrently(pool_cases, |case| (case, Pool::open(client(case))));
    if !pools.is_empty() {
        thread::sleep(IDLE_TIME);
        topology.stop_kill_and_upgrade();
    }
    let mut exchanges = concurrently(pools, |(case, pool)| (case, pool.resume()));
    exchanges.extend(other_cases.into_iter().map(|case| (case, case.workload.run(client(case)))));
    exchanges.into_iter().map(|(case, exchanges)| (case, exchanges.into())).collect()
}
