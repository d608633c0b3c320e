//! Chooses the network that takes the new connections of a shared port: a published port that services in
//! several networks list, while a swarm service moves between networks. The others keep their connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use config::service::Listener;
use dataplane::ids::SegmentId;
use model::{BackendEligibility, Model, Service};

/// A protocol, and the first port of a published range.
type PortKey = (u8, u16);

/// The shared ports in those networks that do not take their new connections.
pub(crate) struct StandbyPorts(BTreeSet<(SegmentId, PortKey)>);

impl StandbyPorts {
    /// Prefers the network with the most usable backends. Among equals, that is the first by its service's name.
    pub(crate) fn of(model: &Model) -> Self {
        let mut services_by_port = BTreeMap::<PortKey, Vec<&Service>>::new();
        for service in model.services.values().filter(|service| service.spec.host.is_some()) {
            for key in service.ports.iter().filter_map(port_key) {
                services_by_port.entry(key).or_default().push(service);
            }
        }
        let mut standby = BTreeSet::new();
        for (key, mut services) in services_by_port {
            if services.len() > 1 {
                services.sort_by_cached_key(|service| Reverse(capacity(model, service)));
                standby.extend(services[1..].iter().map(|service| (service.segment, key)));
            }
        }
        Self(standby)
    }

    pub(crate) fn contains(&self, service: &Service, listener: &Listener) -> bool {
        port_key(listener).is_some_and(|key| self.0.contains(&(service.segment, key)))
    }
}

fn port_key(listener: &Listener) -> Option<PortKey> {
    let published = listener.published.filter(|published| !published.is_local)?;
    Some((listener.protocol, published.port?))
}

/// The number of a service's active backends, and then of those that serve as a last resort.
fn capacity(model: &Model, service: &Service) -> (usize, usize) {
    let mut active = 0;
    let mut draining = 0;
    for (_, eligibility, weight) in model.weighted_backends(service) {
        match eligibility {
            _ if weight == 0 => {}
            BackendEligibility::All => active += 1,
            BackendEligibility::Old | BackendEligibility::Rest => draining += 1,
            BackendEligibility::Nothing => {}
        }
    }
    (active, draining)
}
