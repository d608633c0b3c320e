//! Which requests a member may make. The leader checks each request before it enters the Raft log.
//! A host checks its own requests too, so that it can report the reason at once.
//!
//! The checks parse configuration, whose result depends on heddle's version. They are therefore no
//! part of the replicated state machine.

use config::{Reserved, Subnet};
use serde_json::Value;
use thiserror::Error;

use super::catalog::{
    CREATOR_PREFIX, CatalogChange, CatalogEntry, ClusterSettings, SERVICE_PREFIX, SETTINGS_NAME,
    ServiceDefinition,
};
use super::version::has_swarm_keys;
use super::view::View;
use crate::ipam::allocator::{AllocRequest, NetworkDefinition};
use crate::{HostId, Role};

/// Why a member may not make a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Denial {
    /// The cluster leaves all changes to managers.
    #[error(
        "only managers may change this cluster's networks, services and published ports: make the \
         change on a manager, or see `heddle cluster settings`"
    )]
    ManagersOnly,
    /// The request concerns the cluster itself.
    #[error("only managers may change the cluster's settings or what it records about a swarm")]
    Administration,
    /// The service with this name belongs to a Docker swarm.
    #[error(
        "the service `{0}` belongs to a Docker swarm: only the cluster's managers may change it"
    )]
    SwarmService(String),
    /// The network with this name belongs to a Docker swarm.
    #[error(
        "the network `{0}` belongs to a Docker swarm: only the cluster's managers may change it"
    )]
    SwarmNetwork(String),
    /// The worker is not the recorded creator of the network with this name.
    #[error(
        "only managers may change the network `{0}`, because the cluster does not record it as this \
         worker's: make the change on a manager"
    )]
    OthersNetwork(String),
    /// The worker is not the recorded creator of the service with this name.
    #[error(
        "only managers may change the service `{0}`, because the cluster does not record it as this \
         worker's: make the change on a manager"
    )]
    OthersService(String),
    /// The service with this name has or would get a port with `mode = "swarm"`.
    #[error(
        "only managers may change the service `{0}` in the cluster: `mode = \"swarm\"` takes its \
         port from other hosts' programs"
    )]
    SwarmPort(String),
    /// The definition of the service with this name cannot be parsed, and so cannot be checked.
    #[error("the definition of the service `{0}` is not valid")]
    InvalidService(String),
    /// No network has this name, so an update of it cannot be checked.
    #[error("the cluster has no network `{0}`")]
    NoNetwork(String),
    /// The update of the network with this name is invalid, or changes a fixed key.
    #[error("the addresses and the encryption of the network `{0}` cannot be changed")]
    FixedKey(String),
}

/// The keys of a cluster network's settings that no update changes: the managers' allocations
/// depend on them, or all hosts would have to change them at the same moment.
#[derive(Debug, PartialEq)]
pub struct FixedKeys {
    subnets: Vec<Subnet>,
    reserved: Vec<Reserved>,
    is_encrypted: bool,
}

impl FixedKeys {
    /// Reads them from the JSON of a `[[network]]` table; `None` if that is invalid.
    pub fn of(body: Value) -> Option<Self> {
        let network = config::NetworkConfig::from_json(body).ok()?;
        let is_encrypted = network.overlay.is_some_and(|overlay| overlay.encrypted);
        Some(Self { subnets: network.subnets, reserved: network.reserved, is_encrypted })
    }
}

impl AllocRequest {
    /// Whether [`View::authorize`] can deny the request. Every member may use addresses and release
    /// what it holds.
    pub(crate) fn needs_permission(&self) -> bool {
        match self {
            Self::Catalog(_)
            | Self::CreateNetwork { .. }
            | Self::RemoveNetwork { .. }
            | Self::Publish { .. } => true,
            Self::Review
            | Self::Attend { .. }
            | Self::Lease { .. }
            | Self::Claim { .. }
            | Self::Return { .. }
            | Self::Unpublish { .. } => false,
        }
    }
}

impl View {
    /// Checks that the member `host` may make `request`.
    pub fn authorize(&self, host: HostId, request: &AllocRequest) -> Result<(), Denial> {
        let is_manager = self.members.get(&host).is_some_and(|member| member.role == Role::Manager);
        if let AllocRequest::Catalog(CatalogChange::UpdateNetwork { name, settings, .. }) = request
        {
            self.check_fixed_keys(name, settings)?;
        }
        match request {
            _ if is_manager => Ok(()),
            AllocRequest::Catalog(change) => self.authorize_worker_change(host, change),
            _ => self.authorize_worker_allocation(host, request),
        }
    }

    /// The cluster's settings.
    pub fn settings(&self) -> ClusterSettings {
        match self.entry(SETTINGS_NAME) {
            Some(CatalogEntry::Settings(settings)) => settings,
            _ => ClusterSettings::default(),
        }
    }

