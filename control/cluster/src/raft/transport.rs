//! The Raft transport: openraft's network traits over the cluster's RPC client, or over a simulated
//! link.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Snapshot};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::snapshot_transfer;
use super::types::{RaftTypes, Vote};
use crate::HostId;
use crate::rpc::{RpcClient, RpcError};

pub(crate) const APPEND_PATH: &str = "/v1/managers/append";
pub(crate) const VOTE_PATH: &str = "/v1/managers/vote";
pub(super) const PRE_VOTE_PATH: &str = "/v1/managers/pre-vote";

/// The current address of each host. An address that a host has reported directly applies until the
/// managers commit another.
pub(crate) type HostAddresses = Rc<RefCell<BTreeMap<HostId, SocketAddr>>>;

/// Carries RPCs to one other manager.
pub(crate) trait RaftLink: 'static {
    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &'static str,
        body: &impl Serialize,
    ) -> Result<T, RpcError>;
}

pub(crate) struct RpcLink {
    pub(crate) target: HostId,
    pub(crate) addresses: HostAddresses,
    /// The RPC client for the target manager; `None` if its address cannot be parsed.
    pub(crate) client: Option<RpcClient>,
}

impl RaftLink for RpcLink {
    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &'static str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let client = self.client.as_mut().ok_or(RpcError::Elsewhere(None))?;
        self.addresses.borrow().get(&self.target).inspect(|address| client.set_address(**address));
        client.call(path, body).await
    }
}

/// The factory of openraft's connections. It wraps a function that creates the link to one manager.
pub(super) struct RaftTransport<F>(pub(super) F);

pub(super) struct RaftConnection<L> {
    target: HostId,
    link: L,
    /// The highest Raft log index that the follower has acknowledged.
    acked_index: Option<u64>,
}

impl<L: RaftLink, F: Fn(HostId, &BasicNode) -> L + 'static> RaftNetworkFactory<RaftTypes>
    for RaftTransport<F>
{
    type Network = RaftConnection<L>;

    async fn new_client(&mut self, target: HostId, node: &BasicNode) -> RaftConnection<L> {
        RaftConnection { target, link: self.0(target, node), acked_index: None }
    }
}

/// Every failure is reported as `Unreachable`, which makes openraft back off.
fn to_unreachable(error: impl std::error::Error + 'static) -> Unreachable {
    Unreachable::new(&error)
}

type RaftRpcError = RPCError<HostId, BasicNode, RaftError<HostId>>;

impl<L: RaftLink> RaftNetwork<RaftTypes> for RaftConnection<L> {
    async fn append_entries(
        &mut self,
        entries: AppendEntriesRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<HostId>, RaftRpcError> {
        let response = self.link.call(APPEND_PATH, &entries).await.map_err(to_unreachable)?;
        let prev_index = entries.prev_log_id.map(|id| id.index);
        match response {
            AppendEntriesResponse::Success => {
                let last_index = entries.entries.last().map(|entry| entry.log_id.index);
                self.acked_index = self.acked_index.max(last_index.or(prev_index));
            }
            AppendEntriesResponse::Conflict
                if prev_index.is_some() && prev_index <= self.acked_index =>
            {
                self.acked_index = None;
                tracing::warn!(host = %self.target,
                    "a manager's Raft log was rolled back; sending it the lost entries");
            }
            _ => {}
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<HostId>,
        _: RPCOption,
    ) -> Result<VoteResponse<HostId>, RaftRpcError> {
        Ok(self.link.call(VOTE_PATH, &request).await.map_err(to_unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<RaftTypes>,
        cancel: impl Future<Output = ReplicationClosed> + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<HostId>, StreamingError<RaftTypes, Fatal<HostId>>> {
        let transfer = snapshot_transfer::send(&mut self.link, vote, snapshot, option.hard_ttl());
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = transfer => Ok(response.map_err(to_unreachable)?),
        }
    }
}
