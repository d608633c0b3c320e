//! Clustering: membership, cluster-wide allocation, and replication of each host's endpoints and
//! services. Managers agree on members and allocations with Raft, hosts sync signed records with
//! each other, and SWIM gossip detects failed hosts.
//!
//! The daemon uses all of it through the handle of the cluster thread.

pub mod allocations;
pub mod asker;
mod card;
pub mod certificate;
pub mod consensus;
mod contact;
#[cfg(test)]
mod crowd;
mod desk;
mod detector;
mod envoy;
pub mod hostile;
pub mod journal;
mod library;
mod line;
mod listeners;
pub mod machine;
pub mod manager;
mod member;
pub mod presence;
pub mod private;
mod pulse;
pub mod records;
pub mod relays;
pub mod ring;
pub mod roster;
mod seed;
mod sheet;
#[cfg(test)]
mod simulation;
pub mod space;
pub mod state;
pub mod stock;
mod supply;
mod thread;
pub mod token;
mod trust;
mod turnstile;
pub mod version;

use std::fmt;

use serde::{Deserialize, Serialize};

pub use detector::Liveness;
pub use seed::{BadSeed, Seed};
pub use supply::{Denied, Held, Port, Slice};
pub use thread::{Error, News, Order, Outcome, Own, Thread};

/// Where hosts listen to each other, on the underlay's address: TCP and UDP.
pub const PORT: u16 = 7946;

/// The number of a cluster host. It is never reused for another host.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Default,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
pub struct HostId(pub u64);

impl fmt::Display for HostId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
