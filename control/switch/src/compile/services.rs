//! Compiles services into load-balancing tables: virtual IP addresses, published ports and their
//! backends.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use config::BalancingPolicy;
use config::units::Interval;
use dataplane::ids::PortId;
use dataplane::wire::protocol;
use model::{Change, Model, Network};
use pipelines::packet::address::{Address, Socket};
use pipelines::tables::conntrack::IdleTimeout;
use pipelines::tables::published::{Frontend, Published};
use pipelines::tables::services::{Balance, Listener, Service, Services, Settings};
use pipelines::tables::{Identity, Tables};

use super::backends::backends;
use super::host::slot;
use super::{overlay, seconds};
use crate::adjacency::PeerPaths;

/// Puts the services in force that are changed, or whose backends or networks are.
pub(super) fn apply(tables: &mut Tables, changes: &[Change], model: &Model, ways: &PeerPaths) {
    let is_of_underlay = |change: &Change| {
        matches!(
            change,
            Change::UnderlayAdded(_) | Change::UnderlayRemoved(_) | Change::UnderlayChanged { .. }
        )
    };
    let own = || changes.iter().flat_map(services);
    let backed = changes.iter().flat_map(|change| model.backed_by(change));
    let (mut touched, mut changed) = (BTreeSet::new(), BTreeSet::new());
    for service in own().chain(backed) {
        touched.insert(&*service.spec.network);
        changed.insert(&service.spec.name);
    }
    let whole: BTreeSet<&str> = changes.iter().filter_map(network).collect();
    for network in touched.union(&whole).filter_map(|&name| model.networks.get(name)) {
        let is_whole = whole.contains(&*network.spec.name);
        put(tables, model, network, |service| is_whole || changed.contains(&service.spec.name));
    }
    let is_touched =
        !whole.is_empty() || own().next().is_some() || changes.iter().any(is_of_underlay);
    if is_touched && publish(tables, model) {
        // Peers are in the networks of what is published.
        overlay::put_underlay(tables, model, ways);
    }
}

/// Leads what comes from outside to the networks of services. Answers whether that is anything new.
pub(super) fn publish(tables: &mut Tables, model: &Model) -> bool {
    let entrances = model.services.values().flat_map(|service| {
        let each = |port: &Listening| {
            let ports = port.published_ports().into_iter().flatten();
            entrances(port)
                .flat_map(move |first| ports.clone().map(move |port| Frontend { port, ..first }))
        };
        service.ports.iter().flat_map(each).map(|entrance| (entrance, service.segment))
    });
    let mut entrances: Vec<_> = entrances.collect();
    entrances.sort_unstable();
    let underlay = model.underlay.as_deref();
    let published = (!entrances.is_empty()).then(|| {
        Arc::new(Published {
            underlay: underlay.map_or(PortId(u16::MAX), |underlay| underlay.id),
            station: underlay.map(|underlay| underlay.mac).unwrap_or_default(),
            addresses: underlay.iter().flat_map(|one| one.addresses()).map(Address::from).collect(),
            entrances,
        })
    });
    let is_new = tables.published != published;
    tables.published = published;
    is_new
}

/// The first published port of a listener, for each IP version. Clients may have come to another host by a
/// version that this one has no address of, or through the proxy.
fn entrances(listener: &Listening) -> impl Iterator<Item = Frontend> + use<> {
    let protocol = listener.protocol;
    let published = listener.published.and_then(|one| Some((slot(one), one.port?)));
    let both =
        move |(slot, port)| [true, false].map(|is_v4| Frontend { protocol, is_v4, slot, port });
    published.into_iter().flat_map(both)
}

/// The services that a change is of, as they were and are.
fn services(change: &Change) -> Vec<&Arc<model::Service>> {
    match change {
        Change::ServiceAdded(service) | Change::ServiceRemoved(service) => vec![service],
        Change::ServiceChanged { old, new } => vec![old, new],
        _ => Vec::new(),
    }
}

/// The network in which a change concerns all services. An endpoint goes ahead of all other changes, also of those of
/// services that no longer name it.
fn network(change: &Change) -> Option<&str> {
    match change {
        Change::NetworkAdded(new) | Change::NetworkChanged { new, .. } => Some(&new.spec.name),
        Change::EndpointRemoved(endpoint) => Some(&endpoint.spec.network),
        _ => None,
    }
}

