//! The daemon's inputs beside plans. Each goes to the part that owns its state, with the state that
//! the parts share, and is followed by the plan that it causes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use base::clock::since_epoch;
use dataplane::ids::PortId;
use keys::{Batch, PeerId};
use model::Handover;
use protocols::guest::Event;
use protocols::guest::notice::Notice;
use protocols::host_stack::ProbeEvent;
use protocols::pmtu;
use protocols::snooping::Outgoing;

use crate::access::log::EndpointFilter;
use crate::adjacency::Rerouted;
use crate::compile::{self, NextServices};
use crate::host_network::{FloatingAddress, HostUpdater};
use crate::{AbortedConnections, Parts, RemoteFailures, Switch, SwitchError, lans};

impl Switch {
    /// Sets the services with failover whose VIPs this host holds, and sends the probes,
    /// solicitations and announcements that are due. Call it whenever [`Switch::reconcile_devices`]
    /// is called.
    pub fn maintain_lans(
        &mut self,
        held_services: BTreeSet<String>,
        handovers: BTreeMap<String, Handover>,
    ) -> Result<(), SwitchError> {
        let now = Instant::now();
        lans::forget_ended_connections(&held_services, self.view());
        let (parts, context) = self.split();
        let (mut state, probes) = parts.lans.services.observe(held_services, now, &context);
        state.handovers = handovers;
        let plan = self.inventory.observe_lans(state);
        let old_state = plan.is_some().then(|| self.inventory.objects().lan_state().clone());
        self.apply_plan_if_any(plan)?;
        let (parts, context) = self.split();
        parts.lans.services.send_frames(probes, now, &context);
        let plan = parts.services.set_silent_hops(parts.lans.services.silent_hops(), &context);
        self.apply_plan_if_any(plan)?;
        self.update_vip_routes(now);
        // Last, so that a slow disk does not delay a takeover.
        if let Some(old_state) = old_state {
            self.lans.services.store(&old_state, self.inventory.objects().lan_state());
        }
        Ok(())
    }

    /// Announces a network's VIPs again from the next [`Switch::maintain_lans`], because another
    /// host has announced them too.
    pub fn announce_vips_again(&mut self, network: &str) {
        self.lans.services.restart_announcements(network);
    }

