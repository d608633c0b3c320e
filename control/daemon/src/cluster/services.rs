//! Applies the services of the cluster and of other hosts to the local model.
//!
//! Every host in a service's network applies it. In a conflict this host's own service wins, then
//! the managers', then the workers'. Among either, the cluster's service wins, then that of the
//! longest-standing member, so hosts agree without negotiation and nothing flaps. While no service
//! is excluded, a changed one is applied without examining the others.

mod claims;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use base::clock::since_epoch;
use cluster::records::{self, FailingBackend};
use cluster::state::members::Member;
use cluster::state::version::SERVICE_KEYS_VERSION;
use cluster::{HostId, Role};
use config::{Configuration, Problem, ServiceConfig};
use model::objects::{Model, Service};
use model::{Origin, Stored};
use serde_json::{Value, json};

use super::catalog::CLUSTER_OWNER;
use super::host_ports::HostPorts;
use super::state::{ClusterState, SharedState};
use crate::kind::{CLUSTER_KEY_SEPARATOR, is_cluster_key, network_with_vni, vni_of};
use crate::reconcile::{LocalState, ObjectMap};
use crate::{Error, Kind};
use claims::{ClaimedResources, Tenant};

/// The maximum number of services, and of failing backends, that are accepted from one host.
const MAX_SERVICES_PER_HOST: usize = 10_000;
/// The maximum number of service changes that are applied incrementally. Beyond this, the whole
/// model is replanned.
const MAX_INCREMENTAL_CHANGES: usize = 16;
/// The maximum number of characters logged from an untrusted service name.
const MAX_LOGGED_NAME_CHARS: usize = 64;
/// The maximum number of newly excluded services that are logged per update.
const MAX_LOGGED_EXCLUSIONS: usize = 10;

/// The services that other hosts advertise, and which of them are applied on this host.
#[derive(Debug, Default)]
pub(super) struct RemoteServices {
    advertised: BTreeMap<HostId, AdvertisedServices>,
    /// The backends that fail their health checks on each host.
    failing_backends: BTreeMap<HostId, BTreeSet<switch::BackendPort>>,
    /// The remote services that are applied on this host, by name.
    applied: BTreeMap<String, ServiceConfig>,
    /// Why each invalid or conflicting service is not applied, keyed by its description in the log.
    exclusions: BTreeMap<String, String>,
    /// The names of services that several hosts define identically.
    duplicate_names: BTreeSet<String>,
    host_ports: HostPorts,
    /// The services whose records have changed and are not applied yet.
    pending_changes: BTreeSet<(HostId, String)>,
    /// The services that refuse new connections ahead of their removal, or of the removal of some
    /// of their ports.
    closed_services: BTreeSet<String>,
    /// For each service in `closed_services` whose connections are still being reset, the time of
    /// the next step.
    pub(super) reset_deadlines: BTreeMap<String, Instant>,
    /// Whether conflicts must be resolved among all services, instead of incrementally.
    needs_full_resolution: bool,
    /// Whether other hosts' health check results must be applied again.
    health_changed: bool,
}

/// The services that one host advertises, by name and VNI. Each is a parsed service or a parse
/// error.
type AdvertisedServices = BTreeMap<(String, u32), Result<ServiceConfig, String>>;

/// The next version of each service that loses ports; `None` if it is removed.
type Withdrawals = BTreeMap<String, Option<ServiceConfig>>;

/// Which services of other hosts are applied, and which are excluded.
#[derive(Default)]
struct ConflictResolution {
    accepted_specs: BTreeMap<String, ServiceConfig>,
    /// Why each excluded service is not applied, keyed by its description in the log.
    exclusions: BTreeMap<String, String>,
    duplicate_names: BTreeSet<String>,
    host_ports: HostPorts,
    claims: ClaimedResources,
}

impl ConflictResolution {
    /// Accepts a service that `owner` advertises, or excludes it if it is invalid or conflicts with
    /// an already accepted service.
    fn add_candidate(
        &mut self,
        model: &Model,
        name: &str,
        (owner, tenant): (&str, Tenant),
        service: Result<ServiceConfig, String>,
    ) {
        let service = service.map(|service| self.host_ports.localize(model, service));
        let Some(service) = service.transpose() else { return };
        match service.and_then(|service| Ok((self.claims.claim(service.clone(), tenant)?, service)))
        {
            Ok((true, service)) => _ = self.accepted_specs.insert(name.to_owned(), service),
            Ok((false, _)) => _ = self.duplicate_names.insert(name.to_owned()),
            Err(cause) => _ = self.exclusions.insert(describe_for_log(name, owner), cause),
        }
    }
}

