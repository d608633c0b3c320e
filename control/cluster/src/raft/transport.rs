//! The Raft transport: openraft's network traits over the cluster's RPC client, or over a simulated
//! link.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetworkFactory};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::snapshot_transfer;
use super::types::{RaftSnapshot, RaftTypes, Vote};
use crate::HostId;
use crate::rpc::{RpcClient, RpcError};

pub(crate) const APPEND_PATH: &str = "/v1/managers/append";
pub(crate) const VOTE_PATH: &str = "/v1/managers/vote";
pub(super) const PRE_VOTE_PATH: &str = "/v1/managers/pre-vote";

/// The current address of each host. An address that a host has reported directly applies until the
/// managers commit another.
pub(crate) type HostAddresses = Rc<RefCell<BTreeMap<HostId, SocketAddr>>>;

/// A follower's response at [`APPEND_PATH`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// It has stored all entries.
    Success,
    /// Its log lacks the entry that precedes them.
    Conflict,
    /// It has voted for a later leader.
    HigherVote(Vote),
}

impl From<AppendResult<RaftTypes>> for AppendResponse {
    fn from(result: AppendResult<RaftTypes>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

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
fn to_unreachable(error: impl std::error::Error + 'static) -> Unreachable<RaftTypes> {
    Unreachable::new(&error)
}

impl<L: RaftLink> RaftNetworkV2<RaftTypes> for RaftConnection<L> {
    type SnapshotData = String;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<AppendResult<RaftTypes>, RPCError<RaftTypes>> {
        let response = self.link.call(APPEND_PATH, &request).await.map_err(to_unreachable)?;
        Ok(match response {
            AppendResponse::Success => {
                let last = request.last_log_id();
                self.acked_index = self.acked_index.max(last.map(|id| id.index));
                Ok(last)
            }
            AppendResponse::Conflict => {
                let no_entry = || Unreachable::from_string("a conflict at the start of the log");
                let log_id = request.prev_log_id.ok_or_else(no_entry)?;
                if self.acked_index.take_if(|acked| log_id.index <= *acked).is_some() {
                    tracing::warn!(host = %self.target,
                        "a manager's Raft log was rolled back; sending it the lost entries");
                }
                Err(AppendError::Conflict { log_id, hint: None })
            }
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<VoteResponse<RaftTypes>, RPCError<RaftTypes>> {
        Ok(self.link.call(VOTE_PATH, &request).await.map_err(to_unreachable)?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftTypes>, StreamingError<RaftTypes>> {
        let transfer = snapshot_transfer::send(&mut self.link, vote, snapshot, option.hard_ttl());
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            response = transfer => Ok(response.map_err(to_unreachable)?),
        }
    }
}
