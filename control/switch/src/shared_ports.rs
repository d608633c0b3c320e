//! Divides the new connections of a shared port among its networks. A shared port is a published
//! port that services in several networks list, while a swarm service moves between networks.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use config::service::Listener;
use dataplane::wire::protocol::UDP;
use model::BackendEligibility;
use model::objects::{Model, Service};

/// A protocol, and the first port of a published range.
type PortKey = (u8, u16);

/// The services of each shared port. The first is the *primary* one, whose network has the most
/// usable backends.
pub(crate) struct SharedPorts<'m>(BTreeMap<PortKey, Vec<(&'m Service, Capacity)>>);

/// The numbers of a service's backends that can take new connections.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Capacity {
    active: usize,
    /// Those that are used only if there is no active one.
    draining: usize,
}

impl<'m> SharedPorts<'m> {
    pub(crate) fn of(model: &'m Model) -> Self {
        let mut listed = Vec::new();
        for service in model.services.values().filter(|service| service.spec.host.is_some()) {
            listed.extend(service.ports.iter().filter_map(port_key).map(|key| (key, &**service)));
        }
        listed.sort_by_key(|(key, _)| *key);
        let mut ports = BTreeMap::new();
        for sharers in listed.chunk_by(|a, b| a.0 == b.0).filter(|sharers| sharers.len() > 1) {
            let with_capacity = |&(_, service)| (service, Capacity::of(model, service));
            let mut services: Vec<_> = sharers.iter().map(with_capacity).collect();
            services.sort_by_key(|(_, capacity)| Reverse(*capacity));
            ports.insert(sharers[0].0, services);
        }
        Self(ports)
    }

    pub(crate) fn contains(&self, listener: &Listener) -> bool {
        !self.services(listener).is_empty()
    }

    /// Whether the port is shared, and another service is its primary one.
    pub(crate) fn is_secondary(&self, service: &Service, listener: &Listener) -> bool {
        self.services(listener).first().is_some_and(|(first, _)| first.segment != service.segment)
    }

    /// The secondary services that get new connections, in proportion to their active backends.
    /// Each comes with its share out of 256 plus those of the services before it. With affinity
    /// there are none, since a client must always reach the same backend.
    pub(crate) fn shares(&self, listener: &Listener) -> Vec<(u8, &'m Service)> {
        let services = self.services(listener);
        let total: usize = services.iter().map(|(_, capacity)| capacity.active).sum();
        let mut shares = Vec::new();
        let mut sum = 0;
        for &(service, Capacity { active, .. }) in services.iter().skip(1) {
            if active > 0 && service.spec.balancing.affinity.0.is_none() {
                sum += active;
                shares
                    .push((u8::try_from((sum * 256).div_ceil(total)).unwrap_or(u8::MAX), service));
            }
        }
        shares
    }

    fn services(&self, listener: &Listener) -> &[(&'m Service, Capacity)] {
        port_key(listener).and_then(|key| self.0.get(&key)).map_or(&[], Vec::as_slice)
    }
}

impl Capacity {
    fn of(model: &Model, service: &Service) -> Self {
        let mut capacity = Self::default();
        for (_, eligibility, weight) in model.weighted_backends(service) {
            match eligibility {
                _ if weight == 0 => {}
                BackendEligibility::All => capacity.active += 1,
                BackendEligibility::Old | BackendEligibility::Rest => capacity.draining += 1,
                BackendEligibility::Nothing => {}
            }
        }
        capacity
    }
}

/// The services that list one of the UDP ports of `service`, which may just have started or stopped
/// being shared.
pub(crate) fn udp_sharers<'m>(model: &'m Model, service: &Service) -> Vec<&'m Arc<Service>> {
    let keys = service.ports.iter().filter_map(port_key);
    let keys: Vec<_> = keys.filter(|(protocol, _)| *protocol == UDP).collect();
    if keys.is_empty() || service.spec.host.is_none() {
        return Vec::new();
    }
    let lists_one = |other: &&Arc<Service>| {
        other.ports.iter().filter_map(port_key).any(|key| keys.contains(&key))
    };
    model.services.values().filter(lists_one).collect()
}

fn port_key(listener: &Listener) -> Option<PortKey> {
    let published = listener.published.filter(|published| !published.is_local)?;
    Some((listener.protocol, published.port?))
}
