//! The cluster membership diagnostics for `heddle doctor`, partly collected by querying other
//! members.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use base::clock::since_epoch;
use config::Fingerprint;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::credentials::NodeCredentials;
use super::status::{MemberRpc, Status, StatusRequest};
use crate::pki::certificate::LIFETIME;
use crate::rpc::RpcError;
use crate::rpc::paths::STATUS_PATH;
use crate::{HostId, Role};

/// How many workers are queried besides the managers.
const MAX_QUERIED_WORKERS: usize = 16;

/// The state of this host's membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Health {
    /// Why this host does not perform its role, or why it has left its cluster.
    pub problem: Option<String>,
    /// The time of the last recovery in seconds since 1970, or 0.
    pub epoch: u32,
    /// Seconds until this host's certificate expires, negative if it has; null if it has none.
    pub certificate_expires_in: Option<i64>,
    /// All members; empty if this host is in no cluster.
    pub members: Vec<MemberHealth>,
}

/// A member, as seen from this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct MemberHealth {
    /// The host's name.
    pub name: String,
    /// The address that it advertises for cluster traffic.
    pub address: SocketAddr,
    /// Whether it is this host.
    pub is_own: bool,
    /// Whether it is a manager.
    pub is_manager: bool,
    /// Whether it is a Raft voter.
    pub is_voter: bool,
    /// Its response; null if it was not queried, or has not answered.
    pub contact: Option<Probe>,
    /// Why it could not be queried at its advertised address.
    pub error: Option<String>,
}

/// What a query of another member has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Probe {
    /// The address at which it has answered.
    pub reached_at: SocketAddr,
    /// This host's source address, as it saw it.
    pub seen_as: IpAddr,
    /// By at least how many milliseconds its clock is ahead of this host's; negative if behind.
    pub clock_offset_ms: i64,
}

impl Health {
    pub(crate) async fn query_members(
        node: NodeCredentials,
        member_rpc: MemberRpc,
        problem: Option<String>,
    ) -> Self {
        let NodeCredentials { admission, view, join_address: seed, listen, .. } = &node;
        let peers = view.members.iter().filter(|(host, _)| **host != admission.host);
        let (managers, workers): (Vec<_>, Vec<_>) = peers.partition(|(host, member)| {
            member.role == Role::Manager || view.deciding.contains(host)
        });
        let mut queries = JoinSet::new();
        for (host, member) in
            managers.into_iter().chain(workers.into_iter().take(MAX_QUERIED_WORKERS))
        {
            queries.spawn_local(query_member(member_rpc.clone(), Some(*host), member.address));
        }
        // The join address is queried too if no member advertises it, because it may be the NAT
        // address of a manager.
        if seed != listen && view.members.values().all(|peer| peer.address != *seed) {
            queries.spawn_local(query_member(member_rpc, None, *seed));
        }
        let results = queries.join_all().await;
        let members = view.members.iter().map(|(host, member)| {
            let direct_result =
                results.iter().find(|(to, _)| *to == Some(*host)).map(|(_, reply)| reply);
            let replies = direct_result.into_iter().chain(results.iter().map(|(_, reply)| reply));
            let member_reply =
                replies.flatten().find(|(identity, _)| *identity == member.fingerprint);
            let error = direct_result.and_then(|result| result.as_ref().err());
            MemberHealth {
                name: member.name.clone(),
                address: member.address,
                is_own: *host == admission.host,
                is_manager: member.role == Role::Manager,
                is_voter: view.deciding.contains(host),
                contact: member_reply.map(|(_, contact)| *contact),
                error: error.map(ToString::to_string),
            }
        });
        let expires_in = difference_ms(node.issued_at + LIFETIME, since_epoch()) / 1_000;
        let epoch = node.epoch.0;
        let members = members.collect();
        Self { problem, epoch, certificate_expires_in: Some(expires_in), members }
    }
}

async fn query_member(
    member_rpc: MemberRpc,
    host: Option<HostId>,
    address: SocketAddr,
) -> (Option<HostId>, Result<(Fingerprint, Probe), RpcError>) {
    let sent_at = since_epoch();
    let status = member_rpc.call(host, address, STATUS_PATH, &StatusRequest::default()).await;
    let contact = status.map(|Status { identity, time, seen_as, .. }| {
        // The peer read its clock at an unknown time during the request, so only the offset beyond
        // that interval is certain.
        let clock_offset_ms = difference_ms(time, time.max(sent_at).min(since_epoch()));
        (identity, Probe { reached_at: address, seen_as, clock_offset_ms })
    });
    (host, contact)
}

fn difference_ms(time: Duration, other: Duration) -> i64 {
    let difference = i64::try_from(time.abs_diff(other).as_millis()).unwrap_or(i64::MAX);
    if time < other { -difference } else { difference }
}
