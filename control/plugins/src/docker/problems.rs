//! What heddle cannot serve in a swarm, for the log and for `heddle doctor`.

use std::collections::BTreeSet;

use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Problem {
    subject: String,
    cause: String,
    fix: String,
}

/// The body of `PUT /v1/swarm/problems`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub(super) struct Problems {
    problems: BTreeSet<Problem>,
}

impl Problems {
    pub(super) fn add(&mut self, subject: &str, cause: &str, fix: &str) {
        self.problems.insert(Problem {
            subject: subject.to_owned(),
            cause: cause.to_owned(),
            fix: fix.to_owned(),
        });
    }

    /// Adds a problem of the swarm service `name`.
    pub(super) fn add_service(&mut self, name: &str, cause: &str, fix: &str) {
        self.add(&format!("service {name}"), cause, fix);
    }

    /// Logs the problems that are not among the `known` ones.
    pub(super) fn log_new(&self, known: &Self) {
        for Problem { subject, cause, .. } in self.problems.difference(&known.problems) {
            tracing::warn!(name = subject, error = cause, "cannot synchronize swarm service");
        }
    }

    #[cfg(test)]
    pub(super) fn lines(&self) -> Vec<String> {
        let line = |Problem { subject, cause, fix }: &Problem| format!("{subject}: {cause}; {fix}");
        self.problems.iter().map(line).collect()
    }
}
