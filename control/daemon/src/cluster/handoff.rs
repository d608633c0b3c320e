//! Exports and imports other hosts' records at a hot restart.

use std::collections::BTreeSet;
use std::time::Instant;

use cluster::Liveness;
use model::Stored;
use serde_json::Value;

use super::convergence::ConvergenceProbes;
use crate::hot_restart::HandoffRecords;
use crate::{Daemon, Kind};

impl Daemon {
    /// What other hosts have said, for another process.
    pub(crate) fn heard(&self) -> Vec<HandoffRecords> {
        let said = |(&host, records)| {
            let mut said = HandoffRecords::new(host, records);
            (said.remotes, said.is_dead) = (self.remotes_of(host), self.is_dead(host));
            said
        };
        self.cluster.said.iter().map(said).collect()
    }

    /// Notes what other hosts have said to the heddle before, and what it has made of that, to be planned with all else.
    pub(crate) fn hear_again(&mut self, said: Vec<HandoffRecords>, services: Vec<Value>) {
        for said in said {
            self.hear(said.host, said.records(), &BTreeSet::new());
            if said.is_dead {
                self.cluster.liveness.insert(said.host, (Liveness::Dead, Instant::now()));
            }
            for (key, body) in said.remotes {
                self.stored.insert((Kind::Remote, key), Stored::Remote(body));
            }
        }
        // None of them is new.
        self.cluster.greetings = ConvergenceProbes::default();
        self.have_services(services);
    }
}
