//! Hot restart: the state that the old process's data plane hands to the new one while both run,
//! namely the shared-memory tables (MAC, conntrack, ACL flows) and the ports' queues. See
//! `daemon::hot_restart`.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::Duration;

use base::descriptor_store::StoreHandoff;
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
use super::proxy::Connection;
use super::reserved::Reservation;
use super::session;
use super::{Plane, Ports};

pub(super) const MISSING_FD_ERROR: &str = "its memory descriptor was not received";

/// The state that a data plane hands over at a hot restart.
#[derive(Debug, Serialize, Deserialize)]
pub struct PlaneHandoff {
    /// The zero of the workers' clock, on `CLOCK_MONOTONIC`.
    pub(super) origin: Duration,
    pub(crate) cores: Vec<Option<usize>>,
    /// The MAC table and its per-port counts.
    #[serde(rename = "learned")]
    pub(super) mac_table: [FdIndex; 2],
    /// Whether the MAC table records which of its parts are used. That of 0.6.0 does not.
    #[serde(default)]
    pub(super) has_mac_usage_map: bool,
    pub(super) connections: FdIndex,
    /// The table of flows that ACLs have allowed.
    pub(super) flows: FdIndex,
    packets: Option<packets::MemoryHandoff>,
    pub(super) ports: BTreeMap<u16, PortHandoff>,
    /// Sockets at published ports of this host.
    #[serde(rename = "doors")]
    reserved_sockets: Vec<(Reservation, FdIndex)>,
    /// The contents of the descriptor store, which has the DNS sockets.
    pub(super) store: StoreHandoff,
    /// One warning for each piece of state that cannot be taken over.
    #[serde(skip)]
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PortHandoff {
    pub(super) name: String,
    /// Identifies the device and I/O mode. The new process reuses the queues only if it computes
    /// the same key.
    #[serde(rename = "place")]
    pub(super) queue_key: String,
    /// The [key of the device's settings](super::port_spec::DeviceKind::settings_key), or an empty
    /// string.
    #[serde(rename = "wish")]
    pub(super) settings_key: String,
    /// A description of the I/O backend, for messages.
    #[serde(rename = "driven")]
    pub(super) backend: String,
    /// The device's ifindex; `None` for a TAP.
    pub(super) link: Option<u32>,
    /// Whether the second half of each queue's sockets is for ESP.
    #[serde(rename = "is_sealed")]
    pub(super) has_esp: bool,
    /// The queue of each worker that receives from the device; empty if the queues cannot be handed
    /// over.
    pub(super) queues: Vec<Queue<FdIndex>>,
    /// The queues of an AF_XDP port, where a worker may have several sockets.
    pub(super) xdp_queues: Vec<Queue<FdIndex>>,
    /// For each device, why it does not use a faster XDP mode.
    pub(super) refusals: Vec<Option<String>>,
    /// The port's session, instead of `queues`.
    #[serde(rename = "vhost_user")]
    pub(super) session: Option<session::Handoff<FdIndex>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Queue<F> {
    pub(super) files: Vec<F>,
    /// The AF_XDP ring state; empty for other sockets.
    pub(super) parameters: Vec<u64>,
}

impl PlaneHandoff {
    /// Takes over packet memory if its geometry matches. Otherwise the AF_XDP queues, which refer
    /// to it, are discarded too.
    pub(super) fn take_packet_memory(
        &mut self,
        files: &mut FdList,
        geometry: Geometry,
    ) -> Option<PacketMemory> {
        let memory = self.packets.take().ok_or("the old process did not hand it over".into());
        match memory.and_then(|memory| PacketMemory::take_over(&memory, files, geometry)) {
            Ok(packets) => Some(packets),
            Err(error) => {
                self.warnings.push(format!("packet memory is reallocated: {error}"));
                for port in self.ports.values_mut() {
                    port.xdp_queues.clear();
                    port.queues.retain(|queue| queue.parameters.is_empty());
                }
                None
            }
        }
    }

    /// Returns an empty port set that holds the inherited sockets of published ports.
    pub(crate) fn take_ports(&mut self, files: &mut FdList) -> Ports {
        let take_socket = |(reservation, file)| Some((reservation, files.take(file)?));
        let mut ports = Ports::default();
        ports.reservations.inherited_sockets =
            self.reserved_sockets.drain(..).filter_map(take_socket).collect();
        ports
    }
}

/// The open connections of the proxy for published ports. Only one process can relay them, so they
/// pass when the hot restart can no longer fail.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ProxyHandoff {
    sockets: Vec<(Reservation, Vec<Connection<FdIndex>>)>,
}

impl ProxyHandoff {
    /// Stops the proxy, and adds its connections' sockets to `files`.
    pub fn export(ports: &Ports, files: &mut FdList) -> Self {
        let mut export = |it: Connection| it.map_files(|file| Some(files.add(file)));
        let sockets = ports.reservations.stop_proxy().map(|(reservation, connections)| {
            (reservation, connections.into_iter().filter_map(&mut export).collect())
        });
        Self { sockets: sockets.collect() }
    }

