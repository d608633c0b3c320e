//! The Raft transport: openraft's network traits over the cluster's RPC client.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;

use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{BasicNode, RaftNetwork, RaftNetworkFactory, Snapshot, SnapshotMeta};
use rustls::client::ClientConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::election::PreVote;
use super::types::{RaftTypes, Vote};
use crate::HostId;
use crate::rpc::client::RpcClient;
use crate::rpc::transport::RpcError;

pub(super) const APPEND: &str = "/v1/managers/append";
pub(super) const VOTE: &str = "/v1/managers/vote";
pub(super) const PRE_VOTE: &str = "/v1/managers/pre-vote";
pub(super) const SNAPSHOT: &str = "/v1/managers/snapshot";

#[derive(Serialize, Deserialize)]
pub(crate) struct SnapshotMessage {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta<HostId, BasicNode>,
    pub(super) state: Box<RawValue>,
}

/// Builds a TLS configuration that accepts only the given host.
pub(crate) type TlsClientFactory = Rc<dyn Fn(HostId) -> Option<Arc<ClientConfig>>>;

/// The address of each host. One that a host reported itself applies until the managers commit a
/// new one.
pub(crate) type HostAddresses = Rc<RefCell<BTreeMap<HostId, SocketAddr>>>;

#[derive(Clone)]
pub(crate) struct RaftTransport {
    pub(crate) client: TlsClientFactory,
    pub(crate) addresses: HostAddresses,
}

pub(crate) struct RaftConnection {
    to: HostId,
    addresses: HostAddresses,
    /// `None` if the manager's address cannot be parsed.
    client: Option<RpcClient>,
    /// The index up to which it has acknowledged entries.
    acknowledged: Option<u64>,
}

impl RaftTransport {
    /// Sends a pre-vote on a new connection. A manager that does not know the request refuses.
    pub(crate) async fn pre_vote(
        self,
        to: HostId,
        address: SocketAddr,
        request: PreVote,
    ) -> Option<bool> {
        let address = self.addresses.borrow().get(&to).copied().unwrap_or(address);
        match RpcClient::new(address, (self.client)(to)?).call(PRE_VOTE, &request).await {
            Ok(agrees) => agrees,
            Err(error) => (!error.is_transient()).then_some(false),
        }
    }
}

impl RaftNetworkFactory<RaftTypes> for RaftTransport {
    type Network = RaftConnection;

    async fn new_client(&mut self, to: HostId, node: &BasicNode) -> RaftConnection {
        let target = node.addr.parse().ok().zip((self.client)(to));
        let client = target.map(|(address, client)| RpcClient::new(address, client));
        RaftConnection { to, addresses: Rc::clone(&self.addresses), client, acknowledged: None }
    }
}

impl RaftConnection {
    /// Every failure is reported as `Unreachable`, which makes openraft back off.
    async fn call<T: DeserializeOwned>(
        &mut self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, Unreachable> {
        let no_address = || RpcError::Elsewhere(None);
        let client = self.client.as_mut().ok_or_else(|| Unreachable::new(&no_address()))?;
        let address = self.addresses.borrow().get(&self.to).copied();
        address.into_iter().for_each(|address| client.set_address(address));
        client.call(path, body).await.map_err(|failure| Unreachable::new(&failure))
    }
}

pub(super) type RaftRpcError = RPCError<HostId, BasicNode, RaftError<HostId>>;

impl RaftNetwork<RaftTypes> for RaftConnection {
    async fn append_entries(
        &mut self,
        entries: AppendEntriesRequest<RaftTypes>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<HostId>, RaftRpcError> {
        let response = self.call(APPEND, &entries).await?;
        let previous = entries.prev_log_id.map(|id| id.index);
        match response {
            AppendEntriesResponse::Success => {
                let last = entries.entries.last().map(|entry| entry.log_id.index);
                self.acknowledged = self.acknowledged.max(last.or(previous));
            }
            AppendEntriesResponse::Conflict
                if previous.is_some() && previous <= self.acknowledged =>
            {
                self.acknowledged = None;
                tracing::warn!(host = %self.to,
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
        Ok(self.call(VOTE, &request).await?)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot<RaftTypes>,
        _: impl Future<Output = ReplicationClosed> + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<HostId>, StreamingError<RaftTypes, Fatal<HostId>>> {
        let state = serde_json::from_slice(&snapshot).map_err(|error| Unreachable::new(&error))?;
        let message = SnapshotMessage { vote, meta, state };
        let response = timeout(option.hard_ttl(), self.call(SNAPSHOT, &message)).await;
        Ok(response.map_err(|elapsed| Unreachable::new(&elapsed))??)
    }
}
