//! Clustering: membership, cluster-wide allocation, and replication of each host's endpoints and
//! services. Managers agree on members and allocations with Raft, hosts sync signed records with
//! each other, and SWIM gossip detects failed hosts.
//!
//! Everything runs on the cluster thread, which the daemon uses through [`Thread`]. Gossip alone
//! has a second thread, so that a host that waits for its disk is not declared dead.
//!
//! | module | contents |
//! |---|---|
//! | `node` | the cluster thread and its tasks: joining, RPC handlers, manager sessions, record sync, recovery |
//! | [`raft`] | log store, state machine, Raft snapshots and transport, with `openraft` |
//! | [`state`] | the replicated state: members, network membership, gossip keys, permissions; no I/O, no clock |
//! | [`ipam`] | the managers' allocator, part of that state |
//! | [`ipam_client`] | a host's requests to the allocator, and its stored grants |
//! | [`records`] | each host's signed records, and their anti-entropy sync |
//! | [`floating`] | the ranges of floating addresses |
//! | [`election`] | which host holds a floating address, or a VIP with `failover_hosts` |
//! | `gossip` | the failure detector |
//! | `rpc` | HTTP and JSON over mutual TLS; a host without a cluster certificate may only ask to join |
//! | [`pki`] | the cluster's CA, host certificates and join tokens |
//! | `simulation`, `sync_simulation` | tests: seeded simulations of Raft and IPAM, and of record sync |
//!
//! Hosts of two versions interoperate during an upgrade; see [`state::version`].
//!
//! This crate is internal to heddle, and its items can change in any version.
#![forbid(unsafe_code)]

pub mod election;
mod epoch;
pub mod floating;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod gossip;
pub mod ipam;
pub mod ipam_client;
mod node;
pub mod pki;
pub mod raft;
pub mod records;
mod rpc;
#[cfg(test)]
mod simulation;
pub mod state;
mod stored;
#[cfg(test)]
mod sync_simulation;
#[cfg(test)]
mod testing;

use derive_more::Display;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use gossip::Liveness;
pub use ipam::grants::{AddressBlock, HeldGrants, PortGrant};
pub use ipam_client::client::GrantError;
pub use node::command::{AdminCommand, AdminReply, NodeInfo};
pub use node::error::Error;
pub use node::health::{Health, MemberHealth, Probe};
pub use node::maintenance::{Backup, MaintenanceError, Recovered, Rotated};
pub use node::nat::is_local_address;
pub use node::thread::{ClusterEvent, Thread};

/// The number of a cluster host. It is never reused for another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Display)]
// In JSON it is a plain number.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct HostId(pub u64);

/// The role of a host in the cluster.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The host forwards traffic.
    Worker,
    /// The host also takes part in Raft consensus with the other managers.
    Manager,
}

impl Role {
    /// The role's name in certificates and in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
        }
    }
}

/// A counting allocator, so that tests can measure the heap allocations of a change.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: dataplane::alloc::Counting = dataplane::alloc::Counting;
