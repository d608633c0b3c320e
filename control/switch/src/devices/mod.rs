//! The part of the switch that has the ports' devices, and what the kernel needs beside them:
//! Linux bridges, the filters of parents, isolation, and routes in containers.

pub mod isolation;
mod parents;
mod ports;

use std::collections::BTreeSet;
use std::path::Path;

use dataplane::ids::PortId;
use model::objects::{Change, Model};
use netdev::netlink::LinkEvents;

use crate::SwitchError;
use crate::part::{Context, Part, Phase, Transition, affects_ports};
use crate::plane::reply_routes::ReplyRoutes;
use isolation::Isolation;
use parents::Parents;
pub(crate) use parents::bridge_name_conflicts;

pub(crate) struct Devices {
    parents: Parents,
    pub(crate) isolation: Isolation,
    reply_routes: ReplyRoutes,
}

impl Part for Devices {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        // Packets at the gate do not wait for the work that `open_gate` does afterwards.
        let has_new_ports = affects_ports(&plan.changes) && !context.plane.is_gate_closed();
        match phase {
            Phase::Withdraw if affects_ports(&plan.removals) => context.plane.host_stack.flush(),
            Phase::Remove => ports::remove(&plan.removals, &plan.next, context)?,
            Phase::Add => self.add(plan, context)?,
            Phase::Activate if affects_ports(&plan.additions) => {
                ports::activate(&plan.additions, &plan.next, context)?;
                if plan.additions.iter().any(Change::affects_host_port) {
                    self.parents.apply(&plan.next, context.plane, context.ports, true);
                }
            }
            Phase::Settle if !context.plane.is_gate_closed() => {
                let has_new_programs = context.plane.prepare_offload(context.ports, &plan.next);
                if has_new_programs || has_new_ports {
                    context.plane.update_offload_ports(context.ports, false)?;
                }
            }
            Phase::Release if has_new_ports => {
                context.ports.store_queues(context.plane);
                context.ports.restore_unused_devices(context.plane);
            }
            _ => {}
        }
        Ok(())
    }
}

impl Devices {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        Self {
            parents: Parents::new(instance, state),
            isolation: Isolation::new(instance, state),
            reply_routes: ReplyRoutes::default(),
        }
    }

    /// Reconciles the ports with the kernel's devices. Returns the link events of the host's
    /// namespace, and the ports that were opened, which still need [`Self::activate`].
    pub(crate) fn reconcile(
        &mut self,
        context: &mut Context<'_>,
    ) -> Result<(LinkEvents, Vec<PortId>), SwitchError> {
        // Only the devices with events are queried. A query waits for the RTNL lock, which a
        // starting container holds for many milliseconds.
        let (events, opened) = context.ports.reconcile(context.plane)?;
        self.reconcile_isolation(&events, context);
        let is_transit_changed = context.plane.transit_index().is_some_and(|id| events.concern(id));
        if !opened.is_empty() {
            context.plane.prepare_tunnels(context.ports, context.model())?;
        }
        context.plane.prepare_offload(context.ports, context.model());
        context.plane.update_offload_ports(context.ports, is_transit_changed)?;
        Ok((events, opened))
    }

    /// Lets reopened ports pass packets. Offloaded flows must no longer lead to the devices that
    /// these ports had before.
    pub(crate) fn activate(opened: &[PortId], context: &mut Context<'_>) {
        context.ports.raise_carriers(context.plane, opened);
        context.ports.store_queues(context.plane);
        context.ports.restore_unused_devices(context.plane);
    }

    /// Restores the routes and filters that other programs have changed, and updates the filters'
    /// learned addresses.
    pub(crate) fn repair(&mut self, has_link_events: bool, context: &Context<'_>) {
        self.reply_routes.install(context.instance, context.model());
        if has_link_events {
            self.parents.apply(context.model(), context.plane, context.ports, true);
        }
        self.parents.share_learned_macs(context.model(), context.plane, context.ports);
    }

    /// Applies what had to wait for the end of a hot restart's old process.
    pub(crate) fn complete_hot_restart(&mut self, context: &Context<'_>) {
        self.parents.apply(context.model(), context.plane, context.ports, true);
        self.update_isolation(context);
    }

    /// Removes all ports, and restores the host's devices.
    pub(crate) fn remove_all(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        for port in Vec::from_iter(context.ports.iter().map(|(id, _)| *id)) {
            context.ports.detach(context.plane, port)?;
        }
        context.ports.restore_unused_devices(context.plane);
        self.parents.apply(&Model::default(), context.plane, context.ports, false);
        self.isolation.set_ports(&Model::default());
        self.update_isolation(context);
        Ok(())
    }

    /// The kernel's filters and routes precede the ports, so that a port's first frame meets them.
    fn add(&mut self, plan: &Transition, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let Transition { changes, additions, next, .. } = plan;
        self.isolation.follow(changes, next);
        self.update_isolation(context);
        if affects_ports(changes) || changes.is_empty() {
            self.parents.apply(next, context.plane, context.ports, false);
        }
        if affects_ports(changes) {
            context.plane.prepare_tunnels(context.ports, next)?;
        }
        self.reply_routes.follow(changes, next);
        self.reply_routes.install(context.instance, next);
        if !additions.is_empty() {
            context.plane.conntrack.tables.record_owners(additions);
            ports::add(additions, next, context)?;
        }
        Ok(())
    }

    fn update_isolation(&mut self, context: &Context<'_>) {
        if self.isolation.is_outdated() {
            self.reconcile_isolation(&LinkEvents::Of(BTreeSet::new()), context);
        }
    }

    fn reconcile_isolation(&mut self, events: &LinkEvents, context: &Context<'_>) {
        // A hot restart can still fail, and the old process does not know of new filters.
        if !context.plane.is_taking_over() {
            self.isolation.reconcile(events, context.firewall);
        }
    }
}
