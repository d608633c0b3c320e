//! The methods of [`Daemon`] that only delegate to one of its components.

use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use ::cluster::ipam::allocator::{AllocError, AllocRequest, Grant, NetworkDefinition};
use ::cluster::ipam_client::local_pool::PendingGrant;
use ::cluster::raft::view::View;
use ::cluster::state::catalog::CatalogChange;
use ::cluster::state::permissions::Denial;
use ::cluster::{AddressBlock, ClusterEvent, HostId, Liveness, NodeInfo, Thread};
use base::descriptors::FdList;
use config::{Configuration, Fingerprint, HostConfig, NetworkConfig, Seed};
use keys::{Batch, Status};
use protocols::path_probe::PathResult;
use serde_json::Value;
use switch::sa::end::SaEnd;
use switch::{Switch, SwitchError};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;

use crate::hot_restart::{self, HandoffState, StateTransfer};
use crate::path_probes::PathProbes;
use crate::reconcile::ClusterHooks;
use crate::{
    Daemon, Error, Kind, ShutdownSignal, SwarmChanges, SwarmServices, SwarmStatus, SwarmTask,
    cluster,
};

/// Methods for the local state, the key exchange and the path probes.
impl Daemon {
    /// The switch that the objects are applied to.
    pub fn switch(&self) -> &Switch {
        &self.local.switch
    }

    /// The switch, for periodic maintenance.
    pub fn switch_mut(&mut self) -> &mut Switch {
        &mut self.local.switch
    }

    /// The configuration file, as it was last loaded.
    pub fn configuration(&self) -> &Configuration {
        self.local.config()
    }

    /// The `[host]` settings that the process started with.
    pub fn host_config(&self) -> &HostConfig {
        self.local.host()
    }

    /// The key `outside.firewall`.
    pub fn firewall(&self) -> config::Firewall {
        self.local.config().outside.firewall
    }

    /// The signal for shutdown requests.
    pub fn shutdown_signal(&self) -> Rc<ShutdownSignal> {
        Rc::clone(&self.local.shutdown)
    }

    /// Releases addresses whose quarantine has ended, and deletes the records of removed devices.
    /// A quarantine is extended while a host with access rules has not learned of the release. If
    /// the store fails, the addresses are quarantined again after a restart.
    pub fn expire(&mut self) -> Result<(), Error> {
        self.cluster.quarantines.extend(&mut self.local, &self.cluster.state)?;
        self.local.expire_leases()
    }

    /// Reconciles the switch with the host's devices, including the underlay's address and MTU.
    /// It fails when a worker is gone or stuck.
    pub fn reconcile_devices(&mut self) -> Result<(), SwitchError> {
        self.local.reconcile_devices(&mut self.cluster.state)?;
        self.follow_drain();
        self.maintain_lans()?;
        self.maintain_floating();
        let found = self.underlay_override();
        if let Some(new) = found.as_ref().filter(|_| found != self.logged_override) {
            tracing::warn!("{}: {}", new.problem, new.fix);
        }
        self.logged_override = found;
        Ok(())
    }

    /// The lines of the configuration file that keep the underlay off the swarm's data path, if
    /// any.
    pub fn underlay_override(&self) -> Option<crate::UnderlayOverride> {
        self.local.underlay_override(&self.config_path)
    }

    /// A channel that is signalled when any plugin data table may have changed.
    pub fn watch_tables(&self) -> watch::Receiver<()> {
        self.local.plugin_data().change_signal.subscribe()
    }

    /// The fingerprint of this host's certificate.
    pub fn fingerprint(&self) -> Fingerprint {
        self.local.fingerprint()
    }

    /// The state of the key exchange with each peer.
    pub fn keys(&self) -> Vec<Status> {
        self.local.keys.thread.status()
    }

    /// Takes the channel on which the key exchange sends negotiated SAs, to be passed to
    /// [`install_negotiated_sas`](Self::install_negotiated_sas). Later calls return `None`.
    pub fn take_sa_receiver(&mut self) -> Option<UnboundedReceiver<Batch>> {
        self.local.keys.sa_batches.take()
    }

