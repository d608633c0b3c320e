//! The health checks that this host runs for a service.

use config::service::{Backend, State};
use model::objects::{Model, Service};
use protocols::health::{CheckSpec, Target};

/// The checks of a backend. It has none if it is remote, unresolved, down or exempt, or if its
/// subnet has no gateway to check it from.
pub(super) fn checks_of(model: &Model, service: &Service, backend: &Backend) -> Vec<CheckSpec> {
    let is_checked = backend.state != State::Down && backend.is_checked;
    let Some(rule) = service.spec.health.as_ref().filter(|_| is_checked) else {
        return Vec::new();
    };
    let ports = service.spec.ports_checked_alone();
    if !ports.is_empty() {
        let check_at = |port| {
            Some(CheckSpec { listener: Some(port), ..check(model, service, backend, port)? })
        };
        return ports.into_iter().filter_map(check_at).collect();
    }
    let listeners = service.spec.ports.iter();
    let best = listeners.min_by_key(|listener| {
        (listener.protocol != rule.protocol(), !rule.checks_alone(listener))
    });
    let port = best.map(|listener| listener.port).or(rule.port);
    Vec::from_iter(port.and_then(|port| check(model, service, backend, port)))
}

fn check(model: &Model, service: &Service, backend: &Backend, port: u16) -> Option<CheckSpec> {
    let rule = service.spec.health.clone()?;
    let backend = backend.target.clone();
    let network = model.networks.get(&service.spec.network)?;
    let path = model.external_path(service, &backend).transpose().ok()?;
    let locate = |is_v4| {
        if path.is_some() {
            return model.external_backend(service, &backend, (is_v4, port));
        }
        let (address, owner) = model.backend(service.segment, &backend, (is_v4, port))?;
        model.held_gateway(network, network.spec.subnet_of(address.ip())?)?;
        owner.endpoint.map(|endpoint| (address, endpoint.mac))
    };
    let (mut at, mac) = [true, false].into_iter().find_map(locate)?;
    rule.port.inspect(|port| at.set_port(*port));
    let target = Target { backend, at, mac, rule };
    Some(CheckSpec { target, listener: None, path: path.map(Into::into) })
}
