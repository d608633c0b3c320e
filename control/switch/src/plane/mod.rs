//! The control thread's handle on the data plane: packet memory, workers, published tables, and the
//! devices of all ports.
//!
//! | module | contents |
//! |---|---|
//! | `start`, `workers`, `attach_batch`, `packets`, `mac_table` | memory and threads |
//! | `ports`, `port`, `port_error`, `port_spec`, `derive_spec`, `mirror` | the ports with a device, and the desired state of each |
//! | `tap`, `veth`, `engine_device`, `guest_device`, `vhost_user`, `host_device` | one type for each kind of device |
//! | `session` | ports whose queues depend on a session with another process |
//! | `device`, `carrier`, `private_netns` | the configuration of container devices, and heddle's own namespace |
//! | `member`, `device_settings` | what heddle changes on the host's devices, and how it restores them |
//! | `saturation` | whether a veth needs more readers |
//! | `virtual_ports` | gateways and tunnels |
//! | `io_backend`, `offloads`, `fill` | sockets or AF_XDP: XDP attach, queue binding, fill-ring budget |
//! | `pinned_memory` | whether the memory of AF_XDP and BPF arrays fits the host and the cgroup |
//! | `conntrack_tables`, `connections` | conntrack's memory and pins; resets of ended connections |
//! | `open_connections` | the endpoints' open connections, for conntrack tables that start empty |
//! | `reserved`, `proxy` | published ports |
//! | `offload`, `offload_programs` | flows that the kernel forwards |
//! | `fences` | keeps a silent peer's flows from the new owners of addresses |
//! | `hot_restart`, `handoff`, `takeover`, `saved_counters`, `direct_egress` | hot restart |
//!
//! A [`WorkerError`](dataplane::worker::WorkerError) means that a worker has exited.
//!
//! The store records a device before it is created and until it is gone, so a leftover device is
//! removed at the next start at the latest. A removed port's queues are closed here and not by the
//! worker: the kernel waits 7 to 19 ms for a grace period with each, which would stall other ports.

mod attach_batch;
mod bindings;
mod carrier;
pub(crate) mod connections;
mod conntrack_tables;
mod derive_spec;
mod device;
mod device_settings;
mod effects;
mod engine_device;
mod error;
mod fences;
mod fill;
mod frame_match;
mod guest_device;
mod handoff;
mod host_device;
mod hot_restart;
mod io_backend;
mod mac_table;
mod member;
mod mirror;
mod mtu_mismatch;
mod offload;
mod offload_programs;
mod offloads;
mod open_connections;
mod packets;
mod pinned_memory;
mod port;
mod port_error;
mod port_spec;
mod ports;
mod predict;
mod private_netns;
mod proxy;
pub(crate) mod reply_routes;
mod reserved;
mod saturation;
pub(crate) mod saved_counters;
mod session;
mod start;
mod takeover;
mod tap;
mod veth;
mod vhost_user;
mod virtual_ports;
mod workers;
mod xdp_stats;

use std::cell::Ref;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::descriptor_store::DescriptorStore;
use dataplane::counters::PortCounters;
use dataplane::publish::Publication;
use dataplane::time::Nanos;
use dataplane::worker::Handle;
use pipelines::context::state::{Balancing, Learning};
use pipelines::offload::{Scope, Sweeper};
use pipelines::switch::Switch;
use pipelines::tables::duplicates::DuplicateLog;
use pipelines::tables::{Tables, conntrack, fdb};
use protocols::dns::DnsServer;
use protocols::host_stack::Host;
use tokio::sync::Notify;

pub use conntrack_tables::conntrack_tables;
pub use derive_spec::locate_device;
pub(crate) use derive_spec::{can_offload, netns_path, share_frames};
pub use device::DeviceError;
pub use effects::{PortEffect, port_effects};
pub(crate) use engine_device::created_name;
pub use engine_device::remove_forgotten;
pub use error::PlaneError;
pub(crate) use guest_device::HOST_NETNS;
pub use handoff::{PlaneHandoff, PlaneHandoffError, ProxyHandoff, monotonic};
pub use io_backend::IoBackend;
pub use mtu_mismatch::MtuMismatch;
pub use offload::Unoffloaded;
pub use offload::vxlan::has_vxlan_device;
pub use offload_programs::OffloadPrograms;
pub use port::{Device, LinkFault, Port, PortOwner};
pub use ports::{Ports, sum};
pub use predict::{Prediction, predict};
pub use private_netns::{PortResources, PortResourcesError};
pub(crate) use reserved::PublishedPort;
pub(crate) use saved_counters::SavedCounters;
pub use session::VhostUserStatus;
pub use start::{Settings, memory};
pub use tap::remove_strays;
pub use xdp_stats::XskStats;

use connections::{Connections, Datapath};
use fences::Fences;
use mac_table::MacTable;
use offload::{FlowOffload, OffloadContext};
use takeover::InheritedState;
use virtual_ports::VirtualPorts;
use workers::Workers;

