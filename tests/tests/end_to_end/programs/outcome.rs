//! The result of a case, without what differs from run to run.

use std::collections::{BTreeMap, BTreeSet};

/// What a client observed in one exchange with a server, or its error message.
pub(super) type Exchange = Result<String, String>;

#[derive(PartialEq, Eq, Default, Debug)]
pub(super) struct Outcome {
    pub(super) succeeded: usize,
    /// The distinct results of the successful exchanges.
    pub(super) observations: BTreeSet<String>,
    /// Error messages with their counts.
    pub(super) errors: BTreeMap<String, usize>,
}

impl Outcome {
    pub(super) fn failed(&self) -> usize {
        self.errors.values().sum()
    }
}

impl Extend<Exchange> for Outcome {
    fn extend<I: IntoIterator<Item = Exchange>>(&mut self, exchanges: I) {
        for exchange in exchanges {
            match exchange {
                Ok(observation) => {
                    self.succeeded += 1;
                    self.observations.insert(observation);
                }
                Err(error) => *self.errors.entry(error).or_default() += 1,
            }
        }
    }
}