    /// Handles a [loop probe](crate::loops) that has arrived on the port `from`.
    pub fn receive_loop_probe(&mut self, from: PortId, probe: &Notice) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        parts.lans.receive_loop_probe(from, probe, &mut context)
    }

    /// Processes received IGMP and MLD messages and expired timers. Returns whether more messages
    /// may be waiting.
    pub fn process_multicast_events(&mut self) -> Result<bool, SwitchError> {
        self.lans.process_multicast_events(&mut self.plane)
    }

    /// Deletes the routes of VIPs, and adds no further ones. Call it before an exit, except in a hot
    /// restart.
    pub fn withdraw_vip_routes(&mut self) {
        self.lans.vip_routes.is_withdrawn = true;
        self.update_vip_routes(Instant::now());
    }

    fn update_vip_routes(&mut self, now: Instant) {
        let desired = self.lans.vip_routes.desired(|service| self.readiness(service), self.view());
        self.lans.vip_routes.apply(desired, &self.process.alias_prefix, now);
    }

    /// Processes new health check results, and marks backends up or down. Returns whether any
    /// backend's status changed.
    pub fn apply_health_checks(&mut self) -> Result<bool, SwitchError> {
        let plan = self.services.health.take_results(&self.inventory);
        let has_changed = plan.is_some();
        self.apply_plan_if_any(plan)?;
        self.services.stored.store(self.inventory.objects());
        Ok(has_changed)
    }

    /// Stores the failures that each member of the cluster reports. A report applies only to the
    /// backends on that member.
    pub fn set_remote_failures(&mut self, failures: RemoteFailures) -> Result<(), SwitchError> {
        self.services.cluster_failures = failures;
        self.apply_remote_failures()
    }

    /// Sets whether this host is drained or stopping. Its static peers learn that at once.
    pub fn set_leaving(&mut self, is_leaving: bool) {
        let (Parts { tunnels, .. }, mut context) = self.split();
        if std::mem::replace(&mut tunnels.is_leaving, is_leaving) != is_leaving {
            let peers = context.model().peers.values();
            peers.for_each(|peer| tunnels.send_drain_notice(peer, &mut context));
        }
    }

    /// Sends probes or replies through tunnels. They do not count as traffic.
    pub fn send_to_peers(&mut self, frames: Vec<Outgoing>) {
        self.split().1.send_to_peers(frames);
    }

    /// Handles the reply to a path probe. Returns whether the switch was waiting for one.
    pub fn receive_probe_answer(&mut self, answer: &ProbeEvent) -> bool {
        let (parts, mut context) = self.split();
        parts.tunnels.receive_answer(answer, &mut context)
    }

    /// Handles a static peer's query for the results of health checks, or its reply.
    pub fn receive_health_notice(
        &mut self,
        event: &Event,
        notice: &Notice,
    ) -> Result<(), SwitchError> {
        self.receive_tunnel_notice(event, notice)?;
        let (parts, mut context) = self.split();
        if let Some(key) = context.peer_of(event) {
            parts.services.peer_checks.receive(key, notice, &mut context);
        }
        self.apply_remote_failures()
    }

    fn apply_remote_failures(&mut self) -> Result<(), SwitchError> {
        let (parts, context) = self.split();
        let plan = parts.services.plan_remote_failures(&context);
        self.apply_plan_if_any(plan)
    }

    /// Aborts the connections of the services and ports that are about to be removed. If any
    /// connection needs a TCP reset, those services refuse new connections until
    /// [`Switch::reopen_services`].
    pub fn close_services(
        &mut self,
        services: &NextServices,
    ) -> Result<AbortedConnections, SwitchError> {
        let (parts, mut context) = self.split();
        let (mut aborted, plan) = parts.services.close(services, &mut context);
        self.apply_plan_if_any(plan)?;
        if services.values().any(Option::is_some) {
            let tables =
                compile::close_lost_ports(&self.plane.tables(), self.inventory.objects(), services);
            aborted.0.extend(self.plane.abort_connections(&tables));
            self.plane.publish(tables)?;
        }
        Ok(aborted)
    }

    /// Sends a reset probe to both ends of each connection. Returns whether any was sent.
    pub fn probe_aborted(&mut self, aborted: &AbortedConnections) -> bool {
        !aborted.0.is_empty() && self.plane.send_probes(&aborted.0)
    }

    /// Undoes [`Switch::close_services`]: the named services that still exist accept connections
    /// again.
    pub fn reopen_services(&mut self, names: &BTreeSet<String>) -> Result<(), SwitchError> {
        let plan = self.services.reopen(names, &self.inventory);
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

    /// Does what the path MTU prober asks for.
    pub fn handle_path_event(&mut self, event: pmtu::Event) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        parts.tunnels.handle_path_event(event, &mut context)
    }

    /// Installs the static SAs and republishes the tables. Use it when the SAs have changed but the
    /// model has not.
    pub fn install_static_sas(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let changed_peers = self.paths.install_static_sas(model, &self.static_sas, since_epoch());
        self.tunnels.static_sas.adopt(&self.paths, &mut self.plane);
        self.split().1.reroute(&changed_peers)
    }

    /// Installs negotiated SAs, and confirms each batch once all workers use it.
    pub fn install_negotiated_sas(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        parts.tunnels.install_negotiated_sas(batches, &mut context)
    }

    /// Names the peers that are members of this host's cluster. MAC addresses are learned from
    /// those in every network without anti-spoofing.
    pub fn set_cluster_peers(&mut self, names: BTreeSet<String>) -> Result<(), SwitchError> {
        let model = self.inventory.objects();
        let changed = self.paths.cluster_peers.symmetric_difference(&names);
        let changed = changed.filter_map(|name| Some(model.peers.get(name)?.id)).collect();
        (self.paths.cluster_peers, self.tunnels.member_paths) = (names, None);
        self.split().1.reroute(&Rerouted::Peers(changed))
    }

    /// Handles a notice from a peer. Returns the peer that has asked for keys, if any.
    pub fn receive_tunnel_notice(
        &mut self,
        event: &Event,
        notice: &Notice,
    ) -> Result<Option<PeerId>, SwitchError> {
        let (parts, mut context) = self.split();
        parts.tunnels.receive(event, notice, &mut context)
    }

    /// Whether the host's addresses or its default route have changed since the last call that
    /// returned true.
    pub fn have_paths_changed(&mut self) -> bool {
        self.tunnels.path_watcher.has_changed(&self.process.alias_prefix)
    }

    /// Brings the [log](crate::access::AccessControl::connection_log) up to date, except for the
    /// bytes of offloaded flows since their last sweep.
    pub fn read_connections(&mut self) {
        self.access.log.read(&self.plane, self.inventory.objects(), &self.paths, None);
    }

    /// Logs the connections of the endpoints that `filter` selects, now or later, even if they have
    /// no rules.
    pub fn begin_observation(&mut self, filter: &EndpointFilter) -> Result<(), SwitchError> {
        self.access.begin_observation(filter);
        self.refresh_access()
    }

    /// Ends one [observation](Self::begin_observation).
    pub fn end_observation(&mut self, filter: &EndpointFilter) -> Result<(), SwitchError> {
        self.access.end_observation(filter);
        self.plane.sweep_flows();
        self.refresh_access()?;
        self.read_connections();
        Ok(())
    }

    /// Applies `host.cluster_dns`.
    pub fn set_cluster_dns(&mut self, is_enabled: bool) -> Result<(), SwitchError> {
        let has_changed =
            std::mem::replace(&mut self.access.has_cluster_dns, is_enabled) != is_enabled;
        if has_changed && self.process.has_applied_plan { self.refresh_access() } else { Ok(()) }
    }

    /// Applies `host.reject_outgoing`.
    pub fn set_reject_outgoing(&mut self, is_enabled: bool) -> Result<(), SwitchError> {
        let has_changed =
            std::mem::replace(&mut self.access.rejects_outgoing, is_enabled) != is_enabled;
        if has_changed && self.process.has_applied_plan { self.refresh_access() } else { Ok(()) }
    }

    fn refresh_access(&mut self) -> Result<(), SwitchError> {
        let (parts, mut context) = self.split();
        parts.access.refresh(&mut context)?;
        self.process.change_signal.notify_one();
        Ok(())
    }

    /// Applies a new value of `host.route_swarm_subnets`.
    pub fn route_swarm_subnets(&mut self, is_enabled: bool) {
        self.host_network.routes_swarm_subnets = is_enabled;
        self.update_host(|host| host.apply_with_proxy());
    }

    /// Sets the floating addresses on this host's LANs that the cluster has taken.
    pub fn set_floating_addresses(&mut self, addresses: Vec<FloatingAddress>) {
        if self.host_network.floating != addresses {
            self.host_network.floating = addresses;
            self.update_host(|host| host.apply_with_proxy());
        }
    }

    pub(crate) fn update_host<T>(&mut self, update: impl FnOnce(&mut HostUpdater<'_>) -> T) -> T {
        let (parts, mut context) = self.split();
        update(&mut parts.host.updater(&mut context))
    }
}
