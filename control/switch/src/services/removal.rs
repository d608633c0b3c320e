//! Resets the TCP connections of a service, or of some of its ports, before they are removed. The
//! caller can then wait for the resets without blocking the control thread.
//! [`crate::Switch::execute_plan`] blocks for the connections that remain.

use std::collections::BTreeSet;
use std::time::Duration;

use model::Inventory;
use model::objects::Plan;
use pipelines::tables::conntrack::{Connection, Phase};

use super::Services;
use crate::compile::{self, NextServices};
use crate::part::Context;
use crate::plane::connections::{PROBE_RETRY_DELAY, RESET_TIMEOUT};

/// The aborted TCP connections of services that are about to be removed.
#[derive(Debug)]
pub struct AbortedConnections(pub(crate) Vec<(Connection, Phase)>);

impl AbortedConnections {
    /// The time to wait after each round of reset probes from [`crate::Switch::probe_aborted`].
    pub const PROBE_DELAYS: [Duration; 2] = [PROBE_RETRY_DELAY, RESET_TIMEOUT];
}

impl Services {
    /// Aborts the connections of the services that are removed as a whole. If there are any, the
    /// result has a plan that makes those services refuse new ones.
    pub(crate) fn close(
        &mut self,
        services: &NextServices,
        context: &mut Context<'_>,
    ) -> (AbortedConnections, Option<Plan>) {
        let removed_services = services.iter().filter(|(_, next)| next.is_none());
        let names: BTreeSet<_> = removed_services.map(|(name, _)| name.clone()).collect();
        let Context { inventory, plane, paths, .. } = context;
        let plan = inventory.plan_failed_backends(&names);
        let aborted = plan.as_ref().map_or_default(|Plan { changes, next, .. }| {
            let tables = compile::apply_changes(&plane.tables(), changes, next.objects(), paths);
            plane.abort_connections(&tables)
        });
        let plan =
            plan.filter(|_| !aborted.is_empty()).inspect(|_| self.health.closed.extend(names));
        (AbortedConnections(aborted), plan)
    }

    /// Undoes [`Self::close`].
    pub(crate) fn reopen(
        &mut self,
        names: &BTreeSet<String>,
        inventory: &Inventory,
    ) -> Option<Plan> {
        let closed = names.iter().filter(|name| self.health.closed.remove(*name));
        inventory.plan_health(&closed.cloned().collect(), |_, _| Some(false))
    }
}