    /// Lets this process's proxy continue them, and accept clients on the inherited sockets.
    pub fn import(self, ports: &mut Ports, files: &mut FdList) {
        let mut import = |it: Connection<FdIndex>| it.map_files(|index| files.take(index));
        let sockets = self.sockets.into_iter().map(|(reservation, connections)| {
            (reservation, connections.into_iter().filter_map(&mut import).collect())
        });
        ports.reservations.resume_proxy(sockets.collect());
    }
}

/// Why the handoff state cannot be built.
#[derive(Debug, Error)]
pub enum PlaneHandoffError {
    /// A worker has exited.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// A file descriptor cannot be duplicated.
    #[error("cannot duplicate the descriptor of a port's queue: {0}")]
    Descriptor(#[from] io::Error),
}

impl Plane {
    /// Duplicates the descriptors and state that another process needs to take over the ports.
    /// An error leaves the data plane unchanged.
    pub fn export_handoff(
        &self,
        ports: &Ports,
        cores: &[Option<usize>],
        files: &mut FdList,
    ) -> Result<PlaneHandoff, PlaneHandoffError> {
        let [addresses, counts] =
            [0, 1].map(|index| add_copy(files, self.fdb().files().map(|fds| fds[index])));
        let mac_table = [addresses?, counts?];
        let connections = add_copy(files, self.connections().file())?;
        let flows = add_copy(files, self.flows().file())?;
        let mut queues: BTreeMap<PortId, Vec<Queue<FdIndex>>> = BTreeMap::new();
        for worker in self.workers() {
            for handoff in worker.ask(|worker| worker.engine().export_queues())?? {
                let QueueHandoff { port, files: copies, parameters } = handoff;
                let fd_indices = copies.into_iter().map(|copy| files.add(copy)).collect();
                queues.entry(port).or_default().push(Queue { files: fd_indices, parameters });
            }
        }
        let mut open_ports = BTreeMap::new();
        for (id, port) in ports.iter() {
            let queues = queues.remove(id).unwrap_or_default();
            let session = port.session.borrow().as_ref().map(|session| {
                session.handoff().map_files(&mut |file| add_copy(files, Some(file.as_fd())))
            });
            let handoff = PortHandoff::from_port(port, queues, session.transpose()?);
            open_ports.extend(handoff.map(|handoff| (id.0, handoff)));
        }
        let sockets = ports.reservations.duplicate_sockets().collect::<io::Result<Vec<_>>>()?;
        Ok(PlaneHandoff {
            origin: self.conntrack.tables.time_origin,
            cores: cores.to_vec(),
            mac_table,
            has_mac_usage_map: true,
            connections,
            flows,
            ports: open_ports,
            packets: Some(self.resources.memory_handoff(files)?),
            reserved_sockets: sockets.into_iter().map(|(key, fd)| (key, files.add(fd))).collect(),
            store: self.resources.store.export(files)?,
            warnings: Vec::new(),
        })
    }
}

impl PortHandoff {
    /// Describes an open port for the new process; `None` if the port is closed or has nothing to
    /// hand over.
    fn from_port(
        port: &Port,
        queues: Vec<Queue<FdIndex>>,
        session: Option<session::Handoff<FdIndex>>,
    ) -> Option<Self> {
        let (link, has_esp, backend) = match &port.device {
            _ if session.is_some() => (None, false, "session".to_owned()),
            Device::Tap { .. } => (None, false, "tap".to_owned()),
            Device::Socket { link, drive, .. } => {
                (Some(link.index), drive.has_esp(), drive.to_string())
            }
            Device::Memory(_) | Device::Waiting { .. } => return None,
        };
        let queue_key = port.spec.queue_key()?;
        let settings_key = port.spec.settings_key().unwrap_or_default();
        let (queues, xdp_queues) =
            if port.uses_af_xdp() { (Vec::new(), queues) } else { (queues, Vec::new()) };
        let refusals = port.backend().map(IoBackend::fallback_reasons).unwrap_or_default();
        let name = port.name().to_owned();
        Some(Self {
            name,
            queue_key,
            settings_key,
            backend,
            link,
            has_esp,
            queues,
            xdp_queues,
            refusals,
            session,
        })
    }
}

/// Duplicates a descriptor into the list for the new process.
pub(super) fn add_copy(files: &mut FdList, file: Option<BorrowedFd<'_>>) -> io::Result<FdIndex> {
    Ok(files.add(file.ok_or(io::ErrorKind::NotFound)?.try_clone_to_owned()?))
}

/// The time on `CLOCK_MONOTONIC`, which all processes share.
pub fn monotonic() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Monotonic)).unwrap_or_default()
}
