//! Compiles services into load-balancing tables: virtual IP addresses, published ports and their
//! backends.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use config::BalancingPolicy;
use config::service::{self, BackendTarget, Forwarding};
use config::units::Interval;
use dataplane::ids::PortId;
use dataplane::wire::protocol;
use model::objects::{Change, Model, Network};
use pipelines::packet::address::{Address, Socket};
use pipelines::tables::conntrack::IdleTimeout;
use pipelines::tables::published::{Frontend, Published};
use pipelines::tables::services::{Algorithm, Listener, Options, Service, Services, Settings};
use pipelines::tables::{Identity, Tables};

use super::backends::{Selection, backends};
use super::host::address_slot;
use super::{lan, overlay, to_seconds};
use crate::adjacency::PeerPaths;
use crate::shared_ports::{SharedPorts, udp_sharers};

/// The next version of each service that is about to change; `None` if it will be removed.
pub type NextServices = BTreeMap<String, Option<config::ServiceConfig>>;

/// Recompiles the services that have changed, or whose backends or networks have.
pub(super) fn apply(tables: &mut Tables, changes: &[Change], model: &Model, paths: &PeerPaths) {
    let is_underlay_change = |change: &Change| {
        matches!(
            change,
            Change::UnderlayAdded(_) | Change::UnderlayRemoved(_) | Change::UnderlayChanged { .. }
        )
    };
    let changed_services = || changes.iter().flat_map(services_of_change);
    let backend_services = changes.iter().flat_map(|change| model.backed_by(change));
    let mut affected_networks = BTreeSet::new();
    let mut changed_names = BTreeSet::new();
    let sharers = changed_services().flat_map(|service| udp_sharers(model, service));
    let rebuilt_networks: BTreeSet<&str> = changes.iter().filter_map(rebuilt_network).collect();
    let foreign = rebuilt_networks.iter().flat_map(|name| model.foreign_services_of(name));
    for service in changed_services().chain(backend_services).chain(sharers).chain(foreign) {
        affected_networks.extend([&*service.spec.network, service.spec.network_of_backends()]);
        changed_names.insert(&service.spec.name);
    }
    for &name in affected_networks.union(&rebuilt_networks) {
        let Some(network) = model.networks.get(name) else { continue };
        let is_rebuilt = rebuilt_networks.contains(name);
        put_services(tables, model, network, &NextServices::new(), |service| {
            is_rebuilt || changed_names.contains(&service.spec.name)
        });
    }
    let may_change_ports = !rebuilt_networks.is_empty()
        || changed_services().next().is_some()
        || changes.iter().any(is_underlay_change);
    if may_change_ports && put_published(tables, model) {
        // Rewrite all peers' rows, because every peer joins each network that has published ports.
        overlay::put_underlay(tables, model, paths);
    }
}

/// Recompiles the services in `next`, leaving no backends for the listeners and published ports
/// that are about to be removed.
pub(crate) fn close_lost_ports(tables: &Tables, model: &Model, next: &NextServices) -> Tables {
    let mut tables = tables.clone();
    let services = next.keys().filter_map(|name| model.services.get(name));
    let networks: BTreeSet<_> = services.map(|service| &service.spec.network).collect();
    for network in networks.into_iter().filter_map(|name| model.networks.get(name)) {
        put_services(&mut tables, model, network, next, |service| {
            next.contains_key(&service.spec.name)
        });
    }
    tables
}

/// Whether updating `service` to `next` removes one of its listeners or published ports.
pub(crate) fn loses_ports(service: &model::objects::Service, next: &config::ServiceConfig) -> bool {
    let is_port_removed = |port: &ListenerConfig| {
        service.vips.iter().any(|vip| !still_listens(next, *vip, port))
            || port.published.is_some() && !still_publishes(next, port)
    };
    let old = &service.spec;
    (&old.ports, &old.vips, old.mode) != (&next.ports, &next.vips, next.mode)
        && service.ports.iter().any(is_port_removed)
}

/// Whether `service` may still listen at `vip` on any of the ports of the listener `old`.
fn still_listens(service: &config::ServiceConfig, vip: IpAddr, old: &ListenerConfig) -> bool {
    let has_port =
        |new: &ListenerConfig| new.protocol == old.protocol && overlap(new.ports(), old.ports());
    (service.is_allocated() || service.vips.contains(&vip)) && service.ports.iter().any(has_port)
}