    /// Installs and removes negotiated SAs in the switch. It fails when a worker is gone or stuck.
    pub fn install_negotiated_sas(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        self.switch_mut().install_negotiated_sas(batches)
    }

    /// Stores the inbound SAs and the static SAs' sequence numbers for the next process. Call it
    /// before the process ends, when the workers are paused.
    pub fn store_sas(&mut self) {
        self.switch_mut().store_static_sas();
        self.local.keys.store_inbound_sas(self.switch());
    }

    /// Reports the SAs' traffic counters, which trigger rekeying. Call it every few seconds.
    pub fn report_usage(&self) {
        self.local.keys.report_usage(self.switch());
    }

    /// Renews lost keys, and follows the peers whose addresses change. Call it once a second. It
    /// fails when a worker is gone or stuck.
    pub fn maintain_peers(&mut self) -> Result<(), SwitchError> {
        self.local.maintain_peers(&mut self.cluster.state)
    }

    /// Why the last lookup of a peer's host name has failed, if it has.
    pub fn lookup_error(&self, host_name: &str) -> Option<&str> {
        self.local.peer_names.error(host_name)
    }

    /// Stores which peers have the most traffic, so that the next start negotiates their keys
    /// first. Call it every few seconds.
    pub fn record_busy_peers(&mut self) {
        self.local.keys.busy_peers.sample(&self.local.switch, Instant::now());
    }

    /// Starts probing the paths to all peers, and cancels any probe run in progress.
    pub fn start_path_probes(&mut self) {
        self.path_probes =
            PathProbes::start(self.switch(), |peer| self.cluster.owns_peer(&peer.spec.name));
    }

    /// Sends the path probes that are due, and returns the results at the end of the run. Call it
    /// every [`TICK`](protocols::path_probe::TICK).
    pub fn tick_path_probes(&mut self) -> Option<Vec<PathResult>> {
        self.path_probes.tick(&self.local.switch)
    }
}

/// Methods for a hot restart.
impl Daemon {
    /// Exports the daemon's state, except the listening sockets, for the new process of a hot
    /// restart. Also returns the SAs, whose sequence numbers are sent later. This closes the
    /// exclusive resources; to reopen them, also after an error, the caller must roll back with
    /// [`abort_hot_restart`](Self::abort_hot_restart).
    pub fn export_handoff(
        &mut self,
        sa_batches: &mut UnboundedReceiver<Batch>,
        files: &mut FdList,
    ) -> Result<(HandoffState, Vec<SaEnd>), hot_restart::Error> {
        self.state_transfer().export(sa_batches, files)
    }

    /// Rolls back a hot restart in the old process.
    pub fn abort_hot_restart(&mut self) -> Result<(), Error> {
        self.state_transfer().roll_back()
    }

    /// Completes a hot restart after the old process has exited: acquires its exclusive resources,
    /// removes stale devices, and begins the elections for VIPs. Every step is attempted, and the
    /// first failure is returned.
    pub fn complete_hot_restart(&mut self) -> Result<(), Error> {
        let takeover = self.state_transfer().finish_takeover();
        let elections = self.begin_elections().map_err(Error::Switch);
        takeover.and(elections)
    }

    pub(crate) fn state_transfer(&mut self) -> StateTransfer<'_> {
        StateTransfer { local: &mut self.local, cluster: &mut self.cluster }
    }
}

/// Methods for cluster synchronisation.
impl Daemon {
    /// The managers' addresses from the configuration file.
    pub fn seeds(&self) -> &[Seed] {
        &self.configuration().cluster.join
    }

    /// The most recent convergence times, newest first: how long after its creation each new remote
    /// endpoint was reachable from this host.
    pub fn convergence_times(&self) -> impl Iterator<Item = Duration> {
        self.cluster.state.probes.convergence_times.iter().copied()
    }

