//! The daemon: reconciles the switch with the configuration file and the stored state. API requests
//! and reloads call it on the control thread.
//!
//! Every change takes the same path: build the desired state, plan it, store the plan's records
//! together with the requested change, and only then apply it and respond. A crash therefore loses
//! nothing that was acknowledged, and a rejected request changes nothing.
//!
//! ```text
//! file, API ─▶ config ─▶ Desired ─▶ Plan ─▶ Store ─▶ Switch::carry_out ─▶ published tables
//! ```
//!
//! The control thread is one tokio current-thread runtime. [`Daemon`] also holds the handles of the
//! key exchange and cluster threads.
//!
//! | module | contents |
//! |---|---|
//! | `start`, [`reload`], `shutdown` | the life cycle |
//! | `change`, `kind`, `merge_patch`, `backends` | create, inspect, update and remove for the API |
//! | `apply` | plans, stores and applies a change |
//! | `reconcile` | plans again when the underlay's device changes |
//! | `cluster` | other hosts' peers, endpoints and services; this host's records and allocations |
//! | [`plugin_data`] | the records that API clients share within a network |
//! | `keys` | installs the SAs that the key exchange negotiates |
//! | `path_probes` | probes the paths to peers for `heddle doctor` |
//! | [`hot_restart`], `handoff` | `heddle upgrade`: the protocol, and the state that it passes on |
#![forbid(unsafe_code)]

mod apply;
mod backends;
mod change;
mod cluster;
mod error;
mod handoff;
pub mod hot_restart;
mod keys;
mod kind;
mod merge_patch;
mod path_probes;
pub mod plugin_data;
mod port_conflicts;
mod reconcile;
pub mod reload;
mod shutdown;
mod start;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashSet;
use std::path::PathBuf;
use std::rc::Rc;

use base::cow_map::Map;
use config::{Config, Host, ObjectValidator};
use model::device_location::DeviceLocation;
use model::store::Store;
use model::{Skipped, Stored};
use switch::Switch;

pub use cluster::allocations::publish;
pub use cluster::catalog::CLUSTER_OWNER;
pub use cluster::swarm::{SwarmChanges, SwarmServices, SwarmStatus};
pub use cluster::tasks::SwarmTask;
pub use error::Error;
pub use kind::Kind;
pub use reload::Reloaded;
pub use shutdown::{ShutdownMode, ShutdownSignal};

use cluster::Cluster;
use keys::KeyExchange;
use path_probes::PathProbes;

/// The running heddle.
pub struct Daemon {
    path: PathBuf,
    config: Config,
    /// The routing keys of the file's networks.
    routings: config::Routings,
    /// The settings that were in force at the start: they last as long as the process.
    host: Host,
    store: Store,
    /// The objects made at run time, as they are stored, by kind and name.
    stored: Map<(Kind, String), Stored>,
    /// All objects in force, as they were checked beside each other.
    census: ObjectValidator,
    /// Those of them that are not in force.
    skipped: Vec<Skipped>,
    switch: Switch,
    /// The devices that the store knows of.
    sites: HashSet<DeviceLocation>,
    /// Those of them that are to be forgotten once they are gone.
    leaving: Vec<DeviceLocation>,
    keys: KeyExchange,
    cluster: Cluster,
    data: plugin_data::PluginData,
    path_probes: PathProbes,
    ending: Rc<ShutdownSignal>,
}

impl Daemon {
    /// The switch.
    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// The same, for what is done from time to time.
    pub fn switch_mut(&mut self) -> &mut Switch {
        &mut self.switch
    }

    /// The configuration file, as it was last loaded.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The settings in force.
    pub fn host(&self) -> &Host {
        &self.host
    }

    /// Where the wish to end is told.
    pub fn ending(&self) -> Rc<ShutdownSignal> {
        Rc::clone(&self.ending)
    }

    /// Logs what can have no effect in the configuration, but does not prevent its use.
    fn warn_of_mistakes(&self) {
        let model = self.switch.inventory.model();
        let (obsolete, unresolved) =
            (model::check::obsolete_keys(model), model::check::unresolved_references(model));
        for warning in [self.config.mistakes(), obsolete, unresolved].concat() {
            tracing::warn!("{warning}");
        }
    }

    fn warn_of_skipped(&self) {
        for skipped in &self.skipped {
            tracing::warn!("{skipped}");
        }
    }
}

fn by_name(object: Stored) -> ((Kind, String), Stored) {
    ((Kind::of(&object), object.name().to_owned()), object)
}

/// Tests count the allocations of a change.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
