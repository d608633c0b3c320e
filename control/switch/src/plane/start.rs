//! Starts the data plane: allocates or inherits its memory, and starts its threads.

use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::descriptor_store::DescriptorStore;
use base::descriptors::FdList;
use dataplane::memory::{Arena, ArenaError, Geometry, Pool};
use dataplane::publish::Publication;
use dataplane::worker::{Policy, WorkerSlot};
use pipelines::context::state::WorkerState;
use pipelines::tables::dns_responses::DnsResponses;
use pipelines::tables::{Tables, fdb};
use protocols::dns::DnsServer;
use protocols::host_stack::{Host, Wiring};

use super::connections::Connections;
use super::conntrack_tables::{ConntrackTables, conntrack_tables};
use super::fences::Fences;
use super::mac_table::{self, MacTable};
use super::packets::PacketMemory;
use super::takeover::InheritedState;
use super::virtual_ports::VirtualPorts;
use super::workers::{Workers, connect_rings};
use super::{Plane, PlaneError, PlaneHandoff, PortResources, monotonic};

/// The MAC table gets 1/`FDB_DIVISOR` of the memory budget: with 512 MiB, that is room for 400,000
/// addresses.
const FDB_DIVISOR: usize = 32;

/// The resources and options of the data plane.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The core of each worker; `None` leaves the choice to the scheduler.
    pub cores: Vec<Option<usize>>,
    /// The memory budget for packets and the MAC table, in bytes.
    pub memory: usize,
    /// How long a worker polls before it sleeps.
    pub linger: Duration,
    /// The name of heddle's private network namespace.
    pub netns: String,
    /// Whether flows are offloaded to the kernel.
    pub offload: config::Offload,
    /// Whether new veths and the VXLAN device get BIG TCP.
    pub big_tcp: bool,
}

impl Plane {
    /// Starts the workers with `tables`. In a hot restart, `handoff` is the old process's state,
    /// and the workers start paused.
    pub fn start(
        settings: &Settings,
        tables: Tables,
        seed: [u64; 2],
        handoff: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, PlaneError> {
        Self::start_instance("", settings, tables, seed, handoff)
    }

    /// Like [`Plane::start`]; `instance` identifies the pinned conntrack tables of previous
    /// processes.
    pub(crate) fn start_instance(
        instance: &str,
        settings: &Settings,
        tables: Tables,
        seed: [u64; 2],
        mut handoff: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, PlaneError> {
        let store = match &mut handoff {
            Some((handoff, files)) => {
                DescriptorStore::take_over(mem::take(&mut handoff.store), files)
            }
            None => DescriptorStore::open(),
        };
        let worker_count = settings.cores.len();
        let pool_count = u16::try_from(worker_count + 1).unwrap_or(u16::MAX);
        let mut fdb = mac_table::allocate(settings.memory / FDB_DIVISOR, seed)?;
        let geometry = geometry(settings.memory, pool_count);
        let memory = handoff
            .as_mut()
            .and_then(|(handoff, files)| handoff.take_packet_memory(files, geometry));
        let PacketMemory { mut pools, ledger, umem } =
            memory.map_or_else(|| PacketMemory::create(geometry), Ok)?;
        let netns = settings.netns.clone();
        let resources =
            PortResources::new(netns, ledger, umem, worker_count, settings.offload, store.clone());
        if handoff.is_none() {
            resources.offload().adopt();
        }
        let host_pool = pools.pop().ok_or(ArenaError::Owners(pool_count))?;
        let slots = pools.iter().map(|pool| WorkerSlot::new(pool.owner()));
        let slots: Vec<WorkerSlot> = slots.collect::<Result<_, _>>()?;
        let first_waker = slots.first().map(|slot| Arc::clone(slot.bell()));
        let first_waker = first_waker.ok_or(ArenaError::Owners(0))?;
        let mut wiring = Wiring::new().map_err(PlaneError::Host)?;
        let (rings, from_host) = connect_rings(&slots, &mut wiring);
        let empty_tables = conntrack_tables(settings.memory, seed[0])?;
        let mut conntrack =
            ConntrackTables::new(empty_tables, &settings.netns, instance, monotonic());
        let inherited_state = handoff
            .map(|(handoff, files)| InheritedState::new(handoff, files, &mut fdb, &mut conntrack));
        if inherited_state.is_none() {
            conntrack.open_pinned();
        }
        let started_at = Instant::now();
        let time_origin = started_at
            .checked_sub(monotonic().saturating_sub(conntrack.time_origin))
            .unwrap_or(started_at);
        let tables = Publication::new(Arc::new(tables), worker_count);
        let mut workers = Workers::new(time_origin);
        let responses = Arc::new(DnsResponses::allocate());
        let worker_parts = slots.into_iter().zip(pools).zip(rings).zip(&settings.cores);
        for (((slot, pool), rings), &core) in worker_parts {
            let dns_responses = Arc::clone(&responses);
            let state = WorkerState { dns_responses, ..worker_state(&fdb, &conntrack) };
            let policy = Policy { core, linger: settings.linger };
            workers.spawn(slot, state, &tables, pool, rings, policy)?;
        }
        let (dns, dns_channel) = DnsServer::start(wiring.bell(), store, responses, time_origin)
            .map_err(PlaneError::Host)?;
        let host_stack =
            Host::start(wiring, host_pool, from_host, first_waker, Some(dns_channel), time_origin);
        let plane = Self {
            workers,
            host_stack: host_stack.map_err(PlaneError::Host)?,
            dns,
            gateways: VirtualPorts::default(),
            tunnels: VirtualPorts::default(),
            tables,
            mac_table: MacTable::new(fdb),
            conntrack: Connections::new(conntrack),
            fences: Fences::default(),
            resources,
            offload: None,
            has_big_tcp: settings.big_tcp,
            saturation_signal: Arc::default(),
            session_sockets: super::session::Sockets::new().map_err(PlaneError::Host)?,
            is_gate_closed: false,
            started_at,
            inherited: inherited_state,
        };
        if plane.is_taking_over() {
            plane.pause()?;
        }
        Ok(plane)
    }
}

/// Allocates a MAC table and `owners` packet pools within a budget of `bytes`.
pub fn memory(
    bytes: usize,
    owners: u16,
    seed: [u64; 2],
) -> Result<(Arc<fdb::Table>, Vec<Pool>), PlaneError> {
    Ok((mac_table::allocate(bytes / FDB_DIVISOR, seed)?, Arena::create(geometry(bytes, owners))?))
}

fn geometry(bytes: usize, owners: u16) -> Geometry {
    Geometry::within(bytes / FDB_DIVISOR * (FDB_DIVISOR - 1), owners)
}

pub(super) fn worker_state(fdb: &Arc<fdb::Table>, conntrack: &ConntrackTables) -> WorkerState {
    let [connections, flows] = conntrack.current();
    WorkerState { connections, flows, ..WorkerState::new(Arc::clone(fdb)) }
}
