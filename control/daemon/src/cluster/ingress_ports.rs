//! The published ports that managers allocate: those in ingress mode, in a cluster network.
//!
//! Cluster protocol 1 allocates one port per request, so the ranges of a service are limited.

use config::service::Listener;

use super::{Daemon, Error};

/// Maximum ports in all ingress-mode ranges of one service in a cluster network.
pub(super) const MAX_RANGE_PORTS: usize = 64;

impl Daemon {
    /// Refuses ranges beyond [`MAX_RANGE_PORTS`], unless the service already has them.
    pub(crate) fn check_ingress_ranges(&self, service: &config::Service) -> Result<(), Error> {
        let old = self.switch.inventory.model().services.get(&service.name).map(|old| &old.spec);
        let is_unchanged =
            old.is_some_and(|old| old.ports == service.ports && old.network == service.network);
        if is_unchanged || !self.exceeds_range_limit(service) {
            return Ok(());
        }
        let (ports, limit) = (range_ports(service), MAX_RANGE_PORTS);
        Err(Error::IngressRange { service: service.name.clone(), ports, limit })
    }

    /// Whether a service is in a cluster network and has ranges beyond [`MAX_RANGE_PORTS`].
    pub(super) fn exceeds_range_limit(&self, service: &config::Service) -> bool {
        range_ports(service) > MAX_RANGE_PORTS && self.shared(&service.network).is_some()
    }
}

/// The protocol and number of each port to allocate; `None` is a port for managers to choose.
///
/// A service from the configuration file, or from before its host joined, may exceed the limit.
/// Only the first port of each range is allocated then, which still makes all hosts publish it.
pub(super) fn to_allocate(service: &config::Service) -> impl Iterator<Item = (u8, Option<u16>)> {
    let per_range = if range_ports(service) > MAX_RANGE_PORTS { 1 } else { MAX_RANGE_PORTS };
    ingress(service).flat_map(move |listener| {
        let fixed = listener.published_ports();
        let automatic = fixed.is_none().then_some(None);
        let ports = fixed.into_iter().flatten().take(per_range).map(Some).chain(automatic);
        ports.map(move |port| (listener.protocol, port))
    })
}

fn range_ports(service: &config::Service) -> usize {
    ingress(service).map(|listener| usize::from(listener.count)).filter(|count| *count > 1).sum()
}

fn ingress(service: &config::Service) -> impl Iterator<Item = &Listener> {
    service.ports.iter().filter(|port| port.published.is_some_and(|one| !one.is_local))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn allocated(ports: &Value) -> Vec<Option<u16>> {
        let body = json!({ "name": "a", "network": "web", "ports": ports });
        to_allocate(&config::Service::from_json(body).unwrap()).map(|(_, port)| port).collect()
    }

    #[test]
    fn ingress_ranges_are_allocated_port_by_port_up_to_the_limit() {
        let ports = json!([
            { "target": "80-81", "published": "8080-8081" },
            { "target": 90, "published": "auto" },
            { "target": "10000-19999", "published": "10000-19999", "mode": "host" },
        ]);
        assert_eq!(allocated(&ports), [Some(8080), Some(8081), None]);
        let range = |ports: &str| json!([{ "target": ports, "published": ports }]);
        assert_eq!(allocated(&range("1-64")).len(), MAX_RANGE_PORTS);
        assert_eq!(allocated(&range("1-65")), [Some(1)]);
    }
}
