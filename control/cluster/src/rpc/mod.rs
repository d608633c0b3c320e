//! RPC between cluster hosts: HTTP and JSON over mutual TLS. This file has the timeouts, size
//! limits and errors that the client shares with the server, which is in `node`.

mod client;
pub(crate) mod failover;
pub(crate) mod paths;

use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub(crate) use client::RpcClient;
pub(crate) use failover::{FAILOVER_DELAY, MANAGER_TIMEOUT, ManagerClient};

/// The ALPN name (RFC 7301).
pub(crate) const ALPN_PROTOCOL: &[u8] = b"heddle-cluster/1";
/// The timeout for connecting, including the TLS handshake.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The idle time before TCP keepalive probes start. The connection fails if they go unanswered for
/// the same time again.
pub(crate) const KEEPALIVE_IDLE: Duration = Duration::from_secs(3);

/// The memory limit for one host's records, which also bounds their size on the wire: some ten
/// thousand endpoints.
pub(crate) const MAX_BYTES_PER_HOST: usize = 32 << 20;
/// The size limit of one page of a record sync response, unless a single record set is larger.
/// Further sets follow in the next response.
pub(crate) const SYNC_PAGE_BYTES: usize = 4 << 20;
/// The maximum size of a response, including overhead.
pub(crate) const MAX_RESPONSE_BYTES: usize = MAX_BYTES_PER_HOST + 2 * SYNC_PAGE_BYTES;

/// The suffix of error messages for requests whose outcome is unknown, because the managers may
/// still commit them.
pub(crate) const MAY_STILL_APPLY: &str = "the request may still be applied";

/// The JSON body of the response to an RPC, or the error to report instead.
pub(crate) type Response = Result<Vec<u8>, RpcError>;

/// Why a request to another cluster host failed.
#[derive(Debug, Error)]
pub enum RpcError {
    /// No connection could be made.
    #[error("cannot connect to {0}: {1}")]
    Unreachable(SocketAddr, io::Error),
    /// The host is a worker, and cannot admit others.
    #[error("{0} is a worker of its cluster: specify a manager")]
    Worker(SocketAddr),
    /// This host has rejected the other host's certificate.
    #[error("cannot authenticate {0}: {1}")]
    Untrusted(SocketAddr, String),
    /// A change was sent, and its outcome is unknown.
    #[error("{0}; {MAY_STILL_APPLY}")]
    Uncertain(Box<Self>),
    /// The connection attempt timed out.
    #[error("connection to {0} timed out")]
    Silent(SocketAddr),
    /// The connection closed before the response was complete.
    #[error("connection to {0} lost: {1}")]
    Broken(SocketAddr, hyper::Error),
    /// The contacted host is not the Raft leader. The value is the leader's address, if known.
    #[error("{}", not_leader_message(*.0))]
    Elsewhere(Option<SocketAddr>),
    /// This host does not belong to the cluster any more.
    #[error("this host was removed from the cluster")]
    Dismissed,
    /// The host refused the request, for this reason.
    #[error("{0}")]
    Refused(String),
    /// A message could not be parsed.
    #[error("invalid message, possibly from another version of heddle: {0}")]
    Nonsense(#[from] serde_json::Error),
}

impl RpcError {
    pub(crate) fn refused(reason: impl Display) -> Self {
        Self::Refused(reason.to_string())
    }

    /// Whether this host rejected the peer's TLS certificate. Retrying with the same peer does not
    /// help.
    pub(crate) fn is_cert_rejection(&self) -> bool {
        matches!(self, Self::Worker(_) | Self::Untrusted(..))
    }

    /// Whether a manager may have appended the request to its Raft log before this error occurred.
    pub(crate) fn may_have_arrived(&self) -> bool {
        matches!(self, Self::Broken(..) | Self::Elsewhere(_))
    }

    /// Whether a retry, later or with another manager, may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        let is_network_fault = matches!(self, Self::Unreachable(..) | Self::Silent(_));
        is_network_fault || self.is_cert_rejection() || self.may_have_arrived()
    }
}

fn not_leader_message(leader: Option<SocketAddr>) -> String {
    match leader {
        Some(leader) => format!("the leader is the manager at {leader}"),
        None => "the cluster has no leader: no majority of its managers is reachable".to_owned(),
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ErrorResponse {
    Refused(String),
    Elsewhere(Option<SocketAddr>),
    Dismissed,
}

impl ErrorResponse {
    pub(crate) fn encode(error: RpcError) -> Vec<u8> {
        let response = match error {
            RpcError::Elsewhere(leader) => Self::Elsewhere(leader),
            RpcError::Dismissed => Self::Dismissed,
            error => Self::Refused(error.to_string()),
        };
        serde_json::to_vec(&response).unwrap_or_default()
    }
}