/// Puts a network's services in force, of which only some may be others than before. One with the same backends keeps its
/// ring, and if all do, nothing changes.
pub(super) fn put<'m>(
    tables: &mut Tables,
    model: &'m Model,
    network: &Network,
    may_differ: impl Fn(&model::Service) -> bool,
) {
    let all = || model.services_of(network.id);
    let before = tables.segment(network.id).and_then(|row| row.services.clone());
    if all().next().is_none() && before.is_none() {
        return;
    }
    answer(tables, network, all().flat_map(|service| service.vips.iter().copied()));
    let (had, before) = (before.is_some(), before.unwrap_or_default());
    // The ports of a service share their Maglev rings.
    let rings = RefCell::new(HashMap::<&str, Vec<Arc<Service>>>::new());
    let make = |service: &'m model::Service,
                port: &Listening,
                (v4, first, is_local),
                same: Same| {
        if let Some(same) = same.filter(|_| !may_differ(service)) {
            return Arc::clone(same);
        }
        let backends = backends(model, service, (v4, port.port), is_local);
        let settings = settings(&service.spec.sharing, port.protocol);
        let ports = Listening { port: first, ..*port }.ports();
        let mut rings = rings.borrow_mut();
        let others = rings.entry(&service.spec.name).or_default();
        let same = same.filter(|same| same.is_made_of(&backends, settings, &ports));
        let made = match same.filter(|same| same.has_ring_beside(others.iter().map(|one| &**one))) {
            Some(same) => Arc::clone(same),
            None => {
                let made = Service::beside(others.iter().map(|one| &**one), backends, settings);
                Arc::new(made.for_ports(&ports))
            }
        };
        others.push(Arc::clone(&made));
        made
    };
    let ports = || all().flat_map(|service| service.ports.iter().map(move |p| (service, p)));
    let listeners = ports().flat_map(|(service, port)| {
        service.vips.iter().map(|&vip| {
            let socket = Socket { address: vip.into(), port: port.port };
            let listener = Listener { protocol: port.protocol, socket };
            (
                listener,
                make(service, port, (vip.is_ipv4(), port.port, false), before.find(listener)),
            )
        })
    });
    let published = ports().flat_map(|(service, port)| {
        let is_local = port.published.is_some_and(|published| published.is_local);
        let (make, before) = (&make, &before);
        entrances(port).map(move |entrance| {
            let same = before.published(entrance);
            (entrance, make(service, port, (entrance.is_v4, entrance.port, is_local), same))
        })
    });
    let frontends = ports().flat_map(|(service, port)| {
        entrances(port).filter_map(|entrance| {
            let vip = service.vips.iter().find(|vip| vip.is_ipv4() == entrance.is_v4)?;
            let socket = Socket { address: (*vip).into(), port: port.port };
            Some((Listener { protocol: port.protocol, socket }, entrance))
        })
    });
    let services = Services::new(listeners, published).with_frontends(frontends);
    let has = all().next().is_some();
    if had == has && before.is_same(&services) {
        return;
    }
    tables.served += 1;
    let row = tables.segments.row_mut(network.id.index());
    row.services = has.then(|| Arc::new(services));
}

type Listening = config::service::Listener;
type Same<'s> = Option<&'s Arc<Service>>;

fn settings(sharing: &BalancingPolicy, protocol: u8) -> Settings {
    let usual = Settings::of(protocol);
    let idle = |time: Interval| IdleTimeout::at_least(seconds(time));
    let own = match protocol {
        protocol::TCP => sharing.idle.tcp,
        protocol::UDP => sharing.idle.udp,
        _ => None,
    };
    Settings {
        balance: match sharing.balance {
            config::Balance::LeastConnections => Balance::LeastConnections,
            config::Balance::Maglev | config::Balance::LocalFirst => Balance::Maglev,
        },
        affinity: sharing.affinity.0.map(idle),
        idle: own.map_or(usual.idle, idle),
        masquerade: sharing.masquerade,
    }
}

/// Has the gateway answer for virtual IP addresses, and refuse what services don't listen to.
fn answer(tables: &mut Tables, network: &Network, vips: impl Iterator<Item = IpAddr>) {
    let before = tables.segment(network.id).and_then(|row| row.gateway.clone());
    let own = network.spec.subnets.iter().filter_map(|subnet| subnet.gateway);
    let identity = Identity::new(network.gateway_mac, own.chain(vips));
    if before.is_some_and(|before| *before != identity) {
        tables.segments.row_mut(network.id.index()).gateway = Some(Arc::new(identity));
    }
}
