//! Hot restart: the state that the old process's data plane hands to the new one while both run,
//! namely the shared-memory tables (MAC, conntrack, ACL flows) and the ports' queues. See
//! [`daemon::hot_restart`].

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::iter::repeat;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::descriptors::{FdIndex, FdList};
use dataplane::cpu::Scheduling;
use dataplane::engine::QueueHandoff;
use dataplane::ids::PortId;
use dataplane::memory::{Geometry, Reclaim};
use dataplane::port::af_xdp::AfXdp;
use dataplane::shm::{Layout, SharedError, SharedLines};
use dataplane::worker::WorkerError;
use pipelines::tables::{conntrack, fdb};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::io_backend::IoBackend;
use super::packets::{self, PacketMemory};
use super::port::{Device, Port, PortError};
use super::port_spec::PortSpec;
use super::reserved::Reservation;
use super::{Plane, Ports};

/// The state that a data plane hands over at a hot restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlaneHandoff {
    /// When the workers' time began, by the system's monotonic clock.
    origin: Duration,
    /// The core of each worker.
    pub(crate) cores: Vec<Option<usize>>,
    /// The learned addresses and their counts.
    learned: [FdIndex; 2],
    connections: FdIndex,
    /// What access rules have allowed.
    flows: FdIndex,
    packets: Option<packets::MemoryHandoff>,
    /// The ports that are served, by their numbers.
    ports: BTreeMap<u16, PortHandoff>,
    /// Sockets at published ports of this host.
    doors: Vec<(Reservation, FdIndex)>,
    /// What can't be taken over of it, a sentence each.
    #[serde(skip)]
    refused: Vec<String>,
}

/// The handoff state of one port.
#[derive(Debug, Serialize, Deserialize)]
struct PortHandoff {
    name: String,
    /// What its queues belong to: who wishes for something else has no use for them.
    place: String,
    /// All that is wished of it.
    wish: String,
    /// How it is driven, for people.
    driven: String,
    /// The index of its device, where that is no TAP.
    link: Option<u32>,
    /// Whether half of its sockets are those for ESP.
    is_sealed: bool,
    /// Each worker's queue; none if nobody can go on with them.
    queues: Vec<Queue<FdIndex>>,
    /// The same for AF_XDP, where a worker may have several sockets. Commit 147231e reads one socket per
    /// worker from `queues`; it ignores this field and opens the port again.
    #[serde(default)]
    xdp_queues: Vec<Queue<FdIndex>>,
    /// For each device, why it is not driven in a better mode.
    #[serde(default)]
    refusals: Vec<Option<String>>,
}

/// A worker's queue of a port.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Queue<F> {
    /// Its descriptors.
    pub(super) files: Vec<F>,
    /// And what has to be known beside them.
    pub(super) parameters: Vec<u64>,
}

impl PlaneHandoff {
    /// Packet memory, if there is any that this heddle can go on with. Otherwise what the kernel has of it can't be had
    /// either.
    pub(super) fn packets(&mut self, files: &mut FdList, wanted: Geometry) -> Option<PacketMemory> {
        let left =
            self.packets.take().ok_or_else(|| "the old process did not hand it over".to_owned());
        match left.and_then(|left| PacketMemory::take_over(&left, files, wanted)) {
            Ok(packets) => Some(packets),
            Err(error) => {
                self.refused.push(format!("packet memory is reallocated: {error}"));
                for port in self.ports.values_mut() {
                    port.xdp_queues.clear();
                    port.queues.retain(|queue| queue.parameters.is_empty());
                }
                None
            }
        }
    }

    /// The ports of a data plane that begins with this, still without any.
    pub fn ports(&mut self, files: &mut FdList) -> Ports {
        let doors = std::mem::take(&mut self.doors).into_iter();
        Ports::with_doors(
            doors.filter_map(|(door, file)| Some((door, files.take(file)?))).collect(),
        )
    }
}