/// Whether `service` may still map any of the published ports of the listener `old` to the same
/// backend ports.
fn still_publishes(service: &config::ServiceConfig, old: &ListenerConfig) -> bool {
    let mut targets = service.backends.iter().map(|backend| &backend.target);
    let has_fixed_port = targets.any(|target| matches!(target, BackendTarget::Address(_, Some(_))));
    service.ports.iter().any(|new| {
        (new.protocol, new.published.map(address_slot))
            == (old.protocol, old.published.map(address_slot))
            && new.published_ports().zip(old.published_ports()).is_none_or(|(a, b)| overlap(a, b))
            && (has_fixed_port || overlap(new.ports(), old.ports()))
    })
}

/// Whether the connections of a published port that `next` keeps are tracked under `port`, the
/// first one with that target.
fn tracks_remaining_port(
    service: &model::objects::Service,
    next: &config::ServiceConfig,
    port: &ListenerConfig,
) -> bool {
    let has_same_target =
        |other: &&ListenerConfig| (other.protocol, other.port) == (port.protocol, port.port);
    let mut ports = service.ports.iter().filter(has_same_target);
    !service.vips.is_empty()
        && ports.next() == Some(port)
        && ports.any(|other| still_publishes(next, other))
}

fn overlap(first: RangeInclusive<u16>, second: RangeInclusive<u16>) -> bool {
    first.start() <= second.end() && second.start() <= first.end()
}

/// Maps published ports to their services' networks. Returns whether the mapping has changed.
pub(super) fn put_published(tables: &mut Tables, model: &Model) -> bool {
    let shared_ports = SharedPorts::of(model);
    let mut frontends = Vec::new();
    for service in model.services.values() {
        for listener in &service.ports {
            let is_secondary = shared_ports.is_secondary(service, listener);
            for first in base_frontends(listener) {
                for port in listener.published_ports().into_iter().flatten() {
                    frontends.push((Frontend { port, ..first }, is_secondary, service.segment));
                }
            }
        }
    }
    frontends.sort_unstable();
    let frontends: Vec<_> =
        frontends.into_iter().map(|(frontend, _, segment)| (frontend, segment)).collect();
    let underlay = model.underlay.as_deref();
    let addresses = underlay.iter().flat_map(|underlay| underlay.addresses());
    let published = (!frontends.is_empty()).then(|| {
        Arc::new(Published {
            underlay: underlay.map_or(PortId(u16::MAX), |underlay| underlay.id),
            mac: underlay.map(|underlay| underlay.mac).unwrap_or_default(),
            addresses: addresses.map(Address::from).collect(),
            entrances: frontends,
        })
    });
    let has_changed = tables.published != published;
    tables.published = published;
    has_changed
}

/// The first published port of a listener, once per IP version. Both are needed even if this host
/// has an address in only one, because a client may arrive through another host or the proxy.
fn base_frontends(listener: &ListenerConfig) -> impl Iterator<Item = Frontend> + use<> {
    let protocol = listener.protocol;
    let published = listener.published.and_then(|value| Some((address_slot(value), value.port?)));
    let v4_and_v6 =
        move |(slot, port)| [true, false].map(|is_v4| Frontend { protocol, is_v4, slot, port });
    published.into_iter().flat_map(v4_and_v6)
}

fn services_of_change(change: &Change) -> Vec<&Arc<model::objects::Service>> {
    match change {
        Change::ServiceAdded(service) | Change::ServiceRemoved(service) => vec![service],
        Change::ServiceChanged { old, new } => vec![old, new],
        _ => Vec::new(),
    }
}

/// The network whose services must all be recompiled after `change`, if any. An endpoint's removal
/// counts, because it is applied before the changes that remove it from services' backend lists.
fn rebuilt_network(change: &Change) -> Option<&str> {
    match change {
        Change::NetworkAdded(new) | Change::NetworkChanged { new, .. } => Some(&new.spec.name),
        Change::EndpointRemoved(endpoint) => Some(&endpoint.spec.network),
        _ => None,
    }
}

