//! What networks need of the host beyond sockets on their parents: a Linux bridge, or the MAC address
//! translation of ipvlan. Both stay while heddle is down.

mod bridge;
mod ipvlan;

use std::path::Path;

use model::Model;

use crate::Switch;
use bridge::Bridges;
pub(crate) use bridge::taken_bridges;
use ipvlan::Translations;

/// The bridges and translations that are in place.
#[derive(Debug)]
pub(crate) struct Parents {
    bridges: Bridges,
    translations: Translations,
}

impl Parents {
    pub(crate) fn new(instance: &str, state: &Path) -> Self {
        Self { bridges: Bridges::new(instance), translations: Translations::new(instance, state) }
    }
}

impl Switch {
    /// Applies a model to the host's devices. With `has_link_events`, it also repairs what other
    /// programs have changed there.
    pub(crate) fn follow_parents(&mut self, model: &Model, has_link_events: bool) {
        self.parents.bridges.follow(model, &self.host_network, has_link_events);
        self.parents.translations.follow(model);
    }
}
