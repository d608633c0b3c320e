//! Requests to any manager: follows redirects to the leader, and fails over to the next manager.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::ClientConfig;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::rpc::{CONNECT_TIMEOUT, RpcClient, RpcError};

/// How long a request to the managers may take, including retries.
pub(crate) const MANAGER_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) const FAILOVER_DELAY: Duration = Duration::from_millis(300);

/// The TCP handshake timeout of a request's first attempts. It is short, so that an unreachable
/// leader delays the request hardly longer than it takes to elect a new one.
const FIRST_HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(300);

/// The client for requests to any manager. Clones share the addresses.
#[derive(Clone)]
pub(crate) struct ManagerClient {
    pub(crate) tls: Arc<ClientConfig>,
    /// The known managers. The list is never empty, and may change during a request.
    pub(crate) addresses: watch::Sender<Vec<SocketAddr>>,
}

impl ManagerClient {
    pub(crate) fn new(tls: Arc<ClientConfig>, addresses: Vec<SocketAddr>) -> Self {
        Self { tls, addresses: watch::Sender::new(addresses) }
    }

    /// Tries the managers in turn until one responds.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, RpcError> {
        let started = Instant::now();
        let attempt = async |to| self.client_for(to, started).call(path, body).await;
        Ok(try_each_manager(&self.addresses, attempt).await?.0)
    }

    /// Like [`Self::call`], for a request that changes state. Also returns the responding manager's
    /// address. If the request may have been applied despite an error, that error is
    /// [`RpcError::Uncertain`].
    pub(crate) async fn call_mutating<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<(T, SocketAddr), RpcError> {
        let started = Instant::now();
        let may_have_arrived = Cell::new(false);
        let attempt = async |to| {
            let mut client = self.client_for(to, started);
            client.open().await?;
            // The flag is set before sending, because the overall timeout may cancel the call after
            // the request has arrived.
            let had_arrived = may_have_arrived.replace(true);
            let response = client.call(path, body).await;
            let is_uncertain = response.as_ref().is_err_and(RpcError::may_have_arrived);
            may_have_arrived.set(had_arrived || is_uncertain);
            response
        };
        match try_each_manager(&self.addresses, attempt).await {
            Err(error) if error.is_transient() && may_have_arrived.get() => {
                Err(RpcError::Uncertain(Box::new(error)))
            }
            result => result,
        }
    }

    fn client_for(&self, to: SocketAddr, started: Instant) -> RpcClient {
        let is_early_attempt = started.elapsed() < CONNECT_TIMEOUT;
        let mut client = RpcClient::new(to, Arc::clone(&self.tls));
        client.handshake_timeout =
            if is_early_attempt { FIRST_HANDSHAKE_TIMEOUT } else { CONNECT_TIMEOUT };
        client
    }
}

/// Calls `attempt` for one manager after another, following redirects to the leader, until one
/// responds or the timeout expires.
pub(crate) async fn try_each_manager<T>(
    managers: &watch::Sender<Vec<SocketAddr>>,
    attempt: impl AsyncFn(SocketAddr) -> Result<T, RpcError>,
) -> Result<(T, SocketAddr), RpcError> {
    let mut last_error = RpcError::Elsewhere(None);
    let mut attempts = 0..;
    let mut next_manager = || {
        let managers = managers.borrow();
        managers.get(attempts.next()? % managers.len().max(1)).copied()
    };
    let failover = async {
        let mut to = next_manager()?;
        let mut unusable = BTreeSet::new();
        loop {
            match attempt(to).await {
                Err(RpcError::Elsewhere(Some(leader))) if leader != to => to = leader,
                Err(failure) if failure.is_transient() => {
                    // A seed without a port is tried on two ports, one of which is closed. That
                    // connect error must not hide a certificate error.
                    let is_port_closed = matches!(failure, RpcError::Unreachable(..));
                    if is_port_closed || failure.is_cert_rejection() {
                        unusable.insert(to);
                    } else {
                        unusable.remove(&to);
                    }
                    if !(is_port_closed && last_error.is_cert_rejection()) {
                        last_error = failure;
                    }
                    if last_error.is_cert_rejection()
                        && managers.borrow().iter().all(|address| unusable.contains(address))
                    {
                        return None;
                    }
                    to = next_manager()?;
                    sleep(FAILOVER_DELAY).await;
                }
                response => return Some(response.map(|response| (response, to))),
            }
        }
    };
    timeout(MANAGER_TIMEOUT, failover).await.ok().flatten().unwrap_or(Err(last_error))
}
