//! Requests cluster-wide allocations (networks, addresses, published ports) from the managers
//! before an API request creates or changes an object locally.

use std::time::{Duration, Instant};

use cluster::GrantError;
use cluster::ipam::allocator::{AllocError, AllocRequest, Grant};
use cluster::state::permissions::Denial;
use daemon::{Kind, publish};
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::sleep;

use super::Api;
use super::response::ApiResponse;

/// Maximum number of consecutive retries of the same request.
const MAX_ALLOC_RETRIES: usize = 8;
/// Maximum number of allocation requests per object: one for each address, and for each
/// published port, including those of ingress-mode ranges.
const MAX_ALLOC_REQUESTS: usize = 128;
/// Timeout for other hosts to leave an unused network that is being removed.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
const LEAVE_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for other hosts to return their spare addresses.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(5);
/// The same if no host has a block left. Some may have just split theirs.
const SHORT_RECLAIM_TIMEOUT: Duration = Duration::from_secs(1);
const RECLAIM_RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl Api {
    pub(crate) async fn allocate_for_object(
        &self,
        kind: Kind,
        body: &mut Value,
    ) -> Result<(), ApiResponse> {
        if kind == Kind::Endpoint {
            self.await_released_addresses(body).await?;
        } else if kind == Kind::Service {
            self.daemon.borrow().prepare_floating(body)?;
        }
        let mut last_request = None;
        let mut repeats = 0;
        for _ in 0..MAX_ALLOC_REQUESTS {
            let Some(request) = self.daemon.borrow().required_allocation(kind, body) else { break };
            repeats = if last_request.as_ref() == Some(&request) { repeats + 1 } else { 0 };
            // A concurrent API call may use up a granted allocation, so the request is repeated, at
            // most `MAX_ALLOC_RETRIES` times in a row.
            if repeats == MAX_ALLOC_RETRIES {
                break;
            }
            last_request = Some(request.clone());
            let is_auto_port = matches!(request, AllocRequest::Publish { port: None, .. });
            if let Some(Grant::Port { protocol, port, .. }) = self.grant_or_reuse(request).await?
                && is_auto_port
                && let port = self.daemon.borrow().automatic_port(protocol, port)
                && let Some(published) = publish(body, protocol, port)
            {
                *body = published;
            }
        }
        Ok(())
    }

    /// Removes a network through the cluster's managers. Returns false if the network does not
    /// belong to the cluster.
    pub(crate) async fn remove_cluster_network(&self, name: &str) -> Result<bool, ApiResponse> {
        self.daemon.borrow().authorize_network_removal(name)?;
        let local_blocks = self.daemon.borrow_mut().leave_cluster_network(name)?;
        let Some(local_blocks) = local_blocks else { return Ok(false) };
        for block in local_blocks {
            let release_request = self.daemon.borrow_mut().release_block(block);
            self.grant_or_error(release_request).await?;
        }
        let start = Instant::now();
        let request = AllocRequest::RemoveNetwork { name: name.to_owned() };
        // Retry for a while: a host that has just removed its last endpoint is still in the
        // network, but is about to leave it.
        while let Err(error) = self.request_grant(request.clone()).await {
            let is_in_use = matches!(error, GrantError::Refused(AllocError::InUse { .. }));
            if !is_in_use || start.elapsed() > LEAVE_TIMEOUT {
                return Err(self.grant_error(&error));
            }
            sleep(LEAVE_RETRY_INTERVAL).await;
        }
        Ok(true)
    }

    pub(crate) async fn grant_or_error(&self, request: AllocRequest) -> Result<Grant, ApiResponse> {
        self.daemon.borrow().authorize(&request)?;
        self.request_with_reclaim(request).await.map_err(|error| self.grant_error(&error))
    }

    /// Like [`Api::request_grant`]. If no address is left, it makes the other hosts return their
    /// spare ones and tries again.
    async fn request_with_reclaim(&self, request: AllocRequest) -> Result<Grant, GrantError> {
        let is_exhausted =
            |result: &_| matches!(result, Err(GrantError::Refused(AllocError::NoAddress { .. })));
        let mut result = self.request_grant(request.clone()).await;
        let reclaim = match &request {
            AllocRequest::Lease { network, v6 } if is_exhausted(&result) => {
                self.daemon.borrow().reclaim_request(network, *v6)
            }
            _ => None,
        };
        let Some(reclaim) = reclaim else { return result };
        let may_have_spares = self.request_grant(reclaim).await.is_ok();
        let deadline =
            Instant::now() + if may_have_spares { RECLAIM_TIMEOUT } else { SHORT_RECLAIM_TIMEOUT };
        while is_exhausted(&result) && Instant::now() < deadline {
            sleep(RECLAIM_RETRY_INTERVAL).await;
            result = self.request_grant(request.clone()).await;
        }
        result
    }

    /// Requests an allocation from the cluster's managers, and applies it locally. No `RefCell`
    /// borrow of the daemon is held across the await.
    pub(crate) async fn request_grant(&self, request: AllocRequest) -> Result<Grant, GrantError> {
        let pending_grant = self.daemon.borrow().register_allocation();
        let reply = self.daemon.borrow().cluster().ask(request);
        let thread_exited = || GrantError::Unanswered("the cluster thread has exited".to_owned());
        let grant = reply.await.unwrap_or_else(|_| Err(thread_exited()))?;
        self.daemon.borrow_mut().apply_grant(grant.clone(), &pending_grant);
        Ok(grant)
    }

    pub(crate) fn grant_error(&self, error: &GrantError) -> ApiResponse {
        match error {
            GrantError::Refused(error) => {
                ApiResponse::conflict(self.daemon.borrow().refusal_message(error))
            }
            GrantError::Unanswered(reason) => {
                ApiResponse::error(StatusCode::SERVICE_UNAVAILABLE, reason)
            }
        }
    }
}

impl From<Denial> for ApiResponse {
    fn from(denial: Denial) -> Self {
        Self::error(StatusCode::FORBIDDEN, denial)
    }
}
