//! The released names of methods that have been renamed. `tests/released` lists what has to stay.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::descriptors::FdList;
use config::Step;
use config::service::BackendTarget;
use dataplane::ids::PortId;
use dataplane::time::Tick;
use dataplane::worker::WorkerError;
use keys::{Batch, Command, PeerId, Sa};
use model::objects::Model;
use model::{Network, Plan, PlanError, Underlay, Uplink};
use pipelines::tables::duplicates::DuplicateLog;
use pipelines::tables::prefixes::NextHops;
use pipelines::tables::sa::{Outbound, OutboundSet};
use protocols::dns::DnsServer;
use protocols::health::CheckResult;
use protocols::host_stack::{HealthWatch, MembershipEvent, ProbeEvent};
use protocols::nexthop::PeerRoute;
use protocols::pmtu::PathChange;
use protocols::snooping::Outgoing;
use tokio::sync::Notify;

use crate::adjacency::{PeerPaths, Rerouted};
use crate::duplicates::Duplicates;
use crate::host_network::HostNetwork;
use crate::plane::{
    OffloadPrograms, Plane, PlaneError, PlaneHandoff, PlaneHandoffError, Port, PortResources,
    Ports, SavedCounters,
};
use crate::sa::end::SaEnd;
use crate::sa::installed::StaticSas;
use crate::sa::negotiated::NegotiatedSas;
use crate::sa::static_keys::StaticSa;
use crate::{Switch, SwitchError};

#[doc(hidden)]
impl PeerPaths {
    #[deprecated = "use `use_own_next_hops`"]
    pub fn forget_hops(&mut self) {
        self.use_own_next_hops()
    }

    #[deprecated = "use `use_kernel_routing`"]
    pub fn leave_to_sockets(&mut self) -> bool {
        self.use_kernel_routing()
    }

    #[deprecated = "use `set_external_next_hops`"]
    pub fn look_beyond(&mut self, external_hops: Option<Arc<NextHops>>) {
        self.set_external_next_hops(external_hops)
    }

    #[deprecated = "use `external_next_hops`"]
    pub fn beyond(&self) -> Option<&Arc<NextHops>> {
        self.external_next_hops()
    }

    #[deprecated = "use `for_dry_run`"]
    pub fn rehearsal(&self, model: &Model) -> Self {
        self.for_dry_run(model)
    }

    #[deprecated = "use `uses_kernel_routing`"]
    pub fn are_of_sockets(&self) -> bool {
        self.uses_kernel_routing()
    }

    #[deprecated = "use `install_static_sas`"]
    pub fn secure(&mut self, model: &Model, static_sas: &[StaticSa], now: Duration) -> Rerouted {
        self.install_static_sas(model, static_sas, now)
    }

    #[deprecated = "use `all_sas`"]
    pub fn ends(&self) -> impl Iterator<Item = (PortId, bool, Sa, SaEnd)> {
        self.all_sas()
    }

    #[deprecated = "use `apply_sa_commands`"]
    pub fn agree(&mut self, peer: PeerId, commands: &[Command]) {
        self.apply_sa_commands(peer, commands)
    }

    #[deprecated = "use `outbound_sas`"]
    pub fn sealing(&self, peer: PortId) -> Option<&Arc<OutboundSet>> {
        self.outbound_sas(peer)
    }

    #[deprecated = "use `next_hops`"]
    pub fn way(&self, peer: PortId) -> Option<&PeerRoute> {
        self.next_hops(peer)
    }
}

#[doc(hidden)]
impl Rerouted {
    #[deprecated = "use `union`"]
    pub fn and(self, others: Self) -> Self {
        self.union(others)
    }
}

#[doc(hidden)]
impl Switch {
    #[deprecated = "use `execute_plan`"]
    pub fn carry_out(&mut self, plan: Plan) -> Result<(), SwitchError> {
        self.apply_plan(plan)
    }

    #[deprecated = "use `serve_sessions`"]
    pub fn serve_vhost_user(&mut self) -> Result<bool, SwitchError> {
        self.serve_sessions()
    }

    #[deprecated = "use `check_result`"]
    pub fn finding(&self, service: &str, backend: &BackendTarget) -> Option<&CheckResult> {
        self.check_result(service, backend)
    }

    #[cfg(any(test, feature = "testing"))]
    #[deprecated = "use `inject_result`"]
    pub fn tell(&self, service: &str, backend: &BackendTarget, finding: CheckResult) {
        self.inject_result(service, backend, finding)
    }

    #[deprecated = "use `health_signal`"]
    pub fn findings(&self) -> Arc<Notify> {
        self.health_signal()
    }

    #[deprecated = "use `apply_health_checks`"]
    pub fn examine(&mut self) -> Result<bool, SwitchError> {
        self.apply_health_checks()
    }

    #[deprecated = "use `restore_failing_backends`"]
    pub fn keep_out(&mut self, failing: &BTreeSet<(String, String)>) -> Result<(), SwitchError> {
        self.restore_failing_backends(failing)
    }