impl RemoteServices {
    /// Records a new, changed or withdrawn service of another host.
    pub(super) fn on_record(&mut self, host: HostId, service: &records::Service, is_present: bool) {
        let advertised = self.advertised.entry(host).or_default();
        let name = service.name();
        let key = (name.to_owned(), service.vni);
        if is_present {
            let spec = ServiceConfig::from_other(service.body.clone());
            let first_problem =
                |problems: Vec<_>| problems.first().map_or(String::new(), Problem::to_string);
            advertised.insert(key, spec.map_err(first_problem));
        } else {
            advertised.remove(&key);
        }
        self.pending_changes.insert((host, name.to_owned()));
    }

    pub(super) fn set_failing_backends<'f>(
        &mut self,
        host: HostId,
        backends: impl Iterator<Item = &'f FailingBackend>,
    ) {
        let failing = backends.take(MAX_SERVICES_PER_HOST).map(|failure| {
            let (backend, port) = failure.target();
            switch::BackendPort { service: failure.service.clone(), backend, port }
        });
        self.failing_backends.insert(host, failing.collect());
        self.health_changed = true;
    }

    pub(super) fn force_resolve(&mut self) {
        self.needs_full_resolution = true;
        self.health_changed = true;
    }

    /// Schedules a full conflict resolution if any service is excluded, since its conflict may be
    /// gone.
    pub(super) fn retry_excluded(&mut self) {
        self.needs_full_resolution |= !self.exclusions.is_empty();
    }

    /// The descriptions of the applied remote services, in the format of [`Error::InUse`].
    pub(super) fn service_labels(&self) -> impl Iterator<Item = String> {
        self.applied.keys().map(|name| format!("service `{name}`"))
    }

    /// The services that this host does not apply, each with its description and the cause.
    pub(super) fn exclusions(&self) -> &BTreeMap<String, String> {
        &self.exclusions
    }

    pub(super) fn applied_bodies(&self) -> Vec<Value> {
        self.applied.values().map(ServiceConfig::to_json).collect()
    }

    /// The number of services to add, change or remove to reach `desired`.
    fn count_changes(&self, desired: &BTreeMap<String, ServiceConfig>) -> usize {
        let changed =
            desired.iter().filter(|(name, service)| self.applied.get(*name) != Some(*service));
        changed.count() + self.applied.keys().filter(|&name| !desired.contains_key(name)).count()
    }

    pub(super) fn retain_hosts(&mut self, is_member: impl Fn(&HostId) -> bool) {
        self.advertised.retain(|host, _| is_member(host));
        self.failing_backends.retain(|host, _| is_member(host));
        self.force_resolve();
    }

    /// Rebuilds the set of applied services from the run-time objects.
    pub(super) fn rebuild_applied(&mut self, objects: &ObjectMap) {
        let services =
            objects.iter().filter(|((kind, key), _)| *kind == Kind::Service && is_cluster_key(key));
        let services = services.filter_map(|(_, object)| {
            let service = ServiceConfig::from_stored(object.body().clone()).ok()?;
            Some((service.name.clone(), service))
        });
        self.applied = services.collect();
    }

    /// Replaces the excluded services, and logs the new exclusions.
    fn set_excluded(&mut self, excluded: BTreeMap<String, String>) {
        let mut new_exclusions =
            excluded.iter().filter(|(title, cause)| self.exclusions.get(*title) != Some(cause));
        for (service, cause) in new_exclusions.by_ref().take(MAX_LOGGED_EXCLUSIONS) {
            tracing::warn!("{service} is ignored on this host: {cause}");
        }
        let omitted_count = new_exclusions.count();
        if omitted_count > 0 {
            tracing::warn!("{omitted_count} more services of other hosts are ignored on this host");
        }
        self.exclusions = excluded;
    }
}