/// Compiles a network's services, reusing those for which `may_differ` is false. A service with
/// unchanged backends keeps its Maglev lookup table; if all services do, the forwarding tables are
/// unchanged.
pub(super) fn put_services<'m>(
    tables: &mut Tables,
    model: &'m Model,
    network: &'m Network,
    next_services: &NextServices,
    may_differ: impl Fn(&model::objects::Service) -> bool,
) {
    let all_services = || model.services_of(network.id);
    let old_table = tables.segment(network.id).and_then(|row| row.services.clone());
    let has_services = all_services().chain(model.services_backed_in(network)).next().is_some();
    if !has_services && old_table.is_none() {
        return;
    }
    add_vips_to_gateway(tables, model, network);
    let had_services = old_table.is_some();
    let old_table = old_table.unwrap_or_default();
    let mut compiler = ListenerCompiler {
        model,
        network,
        may_differ: &may_differ,
        shared_ports: OnceCell::new(),
        compiled: HashMap::new(),
    };
    let next_version =
        |service: &model::objects::Service| next_services.get(&service.spec.name)?.as_ref();
    let ports =
        || all_services().flat_map(|service| service.ports.iter().map(move |p| (service, p)));
    let mut listeners = Vec::new();
    for service in all_services() {
        for port in config::ServiceConfig::distinct_listeners(&service.ports) {
            for &vip in &service.vips {
                let socket = Socket { address: vip.into(), port: port.port };
                let listener = Listener { protocol: port.protocol, socket };
                let entry = Entry {
                    first_port: port.port,
                    affinity_port: service.ports.first().map(|first| first.port),
                    selection: Selection {
                        is_v4: vip.is_ipv4(),
                        has_remote: true,
                        has_external: true,
                    },
                    is_open: next_version(service)
                        .is_none_or(|next| still_listens(next, vip, port)),
                };
                listeners.push((
                    listener,
                    compiler.compile(service, port, entry, old_table.find(listener)),
                ));
            }
        }
    }
    let mut published = Vec::new();
    // On a named bridge, an external backend's replies would go to the kernel.
    let has_external = network.spec.bridge().is_none();
    for (service, port) in ports() {
        let has_remote = !port.published.is_some_and(|published| published.is_local);
        let is_open = next_version(service).is_none_or(|next| {
            still_publishes(next, port) || tracks_remaining_port(service, next, port)
        });
        for frontend in base_frontends(port) {
            let entry = Entry {
                first_port: frontend.port,
                affinity_port: service.ports.iter().find_map(|port| port.published?.port),
                selection: Selection { is_v4: frontend.is_v4, has_remote, has_external },
                is_open,
            };
            published.push((
                frontend,
                compiler.compile(service, port, entry, old_table.published(frontend)),
            ));
        }
    }
    let frontends = ports().flat_map(|(service, port)| {
        base_frontends(port).filter_map(|frontend| {
            let vip = service.vips.iter().find(|vip| vip.is_ipv4() == frontend.is_v4)?;
            let socket = Socket { address: (*vip).into(), port: port.port };
            Some((Listener { protocol: port.protocol, socket }, frontend))
        })
    });
    let services = Services::new(listeners, published)
        .with_frontends(frontends)
        .succeeding(&old_table)
        .with_lan(lan::compile(model, network), &old_table)
        .with_health_checks(
            model.services_backed_in(network).any(|service| service.spec.health.is_some()),
        );
    if had_services == has_services && old_table.is_same(&services) {
        return;
    }
    tables.nat_generation += 1;
    let row = tables.segments.row_mut(network.id.index());
    row.services = has_services.then(|| Arc::new(services));
}

type ListenerConfig = config::service::Listener;

/// One way into a listener: through a VIP, or through a published port.
struct Entry {
    first_port: u16,
    /// The port under which all of the service's listeners keep a client's affinity.
    affinity_port: Option<u16>,
    selection: Selection,
    /// False while the connections of a listener that is being removed are reset.
    is_open: bool,
}

/// Compiles the listeners of one network.
struct ListenerCompiler<'m> {
    model: &'m Model,
    network: &'m Network,
    may_differ: &'m dyn Fn(&model::objects::Service) -> bool,
    shared_ports: OnceCell<SharedPorts<'m>>,
    /// Each service's listeners so far, which can share Maglev lookup tables.
    compiled: HashMap<&'m str, Vec<Arc<Service>>>,
}

