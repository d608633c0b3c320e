//! The switch's part of a hot restart: path MTUs, IVs of static keys and port counters.

use std::collections::BTreeMap;

use dataplane::ids::PortId;
use keys::{Direction, Sa};

use crate::Switch;
use crate::SwitchError;
use crate::plane::SavedCounters;
use crate::sa::handoff::HandoffSa;

impl Switch {
    /// Goes on with what the heddle before this one has found out of paths, and with the vectors of given keys.
    pub fn remember(&mut self, associations: &[HandoffSa], mtus: &BTreeMap<u16, u16>) {
        mtus.iter().for_each(|(peer, mtu)| self.ways.set_mtu(PortId(*peer), *mtu));
        let is_outbound = |one: &&HandoffSa| one.direction() == Direction::Outbound;
        let given = associations.iter().filter(|one| one.is_given).filter(is_outbound);
        let vectors = given.filter_map(|one| {
            let Sa { spi, material, .. } = one.sa()?;
            Some(((PortId(one.peer), spi), (material, one.first_iv)))
        });
        self.ways.keep_vectors(vectors.collect());
    }

    /// Has keys that are given from now on begin anew.
    pub fn forget_vectors(&mut self) {
        self.ways.forget_vectors();
    }

    /// What all ports have counted so far.
    pub fn counted(&self) -> SavedCounters {
        self.plane.counted(&self.ports)
    }

    /// Counts on from what they had counted under the heddle before this one.
    pub fn count_on(&mut self, counted: &SavedCounters) {
        self.plane.count_on(&mut self.ports, counted);
    }

    /// Takes up what the heddle before this one had for itself, now that it has ended.
    ///
    /// # Errors
    ///
    /// [`SwitchError`] when a worker is gone or stuck.
    pub fn settle_in(&mut self) -> Result<(), SwitchError> {
        self.ports.settle_in(&mut self.plane)?;
        self.follow_parents(&self.inventory.model().clone(), true);
        self.plane.follow_ports(&mut self.ports, false)?;
        self.leave_shared_link(false)?;
        self.ports.open();
        Ok(())
    }
}