    /// The number of new endpoints on live hosts that this host's reachability probes failed to
    /// reach in time.
    pub fn unreachable_endpoint_count(&self) -> u64 {
        self.cluster.state.probes.timeout_count
    }

    /// When the next reachability probe for a new remote endpoint is due; call
    /// [`run_reachability_probes`](Self::run_reachability_probes) then.
    pub fn next_reachability_probe(&self) -> Option<Instant> {
        self.cluster.state.probes.next_send
    }

    /// Handles received reachability probes and replies, and sends the probes for new remote
    /// endpoints that are due.
    pub fn run_reachability_probes(&mut self, now: Instant) {
        for (reply, mac) in self.cluster.poll_probes(&mut self.local, now) {
            self.path_probes.on_reply(&self.local.switch, &reply, mac);
        }
    }

    /// The handle of the cluster thread.
    pub fn cluster(&self) -> &Thread {
        &self.cluster.state.thread
    }

    /// The latest cluster view (members, networks and services) from the managers; empty outside a
    /// cluster.
    pub fn cluster_view(&self) -> &View {
        &self.cluster.shared().view
    }

    /// The liveness of another member and the time of its last change; `None` before the first
    /// probe.
    pub fn liveness(&self, host: HostId) -> Option<(Liveness, Instant)> {
        self.cluster.state.hosts.liveness(host)
    }

    /// The number of gossip datagrams that failed authentication or parsing.
    pub fn rejected_gossip_count(&self) -> u64 {
        self.cluster.state.rejected_datagrams
    }

    /// Takes the receiver of the events for [`apply_cluster_events`](Self::apply_cluster_events).
    /// Later calls return `None`.
    pub fn take_cluster_events(&mut self) -> Option<UnboundedReceiver<ClusterEvent>> {
        self.cluster.events.take()
    }

    /// Reports this host's current address and protocol version to the managers.
    pub fn report_node_info(&self) {
        self.cluster.state.report_node_info(&self.local)
    }

    /// This host's name and addresses for the cluster; `None` without an underlay address.
    pub fn node_info(&self) -> Option<NodeInfo> {
        cluster::state::node_info(&self.local)
    }

    /// Applies cluster events. A batch of events causes one table update.
    pub fn apply_cluster_events(&mut self, events: impl IntoIterator<Item = ClusterEvent>) {
        self.cluster.apply_events(&mut self.local, events);
        self.run_reachability_probes(Instant::now());
        self.follow_drain();
        self.maintain_floating();
    }

    /// The time at which to call [`apply_cluster_events`](Self::apply_cluster_events) again, to
    /// continue removing services that the cluster has withdrawn; `None` if no removal is in
    /// progress.
    pub fn next_service_removal(&self) -> Option<Instant> {
        self.cluster.next_service_removal()
    }

    /// Periodic cluster work: probes dead hosts, expires grace periods, reconciles networks and
    /// allocations, and retries rejected records. Call it once a second.
    pub fn maintain_cluster(&mut self) {
        self.cluster.tick(&mut self.local)
    }

    /// Stores the latest records of other hosts for the next start. Call it before the process
    /// ends.
    pub fn flush_record_cache(&mut self) {
        self.cluster.flush_record_cache(&self.local)
    }

    /// Applies the local health check results, and publishes them to other hosts.
    /// It fails when a worker is gone or stuck.
    pub fn apply_health_checks(&mut self) -> Result<(), SwitchError> {
        if self.local.switch.apply_health_checks()? {
            self.cluster.state.publish_records(&self.local);
        }
        Ok(())
    }

    /// The port for `published = "auto"`. It is `chosen`, the managers' choice, unless a published
    /// port range covers that; then it is the next free port, which the caller must still allocate.
    pub fn automatic_port(&self, protocol: u8, chosen: u16) -> u16 {
        cluster::ingress_ports::free_ingress_port(self.local.model(), protocol, chosen)
    }

    /// The latest service revision, and the members with their swarm nodes.
    pub fn swarm_status(&self) -> SwarmStatus {
        self.cluster.state.swarm_status(&self.local, !self.floating.held_addresses().is_empty())
    }

