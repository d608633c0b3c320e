//! The new process's side of a hot restart: maps the old process's shared tables and offers its
//! queues to the ports that are unchanged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base::descriptors::{FdIndex, FdList};
use dataplane::ids::PortId;
use dataplane::memory::Reclaim;
use dataplane::port::af_xdp::AfXdp;
use dataplane::shm::{Layout, SharedError, SharedLines};
use dataplane::worker::WorkerError;
use pipelines::tables::fdb;

use super::Plane;
use super::conntrack_tables::ConntrackTables;
use super::handoff::{PlaneHandoff, PortHandoff, Queue};
use super::port_error::PortError;
use super::port_spec::PortSpec;

impl Plane {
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
        self.conntrack.pin();
        self.abort_connections(&self.tables());
        Ok(Some(heritage))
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

    pub(super) fn take(&self, port: PortId, wish: &PortSpec) -> Option<Inherited> {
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
    pub(super) conntrack: ConntrackTables,
    pub(super) heritage: Option<InheritedState>,
}

impl Start {
    /// Continues with the conntrack tables of a process that has ended, if there are any.
    pub(super) fn after_stop(mut self) -> Self {
        self.conntrack.open_pinned();
        self
    }

    /// Goes on with what was left, as far as this version can read it.
    pub(super) fn take_over(self, legacy: PlaneHandoff, files: &mut FdList) -> Self {
        let Self { mut fdb, mut conntrack, .. } = self;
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
        let errors = conntrack.take_over(
            [legacy.connections, legacy.flows].map(|file| files.take(file)),
            legacy.origin,
        );
        for (name, error) in ["conntrack", "ACL flow"].into_iter().zip(errors) {
            heritage
                .refused
                .extend(error.map(|error| format!("the {name} table is reset: {error}")));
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
        Self { fdb, conntrack, heritage: Some(heritage) }
    }
}

fn map(file: Option<OwnedFd>, layout: Layout) -> Result<SharedLines, String> {
    let file = file.ok_or("its memory descriptor was not received")?;
    SharedLines::map(file, layout).map_err(|error: SharedError| error.to_string())
}
