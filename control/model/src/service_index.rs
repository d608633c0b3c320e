//! The model's indexes of services: by segment, and by the endpoints that are their backends.

use std::collections::BTreeMap;
use std::sync::Arc;

use config::container::has_generated_name;
use config::service::{Backend, BackendTarget, MAX_BACKENDS, State};
use dataplane::ids::SegmentId;
use ipnet::IpNet;

use crate::Remote;
use crate::objects::{Change, Endpoint, Model, Network, Service};

/// The key of the backend index: a segment, and a backend's name or address without its port.
type BackendKey = (SegmentId, BackendTarget);

impl Model {
    /// The services of a segment, by name.
    pub fn services_of(&self, segment: SegmentId) -> impl Iterator<Item = &Arc<Service>> {
        let entries = self.services_by_segment.from(&(segment, String::new()));
        entries.take_while(move |((id, _), _)| *id == segment).map(|(_, service)| service)
    }

    /// The services of other networks that have their backends in this one.
    pub fn foreign_services_of(&self, network: &str) -> impl Iterator<Item = &Arc<Service>> {
        let entries = self.foreign_services.from(&(network.to_owned(), String::new()));
        let entries = entries.take_while(move |((name, _), ())| name == network);
        entries.filter_map(|((_, service), ())| self.services.get(service))
    }

    /// The services that have their backends in a network.
    pub fn services_backed_in<'m>(
        &'m self,
        network: &'m Network,
    ) -> impl Iterator<Item = &'m Arc<Service>> {
        let own = self.services_of(network.id).filter(|it| it.spec.backend_network.is_none());
        own.chain(self.foreign_services_of(&network.spec.name))
    }

    /// The services that have, or had, the changed endpoint or remote as a backend. May contain
    /// duplicates.
    pub fn backed_by(&self, change: &Change) -> Vec<&Arc<Service>> {
        let local_keys = |e: &Endpoint| backend_keys(e.segment, Some(&e.spec.name), &e.addresses);
        let remote_keys = |r: &Remote| backend_keys(r.segment, r.spec.name.as_ref(), &r.addresses);
        let targets = match change {
            Change::EndpointAdded(object) | Change::EndpointRemoved(object) => local_keys(object),
            Change::EndpointChanged { old, new } => [local_keys(old), local_keys(new)].concat(),
            Change::RemoteAdded(object) | Change::RemoteRemoved(object) => remote_keys(object),
            Change::RemoteChanged { old, new } => [remote_keys(old), remote_keys(new)].concat(),
            _ => Vec::new(),
        };
        targets.into_iter().flat_map(|target| self.services_with_backend(target)).collect()
    }

    /// The services that have this local endpoint as a backend.
    pub fn backed_here(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Service>> {
        let targets =
            backend_keys(endpoint.segment, Some(&endpoint.spec.name), &endpoint.addresses);
        targets.into_iter().flat_map(|target| self.services_with_backend(target))
    }

    pub(crate) fn has_alias_backend(&self, network: &str, aliases: &[String]) -> bool {
        let Some(network) = self.networks.get(network) else { return false };
        let alias_key = |alias: &String| (network.id, BackendTarget::Endpoint(alias.clone()));
        aliases.iter().any(|alias| self.services_with_backend(alias_key(alias)).next().is_some())
    }

    /// The local and remote endpoints that have an alias in `listed`, each with that entry. If
    /// several of an endpoint's aliases are listed, its first alias wins.
    pub fn selectors_in<'b>(
        &self,
        segment: SegmentId,
        listed: &'b [Backend],
    ) -> BTreeMap<BackendTarget, &'b Backend> {
        let mut matches = BTreeMap::new();
        for backend in listed {
            for (name, position) in self.with_alias(segment, &backend.target) {
                let target = BackendTarget::Endpoint(name.clone());
                let best_match = matches.entry(target).or_insert((position, backend));
                if position < best_match.0 {
                    *best_match = (position, backend);
                }
            }
        }
        matches.into_iter().map(|(target, (_, selector))| (target, selector)).collect()
    }

    /// Whether a backend is a container that was taken out of service, and then removed.
    pub fn is_retired(&self, segment: SegmentId, backend: &Backend) -> bool {
        matches!(&backend.target, BackendTarget::Endpoint(name) if has_generated_name(name))
            && backend.state != State::Active
            && self.address_owner(segment, &backend.target).is_none()
    }

    /// Adds a backend for each endpoint that `spec.backends` [selects](Self::selectors_in) and does
    /// not list. The new backend copies the other keys of its selector.
    pub(crate) fn with_selected_backends(
        &self,
        segment: SegmentId,
        spec: &Arc<config::ServiceConfig>,
    ) -> Arc<config::ServiceConfig> {
        let mut alias_matches = self.selectors_in(segment, &spec.backends);
        for backend in &spec.backends {
            alias_matches.remove(&backend.target);
        }
        if alias_matches.is_empty() {
            return Arc::clone(spec);
        }
        let alias_backends =
            alias_matches.into_iter().map(|(target, alias)| Backend { target, ..*alias });
        let backends =
            spec.backends.iter().cloned().chain(alias_backends).take(MAX_BACKENDS).collect();
        Arc::new(config::ServiceConfig { backends, ..(**spec).clone() })
    }

    fn services_with_backend(
        &self,
        (segment, target): BackendKey,
    ) -> impl Iterator<Item = &Arc<Service>> {
        let later_entries = self.backend_index.from(&(segment, target.clone(), String::new()));
        let entries = later_entries.take_while(move |((entry_segment, entry_target, _), ())| {
            (*entry_segment, entry_target) == (segment, &target)
        });
        entries.filter_map(|((.., service), ())| self.services.get(service))
    }

    /// Adds a service, or replaces the one of the same name.
    pub(crate) fn insert_service(&mut self, service: Arc<Service>) {
        let name = &service.spec.name;
        self.remove_service(name);
        self.services_by_segment.insert((service.segment, name.clone()), Arc::clone(&service));
        for entry in backend_entries(&service) {
            self.backend_index.insert(entry, ());
        }
        if let Some(network) = &service.spec.backend_network {
            self.foreign_services.insert((network.clone(), name.clone()), ());
        }
        self.services.insert(name.clone(), service);
    }

    pub(crate) fn remove_service(&mut self, name: &str) -> Option<Arc<Service>> {
        let service = self.services.remove(name)?;
        self.services_by_segment.remove(&(service.segment, name.to_owned()));
        for entry in backend_entries(&service) {
            self.backend_index.remove(&entry);
        }
        if let Some(network) = &service.spec.backend_network {
            self.foreign_services.remove(&(network.clone(), name.to_owned()));
        }
        Some(service)
    }
}

/// The backend index keys under which services can refer to an endpoint with this name and these
/// addresses.
fn backend_keys(segment: SegmentId, name: Option<&String>, nets: &[IpNet]) -> Vec<BackendKey> {
    let addresses = nets.iter().map(|net| BackendTarget::Address(net.addr(), None));
    let targets = addresses.chain(name.cloned().map(BackendTarget::Endpoint));
    targets.map(|target| (segment, target)).collect()
}

fn backend_entries(service: &Service) -> impl Iterator<Item = (SegmentId, BackendTarget, String)> {
    service.targets().map(|target| {
        let target = match target {
            BackendTarget::Address(address, _) => BackendTarget::Address(*address, None),
            named => named.clone(),
        };
        (service.segment, target, service.spec.name.clone())
    })
}
