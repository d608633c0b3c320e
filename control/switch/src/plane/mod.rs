//! The control thread's handle on the data plane: packet memory, workers, published tables, and the
//! devices of all ports.
//!
//! | module | contents |
//! |---|---|
//! | `ports`, `port`, `port_open`, `port_close`, `port_error`, `port_spec`, `derive_spec` | the ports, and the desired state of each |
//! | `tap`, `veth`, `engine_device`, `carrier`, `private_netns` | container devices, and heddle's own namespace |
//! | `reconcile` | devices that disappear, are renamed, or change their queues or MTU |
//! | `io_backend`, `offloads`, `fill` | sockets or AF_XDP: XDP attach, queue binding, fill-ring budget |
//! | `conntrack_tables`, `connections` | conntrack's memory and pins; resets of ended connections |
//! | `published`, `reserved`, `proxy` | published ports |
//! | `offload`, `offload_programs` | flows that the kernel forwards |
//! | `handoff`, `pause`, `takeover`, `inherit`, `direct_egress` | hot restart |
//!
//! The store records a device before it is created and until it is gone, so a leftover device is
//! removed at the next start at the latest. A removed port's queues are closed here and not by the
//! worker: the kernel waits 7 to 19 ms for a grace period with each, which would stall other ports.

mod bindings;
mod carrier;
mod change;
mod connections;
mod conntrack_tables;
mod derive_spec;
mod device;
mod direct_egress;
mod engine_device;
mod esp;
mod fill;
mod frame_match;
mod gateways;
mod handoff;
mod inherit;
mod io_backend;
mod limits;
mod mirror;
mod mtu_mismatch;
mod offload;
mod offload_programs;
mod offloads;
mod packets;
mod pause;
mod port;
mod port_close;
mod port_error;
mod port_open;
mod port_spec;
mod ports;
mod predict;
mod private_netns;
mod proxy;
mod published;
mod reconcile;
mod reserved;
mod saved_counters;
mod takeover;
mod tap;
mod tunnels;
mod veth;
mod xdp_stats;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dataplane::counters::PortCounters;
use dataplane::engine::{BATCH, RingSender, Rings, WorkerMessage};
use dataplane::ids::{PortId, WorkerId};
use dataplane::memory::{Arena, ArenaError, Geometry, Pool};
use dataplane::publish::{Generation, Publication};
use dataplane::shm::{SharedError, SharedLines};
use dataplane::time::{Nanos, Tick};
use dataplane::worker::{Handle, Policy, WorkerError, WorkerSlot};
use pipelines::context::state::{Balancing, Learning, WorkerState};
use pipelines::switch::Switch;
use pipelines::tables::duplicates::DuplicateLog;
use pipelines::tables::fdb::{self, Sweeper};
use pipelines::tables::{Tables, conntrack};
use rtrb::{Producer, RingBuffer};
use thiserror::Error;

pub use conntrack_tables::conntrack_tables;
pub use device::DeviceError;
pub use engine_device::remove_forgotten;
pub use handoff::monotonic;

pub use handoff::{PlaneHandoff, PlaneHandoffError};
pub use io_backend::IoBackend;
pub use offload::vxlan::has_vxlan_device;
pub use offload_programs::OffloadPrograms;
pub use private_netns::{PortResources, PortResourcesError};
pub(crate) use saved_counters::SavedCounters;
pub use xdp_stats::XskStats;

pub(crate) use derive_spec::can_offload;
pub use derive_spec::site;
pub use mtu_mismatch::MtuMismatch;
pub use port::{Device, Owner, Port};
pub use ports::{Ports, sum};
pub use predict::{Prediction, predict};
pub(crate) use reserved::PublishedPort;
pub use tap::remove_strays;

use base::descriptors::FdList;
use base::privileges::{SandboxProfile, confine};
use protocols::dns::DnsServer;
use protocols::host_stack::{Host, Wiring};

use conntrack_tables::ConntrackTables;
use packets::PacketMemory;
use takeover::InheritedState;

/// How large the data plane is.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The core of each worker; `None` leaves the choice to the scheduler.
    pub cores: Vec<Option<usize>>,
    /// The budget for packets and learned addresses, in bytes.
    pub memory: usize,
    /// How long a worker polls before it sleeps.
    pub linger: Duration,
    /// The name of heddle's own namespace.
    pub netns: String,
    /// Whether flows are offloaded to the kernel.
    pub offload: config::Offload,
    /// Whether new veths get BIG TCP.
    pub big_tcp: bool,
}