impl SharedState {
    pub(crate) fn check_not_remote(
        &self,
        model: &Model,
        kind: Kind,
        name: &str,
    ) -> Result<(), Error> {
        if kind == Kind::Service && self.catalog_service(model, name).is_some() {
            return Err(Error::Exists { kind, name: name.to_owned(), origin: Origin::Cluster });
        }
        let service = model.services.get(name).filter(|_| kind == Kind::Service);
        match service.and_then(|service| service.spec.host.clone()) {
            Some(host) => Err(Error::OwnedByHost { service: name.to_owned(), host }),
            None => Ok(()),
        }
    }

    fn tenant_of(&self, local: &LocalState, service: &ServiceConfig) -> Tenant {
        let is_owner = |member: &Member| match &service.host {
            Some(name) => member.name == *name,
            None => member.fingerprint == local.fingerprint(),
        };
        match self.catalog.services.get(&service.name) {
            Some(defined) if service.host.as_deref().is_none_or(|host| host == CLUSTER_OWNER) => {
                defined.definition.creator
            }
            _ => (self.view.members.iter())
                .find(|(_, member)| is_owner(member) && member.role == Role::Worker)
                .map(|(host, _)| *host),
        }
    }

    /// Fails if other hosts of the cluster would ignore a service of an overlay.
    pub(crate) fn check_shareable(
        &self,
        local: &LocalState,
        service: &ServiceConfig,
    ) -> Result<(), Error> {
        let model = local.model();
        let Some(network) = model.networks.get(&service.network) else { return Ok(()) };
        if network.vni.is_none() || self.view.members.is_empty() {
            return Ok(());
        }
        let sharer = vip_sharer(model, service);
        if let Some(other) = sharer
            && self.tenant_of(local, &other.spec) != self.tenant_of(local, service)
        {
            let cause = format!(
                "{} has its VIP, and a worker shares a VIP only among its own services",
                other.spec.title()
            );
            return Err(Error::Unshareable { service: service.name.clone(), cause });
        }
        self.check_protocol(
            service.setting_of_protocol_6().or(sharer.map(|_| "a shared VIP")),
            &service.name,
        )
    }

    /// Fails for a service with a setting of protocol 6, unless all members have that protocol.
    pub(super) fn check_protocol(&self, setting: Option<&str>, service: &str) -> Result<(), Error> {
        let Some(setting) = setting.filter(|_| !self.has_protocol(SERVICE_KEYS_VERSION)) else {
            return Ok(());
        };
        let cause = format!("{setting} needs an upgrade of all hosts; see `heddle cluster status`");
        Err(Error::Unshareable { service: service.to_owned(), cause })
    }

    /// Writes an allocated VIP into the body of an overlay service without a static one, so that
    /// all hosts of the cluster use the same address. It fails if they would ignore the service.
    pub(crate) fn allocate_vip(&self, local: &LocalState, body: &mut Value) -> Result<(), Error> {
        let Ok(service) = ServiceConfig::from_json(body.clone()) else { return Ok(()) };
        self.check_shareable(local, &service)?;
        let inventory = &local.switch.inventory;
        let is_overlay = vni_of(local.model(), &service.network).is_some();
        if is_overlay && service.is_allocated() && !self.view.members.is_empty() {
            let vips = inventory.free_vips(&service, since_epoch());
            let vips = vips.map_err(|error| Error::Plan(vec![error]))?;
            // If no VIP is free, the body stays unchanged, and planning reports the error.
            if !vips.is_empty() {
                body["vip"] = json!(vips);
            }
        }
        Ok(())
    }
}

/// Another service that has one of this service's VIPs.
fn vip_sharer<'m>(
    model: &'m Model,
    service: &ServiceConfig,
) -> Option<&'m model::objects::Service> {
    let network = model.networks.get(&service.network)?;
    let mut others = model.services_of(network.id).filter(|other| other.spec.name != service.name);
    others
        .find(|other| other.vips.iter().any(|vip| service.vips.contains(vip)))
        .map(|other| &**other)
}

