//! The daemon: reconciles the switch with the configuration file and the stored state. API requests
//! and reloads call it on the control thread.
//!
//! Every change takes the same path: build the desired state, plan it, store the plan's records
//! together with the requested change, and only then apply it and respond. A crash therefore loses
//! nothing that was acknowledged, and a rejected request changes nothing.
//!
//! ```text
//! file, API ─▶ config ─▶ Desired ─▶ Plan ─▶ Store ─▶ Switch ─▶ published tables
//! ```
//!
//! The control thread is one tokio current-thread runtime. [`Daemon`] is a facade: the state is
//! private to the types below.
//!
//! | module | contents |
//! |---|---|
//! | `reconcile` | `LocalState`: the configuration, run-time objects, store and switch; plans, stores and applies changes |
//! | `cluster` | `ClusterSync`: other hosts' peers, endpoints and services; this host's records and allocations |
//! | [`hot_restart`], `handoff` | `heddle upgrade`: the protocol, and the state that it passes on |
//! | `data_path` | `SwarmAddresses`: a Docker swarm's addresses for this host, from which the underlay follows |
//! | `keys` | `KeyExchange`: the handle of the key exchange thread |
//! | `path_probes` | `PathProbes`: probes the paths to peers for `heddle doctor` |
//! | `start`, `boot`, [`reload`], `migration`, `shutdown` | the life cycle |
//! | `change`, `kind`, `merge_patch`, `backends` | create, inspect, update and remove for the API |
//! | `export` | the running configuration as a file, and the adoption of run-time objects by a file |
//! | [`graceful`] | removals and reloads that wait for the resets of a service's connections |
//! | [`plugin_data`] | the records that API clients share within a network |
//! | `guests` | DHCP, router advertisements and migration for virtual machines |
//! | `failover` | which services' VIPs this host holds |
//! | `floating` | which floating addresses this host holds, and its answers for them |
//! | `drain` | takes this host out of service |
//! | `facade` | the methods of [`Daemon`] that only delegate |
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

mod attachments;
mod backends;
mod boot;
mod change;
mod cluster;
mod data_path;
mod drain;
mod error;
mod export;
mod facade;
mod failover;
mod flaws;
mod floating;
pub mod graceful;
mod guests;
mod handoff;
pub mod hot_restart;
mod keys;
mod kind;
mod merge_patch;
mod names;
mod path_probes;
mod peer_names;
pub mod plugin_data;
mod port_conflicts;
mod reconcile;
pub mod reload;
mod shutdown;
mod start;
mod stored;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
pub(crate) mod tests;

pub use cluster::allocations::publish;
pub use cluster::catalog::CLUSTER_OWNER;
pub use cluster::readiness::Unready;
pub use cluster::swarm::{SwarmChanges, SwarmDefinitions, SwarmServices, SwarmStatus};
pub use cluster::tasks::SwarmTask;
pub use data_path::UnderlayOverride;
pub use drain::DrainProgress;
pub use error::Error;
pub use export::Export;
pub use failover::FailoverProblem;
pub use floating::FloatingReport;
pub use kind::Kind;
pub use reload::Reloaded;
pub use shutdown::{ShutdownMode, ShutdownSignal};

/// The state of the running heddle process.
pub struct Daemon {
    /// The configuration file.
    config_path: std::path::PathBuf,
    local: reconcile::LocalState,
    cluster: cluster::ClusterSync,
    guests: guests::GuestTimers,
    failover: failover::Failover,
    floating: floating::Floating,
    drain: drain::Drain,
    path_probes: path_probes::PathProbes,
    rollback: reload::Rollback,
    /// The last result of [`Daemon::underlay_override`], which has been logged.
    logged_override: Option<UnderlayOverride>,
    /// Whether a new process has taken over in a hot restart, after which this process must make no
    /// changes.
    has_handed_over: bool,
    network_names: std::collections::BTreeMap<String, String>,
}

/// A counting allocator, so that tests can measure the heap allocations of a change.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
