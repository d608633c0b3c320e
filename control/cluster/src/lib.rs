//! Clustering: membership, cluster-wide allocation, and replication of each host's endpoints and
//! services. Managers agree on members and allocations with Raft, hosts sync signed records with
//! each other, and SWIM gossip detects failed hosts.
//!
//! The daemon uses all of it through the handle of the cluster thread.
#![forbid(unsafe_code)]

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod gossip;
pub mod records;
#[cfg(test)]
mod sync_simulation;

/// The role of a host in the cluster.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The host forwards traffic.
    Worker,
    /// The host also takes part in Raft consensus with the other managers.
    Manager,
}

impl Role {
    /// The word for it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

pub mod ipam;
pub mod ipam_client;
pub mod node;
pub mod pki;
pub mod raft;
pub mod rpc;
#[cfg(test)]
mod simulation;
pub mod state;

use std::fmt;

pub use gossip::Liveness;
pub use ipam_client::client::{AddressBlock, GrantError, HeldGrants, PortGrant};
pub use node::thread::{AdminCommand, AdminReply, ClusterEvent, Error, NodeInfo, Thread};
use serde::{Deserialize, Serialize};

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

/// Tests count the allocations of a change.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
