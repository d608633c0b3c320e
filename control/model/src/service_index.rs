//! The model's indexes of services: by segment, and by the endpoints that are their backends.

use std::sync::Arc;

use config::service::BackendTarget;
use dataplane::ids::SegmentId;
use ipnet::IpNet;

use crate::service::Service;
use crate::{Change, Endpoint, Model, Remote};

impl Model {
    /// The services of a segment, by name.
    pub fn services_of(&self, segment: SegmentId) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.listening.from(&(segment, String::new()));
        from.take_while(move |((other, _), _)| *other == segment).map(|(_, service)| service)
    }

    /// The services of which an endpoint or remote that changes is a backend, or was one. Some may come twice.
    pub fn backed_by(&self, change: &Change) -> Vec<&Arc<Service>> {
        let here = |one: &Endpoint| places(one.segment, Some(&one.spec.name), &one.addresses);
        let there = |one: &Remote| places(one.segment, one.spec.name.as_ref(), &one.addresses);
        let places = match change {
            Change::EndpointAdded(one) | Change::EndpointRemoved(one) => here(one),
            Change::EndpointChanged { old, new } => [here(old), here(new)].concat(),
            Change::RemoteAdded(one) | Change::RemoteRemoved(one) => there(one),
            Change::RemoteChanged { old, new } => [there(old), there(new)].concat(),
            _ => Vec::new(),
        };
        places.into_iter().flat_map(|(segment, place)| self.backed_at(segment, place)).collect()
    }

    /// The services that have an endpoint for a backend.
    pub fn backed_here(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Service>> {
        let places = places(endpoint.segment, Some(&endpoint.spec.name), &endpoint.addresses);
        places.into_iter().flat_map(|(segment, place)| self.backed_at(segment, place))
    }

    fn backed_at(
        &self,
        segment: SegmentId,
        place: BackendTarget,
    ) -> impl Iterator<Item = &Arc<Service>> {
        let from = self.backings.from(&(segment, place.clone(), String::new()));
        let those = from.take_while(move |((own, at, _), ())| (*own, at) == (segment, &place));
        those.filter_map(|((.., service), ())| self.services.get(service))
    }

    /// Adds a service, or puts it in the place of the one of its name.
    pub(crate) fn put_service(&mut self, service: Arc<Service>) {
        let name = &service.spec.name;
        self.take_service(name);
        self.listening.insert((service.segment, name.clone()), Arc::clone(&service));
        backings(&service).for_each(|backing| _ = self.backings.insert(backing, ()));
        self.services.insert(name.clone(), service);
    }

    /// Takes a service out.
    pub(crate) fn take_service(&mut self, name: &str) -> Option<Arc<Service>> {
        let service = self.services.remove(name)?;
        self.listening.remove(&(service.segment, name.to_owned()));
        backings(&service).for_each(|backing| _ = self.backings.remove(&backing));
        Some(service)
    }
}

/// Where services find somebody.
fn places(
    segment: SegmentId,
    name: Option<&String>,
    nets: &[IpNet],
) -> Vec<(SegmentId, BackendTarget)> {
    let addresses = nets.iter().map(|net| BackendTarget::Address(net.addr(), None));
    addresses
        .chain(name.cloned().map(BackendTarget::Endpoint))
        .map(|place| (segment, place))
        .collect()
}

fn backings(service: &Service) -> impl Iterator<Item = (SegmentId, BackendTarget, String)> {
    service.targets().map(|target| {
        let place = match target {
            BackendTarget::Address(address, _) => BackendTarget::Address(*address, None),
            named => named.clone(),
        };
        (service.segment, place, service.spec.name.clone())
    })
}