/// A port's counters, by worker.
pub type CountersByWorker = Vec<Arc<PortCounters>>;

/// The control thread's handle on the data plane: packet memory, worker threads and forwarding
/// tables.
pub struct Plane {
    workers: Workers,
    pub(crate) host_stack: Host,
    dns: DnsServer,
    gateways: VirtualPorts,
    tunnels: VirtualPorts,
    tables: Publication<Tables>,
    pub(crate) mac_table: MacTable,
    pub(crate) conntrack: Connections,
    pub(crate) fences: Fences,
    resources: PortResources,
    /// The flow offload state; `None` until the tc programs are loaded.
    offload: Option<FlowOffload>,
    has_big_tcp: bool,
    saturation_signal: Arc<Notify>,
    session_sockets: session::Sockets,
    /// Whether held packets wait for [`Plane::open_gate`], and not only for the first publication.
    is_gate_closed: bool,
    started_at: Instant,
    /// The state from the old process of a hot restart, until that process exits.
    inherited: Option<InheritedState>,
}

impl Plane {
    /// The workers, by number.
    pub fn workers(&self) -> &[Handle<Switch>] {
        &self.workers.handles
    }

    /// A signal that is notified when a worker does not keep up with a veth.
    pub fn saturation_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.saturation_signal)
    }

    /// A descriptor that is readable while [`Switch::serve_sessions`](crate::Switch) has work.
    pub fn session_readiness(&self) -> BorrowedFd<'_> {
        self.session_sockets.as_fd()
    }

    /// The DNS server.
    pub fn dns_server(&self) -> &DnsServer {
        &self.dns
    }

    /// The descriptors that outlive the process.
    pub fn descriptor_store(&self) -> &DescriptorStore {
        &self.resources.store
    }

    /// The resources that socket-backed ports share.
    pub fn port_resources(&self) -> &PortResources {
        &self.resources
    }

    /// Mutable access to the resources that socket-backed ports share, for cleaning them up.
    pub fn port_resources_mut(&mut self) -> &mut PortResources {
        &mut self.resources
    }

    /// The MAC table.
    pub fn fdb(&self) -> &Arc<fdb::Table> {
        &self.mac_table.table
    }

    /// The NAT conntrack table.
    pub fn connections(&self) -> &Arc<conntrack::Table> {
        self.conntrack.tables.nat()
    }

    /// The table of flows that ACLs have allowed.
    pub fn flows(&self) -> &Arc<conntrack::Table> {
        self.conntrack.tables.acl()
    }

    /// Upper bounds on the entries ever created in the NAT and ACL tables, by any process.
    pub fn entries_created(&self) -> [u64; 2] {
        let [inherited_nat, inherited_acl] = self.conntrack.tables.max_inherited_entries();
        let [nat, acl] = self.entries_created_here();
        [inherited_nat + nat, inherited_acl + acl]
    }

    /// The entries that this process has created in the NAT and ACL tables.
    fn entries_created_here(&self) -> [u64; 2] {
        let total = |count: fn(&Balancing) -> u64| {
            self.balancing().iter().map(|worker| count(worker)).sum::<u64>()
        };
        [total(|worker| worker.begun.read()), total(|worker| worker.allowed.read())]
    }

    /// The MAC learning counters, by worker.
    pub fn learning(&self) -> &[Arc<Learning>] {
        &self.workers.learn_counters
    }

    /// The counters of new connections: one set per worker, and one for the task that maintains
    /// offloaded flows.
    pub fn balancing(&self) -> &[Arc<Balancing>] {
        &self.workers.balance_counters
    }

    /// The logs of duplicate MAC addresses, by worker.
    pub fn duplicates(&self) -> impl Iterator<Item = &DuplicateLog> {
        self.workers.duplicate_logs.iter().map(|log| &**log)
    }

    /// The published forwarding tables.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.current()
    }

    /// The workers' clock.
    pub fn now(&self) -> Nanos {
        self.workers.now()
    }

    /// The time since the workers started.
    pub fn uptime(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Leaves packets in the ports' queues until the first publication, because the empty tables
    /// would drop them. That matters after a restart: the kernel has gone on forwarding offloaded
    /// flows, and the packets of those that the start revokes must not be lost.
    pub(crate) fn hold_packets(&mut self) -> Result<(), PlaneError> {
        Ok(self.workers.set_held(true)?)
    }

    pub(crate) const fn is_gate_closed(&self) -> bool {
        self.is_gate_closed
    }

    pub(crate) const fn close_gate(&mut self) {
        self.is_gate_closed = true;
    }

    pub(crate) fn open_gate(&mut self) -> Result<(), PlaneError> {
        self.is_gate_closed = false;
        Ok(self.workers.set_held(false)?)
    }

    /// Publishes tables, and waits until every worker has switched to them. Afterwards nothing
    /// refers to removed objects, including connections and offloaded flows. Fails with
    /// [`PlaneError::Stuck`] if a worker does not switch in time.
    pub fn publish(&mut self, mut tables: Tables) -> Result<(), PlaneError> {
        self.fences.apply(&mut tables);
        let (connections, datapath) = self.conntrack_parts();
        let scope = Scope::between(&datapath.tables, &tables);
        connections.before_publish(&datapath, &tables, &scope)?;
        let old_tables = datapath.tables;
        let generation = self.tables.publish(Arc::new(tables));
        self.mac_table.invalidate();
        self.workers.set_held(self.is_gate_closed)?;
        workers::quiesce(&self.tables, generation)?;
        let (connections, datapath) = self.conntrack_parts();
        connections.after_publish(&datapath, &old_tables, &scope);
        Ok(())
    }

    /// Removes MAC table entries that have aged out, or whose port was reassigned or lost its
    /// device, and frees their slots. Call it about once a second.
    pub fn sweep(&mut self) -> Result<(), PlaneError> {
        self.tables.collect();
        let now = self.now().tick();
        let is_taking_over = self.is_taking_over();
        let has_flush = self.mac_table.has_pending_flush();
        self.mac_table.sweep(&mut self.tables, now, is_taking_over)?;
        // A flushed address does not count as moved when it appears at another port.
        if has_flush {
            self.age_flows();
        }
        Ok(())
    }

    /// Attaches the offload programs to the current ports, and revokes the flows of all others.
    /// With `transit_has_changed`, it also repairs the transit veth.
    pub fn update_offload_ports(
        &mut self,
        ports: &mut Ports,
        transit_has_changed: bool,
    ) -> Result<(), PlaneError> {
        // During a hot restart, the old process still maintains the offloaded flows.
        if self.is_taking_over() { Ok(()) } else { self.update_offload(ports, transit_has_changed) }
    }

    pub(crate) fn update_offload(
        &mut self,
        ports: &mut Ports,
        transit_has_changed: bool,
    ) -> Result<(), PlaneError> {
        let Some(programs) = self.resources.offload().loaded() else { return Ok(()) };
        let offload = match &mut self.offload {
            Some(offload) => offload,
            none => {
                let state = start::worker_state(&self.mac_table.table, &self.conntrack.tables);
                none.insert(FlowOffload::start(programs, &mut self.workers, state)?)
            }
        };
        let resources = &self.resources;
        let workers = &self.workers;
        let tables = &self.tables.current();
        let has_big_tcp = self.has_big_tcp;
        let context = OffloadContext { resources, programs, workers, tables, has_big_tcp };
        Ok(offload.update(&context, ports, &mut self.tunnels, transit_has_changed)?)
    }

    /// Updates counters and conntrack from the offloaded flows, and expires idle flows.
    pub fn sweep_flows(&self) {
        self.count_slow_path_drops();
        self.age_flows();
    }

    /// Lets the offloaded flows that wait for the workers forward at once. Call it before the process
    /// ends, when the workers are paused.
    pub fn admit_waiting_flows(&self) {
        if let Some(offload) = &self.offload {
            offload.admit_waiting();
        }
    }

    /// Counts the tunnel packets that the kernel has dropped on their way to the workers.
    pub(crate) fn count_slow_path_drops(&self) {
        if let Some(offload) = &self.offload {
            offload.count_slow_path_drops();
        }
    }

    /// The part of [`Plane::sweep_flows`] that has to run several times a second.
    pub(crate) fn age_flows(&self) {
        if let Some(offload) = &self.offload {
            offload.sweep(&self.tables(), self.now());
        }
    }

    /// Counts and logs the connections that the kernel has opened through ACLs.
    pub(crate) fn report_connections(&self) {
        if let Some(offload) = &self.offload {
            offload.sweeper.borrow_mut().report_connections();
        }
    }

    /// The component that ages and revalidates offloaded flows, if any port can have such flows.
    pub fn offloaded(&self) -> Option<Ref<'_, Sweeper>> {
        self.offload.as_ref().map(|offload| offload.sweeper.borrow())
    }

    /// Does the periodic work of conntrack. Call it about once a second.
    pub(crate) fn maintain_connections(&mut self, has_services: bool) -> Result<(), PlaneError> {
        if let Some(sweeper) = self.offloaded() {
            sweeper.catch_up(self.now(), monotonic().into());
        }
        let (connections, datapath) = self.conntrack_parts();
        connections.maintain(&datapath)?;
        self.conntrack.tables.use_huge_pages(self.entries_created_here());
        if has_services {
            let [created, _] = self.entries_created();
            let (connections, datapath) = self.conntrack_parts();
            connections.expire(&datapath, created);
        }
        Ok(())
    }

    fn conntrack_parts(&mut self) -> (&mut Connections, Datapath<'_>) {
        let datapath = Datapath {
            workers: &self.workers,
            host: &self.host_stack,
            offload: self.offload.as_ref(),
            programs: self.resources.offload().loaded().map(|programs| &**programs),
            tables: self.tables.current(),
            is_taking_over: self.inherited.is_some(),
        };
        (&mut self.conntrack, datapath)
    }
}
