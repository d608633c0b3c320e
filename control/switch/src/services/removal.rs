//! Resets the TCP connections of a service, or of some of its ports, before they are removed. The
//! caller can then wait for the resets without blocking the control thread.
//! [`Switch::execute_plan`] blocks for the connections that remain.

use std::collections::BTreeSet;
use std::time::Duration;

use pipelines::tables::conntrack::{Connection, Phase};

use crate::compile::NextServices;
use crate::plane::connections::{PROBE_RETRY_DELAY, RESET_TIMEOUT};
use crate::{Switch, SwitchError, compile};

/// The aborted TCP connections of services that are about to be removed.
#[derive(Debug)]
pub struct AbortedConnections(Vec<(Connection, Phase)>);

impl AbortedConnections {
    /// The time to wait after each round of reset probes from [`Switch::probe_aborted`].
    pub const PROBE_DELAYS: [Duration; 2] = [PROBE_RETRY_DELAY, RESET_TIMEOUT];
}

impl Switch {
    /// Whether replacing the current service of the same name by `next` would remove one of its
    /// ports or addresses.
    pub fn loses_ports(&self, next: &config::ServiceConfig) -> bool {
        let service = self.inventory.objects().services.get(&next.name);
        service.is_some_and(|service| compile::loses_ports(service, next))
    }

    /// Aborts the connections of the services and ports that are about to be removed. If any
    /// connection needs a TCP reset, those services refuse new connections until
    /// [`Switch::reopen_services`].
    pub fn close_services(
        &mut self,
        services: &NextServices,
    ) -> Result<AbortedConnections, SwitchError> {
        let mut aborted_entries = Vec::new();
        let removed_services = services.iter().filter(|(_, next)| next.is_none());
        let removed_names: BTreeSet<_> = removed_services.map(|(name, _)| name.clone()).collect();
        if let Some(plan) = self.inventory.plan_failed_backends(&removed_names) {
            let next_tables = compile::apply_changes(
                &self.plane.tables(),
                &plan.changes,
                plan.next.objects(),
                self.peer_paths(),
            );
            aborted_entries = self.plane.abort_connections(&next_tables);
            if !aborted_entries.is_empty() {
                self.services.health.closed.extend(removed_names);
                self.execute_plan(plan)?;
            }
        }
        if services.values().any(Option::is_some) {
            let next_tables =
                compile::close_lost_ports(&self.plane.tables(), self.inventory.objects(), services);
            aborted_entries.extend(self.plane.abort_connections(&next_tables));
            self.plane.publish(next_tables)?;
        }
        Ok(AbortedConnections(aborted_entries))
    }

    /// Sends a reset probe to both ends of each connection. Returns whether any was sent.
    pub fn probe_aborted(&mut self, aborted: &AbortedConnections) -> bool {
        !aborted.0.is_empty() && self.plane.send_probes(&aborted.0)
    }

    /// Undoes [`Switch::close_services`]: the named services that still exist accept connections
    /// again.
    pub fn reopen_services(&mut self, names: &BTreeSet<String>) -> Result<(), SwitchError> {
        let closed = names
            .iter()
            .filter(|name| self.services.health.closed.remove(*name))
            .cloned()
            .collect();
        let plan = self.inventory.plan_health(&closed, |_, _| Some(false));
        self.apply_plan_if_any(plan)?;
        let tables = self.plane.tables();
        let reopened = names.iter().map(|name| (name.clone(), None));
        let next_tables =
            compile::close_lost_ports(&tables, self.inventory.objects(), &reopened.collect());
        if next_tables.nat_generation != tables.nat_generation {
            self.plane.publish(next_tables)?;
        }
        Ok(())
    }
}