    /// How the cluster currently defines the services of swarms.
    pub fn swarm_definitions(&self) -> crate::SwarmDefinitions {
        self.cluster.shared().swarm_definitions()
    }

    /// The services of the cluster and of other hosts that this host does not apply, each as a
    /// description and the cause.
    pub fn ignored_services(&self) -> impl Iterator<Item = (&str, &str)> {
        self.cluster.ignored_services()
    }

    /// Computes the catalog changes that make the cluster's services match those `submitted` from a
    /// Docker swarm.
    pub fn swarm_changes(&self, submitted: &SwarmServices) -> SwarmChanges {
        self.cluster.shared().swarm_changes(self.local.model(), submitted)
    }

    /// Replaces the list of swarm tasks that this host announces to the cluster. Tasks without a
    /// local endpoint are ignored.
    pub fn announce_tasks(&mut self, tasks: Vec<SwarmTask>) -> Result<(), Error> {
        self.cluster.announce_tasks(&mut self.local, tasks)
    }

    /// The revision of a service or an updated network in the cluster's catalog.
    pub fn catalog_revision(&self, kind: Kind, name: &str) -> Option<u64> {
        self.cluster.shared().catalog_revision(kind, name)
    }

    /// The catalog change that applies `patch` to a cluster network; `None` for any other network.
    /// A patch to an immutable key fails with [`Error::SharedNetwork`].
    pub fn network_update(
        &self,
        name: &str,
        patch: &Value,
    ) -> Result<Option<CatalogChange>, Error> {
        let refuse_flaws = |body: &Value| self.refuse_flaws(Kind::Network, body);
        self.cluster.state.network_update(&self.local, name, patch, refuse_flaws)
    }

    /// Checks that a new network has no flaw, and no key that the cluster's networks cannot have.
    pub fn check_network_keys(&self, body: &Value) -> Result<(), Error> {
        self.cluster.state.check_network_keys(body)?;
        // A request for an existing network fails with that reason.
        let name = body["name"].as_str().unwrap_or_default();
        let exists = self.cluster.shared().network_definition(name).is_some();
        if exists { Ok(()) } else { self.refuse_flaws(Kind::Network, body) }
    }

    /// The objects that are left out of the plan, each with its reason.
    pub fn skipped_objects(&self) -> &[model::Skipped] {
        self.local.skipped_objects()
    }

    /// The allocation that the managers must grant before the object in `body` can be created, if
    /// any.
    pub fn required_allocation(&self, kind: Kind, body: &Value) -> Option<AllocRequest> {
        self.cluster.state.missing_allocation(&self.local, kind, body)
    }

    /// Whether an endpoint with this address would block the control thread until the kernel's
    /// conntrack table has been searched.
    pub fn is_releasing(&mut self, address: std::net::IpAddr) -> bool {
        self.local.switch.host_network.is_releasing(address)
    }

    /// The request that makes all hosts return their spare addresses of a network, if all of them
    /// support that.
    pub fn reclaim_request(&self, network: &str, v6: bool) -> Option<AllocRequest> {
        self.cluster.state.reclaim_request(network, v6)
    }

    /// Checks that this host may make a request to the managers.
    pub fn authorize(&self, request: &AllocRequest) -> Result<(), Denial> {
        self.cluster.shared().authorize(&self.local, request)
    }

    /// Checks that this host may remove a network from the cluster. Any host may remove a local
    /// one.
    pub fn authorize_network_removal(&self, name: &str) -> Result<(), Denial> {
        self.cluster.shared().authorize_network_removal(&self.local, name)
    }

    /// Registers an allocation request that is about to be sent to the managers.
    pub fn register_allocation(&self) -> PendingGrant {
        self.cluster.state.begin_grant_wait()
    }

    /// Applies a grant from the managers, so that the next change can use it.
    pub fn apply_grant(&mut self, grant: Grant, pending: &PendingGrant) {
        self.cluster.state.apply_grant(&mut self.local, grant, pending)
    }

