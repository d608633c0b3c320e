//! Creates, changes and removes objects. An object that belongs to the cluster is changed by the
//! managers, and the response waits until the change is in force on this host.

use std::time::Duration;

use cluster::GrantError;
use cluster::ipam::allocator::{AllocError, Grant};
use cluster::state::catalog::CatalogChange;
use cluster::state::permissions::Denial;
use daemon::{Kind, graceful};
use hyper::StatusCode;
use serde_json::Value;

use super::response::{ApiResponse, Reply};
use super::{Api, wait_while};

/// Maximum attempts to update a cluster object that other hosts are changing concurrently.
const MAX_UPDATE_ATTEMPTS: usize = 8;
/// Timeout for a change that the managers have committed to take effect on this host.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    pub(crate) fn object_response(&self, status: StatusCode, kind: Kind, name: &str) -> Reply {
        Ok(ApiResponse::with_json(status, self.daemon.borrow().inspect(kind, name)?))
    }

    pub(crate) async fn create(&self, kind: Kind, mut body: Value) -> Reply {
        if kind == Kind::Network {
            self.daemon.borrow().check_network_keys(&body)?;
            let alloc_request = self.daemon.borrow().required_allocation(kind, &body);
            if let Some(request) = alloc_request
                && let Grant::Network(network) = self.grant_or_error(request).await?
            {
                return self.object_response(StatusCode::CREATED, kind, &network.name);
            }
        } else {
            self.allocate_for_object(kind, &mut body).await?;
        }
        let removal_pending = self.daemon.borrow().next_service_removal().is_some();
        let retry_body = removal_pending.then(|| body.clone());
        let result = self.daemon.borrow_mut().create(kind, body);
        let name = match (result, retry_body) {
            // A service that is still draining after its removal keeps its name, addresses and
            // ports, so wait until it is gone and retry.
            (Err(_), Some(body)) => {
                self.wait_for_service_removals().await;
                self.daemon.borrow_mut().create(kind, body)?
            }
            (result, _) => result?,
        };
        if let Err(error) = self.transfer_to_cluster(kind, &name).await {
            self.daemon.borrow_mut().remove(kind, &name)?;
            return Err(error);
        }
        self.object_response(StatusCode::CREATED, kind, &name)
    }

    pub(crate) async fn update(&self, kind: Kind, name: &str, mut patch: Value) -> Reply {
        if kind == Kind::Service {
            let daemon = self.daemon.borrow();
            let labels = std::cell::LazyCell::new(|| crate::names::all(&daemon));
            daemon.resolve_backend_names(name, &mut patch, |it| labels.find_endpoint(it).cloned());
        }
        let compute_change = async |revision| match kind {
            Kind::Network => Ok(self.daemon.borrow().network_update(name, &patch)?),
            Kind::Service => {
                let body = self.daemon.borrow().patch_defined_service(name, &patch)?;
                let Some(mut body) = body else { return Ok(None) };
                self.allocate_for_object(kind, &mut body).await?;
                Ok(Some(self.daemon.borrow_mut().service_update(body, revision)?))
            }
            _ => Ok(None),
        };
        if !self.change_catalog(kind, name, compute_change).await? {
            self.update_local(kind, name, patch).await?;
        } else if kind == Kind::Service {
            self.wait_for_service_removals().await;
        }
        self.object_response(StatusCode::OK, kind, name)
    }

    pub(crate) async fn remove(&self, kind: Kind, name: &str) -> Reply {
        let was_in_cluster = match kind {
            Kind::Network => self.remove_cluster_network(name).await?,
            Kind::Service => {
                let compute_removal = async |_| Ok(self.daemon.borrow().service_removal(name));
                self.change_catalog(kind, name, compute_removal).await?
            }
            _ => false,
        };
        match kind {
            Kind::Service if was_in_cluster => self.wait_for_service_removals().await,
            _ if was_in_cluster => {}
            Kind::Service => await_change(graceful::remove_service(&self.daemon, name)).await?,
            _ => self.daemon.borrow_mut().remove(kind, name)?,
        }
        Ok(ApiResponse::empty())
    }

    /// Fails unless a new endpoint would get its addresses. Like a new endpoint, it may lease a
    /// block from the cluster's managers.
    pub(crate) async fn check_addresses(&self, network: &str) -> Reply {
        self.daemon.borrow().inspect(Kind::Network, network)?;
        for _ip_version in 0..2 {
            let Some(request) = self.daemon.borrow().missing_block(network) else { break };
            self.grant_or_reuse(request).await?;
        }
        let result = self.daemon.borrow().check_addresses(network);
        result.map(|()| ApiResponse::empty()).map_err(ApiResponse::conflict)
    }

    async fn wait_for_service_removals(&self) {
        wait_while(PROPAGATION_TIMEOUT, || self.daemon.borrow().next_service_removal().is_some())
            .await;
    }

    async fn update_local(&self, kind: Kind, name: &str, patch: Value) -> Result<(), ApiResponse> {
        let patched_body = self.daemon.borrow().patched(kind, name, &patch);
        if let (Kind::Endpoint | Kind::Service, Some(mut patched)) = (kind, patched_body) {
            self.allocate_for_object(kind, &mut patched).await?;
        }
        match kind {
            Kind::Service => {
                await_change(graceful::update_service(&self.daemon, name, patch)).await?
            }
            _ => self.daemon.borrow_mut().update(kind, name, patch)?,
        }
        if let Err(error) = self.transfer_to_cluster(kind, name).await {
            tracing::warn!(name, error = error.message(), "the service still belongs to this host");
        }
        Ok(())
    }

    /// Commits to the cluster the change that `compute` returns for the object's current revision.
    /// Returns false if `compute` returns no change, which means that the object does not belong to
    /// the cluster.
    async fn change_catalog(
        &self,
        kind: Kind,
        name: &str,
        compute: impl AsyncFn(Option<u64>) -> Result<Option<CatalogChange>, ApiResponse>,
    ) -> Result<bool, ApiResponse> {
        for _ in 0..MAX_UPDATE_ATTEMPTS {
            let revision = self.daemon.borrow().catalog_revision(kind, name);
            let Some(change) = compute(revision).await? else { return Ok(false) };
            self.daemon.borrow().authorize(&change.clone().into_request())?;
            if self.commit(&change, kind, name, revision).await.map_err(|e| self.grant_error(&e))? {
                return Ok(true);
            }
        }
        let error = format!("other hosts keep changing the {kind} `{name}`: try again");
        Err(ApiResponse::conflict(error))
    }

    /// Transfers the ownership of a local service to the cluster, if the service is eligible.
    /// Without a quorum, the service keeps working as a local one, and the request stays queued.
    async fn transfer_to_cluster(&self, kind: Kind, name: &str) -> Result<(), ApiResponse> {
        let change = (kind == Kind::Service).then(|| self.daemon.borrow().service_handover(name));
        let Some(change) = change.flatten() else { return Ok(()) };
        let permission = self.daemon.borrow().authorize(&change.clone().into_request());
        if let Err(Denial::SwarmPort(_)) = permission {
            tracing::warn!(
                name,
                "the service belongs to this host, and other hosts' programs keep its ports: only a \
                 manager's `mode = \"swarm\"` takes them"
            );
            return Ok(());
        }
        permission?;
        match self.commit(&change, kind, name, None).await {
            Err(GrantError::Unanswered(error)) => {
                tracing::warn!(name, error, "the service still belongs to this host");
                Ok(())
            }
            // It is not an error if another host defined the service first: the local service is
            // then replaced, or overrides it on this host.
            result => result.map(drop).map_err(|error| self.grant_error(&error)),
        }
    }

    /// Asks the managers to apply `change` if the object is still at `revision`, and returns false
    /// if it is not. In both cases, waits for the object's new revision to reach this host.
    async fn commit(
        &self,
        change: &CatalogChange,
        kind: Kind,
        name: &str,
        revision: Option<u64>,
    ) -> Result<bool, GrantError> {
        let is_applied = match self.request_grant(change.clone().into_request()).await {
            Ok(_) => true,
            Err(GrantError::Refused(AllocError::NotHeld)) => false,
            Err(error) => return Err(error),
        };
        let is_pending = || self.daemon.borrow().catalog_revision(kind, name) == revision;
        // A timeout is ignored, because the managers have already committed the change.
        wait_while(PROPAGATION_TIMEOUT, is_pending).await;
        Ok(is_applied)
    }
}

pub(crate) async fn await_change<T>(change: graceful::Pending<T>) -> Result<T, ApiResponse> {
    let result = change.await.map_err(ApiResponse::internal)?;
    Ok(result.ok_or_else(|| ApiResponse::conflict("heddle is shutting down"))??)
}
