//! Resets a service's connections ahead of its removal, so that the caller can wait for their ends
//! without blocking the control thread. [`Switch::carry_out`] blocks for the connections that remain.

use std::collections::BTreeSet;
use std::time::Duration;

use pipelines::tables::conntrack::{Connection, Phase};

use crate::plane::connections::{RESET_TIMEOUT, RETRY_DELAY};
use crate::{Switch, SwitchError, compile};

/// The TCP connections of closed services.
#[derive(Debug)]
pub struct AbortedConnections(Vec<(Connection, Phase)>);

impl AbortedConnections {
    /// The rounds of [`Switch::probe_aborted`], each with the time to wait after it.
    pub const PROBE_DELAYS: [Duration; 2] = [RETRY_DELAY, RESET_TIMEOUT];
}

impl Switch {
    /// Aborts the connections of services. If any of them needs a reset, the services refuse new ones
    /// until [`Switch::reopen_services`].
    pub fn close_services(
        &mut self,
        names: &BTreeSet<String>,
    ) -> Result<AbortedConnections, SwitchError> {
        let Some(plan) = self.inventory.close_services(names) else {
            return Ok(AbortedConnections(Vec::new()));
        };
        let next =
            compile::apply(&self.plane.tables(), &plan.changes, plan.next.model(), self.ways());
        let aborted = self.plane.abort_connections(&next);
        if !aborted.is_empty() {
            self.health.closed.extend(names.iter().cloned());
            self.carry_out(plan)?;
        }
        Ok(AbortedConnections(aborted))
    }

    /// Sends a reset probe to both ends of each connection. Returns whether any was sent.
    pub fn probe_aborted(&mut self, aborted: &AbortedConnections) -> bool {
        !aborted.0.is_empty() && self.plane.send_probes(&aborted.0)
    }

    /// Ends [`Switch::close_services`]. The backends of those that still exist serve again.
    pub fn reopen_services(&mut self, names: &BTreeSet<String>) -> Result<(), SwitchError> {
        let closed =
            names.iter().filter(|name| self.health.closed.remove(*name)).cloned().collect();
        let plan = self.inventory.judge(&closed, |_, _| Some(false));
        self.carry_out_if_any(plan)
    }
}
