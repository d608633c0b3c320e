//! The new process's side of a hot restart: maps the old process's shared tables and offers its
//! queues to the ports that are unchanged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base::descriptors::{FdIndex, FdList};
use dataplane::ids::PortId;
use dataplane::memory::{Ledger, Reclaim};
use dataplane::port::af_xdp::AfXdp;
use dataplane::shm::SharedLines;
use dataplane::worker::{Handle, WorkerError};
use pipelines::switch::Switch;
use pipelines::tables::fdb;
use protocols::host_stack::Host;

use super::conntrack_tables::ConntrackTables;
use super::device::{DeviceError, open_netlink};
use super::handoff::{MISSING_FD_ERROR, PlaneHandoff, PortHandoff, Queue};
use super::io_backend::{self, IoBackendError};
use super::port::{Device, PortQueues};
use super::port_error::PortError;
use super::port_spec::PortSpec;
use super::{session, tap};

/// The handoff state as the new process holds it, until the old one exits.
#[derive(Debug, Default)]
pub(super) struct InheritedState {
    ports: RefCell<BTreeMap<PortId, InheritedPort>>,
    /// The adopted ports whose settings may differ from the old process's.
    changed_ports: RefCell<BTreeSet<PortId>>,
    /// The AF_XDP ring state of each port whose queues were not adopted, for reclaiming its frames.
    unadopted_rings: RefCell<BTreeMap<PortId, Vec<Vec<u64>>>>,
    /// One warning for each table or port that could not be taken over.
    warnings: RefCell<Vec<String>>,
    /// Why a conntrack table could not be taken over, if so.
    pub(super) conntrack_error: Option<String>,
}

#[derive(Debug)]
pub(super) struct InheritedPort {
    pub(super) handoff: PortHandoff,
    pub(super) queues: Vec<Queue<OwnedFd>>,
    session: Option<session::Handoff<Arc<OwnedFd>>>,
}

impl InheritedPort {
    /// Why the old process did not use a faster XDP mode on the port's receiving device at position
    /// `device` (not an ifindex).
    pub(super) fn fallback_reason(&self, device: usize) -> String {
        const UNKNOWN_REASON: &str = "kept from before the upgrade; a restart chooses again";
        let reason = self.handoff.refusals.get(device).cloned().flatten();
        reason.unwrap_or_else(|| UNKNOWN_REASON.to_owned())
    }

    fn reopen_warning(&self) -> String {
        let PortHandoff { name, backend, .. } = &self.handoff;
        format!("port `{name}` ({backend}) is reopened: packets are lost meanwhile")
    }

    pub(super) fn uses_xdp(&self) -> bool {
        self.queues.iter().any(|queue| !queue.parameters.is_empty())
    }

    fn attach(self, spec: &PortSpec, queues: PortQueues<'_>) -> Result<Device, PortError> {
        if let Some(session) = self.session {
            return spec.resume(session, queues);
        }
        let netns = spec.netns().ok_or(PortError::Held)?;
        let Some(index) = self.handoff.link else {
            let files: Vec<_> = self.queues.into_iter().flat_map(|queue| queue.files).collect();
            if files.len() != queues.worker_count() {
                return Err(PortError::Held);
            }
            return tap::Opened { queues: files, is_adopted: false }.attach(queues, netns);
        };
        let frame_match = spec.frame_match().ok_or(PortError::Held)?;
        let socket_netns = spec.socket_netns(queues.resources()).map_err(IoBackendError::from)?;
        let link = open_netlink(&socket_netns)?.link_at(index).map_err(DeviceError::from)?;
        let link = link.ok_or(PortError::Held)?;
        let request = queues.open_request(&socket_netns, &link, frame_match);
        let opened = io_backend::take_over(&request, self)?.ok_or(PortError::Held)?;
        queues.attach(opened.placements)?;
        Ok(Device::Socket { link, netns, drive: opened.backend, adopted: false })
    }
}

