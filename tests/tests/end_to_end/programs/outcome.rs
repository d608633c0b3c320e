//! The result of a case, without what differs from run to run.

use std::collections::{BTreeMap, BTreeSet};

/// The observation of a client in one exchange with a server, or its error message.
pub(super) type Exchange = Result<String, String>;

#[derive(PartialEq, Eq, Default, Debug)]
pub(super) struct Outcome {
    succeeded: usize,
    /// The distinct results of the successful exchanges.
    observations: BTreeSet<String>,
    /// Error messages with their counts.
    pub(super) errors: BTreeMap<String, usize>,
}

impl From<Vec<Exchange>> for Outcome {
    fn from(exchanges: Vec<Exchange>) -> Self {
        let mut outcome = Self::default();
        for exchange in exchanges {
            match exchange {
                Ok(observation) => {
                    outcome.succeeded += 1;
                    outcome.observations.insert(observation);
                }
                Err(error) => *outcome.errors.entry(error).or_default() += 1,
            }
        }
        outcome
    }
}