    #[deprecated = "use `set_remote_failures`"]
    pub fn hear_of_failing(
        &mut self,
        failing: BTreeMap<String, BTreeSet<(String, BackendTarget)>>,
    ) -> Result<(), SwitchError> {
        self.set_remote_failures(failing)
    }

    #[deprecated = "use `export_counters`"]
    pub fn counted(&self) -> SavedCounters {
        self.export_counters()
    }

    #[deprecated = "use `import_counters`"]
    pub fn count_on(&mut self, counted: &SavedCounters) {
        self.import_counters(counted)
    }

    #[deprecated = "use `complete_hot_restart`"]
    pub fn settle_in(&mut self) -> Result<(), SwitchError> {
        self.complete_hot_restart()
    }

    #[deprecated = "use `reapply_host_rules`"]
    pub fn renew_way_out(&mut self) {
        self.reapply_host_rules()
    }

    #[deprecated = "use `peer_paths`"]
    pub fn ways(&self) -> &PeerPaths {
        self.peer_paths()
    }

    #[deprecated = "use `plan_update`"]
    #[expect(deprecated, reason = "it has had two names")]
    pub fn step(&self, step: &Step) -> Result<Option<Plan>, Vec<PlanError>> {
        self.plan_incremental(step)
    }

    #[deprecated = "use `process_multicast_events`"]
    pub fn listen(&mut self) -> Result<bool, SwitchError> {
        self.process_multicast_events()
    }

    #[deprecated = "use `set_path_mtu`"]
    pub fn resize(&mut self, change: PathChange) -> Result<(), SwitchError> {
        self.set_path_mtu(change)
    }

    #[deprecated = "use `install_static_sas`"]
    pub fn secure(&mut self) -> Result<(), SwitchError> {
        self.install_static_sas()
    }

    #[deprecated = "use `install_negotiated_sas`"]
    pub fn agree(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        self.install_negotiated_sas(batches)
    }

    #[deprecated = "use `maintain`"]
    pub fn tend(&mut self) -> Result<(), SwitchError> {
        self.maintain()
    }

    #[deprecated = "use `reconcile_devices`"]
    pub fn look_after(&mut self) -> Result<bool, SwitchError> {
        self.reconcile_devices()
    }
}

#[doc(hidden)]
impl Duplicates {
    #[deprecated = "use `read_events`"]
    pub fn follow<'n>(
        &mut self,
        logs: impl Iterator<Item = &'n DuplicateLog>,
        model: &Model,
        now: Tick,
    ) {
        self.read_events(logs, model, now)
    }
}

#[doc(hidden)]
impl HostNetwork {
    #[deprecated = "use `apply_model`"]
    pub fn follow(&mut self, model: &Model, has_devices: bool) {
        self.apply_model(model, has_devices)
    }

    #[deprecated = "use `reapply`"]
    pub fn renew(&mut self) {
        self.reapply()
    }
}

#[doc(hidden)]
impl Plane {
    #[deprecated = "use `session_readiness`"]
    pub fn vhost_user_readiness(&self) -> std::os::fd::BorrowedFd<'_> {
        self.session_readiness()
    }

    #[deprecated = "use `export_handoff`"]
    pub fn bequeath(
        &self,
        ports: &Ports,
        cores: &[Option<usize>],
        files: &mut FdList,
    ) -> Result<PlaneHandoff, PlaneHandoffError> {
        self.export_handoff(ports, cores, files)
    }

    #[deprecated = "use `is_taking_over`"]
    pub fn is_heir(&self) -> bool {
        self.is_taking_over()
    }

    #[deprecated = "use `reset_warnings`"]
    pub fn anew(&self) -> Vec<String> {
        self.reset_warnings()
    }

    #[deprecated = "use `pause`"]
    pub fn rest(&self) -> Result<(), WorkerError> {
        self.pause()
    }

    #[deprecated = "use `dns_server`"]
    pub fn names(&self) -> &DnsServer {
        self.dns_server()
    }

    #[deprecated = "use `port_resources`"]
    pub fn backstage(&self) -> &PortResources {
        self.port_resources()
    }

    #[deprecated = "use `port_resources_mut`"]
    pub fn backstage_mut(&mut self) -> &mut PortResources {
        self.port_resources_mut()
    }

    #[deprecated = "use `update_offload_ports`"]
    pub fn follow_ports(
        &mut self,
        ports: &mut Ports,
        transit_has_changed: bool,
    ) -> Result<(), PlaneError> {
        self.update_offload_ports(ports, transit_has_changed)
    }

    #[deprecated = "use `attach_gateway`"]
    pub fn join(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.attach_host_stack(network)
    }

    #[deprecated = "use `update_gateway`"]
    pub fn rejoin(&mut self, network: &Network) {
        self.update_host_stack(network)
    }

    #[deprecated = "use `detach_gateway`"]
    pub fn leave(&mut self, network: &Network) -> Result<(), WorkerError> {
        self.detach_host_stack(network)
    }

    #[deprecated = "use `next_multicast_message`"]
    pub fn hear(&mut self) -> Option<MembershipEvent> {
        self.next_multicast_message()
    }

    #[deprecated = "use `multicast_signal`"]
    pub fn news(&self) -> Arc<Notify> {
        self.multicast_signal()
    }

    #[deprecated = "use `take_reachability_probes`"]
    pub fn greeted(&mut self) -> Vec<ProbeEvent> {
        self.take_reachability_probes()
    }

    #[deprecated = "use `reachability_signal`"]
    pub fn greetings(&self) -> Arc<Notify> {
        self.reachability_signal()
    }

    #[deprecated = "use `send_from_gateway`"]
    pub fn say(&self, frames: Vec<Outgoing>) {
        self.send_from_host_stack(frames)
    }

    #[deprecated = "use `set_health_checks`"]
    pub fn watch(&self, host: PortId, watch: HealthWatch) {
        self.set_health_checks(host, watch)
    }

    #[deprecated = "use `attach_tunnel`"]
    pub fn tunnel(&mut self, peer: PortId, underlay: PortId) -> Result<(), WorkerError> {
        self.attach_tunnel(peer, underlay)
    }

    #[deprecated = "use `detach_tunnel`"]
    pub fn fill_in(&mut self, peer: PortId) -> Result<(), WorkerError> {
        self.detach_tunnel(peer)
    }
}

