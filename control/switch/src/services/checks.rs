//! The health checks that this host runs for a service.

use config::Check;
use config::service::{Backend, State};
use dataplane::wire::protocol;
use model::objects::{Model, Service};
use protocols::health::{CheckSpec, Target};

/// The checks of a backend. It has none if it is remote, unresolved, down or exempt, or if its
/// subnet has no gateway to check it from.
pub(super) fn checks_of(model: &Model, service: &Service, backend: &Backend) -> Vec<CheckSpec> {
    let is_checked = backend.state != State::Down && backend.is_checked;
    let Some(rule) = service.spec.health.as_ref().filter(|_| is_checked) else {
        return Vec::new();
    };
    let protocol = if rule.check == Check::Udp { protocol::UDP } else { protocol::TCP };
    let listeners = &service.spec.ports;
    let ports = listeners.iter().filter(|it| it.protocol == protocol).map(|listener| listener.port);
    let mut ports = Vec::from_iter(ports);
    if rule.each_port && !ports.is_empty() {
        ports.sort_unstable();
        ports.dedup();
        let check_at = |port| {
            Some(CheckSpec { listener: Some(port), ..check(model, service, backend, port)? })
        };
        return ports.into_iter().filter_map(check_at).collect();
    }
    let port = ports.first().copied().or(listeners.first().map(|it| it.port)).or(rule.port);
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
