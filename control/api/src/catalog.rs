//! Requests for objects that may belong to the cluster. Such an object is changed by the managers,
//! and the response waits until the change is in force on this host.

use std::time::Duration;

use cluster::GrantError;
use cluster::ipam::allocator::AllocError;
use cluster::state::catalog::CatalogChange;
use daemon::Kind;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::Api;
use super::response::ApiResponse;

/// How often a change is computed again because another host changed the object first.
const MAX_ATTEMPTS: usize = 8;
/// How long a response waits for a committed change to reach this host.
const VIEW_TIMEOUT: Duration = Duration::from_secs(5);
const VIEW_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Api {
    pub(crate) async fn create_service(&self, mut body: Value) -> Result<ApiResponse, ApiResponse> {
        self.allocate_for(Kind::Service, &mut body).await?;
        let name = self.daemon.borrow_mut().create(Kind::Service, body)?;
        if let Err(error) = self.transfer_to_cluster(&name).await {
            self.daemon.borrow_mut().remove(Kind::Service, &name)?;
            return Err(self.grant_error(&error));
        }
        let json = self.daemon.borrow().inspect(Kind::Service, &name)?;
        Ok(ApiResponse::with(StatusCode::CREATED, json))
    }

    pub(crate) async fn update_service(
        &self,
        name: &str,
        patch: Value,
    ) -> Result<ApiResponse, ApiResponse> {
        let kind = Kind::Service;
        for _ in 0..MAX_ATTEMPTS {
            let revision = self.daemon.borrow().catalog_revision(kind, name);
            let body = self.daemon.borrow().patch_defined_service(name, &patch)?;
            let Some(mut body) = body else { return self.update_local_service(name, patch).await };
            self.allocate_for(kind, &mut body).await?;
            let change = self.daemon.borrow_mut().service_update(body, revision)?;
            if self.commit(&change, kind, name, revision).await.map_err(|e| self.grant_error(&e))? {
                return Ok(ApiResponse::ok(self.daemon.borrow().inspect(kind, name)?));
            }
        }
        Err(contention_error(kind, name))
    }

    pub(crate) async fn remove_service(&self, name: &str) -> Result<ApiResponse, ApiResponse> {
        let kind = Kind::Service;
        for _ in 0..MAX_ATTEMPTS {
            let revision = self.daemon.borrow().catalog_revision(kind, name);
            let Some(change) = self.daemon.borrow().service_removal(name) else {
                self.daemon.borrow_mut().remove(kind, name)?;
                return Ok(ApiResponse::ok(json!({})));
            };
            if self.commit(&change, kind, name, revision).await.map_err(|e| self.grant_error(&e))? {
                return Ok(ApiResponse::ok(json!({})));
            }
        }
        Err(contention_error(kind, name))
    }

    /// Updates a cluster network; `None` if the network does not belong to the cluster.
    pub(crate) async fn update_network(
        &self,
        name: &str,
        patch: &Value,
    ) -> Result<Option<ApiResponse>, ApiResponse> {
        let kind = Kind::Network;
        for _ in 0..MAX_ATTEMPTS {
            let revision = self.daemon.borrow().catalog_revision(kind, name);
            let Some(change) = self.daemon.borrow().network_update(name, patch)? else {
                return Ok(None);
            };
            if self.commit(&change, kind, name, revision).await.map_err(|e| self.grant_error(&e))? {
                return Ok(Some(ApiResponse::ok(self.daemon.borrow().inspect(kind, name)?)));
            }
        }
        Err(contention_error(kind, name))
    }

    async fn update_local_service(
        &self,
        name: &str,
        mut patch: Value,
    ) -> Result<ApiResponse, ApiResponse> {
        self.prepare_in_cluster(&Method::PATCH, Kind::Service, Some(name), &mut patch).await?;
        self.daemon.borrow_mut().update(Kind::Service, name, patch)?;
        if let Err(error) = self.transfer_to_cluster(name).await {
            tracing::warn!(name, %error, "the service still belongs to this host");
        }
        Ok(ApiResponse::ok(self.daemon.borrow().inspect(Kind::Service, name)?))
    }

    /// Hands a service of this host over to the cluster, if it belongs there. Without a quorum it
    /// works as this host's own, and the request stays queued.
    async fn transfer_to_cluster(&self, name: &str) -> Result<(), GrantError> {
        let Some(change) = self.daemon.borrow().service_handover(name) else { return Ok(()) };
        match self.commit(&change, Kind::Service, name, None).await {
            Err(GrantError::Unanswered(error)) => {
                tracing::warn!(name, error, "the service still belongs to this host");
                Ok(())
            }
            // If another host created it first, this host's service is replaced or takes precedence here.
            result => result.map(drop),
        }
    }

    /// Asks the managers to apply a change to an object with this `revision`. Returns false if the
    /// object had another revision. Either way, this host then has the object's new revision.
    async fn commit(
        &self,
        change: &CatalogChange,
        kind: Kind,
        name: &str,
        revision: Option<u64>,
    ) -> Result<bool, GrantError> {
        let is_applied = match self.request_grant(change.to_request()).await {
            Ok(_) => true,
            Err(GrantError::Refused(AllocError::NotHeld)) => false,
            Err(error) => return Err(error),
        };
        let new_revision = async {
            while self.daemon.borrow().catalog_revision(kind, name) == revision {
                sleep(VIEW_POLL_INTERVAL).await;
            }
        };
        // The change is committed, so a timeout is no failure.
        let _ = timeout(VIEW_TIMEOUT, new_revision).await;
        Ok(is_applied)
    }
}

fn contention_error(kind: Kind, name: &str) -> ApiResponse {
    let error = format!("other hosts keep changing the {kind} `{name}`: try again");
    ApiResponse::error(StatusCode::CONFLICT, error)
}
