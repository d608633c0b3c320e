//! Status requests, which any member answers about itself without a quorum, and the client that
//! sends them to many members at once. They are used by recovery, CA rotation, `heddle doctor` and
//! the detection of cloned or rolled-back state directories.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use base::clock::since_epoch;
use base::tls::TlsEndpoint;
use config::Fingerprint;
use rustls::client::ClientConfig;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::unreachable::Unreachable;
use crate::HostId;
use crate::ipam_client::grants::GrantStore;
use crate::pki::trust::ClusterTrust;
use crate::pki::verifiers::CaVerifier;
use crate::raft::view::View;
use crate::rpc::paths::{KNOWN_VIEW_PATH, STATUS_PATH};
use crate::rpc::{RpcClient, RpcError};
use crate::state::recovery::MemberAllocations;

pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CONCURRENT_REQUESTS: usize = 256;

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StatusRequest {
    /// The sender's address, if it is a manager that the member may not know yet.
    pub(crate) manager: Option<SocketAddr>,
    /// Whether the receiver, if it is the Raft leader, should confirm that it has a quorum.
    pub(crate) confirms_quorum: bool,
    /// Whether the receiver should try to connect to the sender.
    pub(crate) calls_back: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) identity: Fingerprint,
    /// The host's restart counter. It differs between two hosts that run with copies of one state
    /// directory.
    #[serde(rename = "start")]
    pub(crate) boot_epoch: u64,
    pub(crate) revision: u64,
    pub(crate) authority: Fingerprint,
    /// The responding host's clock, in Unix time.
    pub(crate) time: Duration,
    /// The requester's source IP address, as the responding host saw it.
    pub(crate) seen_as: IpAddr,
    /// Whether the responding host is the Raft leader and has a quorum. It is checked only if the
    /// request asks for it.
    pub(crate) has_quorum: bool,
    /// Whether the responding host could connect to the requester, if it has tried.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reached_requester: Option<bool>,
}

/// The data with which this host answers status and recovery requests.
pub(crate) struct LocalStatus {
    identity: Fingerprint,
    boot_epoch: u64,
    grants: Rc<GrantStore>,
    pub(crate) view: RefCell<View>,
    pub(crate) unreachable: Unreachable,
    /// The manager address from the latest announcement of a cluster recovery, until the next
    /// reconciliation takes it.
    pub(crate) announced_manager: Cell<Option<SocketAddr>>,
}

impl LocalStatus {
    pub(crate) fn new(identity: Fingerprint, boot_epoch: u64, grants: Rc<GrantStore>) -> Self {
        let (view, unreachable, announced_manager) = Default::default();
        Self { identity, boot_epoch, grants, view, unreachable, announced_manager }
    }

    pub(crate) fn get(&self, authority: Fingerprint, seen_as: IpAddr, has_quorum: bool) -> Status {
        let Self { identity, boot_epoch, .. } = *self;
        let revision = self.view.borrow().revision;
        let time = since_epoch();
        Status {
            identity,
            boot_epoch,
            revision,
            authority,
            time,
            seen_as,
            has_quorum,
            reached_requester: None,
        }
    }

    pub(crate) fn member_allocations(&self) -> MemberAllocations {
        let view = self.view.borrow();
        let networks = view.present.iter().flat_map(BTreeMap::keys).copied().collect();
        MemberAllocations { networks, grants: self.grants.watch().borrow().clone() }
    }
}

#[derive(Clone)]
pub(crate) struct MemberRpc {
    pub(crate) tls: TlsEndpoint,
    pub(crate) trust: ClusterTrust,
    pub(crate) timeout: Duration,
}

impl MemberRpc {
    /// The TLS client configuration that accepts only the certificate of `host`, or that of any
    /// manager if `host` is `None`.
    pub(crate) fn tls_for(&self, host: Option<HostId>) -> Result<Arc<ClientConfig>, rustls::Error> {
        self.tls.client(Arc::new(CaVerifier { trust: self.trust.clone(), host }))
    }

    /// Sends a request to one host, or to any manager, on a new connection.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        host: impl Into<Option<HostId>>,
        address: SocketAddr,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let tls = self.tls_for(host.into()).map_err(RpcError::refused)?;
        let response = timeout(self.timeout, RpcClient::new(address, tls).call(path, body)).await;
        response.unwrap_or(Err(RpcError::Silent(address)))
    }

    /// Sends the same request to several hosts, and returns the responses of those that answer.
    pub(crate) async fn call_all<T: DeserializeOwned + 'static>(
        &self,
        hosts: impl IntoIterator<Item = (HostId, SocketAddr)>,
        path: &'static str,
        body: impl Serialize + Copy + 'static,
    ) -> BTreeMap<HostId, T> {
        let mut hosts = hosts.into_iter();
        let mut calls = JoinSet::new();
        let mut responses = BTreeMap::new();
        loop {
            for (id, address) in hosts.by_ref().take(MAX_CONCURRENT_REQUESTS - calls.len()) {
                let member_rpc = self.clone();
                let call = async move { (id, member_rpc.call(id, address, path, &body).await) };
                calls.spawn_local(call);
            }
            match calls.join_next().await {
                Some(Ok((host, Ok(response)))) => _ = responses.insert(host, response),
                Some(_) => {}
                None => return responses,
            }
        }
    }

    pub(crate) async fn status(&self, host: HostId, at: SocketAddr) -> Result<Status, RpcError> {
        self.call(host, at, STATUS_PATH, &StatusRequest::default()).await
    }

    /// Fetches a member's stored view, whose seal is not checked here.
    pub(crate) async fn view(&self, host: HostId, at: SocketAddr) -> Result<View, RpcError> {
        self.call(host, at, KNOWN_VIEW_PATH, &()).await.map(View::unpack_seal)
    }

    /// Queries the status of each of `hosts`, and omits those that do not answer.
    pub(crate) async fn statuses(
        &self,
        hosts: impl IntoIterator<Item = (HostId, SocketAddr)>,
    ) -> BTreeMap<HostId, Status> {
        self.call_all(hosts, STATUS_PATH, StatusRequest::default()).await
    }
}
