//! The events that a member's tasks and the gossip thread send to the cluster thread's event loop.

use std::net::SocketAddr;

use super::admission::Admission;
use crate::raft::view::View;
use crate::{HostId, gossip, records};

#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "events are few, and each is handled at once")]
pub(crate) enum NodeEvent {
    View(View),
    Records(HostId, records::RemoteRecords),
    /// This host has joined or left a network.
    NetworksChanged,
    Liveness(gossip::LivenessChange),
    /// The total number of rejected gossip datagrams.
    GossipRejected(u64),
    Renewed(Admission),
    Dismissed,
    /// Another process with this host's identity is running at this address.
    Duplicate(SocketAddr),
    /// After a cluster recovery, this host's address blocks and ports were replaced with the list
    /// from the new managers.
    GrantsReplaced,
}
