//! Hot restart: the state that the old process's data plane hands to the new one while both run,
//! namely the shared-memory tables (MAC, conntrack, ACL flows) and the ports' queues. See
//! `daemon::hot_restart`.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use base::descriptors::{FdIndex, FdList};
use dataplane::engine::QueueHandoff;
use dataplane::ids::PortId;
use dataplane::memory::Geometry;
use dataplane::worker::WorkerError;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::io_backend::IoBackend;
use super::packets::{self, PacketMemory};
use super::port::{Device, Port};
use super::reserved::Reservation;
use super::{Plane, Ports};

pub(super) const NOT_RECEIVED: &str = "its memory descriptor was not received";

/// The state that a data plane hands over at a hot restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlaneHandoff {
    /// When the workers' time began, by the system's monotonic clock.
    pub(super) origin: Duration,
    /// The core of each worker.
    pub(crate) cores: Vec<Option<usize>>,
    /// The learned addresses and their counts.
    pub(super) learned: [FdIndex; 2],
    pub(super) connections: FdIndex,
    /// What access rules have allowed.
    pub(super) flows: FdIndex,
    packets: Option<packets::MemoryHandoff>,
    /// The ports that are served, by their numbers.
    pub(super) ports: BTreeMap<u16, PortHandoff>,
    /// Sockets at published ports of this host.
    doors: Vec<(Reservation, FdIndex)>,
    /// What can't be taken over of it, a sentence each.
    #[serde(skip)]
    pub(super) refused: Vec<String>,
}

/// The handoff state of one port.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PortHandoff {
    pub(super) name: String,
    /// What its queues belong to: who wishes for something else has no use for them.
    pub(super) place: String,
    /// All that is wished of it.
    pub(super) wish: String,
    /// How it is driven, for people.
    pub(super) driven: String,
    /// The index of its device, where that is no TAP.
    pub(super) link: Option<u32>,
    /// Whether half of its sockets are those for ESP.
    pub(super) is_sealed: bool,
    /// Each worker's queue; none if nobody can go on with them.
    pub(super) queues: Vec<Queue<FdIndex>>,
    /// The same for AF_XDP, where a worker may have several sockets. Commit 147231e reads one socket per
    /// worker from `queues`; it ignores this field and opens the port again.
    #[serde(default)]
    pub(super) xdp_queues: Vec<Queue<FdIndex>>,
    /// For each device, why it is not driven in a better mode.
    #[serde(default)]
    pub(super) refusals: Vec<Option<String>>,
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
        let left = self.packets.take().ok_or("the old process did not hand it over".into());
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
    pub(crate) fn ports(&mut self, files: &mut FdList) -> Ports {
        let (sockets, mut ports) = (self.doors.drain(..), Ports::default());
        ports
            .reserved
            .inherit(sockets.filter_map(|(at, file)| Some((at, files.take(file)?))).collect());
        ports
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
        let [addresses, counts] =
            [0, 1].map(|at| add_copy(files, self.fdb.files().map(|both| both[at])));
        let learned = [addresses?, counts?];
        let connections = add_copy(files, self.connections().file())?;
        let flows = add_copy(files, self.flows().file())?;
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
        let sockets = ports.reserved.copies().collect::<io::Result<Vec<_>>>()?;
        Ok(PlaneHandoff {
            origin: self.conntrack.origin(),
            cores: cores.to_vec(),
            learned,
            connections,
            flows,
            ports: given.collect(),
            packets: Some(self.backstage.packets(files)?),
            doors: sockets.into_iter().map(|(at, socket)| (at, files.add(socket))).collect(),
            refused: Vec::new(),
        })
    }
}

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
        let (place, wish) = (port.spec.place()?, format!("{:?}", port.spec));
        let (queues, xdp_queues) =
            if port.is_raw() { (Vec::new(), queues) } else { (queues, Vec::new()) };
        let refusals = port.driven().map(IoBackend::refusals).unwrap_or_default();
        let name = port.name().to_owned();
        Some(Self { name, place, wish, driven, link, is_sealed, queues, xdp_queues, refusals })
    }
}

/// Adds a copy of a descriptor to those that the new process gets.
pub(super) fn add_copy(files: &mut FdList, file: Option<BorrowedFd<'_>>) -> io::Result<FdIndex> {
    Ok(files.add(file.ok_or(io::ErrorKind::NotFound)?.try_clone_to_owned()?))
}

/// The time that all processes have in common.
pub fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}
