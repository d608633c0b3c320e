//! A worker changes only the networks and services that it has created. Protocol 6 records their
//! creators. An object without one, such as any that is older, belongs to the managers.
//!
//! [`permissions`](super::permissions) checks the creator before a request enters the log, in every
//! protocol version. The state machine checks it again, since an object can be replaced in between.
//!
//! The state machine also keeps a worker within its [share](Share) of the cluster's limits. For a
//! request that gets the older command, the leader checks the share instead.

use std::net::IpAddr;

use super::catalog::CatalogChange;
use super::version::CREATORS_VERSION;
use super::{RaftOperation, Request, State};
use crate::ipam::allocator::{AllocError, AllocRequest, AllocResult, Share};
use crate::{HostId, Role};

/// What an operation does to the network or service with this name.
enum Effect {
    CreatesNetwork(String),
    ChangesNetwork(String),
    CreatesService(String),
    ChangesService(String),
}

impl Effect {
    fn of(op: &AllocRequest) -> Option<Self> {
        Some(match op {
            AllocRequest::Catalog(CatalogChange::PutService { service, expected }) => {
                match expected {
                    None => Self::CreatesService(service.name.clone()),
                    Some(_) => Self::ChangesService(service.name.clone()),
                }
            }
            AllocRequest::Catalog(CatalogChange::RemoveService { name, .. }) => {
                Self::ChangesService(name.clone())
            }
            AllocRequest::Catalog(CatalogChange::UpdateNetwork { name, .. }) => {
                Self::ChangesNetwork(name.clone())
            }
            AllocRequest::RemoveNetwork { name } => Self::ChangesNetwork(name.clone()),
            AllocRequest::CreateNetwork { name, .. } => Self::CreatesNetwork(name.clone()),
            _ => return None,
        })
    }
}

impl State {
    /// The command for a member's request. Only a request that concerns a creator or publishes a
    /// port gets the newer command, because the cluster admits no older worker after that.
    pub(crate) fn operation_for(&self, request: Request) -> AllocResult<RaftOperation> {
        let role = self.roster.members().get(&request.host).map(|member| member.role);
        if role != Some(Role::Worker) {
            return Ok(RaftOperation::Serve(request));
        }
        let needs_worker_rules =
            |op| Effect::of(op).is_some() || matches!(op, AllocRequest::Publish { .. });
        if request.requests.iter().any(needs_worker_rules)
            && self.roster.lacks(CREATORS_VERSION).is_none()
        {
            return Ok(RaftOperation::ServeWorker(request));
        }
        request.requests.iter().try_for_each(|op| self.share_of(request.host).check(op))?;
        Ok(RaftOperation::Serve(request))
    }

    pub(super) fn allocate_for_worker(
        &mut self,
        host: HostId,
        op: AllocRequest,
        underlay: &[IpAddr],
    ) -> AllocResult {
        let effect = Effect::of(&op);
        if effect.as_ref().is_some_and(|effect| self.is_of_another_host(effect, host)) {
            return Err(AllocError::NotHeld);
        }
        if let AllocRequest::Catalog(CatalogChange::PutService { service, .. }) = &op {
            self.allocations.check_no_takeover(service, host)?;
        }
        self.share_of(host).check(&op)?;
        let grant = self.allocate(host, op, underlay)?;
        match effect {
            Some(Effect::CreatesNetwork(name)) => {
                _ = self.catalog.network_creators.insert(name, host)
            }
            Some(Effect::CreatesService(name)) => {
                self.catalog
                    .services
                    .entry(name)
                    .and_modify(|service| service.creator = Some(host));
            }
            _ => {}
        }
        Ok(grant)
    }

    fn share_of(&self, worker: HostId) -> Share<'_> {
        Share { worker, allocations: &self.allocations, catalog: &self.catalog }
    }

    /// Whether the operation changes an existing object that `host` has not created.
    fn is_of_another_host(&self, effect: &Effect, host: HostId) -> bool {
        match effect {
            Effect::ChangesNetwork(name) => {
                self.allocations.has_network(name)
                    && self.catalog.network_creators.get(name) != Some(&host)
            }
            Effect::ChangesService(name) => {
                self.catalog.services.get(name).is_some_and(|service| service.creator != Some(host))
            }
            Effect::CreatesNetwork(_) | Effect::CreatesService(_) => false,
        }
    }
}
