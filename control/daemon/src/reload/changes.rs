//! Lists the objects and settings in which a plan differs from what runs.

use std::collections::BTreeMap;
use std::sync::Arc;

use base::cow_map::Map;
use config::{OUTSIDE, Outside, SettingsTable, TableChange};
use model::Remote;
use model::objects::{Endpoint, Model};
use serde_json::Value;
use switch::plane::{PortEffect, PortOwner, port_effects};

use super::costs;
use super::report::{Action, Cost, CostKind, ObjectChange, ObjectKind};
use crate::kind::{self, Kind};
use crate::reconcile::{FilePlan, LocalState};

/// The changes in the order of their kinds and names, each with its costs.
pub(super) fn between(local: &LocalState, planned: &FilePlan) -> Vec<ObjectChange> {
    let models = [local.model(), planned.model()];
    let mut changes = Vec::from_iter(settings(local, planned));
    changes.extend(peers(models).chain(networks(models)).chain(ports(models)));
    changes.extend(remotes(models).chain(services(local, models)));
    let of_devices = device_costs(local, planned.model()).chain(new_parents(models));
    add_costs(&mut changes, of_devices.chain(new_keys(local, planned)));
    // An object can differ only in what heddle has observed, or in the numbers of its tables.
    changes.retain(|it| it.action != Action::Change || !it.keys.is_empty() || !it.costs.is_empty());
    changes.iter_mut().for_each(costs::add_remaining_keys);
    changes.sort_by(|a, b| (a.kind, &a.name).cmp(&(b.kind, &b.name)));
    changes
}

/// The running model and the planned one.
type Models<'m> = [&'m Model; 2];
/// A cost, with the kind and the name of the object that it is listed under.
type ObjectCost = (ObjectKind, String, Cost);

fn settings(local: &LocalState, planned: &FilePlan) -> impl Iterator<Item = ObjectChange> {
    let needs_restart = local.host().keys_needing_restart(&planned.file.host);
    local.config().changed_settings(&planned.file).into_iter().map(move |(table, keys)| {
        let (kind, name) = match table {
            SettingsTable::Host => (ObjectKind::Host, String::new()),
            SettingsTable::Underlay => (ObjectKind::Underlay, String::new()),
            SettingsTable::Outside => (ObjectKind::Outside, String::new()),
            SettingsTable::Encryption => (ObjectKind::Encryption, String::new()),
            SettingsTable::Cluster => (ObjectKind::Cluster, String::new()),
            SettingsTable::Sa(label) => (ObjectKind::Sa, label),
        };
        let change = object_change(kind, name, keys);
        ObjectChange { costs: costs::of_settings(&change, &needs_restart), ..change }
    })
}

fn peers(models @ [old, new]: Models<'_>) -> impl Iterator<Item = ObjectChange> {
    differences(&old.peers, &new.peers).map(move |(name, peers)| {
        let keys = compare(Kind::Peer, models, name, || peers.map(|it| Some(it?.spec.to_json())));
        let change = object_change(ObjectKind::Peer, name.clone(), keys);
        ObjectChange { costs: costs::of_peer(peers), ..change }
    })
}

fn networks(models @ [old, new]: Models<'_>) -> impl Iterator<Item = ObjectChange> {
    let networks = differences(&old.networks, &new.networks).filter(|(name, _)| *name != OUTSIDE);
    networks.map(move |(name, networks)| {
        let written = || networks.map(|it| Some(it?.spec.to_json()));
        let keys = compare(Kind::Network, models, name, written);
        let mut change = object_change(ObjectKind::Network, name.clone(), keys);
        if matches!(networks, [Some(old), Some(new)] if old.id != new.id) {
            change.action = Action::Replace;
        }
        ObjectChange { costs: costs::of_network(networks), ..change }
    })
}