impl RemoteServices {
    /// Applies the changed remote services that have no conflict, and the health check results from
    /// other hosts.
    pub(super) fn apply(&mut self, local: &mut LocalState, state: &mut ClusterState) {
        self.needs_full_resolution |=
            state.changed_services.drain(..).any(|name| self.duplicate_names.contains(&name));
        if std::mem::take(&mut state.endpoints_changed) {
            self.needs_full_resolution |= self.host_ports.is_outdated(local.model());
        }
        let pending = std::mem::take(&mut self.pending_changes);
        let now = Instant::now();
        self.needs_full_resolution |=
            self.reset_deadlines.values().any(|due| *due <= now || !pending.is_empty());
        let is_incremental = pending.len() <= MAX_INCREMENTAL_CHANGES
            && !std::mem::take(&mut self.needs_full_resolution);
        let apply_service = |key| self.apply_service(local, state, key);
        if !is_incremental || pending.iter().try_for_each(apply_service).is_none() {
            self.apply_all_services(local, state);
        }
        if std::mem::take(&mut self.health_changed) {
            self.apply_remote_health(local, state);
        }
    }

    /// Applies one remote service incrementally. Returns `None` if a full conflict resolution is
    /// needed instead.
    fn apply_service(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        (host, name): &(HostId, String),
    ) -> Option<()> {
        let RemoteServices { advertised, exclusions, duplicate_names, .. } = &*self;
        let advertised = advertised.get(host)?;
        let member = state.shared.view.members.get(host)?;
        let applied_service = local.model().services.get(name);
        let is_same_owner =
            applied_service.is_none_or(|applied| applied.spec.host.as_ref() == Some(&member.name));
        if !is_same_owner
            || !exclusions.is_empty()
            || duplicate_names.contains(name)
            || advertised.len() > MAX_SERVICES_PER_HOST
        {
            return None;
        }
        let advertised: Vec<_> =
            advertised.range((name.to_owned(), 0)..=(name.to_owned(), u32::MAX)).collect();
        match advertised[..] {
            [] => {
                self.host_ports.forget(name);
                let withdrawn = self.applied.contains_key(name).then(|| (name.to_owned(), None));
                self.apply_withdrawals(local, state, &withdrawn.into_iter().collect());
                // While the service's connections are being reset, fall back to resolving conflicts
                // among all services.
                self.reset_deadlines.is_empty().then_some(())
            }
            [((_, vni), Ok(service))] => {
                let service = to_local_spec(local.model(), service, &member.name, *vni)?;
                let service = state.shared.permitted_service(member, service).ok()?;
                let Some(service) = self.host_ports.localize(local.model(), service) else {
                    return (!self.applied.contains_key(name)).then_some(());
                };
                // Only the full resolution knows who may share a VIP.
                if local.switch.loses_ports(&service)
                    || vip_sharer(local.model(), &service).is_some()
                {
                    return None;
                }
                self.put_service(local, state, service).ok()
            }
            _ => None,
        }
    }

    fn apply_all_services(&mut self, local: &mut LocalState, state: &mut ClusterState) {
        self.complete_handovers(local, state);
        let services = local.model().services.values();
        let local_services = services.filter_map(|service| resolved_spec(service)).collect();
        let ConflictResolution {
            accepted_specs, mut exclusions, duplicate_names, host_ports, ..
        } = self.resolve_conflicts(local, state, local_services);
        self.host_ports = host_ports;
        let withdrawn = self.applied.keys().filter_map(|name| {
            let new_spec = accepted_specs.get(name);
            let closes_ports = new_spec.is_none_or(|next| local.switch.loses_ports(next));
            closes_ports.then(|| (name.clone(), new_spec.cloned()))
        });
        let withdrawn: Withdrawals = withdrawn.collect();
        if self.count_changes(&accepted_specs) > MAX_INCREMENTAL_CHANGES {
            self.reset_connections(local, &withdrawn);
            if !self.reset_deadlines.is_empty() {
                return;
            }
            // Incremental updates get slower with the number of services, so replan everything at
            // once. The loop below applies any service that this leaves out, and reports its error.
            let objects = self.objects_to_keep(local, state, local.config());
            if local.replace_objects(state, objects, &[]).is_ok() {
                self.rebuild_applied(local.objects());
            }
        }
        self.apply_withdrawals(local, state, &withdrawn);
        for (name, service) in accepted_specs {
            if self.reset_deadlines.contains_key(&name) {
                continue;
            }
            let description = service.title();
            let Err(error) = self.put_service(local, state, service) else { continue };
            if !self.reset_deadlines.is_empty() {
                // Retry later instead of excluding the service: its VIP or port may be held by a
                // withdrawn service whose connections are being reset.
                continue;
            }
            // The update was rejected, and the previously applied version of the service is
            // outdated, so it is removed.
            self.remove_service(local, state, &name);
            let reason = match error {
                Error::Clash { problem, .. } => problem.to_string(),
                other => other.to_string(),
            };
            exclusions.insert(description, reason);
        }
        self.set_excluded(exclusions);
        state.changed_services.clear();
        self.duplicate_names = duplicate_names;
        self.needs_full_resolution = false;
    }

