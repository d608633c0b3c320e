//! What networks need of the host beyond sockets on their parents: a Linux bridge, the MAC address
//! translation of ipvlan, and the connection to the host's macvlan devices. All stay while heddle is down.

mod bridge;
mod filters;
mod ipvlan;
mod macvlan;

use std::collections::BTreeSet;
use std::path::Path;

use base::hash::fnv1a;
use model::Model;

use crate::Switch;
use bridge::Bridges;
pub(crate) use bridge::taken_bridges;
use filters::Filters;
use macvlan::Macvlans;

/// The bridges and translations that are in place.
#[derive(Debug)]
pub(crate) struct Parents {
    bridges: Bridges,
    translations: Filters<ipvlan::Translation>,
    macvlans: Macvlans,
}

impl Parents {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        let hash = u32::try_from(fnv1a(instance.bytes()) >> 34).unwrap_or_default();
        let translations =
            Filters { handle: hash << 2 | 2, records: state.join("ipvlan"), applied: None };
        let filters =
            Filters { handle: (hash | 1) << 2, records: state.join("macvlan"), applied: None };
        let macvlans = Macvlans { filters, bypassed: BTreeSet::new() };
        Self { bridges: Bridges::new(instance), translations, macvlans }
    }
}

impl Switch {
    /// Applies a model to the host's devices. With `has_link_events`, it also repairs what other
    /// programs have changed there.
    pub(crate) fn follow_parents(&mut self, model: &Model, has_link_events: bool) {
        // The old process of a hot restart may be a release, which has sockets on the bridge itself.
        if !self.plane.is_heir() {
            self.parents.bridges.follow(model, has_link_events);
        }
        ipvlan::follow(&mut self.parents.translations, model);
        self.parents.macvlans.follow(model, &self.ports);
    }
}
