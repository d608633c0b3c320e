//! Republishes the tables when a peer's next hops, path MTU or security associations change without
//! a change to the model. SA rekeying reaches the workers here.

use std::collections::BTreeSet;

use base::clock::since_epoch;
use keys::{Batch, PeerId};
use protocols::pmtu::PathChange;

use super::{Switch, SwitchError};
use crate::adjacency::Rerouted;
use crate::compile;

impl Switch {
    /// Takes up what the path to a peer carries now.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn resize(&mut self, changed: PathChange) -> Result<(), SwitchError> {
        let PathChange { peer, mtu, state } = changed;
        let model = self.inventory.model();
        let named = model.peers.values().find(|other| other.id == peer);
        let Some(name) = named.map(|named| &named.spec.name) else { return Ok(()) };
        tracing::debug!(peer = name, mtu, ?state, "path MTU");
        let device = model.underlay.as_ref().map(|underlay| underlay.mtu.bytes());
        let before = self.ways.mtu(peer).or(device);
        self.ways.set_mtu(peer, mtu);
        if before == Some(mtu) {
            return Ok(());
        }
        tracing::info!(peer = name, mtu, "path MTU changed");
        let rerouted = Rerouted::Peers(BTreeSet::from([peer]));
        self.reroute(&rerouted)
    }

    /// Takes up the manual security associations that are others now, where no other change did it.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn secure(&mut self) -> Result<(), SwitchError> {
        let model = self.inventory.model();
        let others = self.ways.secure(model, &self.manual, since_epoch());
        self.reroute(&others)
    }

    /// Takes up what was agreed on with peers, and says so once all workers go by it.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn agree(&mut self, batches: Vec<Batch>) -> Result<(), SwitchError> {
        let model = self.inventory.model();
        // A peer may have gone meanwhile.
        let is_there =
            |batch: &Batch| model.peers.values().any(|peer| PeerId::from(&**peer) == batch.peer);
        let batches: Vec<_> = batches.into_iter().filter(is_there).collect();
        for batch in &batches {
            self.ways.agree(batch.peer, &batch.commands);
        }
        let peers = batches.iter().map(|batch| batch.peer.port).collect();
        self.reroute(&Rerouted::Peers(peers))?;
        batches.into_iter().for_each(Batch::published);
        Ok(())
    }

    /// Takes up how peers and hosts outside are reached now.
    pub(crate) fn find_ways(&mut self) -> Result<(), SwitchError> {
        let rerouted = self.scout.find(&self.ports, self.inventory.model(), &mut self.ways);
        self.reroute(&rerouted)?;
        self.lead_out()
    }

    /// Has workers go by other ways to hosts outside, if any are.
    fn lead_out(&mut self) -> Result<(), SwitchError> {
        let (tables, model) = (self.plane.tables(), self.inventory.model());
        let tables = compile::update_direct_egress(&tables, model, &self.ways);
        tables.map_or(Ok(()), |tables| Ok(self.plane.publish(tables)?))
    }

    /// Has workers go by other ways, if any are.
    pub(crate) fn reroute(&mut self, rerouted: &Rerouted) -> Result<(), SwitchError> {
        if rerouted.is_empty() {
            return Ok(());
        }
        let (tables, model) = (self.plane.tables(), self.inventory.model());
        Ok(self.plane.publish(compile::reroute(&tables, rerouted, model, &self.ways))?)
    }
}