    /// Removes or replaces those of the `withdrawn` services whose connections have been reset.
    fn apply_withdrawals(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        withdrawn: &Withdrawals,
    ) {
        self.reset_connections(local, withdrawn);
        let mut finished_names = BTreeSet::new();
        for (name, next) in withdrawn {
            if self.reset_deadlines.contains_key(name) {
                continue;
            }
            match next {
                None => self.remove_service(local, state, name),
                // An error is ignored here, because the caller applies the same service again and
                // handles the error then.
                Some(next) => _ = self.put_service(local, state, next.clone()),
            }
            finished_names.insert(name.clone());
        }
        local.reopen_services(&finished_names);
        self.closed_services = &self.closed_services - &finished_names;
    }

    /// Resets the connections of the `withdrawn` services or ports. A closed service that is
    /// advertised again accepts connections again.
    fn reset_connections(&mut self, local: &mut LocalState, withdrawn: &Withdrawals) {
        let names = withdrawn.keys().cloned().collect();
        local.reopen_services(&(&self.closed_services - &names));
        self.closed_services = names;
        self.reset_deadlines = local.close_services(withdrawn);
    }

    fn put_service(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        service: ServiceConfig,
    ) -> Result<(), Error> {
        if self.applied.get(&service.name) != Some(&service) {
            let object = Some(Stored::Service(service.to_json()));
            local.set_object(state, Kind::Service, &storage_key(&service.name), object)?;
            self.applied.insert(service.name.clone(), service);
        }
        Ok(())
    }

    fn remove_service(&mut self, local: &mut LocalState, state: &mut ClusterState, name: &str) {
        if !self.applied.contains_key(name) {
            return;
        }
        match local.set_object(state, Kind::Service, &storage_key(name), None) {
            Ok(()) => _ = self.applied.remove(name),
            Err(error) => {
                tracing::error!(name, %error, "cannot remove a service that another host withdrew")
            }
        }
    }

    /// Applies the health check results of the live hosts.
    fn apply_remote_health(&mut self, local: &mut LocalState, state: &mut ClusterState) {
        let members = &state.shared.view.members;
        let failing = self.failing_backends.iter().filter(|(_, failing)| !failing.is_empty());
        let failing = failing.filter(|(host, _)| !state.hosts.is_dead(**host));
        let failing = failing
            .filter_map(|(host, failing)| Some((members.get(host)?.name.clone(), failing.clone())));
        let result = local.switch.set_remote_failures(failing.collect());
        if let Err(error) = local.exit_on_error(result) {
            tracing::error!(%error,
                "cannot apply other hosts' health checks; failing backends still get traffic");
        }
    }

    /// Selects the remote services that conflict neither with `local_services` nor with each other.
    fn resolve_conflicts(
        &self,
        local: &LocalState,
        state: &ClusterState,
        local_services: Vec<ServiceConfig>,
    ) -> ConflictResolution {
        let members = &state.shared.view.members;
        let local_host = members.values().find(|member| member.fingerprint == local.fingerprint());
        let local_host = local_host.map_or("this one", |member| &*member.name);
        let mut resolution = ConflictResolution::default();
        for service in local_services {
            let tenant = state.shared.tenant_of(local, &service);
            let service = service.of_host(Some(local_host));
            // The local services are already applied, so they cannot conflict.
            let _ = resolution.claims.claim(service, tenant);
        }
        let defined = &state.shared.catalog.services;
        let (of_managers, of_workers): (Vec<_>, Vec<_>) =
            (state.joined_services(local).into_iter())
                .partition(|(name, _)| defined[*name].definition.creator.is_none());
        for (role, services) in [(Role::Manager, of_managers), (Role::Worker, of_workers)] {
            for (name, service) in services {
                let owner = (CLUSTER_OWNER, defined[name].definition.creator);
                resolution.add_candidate(local.model(), name, owner, service);
            }
            self.add_advertised(&mut resolution, local, state, role);
        }
        resolution
    }

