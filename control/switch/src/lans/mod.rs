//! The part of the switch that follows what is behind the ports: link states, loops, duplicate
//! addresses, multicast groups, and the addresses and next hops of services on a LAN.

mod addresses;
mod cards;
pub mod dropping;
pub mod duplicates;
mod link_states;
pub mod loops;
mod multicast;
mod services;
mod vip_routes;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use dataplane::ids::PortId;
use dataplane::wire::protocol::TCP;
use model::Handover;
use model::objects::Network;
use pipelines::packet::address::Address;
use pipelines::tables::Features;
use pipelines::tables::conntrack::Phase as TcpPhase;
use protocols::guest::notice::Notice;
use protocols::snooping::{Outgoing, Snooper};

use crate::part::{Context, Part, Pass, Phase, Step, Transition, View, affects_ports};
use crate::{Switch, SwitchError};
pub use addresses::init_state;
use dropping::Dropping;
use duplicates::Duplicates;
use loops::Loops;
use services::LanServices;
use vip_routes::VipRoutes;

pub(crate) struct Lans {
    services: LanServices,
    vip_routes: VipRoutes,
    snooper: Snooper,
    duplicates: Duplicates,
    loops: Loops,
    pub(crate) dropping: Dropping,
}

impl Switch {
    /// Restores what an earlier process has observed. Call it before the first plan. Only a hot
    /// restart keeps the VIPs that were held.
    pub fn restore_lan_state(&mut self, state_dir: &Path) {
        let state = self.lans.services.restore(state_dir, self.plane.is_taking_over());
        if let Some(plan) = self.inventory.observe_lans(state) {
            self.inventory = plan.next;
        }
        self.inventory.set_inherited_health(self.services.inherited_health());
        if self.plane.is_taking_over() {
            self.lans.vip_routes = VipRoutes::inherit(self.instance());
        }
    }

    /// Sets `host.probe_addresses`, which applies from the next [`Switch::maintain_lans`].
    pub const fn set_probe_addresses(&mut self, is_on: bool) {
        self.lans.services.skips_probes = !is_on;
    }

    /// Sets the services with failover whose VIPs this host holds, and sends the probes,
    /// solicitations and announcements that are due. Call it whenever [`Switch::reconcile_devices`]
    /// is called.
    pub fn maintain_lans(
        &mut self,
        held_services: BTreeSet<String>,
        handovers: BTreeMap<String, Handover>,
    ) -> Result<(), SwitchError> {
        let now = Instant::now();
        self.forget_ended_connections(&held_services);
        let (parts, context) = self.split();
        let (mut state, probes) = parts.lans.services.observe(held_services, now, &context);
        state.handovers = handovers;
        let plan = self.inventory.observe_lans(state);
        let old_state = plan.is_some().then(|| self.inventory.objects().lan_state().clone());
        self.apply_plan_if_any(plan)?;
        let (parts, context) = self.split();
        parts.lans.services.send_frames(probes, now, &context);
        self.set_silent_hops(self.lans.services.silent_hops())?;
        self.update_vip_routes(now);
        // Last, so that a slow disk does not delay a takeover.
        if let Some(old_state) = old_state {
            self.lans.services.store(&old_state, self.inventory.objects().lan_state());
        }
        Ok(())
    }

    /// Prepares conntrack for the VIPs that this host is about to take.
    fn forget_ended_connections(&self, held_services: &BTreeSet<String>) {
        let model = self.inventory.objects();
        let taken = held_services.difference(&model.lan_state().held_services);
        let vips = taken.filter_map(|name| model.services.get(name)).flat_map(|it| &it.vips);
        let vips = Vec::from_iter(vips.map(|vip| (*vip).into()));
        if !vips.is_empty() {
            self.plane.connections().forget_ended_at(&vips, self.plane.now().tick());
        }
    }

    /// The phases of the TCP connections to these VIPs. This searches the whole conntrack table.
    pub fn tcp_connections_to(
        &self,
        vips: impl Iterator<Item = IpAddr>,
    ) -> impl Iterator<Item = TcpPhase> {
        let vips = BTreeSet::from_iter(vips.map(Address::from));
        let entries = self.plane.connections().iter(self.plane.now().tick());
        entries
            .filter(move |(it, _)| it.protocol == TCP && vips.contains(&it.service.address))
            .map(|(_, phase)| phase)
    }

    /// Whether any of a network's cards has a carrier, and is not blocked.
    pub fn has_lan_link(&self, network: &Network) -> bool {
        !cards::open_cards(network, &self.plane.tables(), &self.ports).is_empty()
    }

    /// Whether a port leads to a LAN.
    pub fn is_lan_card(&self, port: PortId) -> bool {
        self.plane.tables().port(port).features.has(Features::CARD)
    }

    /// The frames that take a notice to the other hosts on a network's LAN. `sender` determines their
    /// MAC address.
    pub fn lan_notice(&self, network: &Network, notice: &Notice, sender: u64) -> Vec<Outgoing> {
        let cards = cards::open_cards(network, &self.plane.tables(), &self.ports);
        cards::copies(network, &cards, &notice.frame(sender))
    }

    /// Announces a network's VIPs again from the next [`Switch::maintain_lans`], because another
    /// host has announced them too.
    pub fn announce_vips_again(&mut self, network: &str) {
        self.lans.services.restart_announcements(network);
    }

    /// Handles a [loop probe](crate::loops) that has arrived on the port `from`.
    pub fn receive_loop_probe(&mut self, from: PortId, probe: &Notice) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        if parts.lans.loops.receive(context.plane, context.ports, from, probe) {
            parts.lans.update_link_states(&mut context)?;
        }
        Ok(())
    }

    /// Processes received IGMP and MLD messages and expired timers. Returns whether more messages
    /// may be waiting.
    pub fn process_multicast_events(&mut self) -> Result<bool, SwitchError> {
        multicast::process_events(&mut self.lans.snooper, &mut self.plane)
    }

    /// The multicast group memberships.
    pub fn snooper(&self) -> &Snooper {
        &self.lans.snooper
    }

    /// MAC addresses that were recently seen on two ports.
    pub fn duplicates(&self) -> &Duplicates {
        &self.lans.duplicates
    }

    /// The ports that are blocked because of a loop.
    pub fn loops(&self) -> &Loops {
        &self.lans.loops
    }

    /// The ports and tunnels that have dropped frames for a reason in the last minute, each with the
    /// number of those. Only some [reasons](dropping) are recorded.
    pub fn recent_drops(
        &self,
        reason: dataplane::drops::Reason,
    ) -> impl Iterator<Item = (PortId, u64)> {
        self.lans.dropping.recent(reason)
    }

    /// The ports and tunnels that drop nearly all that they receive.
    pub fn dropping_ports(&self) -> impl Iterator<Item = dropping::Finding> {
        self.lans.dropping.findings()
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

impl Lans {
    /// `seed` must be random.
    pub(crate) fn new(seed: u64) -> Self {
        let (services, vip_routes, duplicates, loops, dropping) = Default::default();
        Self { services, vip_routes, snooper: Snooper::new(seed), duplicates, loops, dropping }
    }

    fn update_link_states(&self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        link_states::update(&self.loops, context.model(), context)
    }
}