    fn authorize_worker_allocation(
        &self,
        host: HostId,
        request: &AllocRequest,
    ) -> Result<(), Denial> {
        match request {
            AllocRequest::RemoveNetwork { name } => {
                self.check_worker_may_change_network(host, name)
            }
            _ if request.needs_permission() => self.check_workers_may_change(),
            _ => Ok(()),
        }
    }

    fn authorize_worker_change(&self, host: HostId, change: &CatalogChange) -> Result<(), Denial> {
        match change {
            CatalogChange::PutService { service, expected } => {
                match expected {
                    Some(_) => self.check_worker_may_change_service(host, &service.name)?,
                    // A creation replaces nothing. Its retry finds the service that it has created.
                    None => self.check_workers_may_change()?,
                }
                check_is_ordinary(service)?;
                let invalid = |_| Denial::InvalidService(service.name.clone());
                service.parse().map(drop).map_err(invalid)
            }
            CatalogChange::RemoveService { name, .. } => {
                self.check_worker_may_change_service(host, name)
            }
            CatalogChange::UpdateNetwork { name, settings, .. } => {
                self.check_worker_may_change_network(host, name)?;
                if has_swarm_keys(settings) { Err(Denial::Administration) } else { Ok(()) }
            }
            CatalogChange::AnnounceShortage(_)
            | CatalogChange::SplitBlocks(_)
            | CatalogChange::ReturnSpares { .. } => Ok(()),
            CatalogChange::BindNode { .. }
            | CatalogChange::Configure(_)
            | CatalogChange::SetFloatingRanges(_)
            | CatalogChange::SetDrainedNodes(_) => Err(Denial::Administration),
        }
    }

    fn check_workers_may_change(&self) -> Result<(), Denial> {
        if self.settings().managers_only { Err(Denial::ManagersOnly) } else { Ok(()) }
    }

    fn check_worker_may_change_service(&self, host: HostId, name: &str) -> Result<(), Denial> {
        self.check_workers_may_change()?;
        let Some(CatalogEntry::Service(service)) = self.entry(&format!("{SERVICE_PREFIX}{name}"))
        else {
            return Ok(());
        };
        check_is_ordinary(&service)?;
        if service.creator == Some(host) {
            Ok(())
        } else {
            Err(Denial::OthersService(service.name))
        }
    }

    fn check_worker_may_change_network(&self, host: HostId, name: &str) -> Result<(), Denial> {
        self.check_workers_may_change()?;
        // Until all members have protocol 3, a swarm's network lacks the key `swarm`, and is
        // recognized by its services.
        let is_swarm_service = |entry| {
            matches!(entry, CatalogEntry::Service(service)
                if service.network == name && service.swarm.is_some())
        };
        if self.definition(name).is_some_and(|network| has_swarm_keys(&network.settings))
            || self.networks.iter().filter_map(CatalogEntry::of).any(is_swarm_service)
        {
            return Err(Denial::SwarmNetwork(name.to_owned()));
        }
        let creator = self.entry(&format!("{CREATOR_PREFIX}{name}"));
        if self.definition(name).is_some()
            && creator != Some(CatalogEntry::Creator(name.to_owned(), host))
        {
            return Err(Denial::OthersNetwork(name.to_owned()));
        }
        Ok(())
    }

    fn check_fixed_keys(&self, name: &str, settings: &str) -> Result<(), Denial> {
        let old = self.definition(name).ok_or_else(|| Denial::NoNetwork(name.to_owned()))?;
        let new = NetworkDefinition { settings: settings.to_owned(), ..old.clone() };
        let new_keys = FixedKeys::of(new.body());
        if new_keys.is_none() || new_keys != FixedKeys::of(old.body()) {
            return Err(Denial::FixedKey(name.to_owned()));
        }
        Ok(())
    }

    fn definition(&self, name: &str) -> Option<&NetworkDefinition> {
        self.networks.iter().find(|definition| definition.name == name)
    }

    fn entry(&self, name: &str) -> Option<CatalogEntry> {
        CatalogEntry::of(self.definition(name)?)
    }
}

/// Checks that a service neither belongs to a swarm nor takes a port from other programs.
fn check_is_ordinary(service: &ServiceDefinition) -> Result<(), Denial> {
    if service.swarm.is_some() {
        return Err(Denial::SwarmService(service.name.clone()));
    }
    let listeners = service.parse().map(|spec| spec.ports).unwrap_or_default();
    if listeners.iter().filter_map(|listener| listener.published).any(|port| port.is_swarm) {
        return Err(Denial::SwarmPort(service.name.clone()));
    }
    Ok(())
}