impl InheritedState {
    /// Takes the old process's port queues, and replaces this process's MAC and conntrack tables by
    /// the old ones if they are compatible.
    pub(super) fn new(
        handoff: PlaneHandoff,
        files: &mut FdList,
        fdb: &mut Arc<fdb::Table>,
        conntrack: &mut ConntrackTables,
    ) -> Self {
        let mut warnings = handoff.warnings;
        match take_fdb(handoff.mac_table, files) {
            Ok(table) => *fdb = Arc::new(table),
            Err(error) => warnings.push(format!("the MAC table is reset: {error}")),
        }
        if !handoff.has_mac_usage_map {
            fdb.mark_all_used();
        }
        let tables = [handoff.connections, handoff.flows].map(|file| files.take(file));
        let conntrack_error = conntrack.take_over(tables, handoff.origin).err();
        let mut state =
            Self { warnings: RefCell::new(warnings), conntrack_error, ..Self::default() };
        for (port, mut port_handoff) in handoff.ports {
            port_handoff.queues.append(&mut port_handoff.xdp_queues);
            let take_queue = |queue: &Queue<FdIndex>| {
                let queue_files = queue.files.iter().map(|file| files.take(*file));
                let parameters = queue.parameters.clone();
                Some(Queue { files: queue_files.collect::<Option<_>>()?, parameters })
            };
            let unadopted_rings = port_handoff.queues.iter().map(|queue| queue.parameters.clone());
            state.unadopted_rings.get_mut().insert(PortId(port), unadopted_rings.collect());
            // A port with a missing descriptor gets no queues.
            let queues = port_handoff.queues.iter().map(take_queue).collect::<Option<_>>();
            let mut take_file =
                |file: &FdIndex| Ok(Arc::new(files.take(*file).ok_or(io::ErrorKind::NotFound)?));
            let session = port_handoff.session.as_ref();
            let session = session.and_then(|session| session.map_files(&mut take_file).ok());
            let queues = queues.unwrap_or_default();
            let inherited = InheritedPort { handoff: port_handoff, queues, session };
            state.ports.get_mut().insert(PortId(port), inherited);
        }
        state
    }

    /// Opens a port from its inherited queues, without changing its device. Fails with
    /// [`PortError::Held`] if there are none that suit its spec; the port then opens after the old
    /// process has exited.
    pub(super) fn adopt(
        &self,
        spec: &PortSpec,
        queues: PortQueues<'_>,
    ) -> Result<Device, PortError> {
        let port = queues.port.id();
        let is_usable = |old: &InheritedPort| {
            (!old.queues.is_empty() || old.session.is_some())
                && spec.queue_key().as_ref() == Some(&old.handoff.queue_key)
        };
        let entry = self.ports.borrow_mut().extract_if(port..=port, |_, old| is_usable(old)).next();
        let (_, inherited) = entry.ok_or(PortError::Held)?;
        if spec.settings_key().is_none_or(|key| key != inherited.handoff.settings_key) {
            self.changed_ports.borrow_mut().insert(port);
        }
        let warning = inherited.reopen_warning();
        let result = inherited.attach(spec, queues);
        let device = result.inspect_err(|_| self.warnings.borrow_mut().push(warning))?;
        self.unadopted_rings.borrow_mut().remove(&port);
        Ok(device)
    }

    /// Closes the sockets that no port has adopted, and gives the workers all frames that the old
    /// process held. Call it after that process has exited.
    pub(super) fn reclaim_frames(
        &self,
        workers: &[Handle<Switch>],
        host: &Host,
        ledger: &Arc<Ledger>,
    ) -> Result<(), WorkerError> {
        self.ports.take();
        for worker in workers {
            let ledger = Arc::clone(ledger);
            worker.ask(move |worker| worker.engine().pool().take_over(&ledger, Reclaim::All))?;
        }
        host.take(ledger, Reclaim::All);
        let Some(first_worker) = workers.first() else { return Ok(()) };
        let ledger = Arc::clone(ledger);
        let rings = self.unadopted_rings.take();
        first_worker.ask(move |worker| {
            let pool = worker.engine().pool();
            for queue in rings.values().flatten() {
                AfXdp::forsake(&ledger, queue, |frame| pool.give(frame));
            }
        })
    }

    pub(super) fn has_changed(&self, port: PortId) -> bool {
        self.changed_ports.borrow().contains(&port)
    }

    /// One warning for each table or port that is not taken over.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.borrow().clone();
        warnings.extend(self.ports.borrow().values().map(InheritedPort::reopen_warning));
        warnings
    }
}

/// Maps the MAC table of the old process.
fn take_fdb(indices: [FdIndex; 2], files: &mut FdList) -> Result<fdb::Table, Box<dyn Error>> {
    let [addresses, counts] = indices.map(|index| files.take(index).ok_or(MISSING_FD_ERROR));
    let addresses = SharedLines::map(addresses?, fdb::LAYOUT)?;
    Ok(fdb::Table::adopt(addresses, SharedLines::map(counts?, fdb::COUNTS)?)?)
}