fn ports(models @ [old, new]: Models<'_>) -> impl Iterator<Item = ObjectChange> {
    let mut ports = BTreeMap::from_iter(differences(&old.endpoints, &new.endpoints));
    // The endpoint of a guest that is elsewhere lacks most of the guest's keys.
    for guest in new.guests().filter(|it| old.guest(&it.config.name) != Some(it)) {
        let name = &guest.config.name;
        ports.insert(name, models.map(|model| model.endpoints.get(name).map(Arc::as_ref)));
    }
    ports.into_iter().filter(|(name, _)| !is_internal(name)).map(move |(name, ports)| {
        let keys =
            compare(Kind::Endpoint, models, name, || ports.map(|it| Some(it?.spec.to_json())));
        let mut change = object_change(ObjectKind::Port, name.clone(), keys);
        if matches!(ports, [Some(old), Some(new)] if old.id != new.id) {
            change.action = Action::Replace;
        }
        ObjectChange { costs: costs::of_port(ports, models[1]), ..change }
    })
}

fn remotes([old, new]: Models<'_>) -> impl Iterator<Item = ObjectChange> {
    differences(&old.remotes, &new.remotes).filter_map(|(_, remotes @ [old, new])| {
        let name = remote_name(new.or(old)?);
        let [old, new] = remotes.map(|it| it.map(kind::remote_json).map(without_implied_keys));
        let keys = Kind::Remote.schema().compare(old.as_ref(), new.as_ref());
        let change = object_change(ObjectKind::Remote, name, keys);
        Some(ObjectChange { costs: costs::of_remote(remotes), ..change })
    })
}

fn services<'m>(
    local: &'m LocalState,
    models @ [old, new]: Models<'m>,
) -> impl Iterator<Item = ObjectChange> {
    differences(&old.services, &new.services).map(move |(name, services)| {
        let written = || services.map(|it| Some(it?.spec.to_json()));
        let keys = compare(Kind::Service, models, name, written);
        let loses_ports = services[1].is_some_and(|new| local.switch.loses_ports(&new.spec));
        let change = object_change(ObjectKind::Service, name.clone(), keys);
        ObjectChange { costs: costs::of_service(services, loses_ports), ..change }
    })
}

/// What happens to the devices of ports. That of a network's host port is listed under the network.
fn device_costs<'m>(local: &'m LocalState, next: &'m Model) -> impl Iterator<Item = ObjectCost> {
    let effects = port_effects(local.switch.instance(), &local.switch.ports, next);
    effects.filter_map(|(owner, effect)| {
        let (kind, name, device) = match owner {
            PortOwner::Endpoint(port) if port.spec.name == OUTSIDE => return None,
            PortOwner::Endpoint(port) if port.is_host_port() => {
                (ObjectKind::Network, &*port.spec.network, device_name(port))
            }
            PortOwner::Endpoint(port) => (ObjectKind::Port, &*port.spec.name, device_name(port)),
            PortOwner::Uplink(_) if effect == PortEffect::Released => return None,
            PortOwner::Uplink(uplink) => {
                (ObjectKind::Parent, &*uplink.device, uplink.device.clone())
            }
            PortOwner::Underlay(_) => (ObjectKind::Underlay, "", owner.name().to_owned()),
        };
        Some((kind, name.to_owned(), costs::of_device(effect, &device)))
    })
}

/// The devices that become parents, each under its first network.
fn new_parents([old, new]: Models<'_>) -> impl Iterator<Item = ObjectCost> {
    let uplinks = new.uplinks.values().filter(|it| it.has_device());
    uplinks.filter(|it| !old.uplinks.contains_key(&it.device)).filter_map(|uplink| {
        let mut networks = new.networks.values().map(|network| &network.spec);
        let user =
            networks.find(|it| it.parent.as_ref().is_some_and(|it| it.device == uplink.device))?;
        Some((ObjectKind::Network, user.name.clone(), costs::of_attachment(&uplink.device)))
    })
}

