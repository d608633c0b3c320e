//! What this host can serve of a service on a LAN, which decides its failover and its routes.

use base::hash::fnv1a;
use model::BackendEligibility;
use model::objects::{Model, Service};

use super::Services;
use crate::stable_text::StableText;

/// What this host can serve of one service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the health of all backends is known.
    pub has_results: bool,
    /// The number of backends that get new connections.
    pub serving: u32,
    /// Equal on hosts where the same machines get new connections. Of endpoints, which differ
    /// between hosts, it tells only whether any does.
    pub digest: u64,
}

impl Services {
    pub(crate) fn readiness(&self, model: &Model, service: &Service) -> Readiness {
        // On a named bridge, only the holder of a VIP has an address to check machines from.
        if model.networks.get(&service.spec.network).is_some_and(|it| it.spec.bridge().is_some()) {
            return Readiness { has_results: true, serving: 1, digest: 0 };
        }
        let mut serving = 0;
        let mut parts = Vec::new();
        for (backend, eligibility, weight) in model.weighted_backends(service) {
            let target = &backend.target;
            if eligibility == BackendEligibility::All
                && weight > 0
                && model.backend_exists(service, target, None)
                && !model.is_silent(service, target)
            {
                serving += 1;
                let failing_ports = service.failing_ports.iter().filter(|(it, _)| it == target);
                let failing_ports = Vec::from_iter(failing_ports.map(|(_, port)| *port));
                let machine = model
                    .external_path(service, target)
                    .map(|_| format!("{target} {}", failing_ports.text()));
                parts.push(machine.unwrap_or_default());
            }
        }
        parts.sort_unstable();
        parts.dedup();
        let vip = service.vips.iter().min().map(ToString::to_string);
        let port = service.ports.iter().map(|listener| (listener.protocol, listener.port)).min();
        let has_result = |backend| self.health.has_result(model, service, backend);
        Readiness {
            has_results: service.spec.backends.iter().all(has_result),
            serving,
            digest: fnv1a([vip.text(), port.text(), parts.text()].join(" ").bytes()),
        }
    }
}
