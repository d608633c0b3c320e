//! The new process's side of a hot restart: maps the old process's shared tables and offers its
//! queues to the ports that are unchanged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use base::descriptors::{FdIndex, FdList};
use dataplane::ids::PortId;
use dataplane::memory::Reclaim;
use dataplane::port::af_xdp::AfXdp;
use dataplane::shm::SharedLines;
use dataplane::worker::WorkerError;
use pipelines::tables::fdb;

use super::Plane;
use super::conntrack_tables::ConntrackTables;
use super::handoff::{NOT_RECEIVED, PlaneHandoff, PortHandoff, Queue};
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
    pub(super) given: PortHandoff,
    /// By worker.
    pub(super) queues: Vec<Queue<OwnedFd>>,
}

impl Inherited {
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
    /// Takes the ports' queues, and replaces the tables by the old ones as far as this version can read them.
    pub(super) fn new(
        handoff: PlaneHandoff,
        files: &mut FdList,
        fdb: &mut Arc<fdb::Table>,
        conntrack: &mut ConntrackTables,
    ) -> Self {
        let mut state = Self { refused: handoff.refused, ..Self::default() };
        match take_fdb(handoff.learned, files) {
            Ok(table) => *fdb = Arc::new(table),
            Err(error) => state.refused.push(format!("the MAC table is reset: {error}")),
        }
        let tables = [handoff.connections, handoff.flows].map(|file| files.take(file));
        state.refused.extend(conntrack.take_over(tables, handoff.origin));
        for (port, mut given) in handoff.ports {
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
            state.lent.get_mut().insert(PortId(port), lent.collect());
            let queues = given.queues.iter().map(take).collect::<Option<_>>().unwrap_or_default();
            state.ports.get_mut().insert(PortId(port), Inherited { given, queues });
        }
        state
    }

    /// Passes a port's inherited queues to `begin`, if there are any and they suit its spec.
    pub(super) fn give<R>(
        &self,
        port: PortId,
        spec: &PortSpec,
        begin: impl FnOnce(Inherited) -> Result<R, PortError>,
    ) -> Result<R, PortError> {
        let is_usable = |own: &Inherited| {
            !own.queues.is_empty() && spec.place().as_ref() == Some(&own.given.place)
        };
        let taken = self.ports.borrow_mut().extract_if(port..=port, |_, own| is_usable(own)).next();
        let (_, inherited) = taken.ok_or(PortError::Held)?;
        if inherited.given.wish != format!("{spec:?}") {
            self.changed.borrow_mut().insert(port);
        }
        let anew = inherited.anew();
        let begun = begin(inherited).inspect_err(|_| self.failed.borrow_mut().push(anew))?;
        self.lent.borrow_mut().remove(&port);
        Ok(begun)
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

/// Maps the MAC table of the old process.
fn take_fdb(indices: [FdIndex; 2], files: &mut FdList) -> Result<fdb::Table, Box<dyn Error>> {
    let [addresses, counts] = indices.map(|index| files.take(index).ok_or(NOT_RECEIVED));
    let addresses = SharedLines::map(addresses?, fdb::LAYOUT)?;
    Ok(fdb::Table::taken_over(addresses, SharedLines::map(counts?, fdb::COUNTS)?)?)
}