/// Why the handoff state cannot be built.
#[derive(Debug, Error)]
pub enum PlaneHandoffError {
    /// A worker is gone.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// No descriptor is left.
    #[error("cannot duplicate the descriptor of a port's queue: {0}")]
    Descriptor(#[from] io::Error),
}

impl Plane {
    /// Makes a copy of all that another process needs to go on with these ports.
    ///
    /// # Errors
    ///
    /// [`PlaneHandoffError`]; nothing has changed.
    pub fn bequeath(
        &self,
        ports: &Ports,
        cores: &[Option<usize>],
        files: &mut FdList,
    ) -> Result<PlaneHandoff, PlaneHandoffError> {
        let copy = |file: Option<BorrowedFd<'_>>| -> io::Result<OwnedFd> {
            file.ok_or(io::ErrorKind::NotFound)?.try_clone_to_owned()
        };
        let learned = self.fdb.files();
        let [addresses, counts] = [0, 1].map(|at| copy(learned.map(|files| files[at])));
        let learned = [files.add(addresses?), files.add(counts?)];
        let connections = files.add(copy(self.connections.file())?);
        let flows = files.add(copy(self.flows.file())?);
        let mut queues: BTreeMap<PortId, Vec<Queue<FdIndex>>> = BTreeMap::new();
        for worker in &self.workers {
            for bequest in worker.ask(|worker| worker.engine().bequests())?? {
                let QueueHandoff { port, files: copies, parameters } = bequest;
                let copies = copies.into_iter().map(|copy| files.add(copy)).collect();
                queues.entry(port).or_default().push(Queue { files: copies, parameters });
            }
        }
        let given = ports.iter().filter_map(|(id, port)| {
            Some((id.0, PortHandoff::of(port, queues.remove(id).unwrap_or_default())?))
        });
        Ok(PlaneHandoff {
            origin: monotonic().saturating_sub(self.origin.elapsed()),
            cores: cores.to_vec(),
            learned,
            connections,
            flows,
            ports: given.collect(),
            packets: Some(self.backstage.packets(files)?),
            doors: ports.doors(files)?,
            refused: Vec::new(),
        })
    }

    /// Has every worker leave its ports alone, once all that they have begun is done, and packet memory to another
    /// process.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn rest(&self) -> Result<(), WorkerError> {
        let ledger = self.backstage.ledger();
        self.finish()?;
        // It answers what it was given last.
        self.host.rest(ledger);
        self.finish()?;
        self.workers.iter().try_for_each(|worker| worker.leave(ledger))
    }

    /// Has workers finish until nobody has anything more for another one, which comes back at most once or twice.
    fn finish(&self) -> Result<(), WorkerError> {
        for _ in 0..MAX_DRAIN_ROUNDS {
            let mut busy = false;
            for worker in &self.workers {
                busy |= worker.rest()?;
            }
            if !busy {
                break;
            }
        }
        Ok(())
    }

    /// Does something before all others on this machine, and has workers and the host stack scheduled likewise: for the moment
    /// in which nobody forwards.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    // At normal priority, workers paused for up to 8 ms, and the host stack waited up to 110 ms for
    // a core behind them.
    pub fn urgently<R>(&self, work: impl FnOnce() -> R) -> Result<R, WorkerError> {
        let own = Scheduling::FIRST.begin();
        // Before workers, which may never pause.
        let host = self.host.schedule(Scheduling::URGENT);
        let done = self.schedule(repeat(Scheduling::URGENT)).and_then(|before| {
            let done = work();
            self.schedule(before).map(|_| done)
        });
        if let Some(before) = host {
            self.host.schedule_again(before);
        }
        own.begin();
        done
    }

    /// Has workers scheduled like this, and answers how they were until now.
    fn schedule(
        &self,
        how: impl IntoIterator<Item = Scheduling>,
    ) -> Result<Vec<Scheduling>, WorkerError> {
        let all = self.workers.iter().zip(how);
        all.map(|(worker, how)| worker.ask(move |_| how.begin())).collect()
    }

    /// Has every worker serve its ports, as soon as those of the heddle before rest, or after all: then the one that was
    /// to take over has ended.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn resume(&self) -> Result<(), WorkerError> {
        let left = if self.is_heir() { Reclaim::Free } else { Reclaim::All };
        let ledger = self.backstage.ledger();
        let lent = Arc::new(ledger.lent_by_all());
        self.workers.iter().try_for_each(|worker| worker.resume(ledger, &lent, left))?;
        self.host.resume(left);
        Ok(())
    }

    /// What the heddle before this one has left, as long as that has not ended.
    pub(super) fn heritage(&self) -> Option<&InheritedState> {
        self.heritage.as_ref()
    }

    /// Whether there is such a heddle.
    pub fn is_heir(&self) -> bool {
        self.heritage.is_some()
    }

    /// What of it is begun anew, a sentence each.
    pub fn anew(&self) -> Vec<String> {
        self.heritage.iter().flat_map(InheritedState::anew).collect()
    }

    /// Goes on alone: the heddle before has ended.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub(super) fn settle_in(&mut self) -> Result<Option<InheritedState>, WorkerError> {
        let Some(heritage) = self.heritage.take() else { return Ok(None) };
        let ledger = self.backstage.ledger();
        // Sockets that nobody goes on with.
        heritage.ports.take();
        for worker in &self.workers {
            let ledger = Arc::clone(ledger);
            worker.ask(move |worker| worker.engine().pool().take_over(&ledger, Reclaim::All))?;
        }
        self.host.take(ledger, Reclaim::All);
        if let Some(first) = self.workers.first() {
            let (ledger, lent) = (Arc::clone(ledger), heritage.lent.take());
            first.ask(move |worker| {
                let pool = worker.engine().pool();
                for queue in lent.values().flatten() {
                    AfXdp::forsake(&ledger, queue, |frame| pool.give(frame));
                }
            })?;
        }
        let tables = self.tables.current();
        self.connections.retain(self.now().tick(), |connection| tables.serves(connection));
        Ok(Some(heritage))
    }
}

