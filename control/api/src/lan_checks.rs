//! The findings of `heddle status` about services on a LAN.

use config::service::{Forwarding, State};
use daemon::Daemon;
use doctor::Check;
use model::NoPath;
use model::objects::{Model, Service};

/// The services whose failover cannot work, and the external backends that cannot be reached.
pub(crate) fn services(daemon: &Daemon) -> Vec<Check> {
    let model = daemon.switch().inventory.objects();
    let mut checks = Vec::new();
    for service in model.services.values() {
        let name = &service.spec.name;
        if let Some(problem) = daemon.failover_problem(name) {
            checks.push(Check::new("failover", name).fail(problem.cause, problem.fix));
        }
        checks.extend(missing_lan(model, service));
        checks.extend(unreachable_backend(model, service));
    }
    checks
}

fn missing_lan(model: &Model, service: &Service) -> Option<Check> {
    let config = &service.spec;
    let network = model.networks.get(&config.network)?;
    let needs_lan = config.failover.is_some() || config.forwarding == Forwarding::Direct;
    (needs_lan && !model.can_have_lan(network)).then(|| {
        let cause = format!("its network `{}` has no LAN", config.network);
        let fix = "give the network a `parent`, or a port with `lan = true`";
        Check::new("service", &config.name).fail(cause, fix)
    })
}

/// The first external backend of a service that has no path, or does not answer.
fn unreachable_backend(model: &Model, service: &Service) -> Option<Check> {
    let name = &service.spec.name;
    let is_on_bridge = model.networks.get(&service.spec.network)?.spec.bridge().is_some();
    let mut backends = service.spec.backends.iter().filter(|it| it.state != State::Down);
    backends.find_map(|backend| {
        let (cause, fix) = match model.external_path(service, &backend.place)? {
            Err(NoPath::NoVip) if !model.holds_vips(name) => return None,
            Err(cause) => (cause.to_string(), "correct the backend or its network"),
            Ok(_) if is_on_bridge && service.spec.is_published() => (
                "published ports of a named bridge do not lead to it".to_owned(),
                "use the virtual IP address, or a port with `lan = true`",
            ),
            Ok(path) if path.resolved.is_some_and(|hop| !hop.is_silent) => return None,
            Ok(path) => (
                format!("{} does not answer ARP or neighbour discovery", path.next_hop),
                "check that machine and its link",
            ),
        };
        Some(Check::new("service", name).warn(format!("backend {}: {cause}", backend.place), fix))
    })
}