#[doc(hidden)]
impl Ports {
    #[deprecated = "use `update_mirrors`"]
    pub fn aim(&mut self, plane: &Plane, model: &Model) -> Result<(), WorkerError> {
        self.update_mirrors(plane, model)
    }

    #[deprecated = "use `add_uplink`"]
    pub fn plug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.add_uplink(plane, uplink, model)
    }

    #[deprecated = "use `add_underlay`"]
    pub fn lay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.add_underlay(plane, underlay, model)
    }

    #[deprecated = "use `update_underlay`"]
    pub fn relay(
        &mut self,
        plane: &Plane,
        underlay: &Arc<Underlay>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.update_underlay(plane, underlay, model)
    }

    #[deprecated = "use `update_uplink`"]
    pub fn replug(
        &mut self,
        plane: &Plane,
        uplink: &Arc<Uplink>,
        model: &Model,
    ) -> Result<(), WorkerError> {
        self.update_uplink(plane, uplink, model)
    }

    #[deprecated = "use `raise_carriers`"]
    pub fn raise(&self, plane: &Plane, ports: &[PortId]) {
        self.raise_carriers(plane, ports)
    }

    #[deprecated = "use `complete_hot_restart`"]
    pub fn settle_in(&mut self, plane: &mut Plane) -> Result<(), WorkerError> {
        self.complete_hot_restart(plane)
    }

    #[deprecated = "use `update_underlay_io`"]
    pub fn take_in_published(
        &mut self,
        plane: &Plane,
        underlay: PortId,
    ) -> Result<bool, WorkerError> {
        self.update_underlay_io(plane, underlay)
    }

    #[deprecated = "use `reconcile_devices`"]
    pub fn look_after(&mut self, plane: &Plane) -> Result<bool, WorkerError> {
        self.reconcile_devices(plane)
    }
}

#[doc(hidden)]
impl OffloadPrograms {
    #[deprecated = "use `unavailable_reason`"]
    pub fn obstacle(&self) -> Option<&str> {
        self.unavailable_reason()
    }
}

#[doc(hidden)]
impl Port {
    #[deprecated = "use `open_generation`"]
    pub fn served(&self) -> Option<u32> {
        self.open_generation()
    }

    #[deprecated = "use `uses_af_xdp`"]
    pub fn is_raw(&self) -> bool {
        self.uses_af_xdp()
    }

    #[deprecated = "use `has_pending_io_change`"]
    pub fn is_behind(&self) -> bool {
        self.has_pending_io_change()
    }
}

#[doc(hidden)]
impl SaEnd {
    #[deprecated = "use `export_and_disable`"]
    pub fn give_away(&self) -> Vec<u64> {
        self.export_and_disable()
    }

    #[deprecated = "use `resume`"]
    pub fn take_back(&self, progress: &[u64]) {
        self.resume(progress)
    }
}

#[doc(hidden)]
impl StaticSas {
    #[deprecated = "use `match_config`"]
    pub fn are_of(&self, configured: &[&StaticSa]) -> bool {
        self.match_config(configured)
    }
}

#[doc(hidden)]
impl NegotiatedSas {
    #[deprecated = "use `for_dry_run`"]
    pub fn rehearsed(peer: PeerId, end: Outbound) -> Self {
        Self::for_dry_run(peer, end)
    }

    #[deprecated = "use `apply_commands`"]
    pub fn obey(&mut self, commands: &[Command]) {
        self.apply_commands(commands)
    }
}
