//! Attaches and detaches peers' tunnel ports, which have no device and transmit through the
//! underlay port.

use std::sync::Arc;

use dataplane::engine::Placement;
use dataplane::ids::PortId;
use dataplane::worker::WorkerError;

use super::{CountersByWorker, Plane};

impl Plane {
    /// Has what leaves for a peer leave by the underlay, before tables name the peer's port.
    /// What the port has counted stays.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn tunnel(&mut self, peer: PortId, underlay: PortId) -> Result<(), WorkerError> {
        let blank = || self.workers.iter().map(|_| Arc::default()).collect();
        let counters = self.tunnels.entry(peer).or_insert_with(blank);
        for (worker, counters) in self.workers.iter().zip(counters) {
            worker.detach(peer)?;
            worker.attach(peer, Placement::Through(underlay), Arc::clone(counters))?;
        }
        Ok(())
    }

    /// Takes a peer's port off all workers, when no tables name it any more.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn fill_in(&mut self, peer: PortId) -> Result<(), WorkerError> {
        self.tunnels.remove(&peer);
        self.workers.iter().try_for_each(|worker| worker.detach(peer))
    }

    /// What has come and gone by the tunnel to a peer, and what was dropped of it.
    pub fn tunnel_counters(&self, peer: PortId) -> Option<&CountersByWorker> {
        self.tunnels.get(&peer)
    }
}