/// Why there is no data plane, or why it can't do what it is asked.
#[derive(Debug, Error)]
pub enum PlaneError {
    /// No packet memory.
    #[error(transparent)]
    Arena(#[from] ArenaError),
    /// No memory for learned addresses.
    #[error("cannot allocate the MAC table: {0}")]
    Fdb(#[from] SharedError),
    /// A table of a size that can't be.
    #[error(transparent)]
    FdbSize(#[from] fdb::BadSize),
    /// A worker failed.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// The tables have more subscribers than workers.
    #[error(transparent)]
    Subscribe(#[from] dataplane::publish::SubscribeError),
    /// No thread or descriptor for the host stack.
    #[error("the host stack can't start: {0}")]
    Host(std::io::Error),
    /// A worker has not taken up tables in time.
    #[error("a worker did not switch to table generation {0} within {QUIESCE_TIMEOUT:?}")]
    Stuck(Generation),
}

/// Packet memory, workers and tables.
pub struct Plane {
    workers: Vec<Handle<Switch>>,
    host: Host,
    names: DnsServer,
    /// What the host stack's port in each network has counted, by worker.
    gateways: BTreeMap<PortId, CountersByWorker>,
    /// The same for the tunnel to each peer.
    tunnels: BTreeMap<PortId, CountersByWorker>,
    tables: Publication<Tables>,
    fdb: Arc<fdb::Table>,
    /// The ports that have lost their devices since the last sweep of the FDB.
    lost_ports: RefCell<BTreeSet<PortId>>,
    conntrack: ConntrackTables,
    /// When the connections of an earlier process are ended, unless the tables serve them by then.
    adoption_ends: Option<Tick>,
    /// The addresses from which an earlier version may have had direct egress.
    direct_egress: Vec<IpAddr>,
    /// Which services the connections are of: see [`Tables::served`].
    served: u64,
    expiry: connections::ExpiryScan,
    sweeper: Sweeper,
    learning: Vec<Arc<Learning>>,
    balancing: Vec<Arc<Balancing>>,
    duplicates: Vec<Arc<DuplicateLog>>,
    backstage: PortResources,
    offload: Option<offload::Offload>,
    has_big_tcp: bool,
    /// The zero of the workers' time, which may be an earlier process's.
    origin: Instant,
    started: Instant,
    /// What the heddle before this one has left, until that has ended.
    heritage: Option<InheritedState>,
}

/// The learned addresses' part of the memory: at 512 MiB, room for 400,000 addresses.
const FDB_PART: usize = 32;
/// From so many learned addresses on, lookups miss the TLB unless the FDB is in huge pages.
const HUGE_FDB_ENTRIES: usize = 256;
/// Port numbers that there can be.
const PORTS: usize = 1 << 16;
/// Messages that may be queued from one worker to another.
const HANDOFF_RING_CAPACITY: usize = BATCH;
/// A worker switches to new tables with its next batch; after this long it counts as stuck.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(5);

impl Plane {
    /// Starts workers that decide by `tables`. Where another heddle leaves something to this one, they rest.
    ///
    /// # Errors
    ///
    /// [`PlaneError`] when memory, threads or descriptors can't be had.
    pub fn start(
        settings: &Settings,
        tables: Tables,
        seed: [u64; 2],
        legacy: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, PlaneError> {
        Self::start_instance("", settings, tables, seed, legacy)
    }

    /// The same for a heddle that finds the conntrack tables of its earlier processes by `instance`.
    pub(crate) fn start_instance(
        instance: &str,
        settings: &Settings,
        tables: Tables,
        seed: [u64; 2],
        mut legacy: Option<(PlaneHandoff, &mut FdList)>,
    ) -> Result<Self, PlaneError> {
        let count = settings.cores.len();
        let owners = u16::try_from(count + 1).unwrap_or(u16::MAX);
        let mut fdb = learned_table(settings.memory / FDB_PART, seed)?;
        let geometry = geometry(settings.memory, owners);
        let left = legacy.as_mut().and_then(|(legacy, files)| legacy.packets(files, geometry));
        let PacketMemory { mut pools, ledger, umem } =
            left.map_or_else(|| PacketMemory::create(geometry), Ok)?;
        let backstage =
            PortResources::new(settings.netns.clone(), ledger, umem, count, settings.offload);
        if legacy.is_none() {
            backstage.offload().adopt();
        }
        let host_pool = pools.pop().ok_or(ArenaError::Owners(owners))?;
        let seats = pools.iter().map(|pool| WorkerSlot::new(pool.owner()));
        let seats: Vec<WorkerSlot> = seats.collect::<Result<_, _>>()?;
        let first = seats.first().map(|seat| Arc::clone(seat.bell()));
        let first = first.ok_or(ArenaError::Owners(0))?;
        let mut wiring = Wiring::new().map_err(PlaneError::Host)?;
        let (neighbours, from_host) = neighbours(&seats, &mut wiring);
        let empty = conntrack_tables(settings.memory, seed[0])?;
        let mut conntrack = ConntrackTables::new(empty, &settings.netns, instance, monotonic());
        let heritage = legacy
            .map(|(legacy, files)| InheritedState::new(legacy, files, &mut fdb, &mut conntrack));
        if heritage.is_none() {
            conntrack.open_pinned();
        }
        let started = Instant::now();
        let origin =
            started.checked_sub(monotonic().saturating_sub(conntrack.origin())).unwrap_or(started);
        let tables = Publication::new(Arc::new(tables), count);
        let mut workers = Vec::new();
        let (mut learning, mut balancing, mut duplicates) = (Vec::new(), Vec::new(), Vec::new());
        for (((seat, pool), neighbours), &core) in
            seats.into_iter().zip(pools).zip(neighbours).zip(&settings.cores)
        {
            let [connections, flows] = conntrack.current();
            let state = WorkerState { connections, flows, ..WorkerState::new(Arc::clone(&fdb)) };
            learning.push(Arc::clone(&state.learning));
            balancing.push(Arc::clone(&state.balancing));
            duplicates.push(Arc::clone(&state.duplicates));
            let switch = Switch::new(state, tables.subscribe(pool.owner())?);
            let policy = Policy { core, linger: settings.linger };
            let worker = pipelines::worker::start(seat, switch, pool, neighbours, policy, origin)?;
            worker.ask(|_| confine(SandboxProfile::Packets))?;
            workers.push(worker);
        }
        let sweeper = Sweeper::new(Arc::clone(&fdb));
        let (names, desk) = DnsServer::start(wiring.bell()).map_err(PlaneError::Host)?;
        let host = Host::start(wiring, host_pool, from_host, first, Some(desk), origin);
        let host = host.map_err(PlaneError::Host)?;
        let (gateways, tunnels) = Default::default();
        let plane = Self {
            workers,
            host,
            names,
            gateways,
            tunnels,
            tables,
            fdb,
            lost_ports: RefCell::default(),
            conntrack,
            adoption_ends: None,
            direct_egress: Vec::new(),
            served: 0,
            expiry: connections::ExpiryScan::default(),
            sweeper,
            learning,
            balancing,
            duplicates,
            backstage,
            offload: None,
            has_big_tcp: settings.big_tcp,
            origin,
            started,
            heritage,
        };
        if plane.heritage.is_some() {
            plane.rest()?;
        }
        Ok(plane)
    }

    /// The workers, by number.
    pub fn workers(&self) -> &[Handle<Switch>] {
        &self.workers
    }

    /// Who answers questions for names.
    pub fn names(&self) -> &DnsServer {
        &self.names
    }

    /// What ports share that are driven by sockets.
    pub fn backstage(&self) -> &PortResources {
        &self.backstage
    }

    /// The same, to end it.
    pub fn backstage_mut(&mut self) -> &mut PortResources {
        &mut self.backstage
    }

    /// The learned addresses.
    pub fn fdb(&self) -> &Arc<fdb::Table> {
        &self.fdb
    }

    /// The connections to services.
    pub fn connections(&self) -> &Arc<conntrack::Table> {
        self.conntrack.nat()
    }

    /// The flows that access rules have allowed.
    pub fn flows(&self) -> &Arc<conntrack::Table> {
        self.conntrack.acl()
    }

    /// Upper bounds of the entries that were ever created in those two tables, by any process.
    pub fn entries_created(&self) -> [u64; 2] {
        let total =
            |count: fn(&Balancing) -> u64| self.balancing.iter().map(|own| count(own)).sum::<u64>();
        let [nat, acl] = self.conntrack.inherited();
        [nat + total(|own| own.begun.read()), acl + total(|own| own.allowed.read())]
    }

    /// What learning came to, by worker.
    pub fn learning(&self) -> &[Arc<Learning>] {
        &self.learning
    }

    /// The counters of new connections: each worker's, and those of the offload sweeper.
    pub fn balancing(&self) -> &[Arc<Balancing>] {
        &self.balancing
    }

    /// The addresses that were seen in two places, by worker.
    pub fn duplicates(&self) -> impl Iterator<Item = &DuplicateLog> {
        self.duplicates.iter().map(|notes| &**notes)
    }

    /// The tables in force.
    pub fn tables(&self) -> Arc<Tables> {
        self.tables.current()
    }

    /// The workers' time.
    pub fn now(&self) -> Nanos {
        Nanos::from(self.origin.elapsed())
    }

    /// The time since the workers have started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Puts tables in force, and waits until every worker has taken them up: from then on nothing
    /// refers to what they no longer contain, connections to backends that are gone and offloaded
    /// flows included.
    ///
    /// # Errors
    ///
    /// [`PlaneError::Stuck`] when a worker does not come round.
    pub fn publish(&mut self, tables: Tables) -> Result<(), PlaneError> {
        self.prepare_conntrack(&tables)?;
        self.with_sweeper(pipelines::offload::Sweeper::replay);
        self.close_services(&tables);
        let previous = self.tables.current();
        let generation = self.tables.publish(Arc::new(tables));
        self.settle(generation)?;
        let tables = self.tables.current();
        // Another heddle may serve them so far.
        if tables.served != self.served && self.heritage.is_none() {
            self.served = tables.served;
            self.abort_connections(&previous);
        } else {
            self.revalidate_flows();
        }
        Ok(())
    }

    /// Removes learned addresses that are old, or whose port has another owner or has lost its device, and
    /// frees their slots. To be called every second or so.
    ///
    /// # Errors
    ///
    /// [`PlaneError::Stuck`] when a worker does not come round.
    pub fn sweep(&mut self) -> Result<(), PlaneError> {
        self.tables.collect();
        if self.fdb.len() >= HUGE_FDB_ENTRIES {
            // A few per call, to keep it short.
            self.fdb.collapse(4);
        }
        let lost = self.lost_ports.take();
        // The workers of another heddle would not be waited for.
        if self.fdb.is_empty() || self.heritage.is_some() {
            return Ok(());
        }
        let (tables, now) = (self.tables.current(), self.now().tick());
        let keep = |row: &fdb::Row| tables.remembers(row, now) && !lost.contains(&row.entry.port);
        let retired = self.sweeper.sweep(self.sweeper.buckets(), keep);
        if !retired.is_empty() {
            let generation = self.tables.advance();
            self.settle(generation)?;
            self.sweeper.recycle(retired);
        }
        Ok(())
    }

    /// Whether a port has lost its device since the last [`Plane::sweep`].
    pub(crate) fn has_lost_ports(&self) -> bool {
        !self.lost_ports.borrow().is_empty()
    }

    /// Waits until every worker has reported `generation` or is offline.
    fn settle(&self, generation: Generation) -> Result<(), PlaneError> {
        let deadline = Instant::now() + QUIESCE_TIMEOUT;
        while !self.tables.quiesced(generation) {
            if Instant::now() > deadline {
                return Err(PlaneError::Stuck(generation));
            }
            std::thread::sleep(Duration::from_micros(50));
        }
        Ok(())
    }
}

/// What a port has counted so far, by worker.
pub type CountersByWorker = Vec<Arc<PortCounters>>;

/// Divides the budget: a part for learned addresses, the rest for the packets of `owners`.
pub fn memory(
    bytes: usize,
    owners: u16,
    seed: [u64; 2],
) -> Result<(Arc<fdb::Table>, Vec<Pool>), PlaneError> {
    Ok((learned_table(bytes / FDB_PART, seed)?, Arena::create(geometry(bytes, owners))?))
}

fn geometry(bytes: usize, owners: u16) -> Geometry {
    Geometry::within(bytes / FDB_PART * (FDB_PART - 1), owners)
}

fn learned_table(bytes: usize, seed: [u64; 2]) -> Result<Arc<fdb::Table>, PlaneError> {
    let lines = (bytes / 64).max(64);
    let lines = SharedLines::create("heddle-fdb", fdb::LAYOUT, lines)?;
    let counts = fdb::count_lines_for(PORTS);
    let counts = SharedLines::create("heddle-fdb-counts", fdb::COUNTS, counts)?;
    Ok(Arc::new(fdb::Table::with_counts(lines, counts, seed)?))
}

/// Hand-off rings from every worker to every other and to the host stack, and from that to the
/// first worker.
fn neighbours(seats: &[WorkerSlot], host: &mut Wiring) -> (Vec<Rings>, Producer<WorkerMessage>) {
    let mut all: Vec<Rings> =
        seats.iter().map(|_| Rings { host: Some(host.way()), ..Rings::default() }).collect();
    for from in 0..seats.len() {
        for (to, seat) in seats.iter().enumerate() {
            let (producer, consumer) = RingBuffer::<WorkerMessage>::new(HANDOFF_RING_CAPACITY);
            let way = RingSender::new(producer, Some(Arc::clone(seat.bell())));
            all[from].to.push((to != from).then_some(way));
            if to != from {
                all[to].from.push(consumer);
            }
        }
    }
    // No deeper than a worker empties at once: see its `detach`.
    let (from_host, consumer) = RingBuffer::new(BATCH);
    if let Some(first) = all.first_mut() {
        first.from.push(consumer);
    }
    (all, from_host)
}

/// The worker that serves a port whose device has only one queue.
pub(crate) fn only_owner(port: PortId, workers: usize) -> WorkerId {
    WorkerId(u8::try_from(port.index() % workers.max(1)).unwrap_or(0))
}
