//! The cases that fail on heddle. A test fails if one of them passes, or fails with another symptom.

use super::outcome::Outcome;
use super::program::Program;
use super::topology::{Driver, Path, Topology};
use super::workload::{Case, NO_GREETING, Workload};

const EXPECTED_FAILURES: &[ExpectedFailure] = &[
    // Four connections between two sweeps create a template, whose connections are not in conntrack
    // until the next sweep. MariaDB sets IP_TOS after `accept`, so its greeting matches no flow, and a
    // worker forwards it without NAT.
    //
    // No other case can hit this. MariaDB's `Pool` and `Bulk` open only four connections in all.
    // sshd sets IP_TOS only after a login, and ssh gets no template because its SYN has a DSCP.
    ExpectedFailure {
        program: Program::MariaDb,
        workloads: &[Workload::Short, Workload::Greeting],
        paths: &[Path::Vip, Path::PublishedFromHost, Path::PublishedFromLan],
        drivers: &[Driver::Default],
        errors: &["reading initial communication packet', system error: 110", NO_GREETING],
        drop_reason: None,
        max_rounds: 50,
    },
    // Conntrack hashes only the client's socket, which therefore has 16 slots.
    ExpectedFailure {
        program: Program::Dnsmasq,
        workloads: &[Workload::ManyServers],
        paths: &[Path::Vip, Path::BalancedVip, Path::PublishedFromHost, Path::PublishedFromLan],
        drivers: &[Driver::Default, Driver::OffloadOff],
        errors: &["timed out"],
        drop_reason: Some("connections_full"),
        max_rounds: 1,
    },
];

/// One fault: the cases that it affects, and its symptom.
pub(super) struct ExpectedFailure {
    program: Program,
    workloads: &'static [Workload],
    paths: &'static [Path],
    drivers: &'static [Driver],
    /// Every error contains one of these.
    errors: &'static [&'static str],
    /// The reason under which heddle counts the loss.
    drop_reason: Option<&'static str>,
    /// For a race, the workload is repeated until its first error, at most so many times.
    pub(super) max_rounds: usize,
}

pub(super) fn find(path: Path, driver: Driver, case: Case) -> Option<&'static ExpectedFailure> {
    EXPECTED_FAILURES.iter().find(|failure| {
        failure.program == case.program
            && failure.workloads.contains(&case.workload)
            && failure.paths.contains(&path)
            && failure.drivers.contains(&driver)
    })
}

impl ExpectedFailure {
    /// Requires that some exchanges fail with the symptom, and the others succeed as on the kernel.
    pub(super) fn check(
        &self,
        topology: &Topology,
        outcome: &Outcome,
        kernel: &Outcome,
    ) -> Result<(), String> {
        if outcome.errors.is_empty() {
            return Err("passes: remove it from the expected failures".to_owned());
        }
        let Self { errors, drop_reason, .. } = self;
        let has_symptom = outcome.succeeded > 0
            && outcome.observations.is_subset(&kernel.observations)
            && outcome.errors.keys().all(|error| errors.iter().any(|text| error.contains(text)))
            && drop_reason.is_none_or(|reason| topology.drops().contains_key(reason));
        has_symptom.then_some(()).ok_or_else(|| {
            format!(
                "expected a partial loss with errors {errors:?} and drop reason {drop_reason:?}"
            )
        })
    }
}
