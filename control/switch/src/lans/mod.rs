//! The part of the switch that follows what is behind the ports: link states, loops, duplicate
//! addresses, multicast groups, and the addresses and next hops of services on a LAN.

mod addresses;
pub(crate) mod cards;
pub mod dropping;
pub mod duplicates;
mod link_states;
pub mod loops;
mod multicast;
mod services;
mod vip_routes;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use model::LanState;
use protocols::guest::notice::Notice;
use protocols::snooping::Snooper;

use crate::SwitchError;
use crate::part::{Context, Part, Pass, Phase, Step, Transition, View, affects_ports};
use crate::plane::Plane;
pub use addresses::init_state;
use dropping::Dropping;
use duplicates::Duplicates;
use loops::Loops;
use services::LanServices;
use vip_routes::VipRoutes;

/// What is behind the ports.
pub struct Lans {
    pub(crate) services: LanServices,
    pub(crate) vip_routes: VipRoutes,
    snooper: Snooper,
    duplicates: Duplicates,
    loops: Loops,
    pub(crate) dropping: Dropping,
}

impl Lans {
    /// What an earlier process has observed. Only a hot restart keeps the VIPs that were held.
    pub(crate) fn restore(&mut self, state_dir: &Path, context: &Context<'_>) -> LanState {
        let is_hot_restart = context.plane.is_taking_over();
        if is_hot_restart {
            self.vip_routes = VipRoutes::inherit(context.instance);
        }
        self.services.restore(state_dir, is_hot_restart)
    }

    /// Sets `host.probe_addresses`, which applies from the next [`Switch::maintain_lans`](crate::Switch::maintain_lans).
    pub const fn set_probe_addresses(&mut self, is_on: bool) {
        self.services.skips_probes = !is_on;
    }

    pub(crate) fn receive_loop_probe(
        &mut self,
        from: PortId,
        probe: &Notice,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let is_new_loop = self.loops.receive(context.plane, context.ports, from, probe);
        if is_new_loop { self.update_link_states(context) } else { Ok(()) }
    }

    pub(crate) fn process_multicast_events(
        &mut self,
        plane: &mut Plane,
    ) -> Result<bool, SwitchError> {
        multicast::process_events(&mut self.snooper, plane)
    }

    /// Why the routes of VIPs cannot be set, if that is so.
    pub fn vip_route_error(&self) -> Option<&str> {
        self.vip_routes.error.as_deref()
    }

    /// The multicast group memberships.
    pub fn snooper(&self) -> &Snooper {
        &self.snooper
    }

    /// MAC addresses that were recently seen on two ports.
    pub fn duplicates(&self) -> &Duplicates {
        &self.duplicates
    }

    /// The ports that are blocked because of a loop.
    pub fn loops(&self) -> &Loops {
        &self.loops
    }

    /// The ports and tunnels that have dropped frames for a reason in the last minute, each with the
    /// number of those. Only some [reasons](dropping) are recorded.
    pub fn recent_drops(
        &self,
        reason: dataplane::drops::Reason,
    ) -> impl Iterator<Item = (PortId, u64)> {
        self.dropping.recent(reason)
    }

    /// The ports and tunnels that drop nearly all that they receive.
    pub fn dropping_ports(&self) -> impl Iterator<Item = dropping::Finding> {
        self.dropping.findings()
    }

    /// `seed` must be random.
    pub(crate) fn new(seed: u64) -> Self {
        let (services, vip_routes, duplicates, loops, dropping) = Default::default();
        Self { services, vip_routes, snooper: Snooper::new(seed), duplicates, loops, dropping }
    }

    fn update_link_states(&self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        link_states::update(&self.loops, context.model(), context)
    }
}

impl Part for Lans {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let snooper = &mut self.snooper;
        match phase {
            Phase::Withdraw => {
                multicast::update_networks(snooper, &plan.next, context.plane);
                plan.groups = snooper.news();
            }
            // The MAC addresses and the queued IGMP and MLD messages of removed ports must not be
            // taken for those of the next port with the same number.
            Phase::Remove => {
                context.plane.sweep()?;
                while multicast::process_events(snooper, context.plane)? {}
            }
            // Flow offload reads the link states in the next phase.
            Phase::Activate if affects_ports(&plan.changes) => {
                if affects_ports(&plan.additions) {
                    multicast::update_networks(snooper, &plan.next, context.plane);
                    multicast::update_ports(snooper, &plan.next, context)?;
                }
                link_states::update(&self.loops, &plan.next, context)?;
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
        let model = context.model();
        match step {
            Step::Repair => self.update_link_states(context),
            Step::Settle => {
                self.vip_routes.note_events(&pass.events);
                multicast::update_ports(&mut self.snooper, model, context)
            }
            Step::Maintain => {
                let Context { plane, ports, .. } = &*context;
                self.duplicates.read_events(plane.duplicates(), model, plane.now().tick());
                self.dropping.sample(plane, ports, model);
                self.loops.probe(plane, ports, model, &self.duplicates);
                self.update_link_states(context)
            }
        }
    }

    fn deadline(&self, next_poll: Instant, view: View<'_>) -> Option<Instant> {
        let now = Duration::from(view.plane.now());
        let timer = self.snooper.member_deadline(now + Duration::from_secs(1));
        let timer = timer.map(|due| Instant::now() + due.saturating_sub(now));
        self.services.deadlines(next_poll).chain(timer).min()
    }
}

/// Prepares conntrack for the VIPs that this host is about to take.
pub(crate) fn forget_ended_connections(
    held_services: &BTreeSet<String>,
    View { model, plane, .. }: View<'_>,
) {
    let taken = held_services.difference(&model.lan_state().held_services);
    let vips = taken.filter_map(|name| model.services.get(name)).flat_map(|it| &it.vips);
    let vips = Vec::from_iter(vips.map(|vip| (*vip).into()));
    if !vips.is_empty() {
        plane.connections().forget_ended_at(&vips, plane.now().tick());
    }
}