impl<'m> ListenerCompiler<'m> {
    /// Returns `previous` if nothing has changed.
    fn compile(
        &mut self,
        service: &'m model::objects::Service,
        port: &ListenerConfig,
        entry: Entry,
        previous: Option<&Arc<Service>>,
    ) -> Arc<Service> {
        let Self { model, network, .. } = *self;
        if let Some(previous) = previous.filter(|_| !(self.may_differ)(service)) {
            return Arc::clone(previous);
        }
        let (backends, traffic) = if entry.is_open {
            backends(model, service, port, entry.selection)
        } else {
            Default::default()
        };
        let options = Options {
            routes_directly: service.spec.forwarding == Forwarding::Direct,
            affinity_port: entry
                .affinity_port
                .filter(|_| service.spec.balancing.affinity.0.is_some()),
            traffic,
        };
        let mut settings = lb_settings(&service.spec.balancing, port.protocol);
        settings.masquerade |= is_published_udp(port)
            && (needs_on_link_client(model, network, service, port)
                || self.shared_ports.get_or_init(|| SharedPorts::of(model)).contains(port));
        let ports = ListenerConfig { port: entry.first_port, ..*port }.ports();
        let siblings = self.compiled.entry(&service.spec.name).or_default();
        let others = || siblings.iter().map(|other| &**other);
        let previous = previous.filter(|previous| {
            previous.has_definition(&backends, settings, &ports) && *previous.options() == options
        });
        let compiled = match previous.filter(|previous| previous.shares_maglev(others())) {
            Some(previous) => Arc::clone(previous),
            None => {
                let service = Service::sharing_maglev(others(), backends, settings);
                Arc::new(service.for_ports(&ports).with_options(options))
            }
        };
        siblings.push(Arc::clone(&compiled));
        compiled
    }
}

/// A UDP server that is bound to all addresses replies from the address of its route to the client,
/// which source routes cannot change.
fn is_published_udp(port: &ListenerConfig) -> bool {
    port.protocol == protocol::UDP && port.published.is_some()
}

/// Whether a swarm's task may have no route to an external client through this network: it has no
/// default route there, or the client's address may lie in the subnet of another of its networks. A
/// task's networks never change.
fn needs_on_link_client(
    model: &Model,
    network: &Network,
    service: &model::objects::Service,
    port: &ListenerConfig,
) -> bool {
    let local_endpoint = |target| model.address_owner(service.segment, target)?.endpoint;
    let mut endpoints = service.targets().filter_map(local_endpoint);
    port.published.is_some_and(|published| published.is_swarm)
        && (network.spec.internal
            || endpoints.any(|endpoint| model.in_other_networks(endpoint).next().is_some()))
}

fn lb_settings(policy: &BalancingPolicy, protocol: u8) -> Settings {
    let defaults = Settings::of(protocol);
    let idle_timeout = |time: Interval| IdleTimeout::at_least(to_seconds(time));
    let idle_time = match protocol {
        protocol::TCP => policy.idle.tcp,
        protocol::UDP => policy.idle.udp,
        _ => None,
    };
    Settings {
        algorithm: match policy.algorithm {
            service::Algorithm::Maglev | service::Algorithm::LocalFirst => Algorithm::Maglev,
            service::Algorithm::LeastConnections => Algorithm::LeastConnections,
            service::Algorithm::RoundRobin => Algorithm::RoundRobin,
        },
        affinity: policy.affinity.0.map(idle_timeout),
        idle: idle_time.map_or(defaults.idle, idle_timeout),
        masquerade: policy.masquerade,
    }
}

/// Adds the VIPs to the gateway's addresses, so that it answers ARP and ND for them and rejects
/// closed ports.
fn add_vips_to_gateway(tables: &mut Tables, model: &Model, network: &Network) {
    let old_gateway = tables.segment(network.id).and_then(|row| row.gateway.clone());
    let mut seen = HashSet::new();
    let vips = model.services_of(network.id).flat_map(|service| model.held_vips(service));
    let vips = vips.filter(|vip| seen.insert(*vip));
    let identity = Identity::new(network.gateway_mac, model.held_gateways(network).chain(vips));
    if old_gateway.is_some_and(|old_gateway| *old_gateway != identity) {
        tables.segments.row_mut(network.id.index()).gateway = Some(Arc::new(identity));
    }
}
