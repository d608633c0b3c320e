//! Resets the connections of services and their ports ahead of their removal, without blocking the
//! control thread. The API, a reload and the cluster all call [`LocalState::close_services`] until
//! nothing waits, then make the change, and then call [`LocalState::reopen_services`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use switch::AbortedConnections;
use switch::compile::NextServices;

use super::LocalState;

/// A batch of services that have stopped accepting connections, with the progress of resetting
/// their existing connections.
pub(super) struct ClosedServices {
    names: BTreeSet<String>,
    connections: AbortedConnections,
    /// The number of rounds of reset probes sent so far.
    probe_rounds: usize,
    /// The end of the current round; `None` after the last one.
    next_round: Option<Instant>,
}

impl LocalState {
    /// Makes the services refuse new connections, and sends the reset probes that are due. Returns
    /// the services whose resets are unfinished, each with the time to call this again.
    pub(crate) fn close_services(&mut self, services: &NextServices) -> BTreeMap<String, Instant> {
        let mut to_close = services.clone();
        to_close.retain(|name, _| !self.closed.iter().any(|closed| closed.names.contains(name)));
        let result = self.switch.close_services(&to_close);
        let now = Instant::now();
        // An error is not returned here, because the removal of the services will then fail too.
        if let Ok(connections) = self.exit_on_error(result) {
            let names = to_close.into_keys().collect();
            self.closed.push(ClosedServices {
                names,
                connections,
                probe_rounds: 0,
                next_round: Some(now),
            });
        }
        let mut deadlines = BTreeMap::new();
        for closed in &mut self.closed {
            if closed.next_round.is_some_and(|due| due <= now) {
                let delay = AbortedConnections::PROBE_DELAYS.get(closed.probe_rounds);
                let delay = delay.filter(|_| self.switch.probe_aborted(&closed.connections));
                closed.next_round = delay.map(|delay| Instant::now() + *delay);
                closed.probe_rounds += 1;
            }
            let Some(due) = closed.next_round else { continue };
            let names = closed.names.iter().filter(|name| services.contains_key(*name));
            deadlines.extend(names.map(|name| (name.clone(), due)));
        }
        deadlines
    }

    /// Lets services accept connections again after [`close_services`](Self::close_services),
    /// whether or not the change was made.
    pub(crate) fn reopen_services(&mut self, names: &BTreeSet<String>) {
        for closed in &mut self.closed {
            closed.names.retain(|name| !names.contains(name));
        }
        self.closed.retain(|closed| !closed.names.is_empty());
        let result = self.switch.reopen_services(names);
        if let Err(error) = self.exit_on_error(result) {
            tracing::error!(%error, "cannot reopen a service that was not removed");
        }
    }
}