/// Limit on the rounds in which workers drain their pending work.
const MAX_DRAIN_ROUNDS: usize = 67;

impl PortHandoff {
    /// `None` for a port that is not served, or has nothing of the system's.
    fn of(port: &Port, queues: Vec<Queue<FdIndex>>) -> Option<Self> {
        let (link, is_sealed, driven) = match &port.device {
            Device::Tap { .. } => (None, false, "tap".to_owned()),
            Device::Driven { link, drive, .. } => {
                (Some(link.index), drive.has_esp(), drive.to_string())
            }
            Device::Memory(_) | Device::Waiting { .. } => return None,
        };
        let (place, wish) = (port.wish.place()?, format!("{:?}", port.wish));
        let (queues, xdp_queues) =
            if port.is_raw() { (Vec::new(), queues) } else { (queues, Vec::new()) };
        let refusals = port.driven().map(IoBackend::refusals).unwrap_or_default();
        let name = port.name().to_owned();
        Some(Self { name, place, wish, driven, link, is_sealed, queues, xdp_queues, refusals })
    }
}

/// The handoff state as the new process holds it, until the old one exits.
#[derive(Debug, Default)]
pub(super) struct InheritedState {
    ports: RefCell<BTreeMap<PortId, Inherited>>,
    /// Those that were taken, and of which something else is wished than before.
    changed: RefCell<BTreeSet<PortId>>,
    /// What the kernel has of packet memory by each port, as long as nobody goes on with its queues.
    lent: RefCell<BTreeMap<PortId, Vec<Vec<u64>>>>,
    /// What could not be taken over of the tables.
    refused: Vec<String>,
    /// Ports with whose queues nobody could go on.
    failed: RefCell<Vec<String>>,
}

/// A port's queues.
#[derive(Debug)]
pub(super) struct Inherited {
    given: PortHandoff,
    /// By worker.
    pub(super) queues: Vec<Queue<OwnedFd>>,
}

impl Inherited {
    /// The index of its device, where that is no TAP.
    pub(super) fn link(&self) -> Option<u32> {
        self.given.link
    }

    /// Whether half of its sockets are those for ESP.
    pub(super) fn is_sealed(&self) -> bool {
        self.given.is_sealed
    }

    /// Why the previous process did not drive the device with this number in a better mode.
    pub(super) fn refusal(&self, device: usize) -> String {
        const UNKNOWN: &str = "kept from before the upgrade; a restart chooses again";
        self.given.refusals.get(device).cloned().flatten().unwrap_or_else(|| UNKNOWN.to_owned())
    }

    /// That it is not gone on with, for people.
    fn anew(&self) -> String {
        let PortHandoff { name, driven, .. } = &self.given;
        format!("port `{name}` ({driven}) is reopened: packets are lost meanwhile")
    }

    /// Whether its sockets are those of AF_XDP.
    pub(super) fn is_by_xdp(&self) -> bool {
        self.queues.iter().any(|queue| !queue.parameters.is_empty())
    }
}