    /// The message for a refused allocation, with host names in place of IDs.
    pub fn refusal_message(&self, refusal: &AllocError) -> String {
        self.cluster.shared().refusal_message(refusal)
    }

    /// Stops assigning addresses from a block, and returns the request that releases the block to
    /// the managers.
    pub fn release_block(&mut self, block: AddressBlock) -> AllocRequest {
        self.cluster.state.release_block(block)
    }

    /// The managers' definition of a cluster network.
    pub fn definition(&self, name: &str) -> Option<&NetworkDefinition> {
        self.cluster.shared().network_definition(name)
    }

    /// Checks that a new endpoint of a network would reach this host and the cluster's other hosts.
    pub fn check_readiness(&self, network: &str) -> Result<(), crate::Unready> {
        self.cluster.shared().check_readiness(&self.local, network)
    }

    /// The cluster networks that this host has not joined.
    pub fn unjoined_network_configs(&self) -> Vec<NetworkConfig> {
        self.cluster.shared().unjoined_networks(self.local.model())
    }

    /// The catalog change that transfers the ownership of a local service to the cluster. `None` if
    /// the service stays local, as the published ports of a single container do.
    pub fn service_handover(&self, name: &str) -> Option<CatalogChange> {
        self.cluster.shared().service_handover(&self.local, name)
    }

    /// The JSON body of a cluster-owned service with `patch` applied; `None` for any other service.
    pub fn patch_defined_service(&self, name: &str, patch: &Value) -> Result<Option<Value>, Error> {
        let model = self.local.model();
        self.cluster.shared().refuse_states_of_tasks(model, name, patch)?;
        let patch = self.with_own_entries(name, patch.clone());
        self.cluster.shared().patch_defined_service(model, name, &patch)
    }

    /// The catalog change that replaces a cluster-owned service's body, if its revision is still
    /// `expected`. It fails if this host could not apply the updated service.
    pub fn service_update(
        &mut self,
        body: Value,
        expected: Option<u64>,
    ) -> Result<CatalogChange, Error> {
        self.cluster.service_update(&mut self.local, body, expected)
    }

    /// The catalog change that removes a cluster-owned service; `None` for any other service.
    pub fn service_removal(&self, name: &str) -> Option<CatalogChange> {
        self.cluster.shared().service_removal(self.local.model(), name)
    }

    /// Sets this host's public (NAT) address, as Docker swarm advertises it. It is the default of
    /// `underlay.advertise`.
    pub fn set_swarm_address(&mut self, address: Option<IpAddr>) -> io::Result<()> {
        self.local.swarm_addresses.set_nat_address(address)?;
        self.follow_swarm_addresses()
    }

    /// Sets the `address` at which Docker swarm sends overlay traffic to this host, or `None`
    /// outside a swarm. The underlay moves there, unless the configuration names its device or
    /// address. Behind NAT, it moves to the address that the swarm node has `bound`.
    pub fn set_swarm_data_path(
        &mut self,
        address: Option<IpAddr>,
        bound: Option<IpAddr>,
    ) -> io::Result<()> {
        self.local.swarm_addresses.set_data_path(address, bound)?;
        self.follow_swarm_addresses()
    }

    /// Sets the cluster addresses of the swarm's managers, which are tried while no known manager
    /// answers.
    pub fn set_swarm_managers(&mut self, addresses: Vec<std::net::SocketAddr>) {
        self.cluster.state.set_swarm_managers(addresses);
    }

    fn follow_swarm_addresses(&mut self) -> io::Result<()> {
        let result = self.local.follow_underlay(&mut self.cluster.state);
        result.map_err(|error| io::Error::other(error.to_string()))
    }

    /// Records that Docker swarm assigns the addresses in a network. It has no effect on a local
    /// network.
    pub fn note_swarm_network(&mut self, name: String) {
        self.cluster.state.note_swarm_network(self.local.model(), name)
    }
}