    /// Adds the services that the members with this role advertise.
    fn add_advertised(
        &self,
        resolution: &mut ConflictResolution,
        local: &LocalState,
        state: &ClusterState,
        role: Role,
    ) {
        for (host, advertised) in &self.advertised {
            let tenant = (role == Role::Worker).then_some(*host);
            let member = state.shared.view.members.get(host).filter(|member| member.role == role);
            let Some(member @ Member { name: host, .. }) = member else { continue };
            if advertised.len() > MAX_SERVICES_PER_HOST {
                let reason = format!("the host has more than {MAX_SERVICES_PER_HOST} services");
                resolution.exclusions.insert(describe_for_log("…", host), reason);
            }
            for ((name, vni), service) in advertised.iter().take(MAX_SERVICES_PER_HOST) {
                let localize = |service| to_local_spec(local.model(), service, host, *vni);
                let service = service.as_ref().map(localize).map_err(String::clone).transpose();
                let Some(service) = service else { continue };
                let service = service.and_then(|spec| state.shared.permitted_service(member, spec));
                resolution.add_candidate(local.model(), name, (host, tenant), service);
            }
        }
    }

    /// The run-time objects to keep when `config` is reloaded. It omits the cluster's remote
    /// endpoints in networks that will not exist, and the cluster's services that would conflict.
    pub(super) fn objects_to_keep(
        &self,
        local: &LocalState,
        state: &ClusterState,
        config: &Configuration,
    ) -> ObjectMap {
        let will_exist = |network: &str| {
            config.networks.iter().any(|other| other.name == network)
                || local.object(Kind::Network, network).is_some()
        };
        let is_kept = |((kind, key), object): &(&(Kind, String), &Stored)| {
            let network = object.body()["network"].as_str();
            !is_cluster_key(key) || (*kind != Kind::Service && network.is_some_and(will_exist))
        };
        let objects = local.objects().iter().filter(is_kept);
        let mut kept_objects: ObjectMap =
            objects.map(|(key, object)| (key.clone(), object.clone())).collect();
        if self.advertised.is_empty() && state.shared.catalog.services.is_empty() {
            return kept_objects;
        }
        let objects: Vec<_> = kept_objects.values().cloned().collect();
        let mut desired = local.desired_with(config, &objects);
        let local_services = desired.services().cloned().collect();
        for (name, service) in self.resolve_conflicts(local, state, local_services).accepted_specs {
            let object = Stored::Service(service.to_json());
            if desired.add_service(Origin::Cluster, Arc::new(service)).is_ok() {
                kept_objects.insert((Kind::Service, storage_key(&name)), object);
            }
        }
        kept_objects
    }

    /// Removes the remote services of a network that is about to be removed.
    pub(super) fn remove_services_in(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        network: &str,
    ) {
        let in_network = self.applied.iter().filter(|(_, service)| service.network == network);
        for name in in_network.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove_service(local, state, &name);
        }
    }
}

/// Another host's service, with its owner and the local name of its network filled in; `None` if
/// this host has not joined the network.
fn to_local_spec(
    model: &Model,
    spec: &ServiceConfig,
    host: &str,
    vni: u32,
) -> Option<ServiceConfig> {
    let network = network_with_vni(model, vni)?.spec.name.clone();
    let mut spec = spec.clone().of_host(Some(host));
    spec.network = network;
    Some(spec)
}

/// The storage key of a remote service, which is never a valid user-given name.
pub(super) fn storage_key(name: &str) -> String {
    format!("{CLUSTER_KEY_SEPARATOR}{name}")
}

/// Describes another host's service for the log. The name is untrusted input.
fn describe_for_log(name: &str, host: &str) -> String {
    let name: String = name.chars().take(MAX_LOGGED_NAME_CHARS).collect();
    format!("service `{}` of host `{host}`", name.escape_debug())
}

/// A local service with its allocated VIPs and ports filled in; `None` for a remote service.
pub(super) fn resolved_spec(service: &Service) -> Option<ServiceConfig> {
    let mut spec = ServiceConfig::clone(&service.spec);
    spec.vips.clone_from(&service.vips);
    spec.ports.clone_from(&service.ports);
    (service.origin != Origin::Cluster).then_some(spec)
}

#[cfg(test)]
mod tests;
