//! The findings of `heddle status` about services and addresses on a LAN.

use std::net::IpAddr;

use config::service::{BackendTarget, Forwarding, State};
use daemon::Daemon;
use dataplane::ids::MacAddr;
use doctor::Check;
use model::AddressState;
use model::objects::{Model, Network, Service};
use switch::Switch;

/// The gateway addresses and VIPs that another machine has.
pub(crate) fn address_conflicts(model: &Model) -> Vec<Check> {
    let mut checks = Vec::new();
    for network in model.networks.values() {
        let states = model.address_states(network).into_iter().flatten();
        checks
            .extend(states.filter_map(|(ip, state)| address_conflict(model, network, *ip, state)));
    }
    checks
}

fn address_conflict(
    model: &Model,
    network: &Network,
    address: IpAddr,
    state: &AddressState,
) -> Option<Check> {
    let owner = MacAddr(state.owner?);
    let service = model.services_of(network.id).find(|service| service.vips.contains(&address));
    let (check, role, fix) = match service {
        Some(service) => {
            let fix = match service.spec.forwarding {
                Forwarding::Direct => {
                    "choose a free `vip`, or if that machine is a backend, set its `arp_ignore` to 1"
                }
                _ => "choose a free `vip`",
            };
            (Check::new("service", &service.spec.name), "VIP", fix.to_owned())
        }
        None => {
            let version = if address.is_ipv4() { "" } else { "6" };
            let fix = format!(
                "set `gateway{version}` to a free address, and name the LAN's router in \
                 `reserved = {{ router{version} = \"ADDRESS\" }}`"
            );
            (Check::new("network", &network.spec.name), "gateway address", fix)
        }
    };
    let cause = format!("another device, {owner}, has the {role} {address}");
    let fix =
        format!("{fix}; if the LAN answers for all addresses, set `host.probe_addresses` to false");
    Some(match state.is_held {
        true => check.warn(format!("{cause} too, so the two compete for its traffic"), fix),
        false => check.fail(format!("{cause}, so heddle does not use that address"), fix),
    })
}

/// The services whose failover cannot work, and the external backends that cannot be reached.
pub(crate) fn services(daemon: &Daemon) -> Vec<Check> {
    let model = daemon.switch().inventory.objects();
    let mut checks = Vec::new();
    for service in model.services.values() {
        let name = &service.spec.name;
        if let Some(problem) = daemon.failover_problem(name) {
            checks.push(Check::new("failover", name).fail(problem.cause, problem.fix));
        }
        if let Some(host) = daemon.unheard_host(service) {
            let cause = format!("`{host}` is alive, but none of its notices arrive on the LAN");
            let fix = "check its link and that its service has the same `vip`, and let the \
                       LAN's switches flood unknown multicast";
            checks.push(Check::new("failover", name).warn(cause, fix));
        }
        if let Some(error) = service.spec.route_table.and(daemon.switch().lans.vip_route_error()) {
            let fix = "allow heddle to create a TAP device";
            checks.push(
                Check::new("service", name).fail(format!("cannot set its routes: {error}"), fix),
            );
        }
        let unserved_vip = model.unserved_vip(service);
        checks
            .extend(unserved_vip.map(|(cause, fix)| Check::new("service", name).fail(cause, fix)));
        checks.extend(missing_lan(model, service));
        checks.extend(unreachable_backend(model, service));
    }
    checks
}

fn missing_lan(model: &Model, service: &Service) -> Option<Check> {
    let config = &service.spec;
    let network = model.networks.get(&config.network)?;
    (config.lan_key().is_some() && !model.can_have_lan(network)).then(|| {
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
        let (cause, fix) = match model.external_path(service, &backend.target)? {
            Err(cause) if model.awaits_own_address(service, &cause) => return None,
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
        let fix = other_network_of(model, service, &backend.target)
            .map_or(fix.to_owned(), |other| {
                format!("add `backend_network = \"{}\"` to the service", other.spec.name)
            });
        Some(Check::new("service", name).warn(format!("backend {}: {cause}", backend.target), fix))
    })
}

/// The network with a LAN whose subnet has a backend that is outside those of its own.
fn other_network_of<'m>(
    model: &'m Model,
    service: &Service,
    backend: &BackendTarget,
) -> Option<&'m Network> {
    let BackendTarget::Address(address, _) = *backend else { return None };
    let has_backend = |network: &Network| network.spec.subnet_of(address).is_some();
    let own = model.networks.get(service.spec.network_of_backends())?;
    let mut networks = model.networks.values().map(|network| &**network);
    networks
        .find(|network| !has_backend(own) && has_backend(network) && model.can_have_lan(network))
}

/// The ports whose LAN uses the host as its router, without `route_lan`.
pub(crate) fn unrouted_lans(switch: &Switch) -> impl Iterator<Item = Check> {
    let model = switch.inventory.objects();
    switch.lans.recent_drops(pipelines::drops::LAN_NOT_ROUTED).filter_map(move |(id, packets)| {
        let name = switch.ports.port(id)?.name();
        let port = &model.endpoints.get(name).filter(|port| !port.spec.route_lan)?.spec;
        let keys = if port.lan { "`route_lan = true`" } else { "`lan` and `route_lan` to true" };
        Some(Check::new("routing", name).warn(
            format!("dropped {packets} packets of machines that use this host as their router"),
            format!("to route and masquerade for the whole LAN, set {keys} on the port"),
        ))
    })
}

/// Reports a conntrack table that has no room left.
pub(crate) fn full_table(switch: &Switch) -> Option<Check> {
    let table = switch.plane.connections();
    let [entries, evictable] = table.occupancy(switch.plane.now().tick());
    // From this share on, new entries find their buckets full.
    let limit = table.capacity() * 8 / 9;
    let check = Check::new("conntrack", "table");
    let cause = format!("is full, with {entries} entries");
    match entries - evictable {
        _ if entries < limit.max(1) => None,
        established if established < limit => Some(check.warn(
            format!(
                "{cause}; {evictable} are half-open or closed, and give way to new connections"
            ),
            "look for a flood with `heddle show connections`, or raise `host.memory`",
        )),
        _ => Some(check.fail(
            format!("{cause}, so only direct routing with Maglev serves new clients"),
            "raise `host.memory`, or lower the services' `idle` timeouts",
        )),
    }
}
