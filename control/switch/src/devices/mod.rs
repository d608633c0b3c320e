//! The part of the switch that has the ports' devices, and what the kernel needs beside them:
//! Linux bridges, the filters of parents, isolation, and routes in containers.

pub mod isolation;
mod parents;
mod ports;

use std::path::Path;
use std::time::Instant;

use model::check::Warning;
use model::objects::{Change, Model};
use netdev::netlink::Events;

use crate::SwitchError;
use crate::part::{Context, Part, Pass, Phase, Step, Transition, View, affects_ports};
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

    fn reconcile(
        &mut self,
        step: Step,
        pass: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        match step {
            Step::Repair => self.repair(pass, context)?,
            Step::Settle => self.settle(pass, context),
            Step::Maintain => {
                context.plane.sweep()?;
                context.plane.count_slow_path_drops();
                context.ports.count_unread_frames();
                parents::isolated_hosts::update(context)?;
            }
        }
        Ok(())
    }

    fn deadline(&self, next_poll: Instant, View { plane, ports, .. }: View<'_>) -> Option<Instant> {
        let has_flows = plane.offloaded().is_some_and(|sweeper| sweeper.has_active_flows());
        (has_flows || ports.iter().any(|(_, port)| port.needs_polling())).then_some(next_poll)
    }

    fn problems(&self, View { model, ports, .. }: View<'_>) -> Vec<Warning> {
        let of_ports = ports.iter().filter_map(|(_, port)| {
            let (problem, fix) = port.foreign_change()?;
            Some(Warning::new("port", &port.label(model), problem, fix))
        });
        of_ports.chain(self.parents.problems()).collect()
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

    /// Applies what had to wait for the end of a hot restart's old process.
    pub(crate) fn complete_hot_restart(&mut self, context: &Context<'_>) {
        self.parents.apply(context.model(), context.plane, context.ports, true);
        self.update_isolation(context);
    }

    /// Removes all ports, and restores the host's devices.
    pub(crate) fn remove_all(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let ports = Vec::from_iter(context.ports.iter().map(|(id, _)| *id));
        context.ports.detach(context.plane, &ports)?;
        context.ports.restore_unused_devices(context.plane);
        self.parents.apply(&Model::default(), context.plane, context.ports, false);
        self.isolation.set_ports(&Model::default());
        self.update_isolation(context);
        Ok(())
    }

    /// Only the devices with events are queried. A query waits for the RTNL lock, which a starting
    /// container holds for many milliseconds.
    fn repair(&mut self, pass: &mut Pass, context: &mut Context<'_>) -> Result<(), SwitchError> {
        (pass.events, pass.opened) = context.ports.reconcile(context.plane)?;
        self.reconcile_isolation(&pass.events, context);
        let (model, Context { plane, ports, .. }) = (context.model(), context);
        if !pass.opened.is_empty() {
            plane.prepare_tunnels(ports, model)?;
        }
        plane.prepare_offload(ports, model);
        let is_transit_changed = plane.transit_index().is_some_and(|id| pass.events.concern(id));
        plane.update_offload_ports(ports, is_transit_changed)?;
        plane.age_flows();
        Ok(())
    }

    /// Lets the opened ports pass packets, now that no offloaded flow leads to their former devices.
    /// Then it restores the routes and filters beside the ports.
    fn settle(&mut self, Pass { events, opened, .. }: &Pass, context: &mut Context<'_>) {
        let (model, Context { plane, ports, instance, .. }) = (context.model(), context);
        ports.raise_carriers(plane, opened);
        ports.store_queues(plane);
        ports.restore_unused_devices(plane);
        self.reply_routes.install(instance, model);
        if !events.links.is_empty() || !events.filters.is_empty() {
            self.parents.forget_filters(&events.filters);
            self.parents.apply(model, plane, ports, true);
        }
        self.parents.share_learned_macs(model, plane, ports);
    }

    /// The kernel's filters and routes precede the ports, so that a port's first frame meets them.
    fn add(&mut self, plan: &Transition, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let Transition { changes, additions, next, .. } = plan;
        if plan.is_first
            && !context.plane.is_taking_over()
            && let Err(error) = ports::restore_names(context.instance, next)
        {
            tracing::warn!(%error, "cannot restore the names of devices");
        }
        self.isolation.follow(changes, next);
        self.update_isolation(context);
        let may_list_vips =
            !next.routed_links().is_empty() && changes.iter().any(Change::concerns_service);
        if affects_ports(changes) || changes.is_empty() || may_list_vips {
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
            self.reconcile_isolation(&Events::default(), context);
        }
    }

    fn reconcile_isolation(&mut self, events: &Events, context: &Context<'_>) {
        // A hot restart can still fail, and the old process does not know of new filters.
        if !context.plane.is_taking_over() {
            self.isolation.reconcile(events, context.firewall);
        }
    }
}