impl InheritedState {
    /// Has somebody go on with the queues of a port, if they were left and are for what is wished now.
    pub(super) fn give<R>(
        &self,
        port: PortId,
        wish: &PortSpec,
        begin: impl FnOnce(Inherited) -> Result<R, PortError>,
    ) -> Result<R, PortError> {
        let inherited = self.take(port, wish).ok_or(PortError::Held)?;
        let anew = inherited.anew();
        let begun = begin(inherited);
        if begun.is_err() {
            self.failed.borrow_mut().push(anew);
        }
        begun
    }

    fn take(&self, port: PortId, wish: &PortSpec) -> Option<Inherited> {
        let mut ports = self.ports.borrow_mut();
        let inherited = ports.get(&port)?;
        if inherited.queues.is_empty() || wish.place().as_ref() != Some(&inherited.given.place) {
            return None;
        }
        if inherited.given.wish != format!("{wish:?}") {
            self.changed.borrow_mut().insert(port);
        }
        ports.remove(&port)
    }

    /// Notes that somebody goes on with a port's queues.
    pub(super) fn has_taken(&self, port: PortId) {
        self.lent.borrow_mut().remove(&port);
    }

    /// Whether something else is wished of a port that was taken over than before.
    pub(super) fn has_changed(&self, port: PortId) -> bool {
        self.changed.borrow().contains(&port)
    }

    fn anew(&self) -> Vec<String> {
        let ports = self.ports.borrow();
        let failed = self.failed.borrow();
        let ports = ports.values().map(Inherited::anew);
        self.refused.iter().chain(&*failed).cloned().chain(ports).collect()
    }
}

/// What a data plane begins with.
pub(super) struct Start {
    pub(super) fdb: Arc<fdb::Table>,
    pub(super) connections: Arc<conntrack::Table>,
    pub(super) flows: Arc<conntrack::Table>,
    pub(super) origin: Instant,
    pub(super) heritage: Option<InheritedState>,
}

impl Start {
    /// Goes on with what was left, as far as this version can read it.
    pub(super) fn take_over(self, legacy: PlaneHandoff, files: &mut FdList) -> Self {
        let Self { mut fdb, mut connections, mut flows, .. } = self;
        let mut heritage = InheritedState { refused: legacy.refused, ..InheritedState::default() };
        let [addresses, counts] = legacy.learned.map(|file| files.take(file));
        let learned = map(addresses, fdb::LAYOUT).and_then(|lines| {
            let counts = map(counts, fdb::COUNTS)?;
            fdb::Table::taken_over(lines, counts).map_err(|error| error.to_string())
        });
        match learned {
            Ok(table) => fdb = Arc::new(table),
            Err(error) => heritage.refused.push(format!("the MAC table is reset: {error}")),
        }
        match map(files.take(legacy.connections), conntrack::LAYOUT) {
            Ok(lines) => connections = Arc::new(conntrack::Table::taken_over(lines)),
            Err(error) => {
                heritage.refused.push(format!("the conntrack table is reset: {error}"));
            }
        }
        match map(files.take(legacy.flows), conntrack::LAYOUT) {
            Ok(lines) => flows = Arc::new(conntrack::Table::taken_over(lines)),
            Err(error) => {
                heritage.refused.push(format!("the ACL flow table is reset: {error}"));
            }
        }
        for (port, mut given) in legacy.ports {
            given.queues.append(&mut given.xdp_queues);
            let take = |queue: &Queue<FdIndex>| {
                let taken = queue.files.iter().map(|file| files.take(*file));
                Some(Queue {
                    files: taken.collect::<Option<_>>()?,
                    parameters: queue.parameters.clone(),
                })
            };
            // One that lacks a descriptor is as good as none.
            let lent = given.queues.iter().map(|queue| queue.parameters.clone());
            heritage.lent.get_mut().insert(PortId(port), lent.collect());
            let queues = given.queues.iter().map(take).collect::<Option<_>>().unwrap_or_default();
            heritage.ports.get_mut().insert(PortId(port), Inherited { given, queues });
        }
        let age = monotonic().saturating_sub(legacy.origin);
        let origin = Instant::now().checked_sub(age).unwrap_or(self.origin);
        Self { fdb, connections, flows, origin, heritage: Some(heritage) }
    }
}

fn map(file: Option<OwnedFd>, layout: Layout) -> Result<SharedLines, String> {
    let file = file.ok_or("its memory descriptor was not received")?;
    SharedLines::map(file, layout).map_err(|error: SharedError| error.to_string())
}

/// The time that all processes have in common.
pub fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}
