//! What networks need of the host beyond sockets on their parents: a Linux bridge, the MAC address
//! translation of ipvlan, and the connection to the host's macvlan devices. All stay while heddle is down.

mod bridge;
mod filters;
mod ipvlan;
mod macvlan;

use std::path::Path;

use model::Model;

use crate::Switch;
use bridge::Bridges;
pub(crate) use bridge::taken_bridges;
use ipvlan::Translations;
use macvlan::Macvlans;

/// The bridges and translations that are in place.
#[derive(Debug)]
pub(crate) struct Parents {
    bridges: Bridges,
    translations: Translations,
    macvlans: Macvlans,
}

impl Parents {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        Self {
            bridges: Bridges::new(instance),
            translations: Translations::new(instance, state),
            macvlans: Macvlans::new(instance, state),
        }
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
        self.parents.translations.follow(model);
        self.parents.macvlans.follow(model, &self.ports);
    }
}