/// The static SAs whose key files have other contents.
fn new_keys<'m>(local: &'m LocalState, planned: &'m FilePlan) -> impl Iterator<Item = ObjectCost> {
    planned.static_sas.iter().filter_map(|new| {
        let mut old = local.switch.static_sas.iter();
        old.find(|old| old.spec == new.spec && old.secret() != new.secret())?;
        let detail = "its key file has a new key, so packets are lost until the peer has that too";
        Some((ObjectKind::Sa, new.spec.label(), CostKind::TrafficAffected.with(detail)))
    })
}

/// Lists the costs first under their objects, which may have no other change.
fn add_costs(changes: &mut Vec<ObjectChange>, costs: impl Iterator<Item = ObjectCost>) {
    let mut by_object = BTreeMap::<_, Vec<_>>::new();
    costs.for_each(|(kind, name, cost)| by_object.entry((kind, name)).or_default().push(cost));
    for change in changes.iter_mut() {
        let costs = by_object.remove(&(change.kind, change.name.clone()));
        change.costs.splice(..0, costs.unwrap_or_default());
    }
    changes.extend(by_object.into_iter().map(|((kind, name), costs)| ObjectChange {
        action: Action::Change,
        kind,
        name,
        keys: Vec::new(),
        costs,
    }));
}

/// The keys whose objects differ, each with the old and the new object.
fn differences<'m, K: Ord, T: PartialEq>(
    old: &'m Map<K, Arc<T>>,
    new: &'m Map<K, Arc<T>>,
) -> impl Iterator<Item = (&'m K, [Option<&'m T>; 2])> {
    let changes = new.changes(old).filter(|(_, old, new)| old != new);
    changes.map(|(key, old, new)| (key, [old, new].map(|it| it.map(Arc::as_ref))))
}

/// Compares an object with its allocations. If that shows nothing, it compares the `written` keys:
/// the file may now name the address that was allocated.
fn compare(
    kind: Kind,
    models: Models<'_>,
    name: &str,
    written: impl FnOnce() -> [Option<Value>; 2],
) -> TableChange {
    let compare = |versions: [Option<Value>; 2]| {
        let [old, new] = versions.map(|json| json.map(without_implied_keys));
        kind.schema().compare(old.as_ref(), new.as_ref())
    };
    let change = compare(models.map(|model| {
        let mut json = kind.inspect(model, name)?;
        if kind == Kind::Network && model.networks.get(name)?.is_closed {
            json["closed"] = true.into();
        }
        Some(json)
    }));
    if change.keys.is_empty() { compare(written()) } else { change }
}

/// Removes the name, and a network's endpoints, which have entries of their own.
fn without_implied_keys(mut json: Value) -> Value {
    if let Some(keys) = json.as_object_mut() {
        keys.retain(|key, _| !matches!(&**key, "name" | "endpoints"));
    }
    json
}

fn object_change(kind: ObjectKind, name: String, table: TableChange) -> ObjectChange {
    let TableChange { existed, exists, mut keys } = table;
    let action = match (existed, exists) {
        (false, _) => Action::Add,
        (_, false) => Action::Remove,
        _ => Action::Change,
    };
    if action != Action::Change {
        keys.retain(|it| it.key != "origin" || it.old.iter().chain(&it.new).all(|it| it != "file"));
    }
    ObjectChange { action, kind, name, keys, costs: Vec::new() }
}

fn is_internal(port: &str) -> bool {
    port == OUTSIDE || Outside::is_host_port(port)
}

fn device_name(port: &Endpoint) -> String {
    let name = port.spec.device.name().unwrap_or(&port.spec.name);
    match port.netns().filter(|_| !port.is_host_port() && !port.spec.is_guest) {
        Some(netns) => format!("{name} in {netns}"),
        None => name.to_owned(),
    }
}

fn remote_name(remote: &Remote) -> String {
    let address = || remote.addresses.first().map(|address| address.addr().to_string());
    remote.spec.name.clone().or_else(address).unwrap_or_else(|| remote.mac.to_string())
}
