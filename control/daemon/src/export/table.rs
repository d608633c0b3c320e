//! The keys with which a file defines a run-time object.

use std::collections::{BTreeMap, BTreeSet};

use config::{
    Configuration, Family, NetworkConfig, PeerConfig, PortConfig, Remote, Schema, ServiceConfig,
};
use model::Stored;
use model::objects::Model;
use serde_json::Value;

use crate::kind::{self, Kind};
use crate::reconcile::ObjectMap;

pub(super) fn schema(kind: Kind) -> &'static Schema {
    if kind == Kind::Endpoint { &config::PORT } else { kind.schema() }
}

/// A key of an object that only the API has, such as an endpoint's `selectors`.
pub(super) fn api_key(object: &Stored) -> Option<&str> {
    let kind = Kind::of_object(object);
    let keys = object.body().as_object()?.iter().filter(|(_, value)| !is_empty(value));
    keys.map(|(key, _)| &**key).find(|key| kind.schema().has(key) && !schema(kind).has(key))
}

/// An object's body, with what heddle has allocated for it, so that it gets the same on another
/// machine.
pub(super) fn with_allocations(model: &Model, object: &Stored) -> Value {
    let mut body = object.body().clone();
    let kind = Kind::of_object(object);
    let Some(applied) = kind.inspect(model, object.name()) else { return body };
    match kind {
        Kind::Network => pin_network(&mut body, &applied, model.has_lan_port(object.name())),
        Kind::Endpoint => pin_endpoint(&mut body, &applied),
        Kind::Service => pin_service(&mut body, &applied),
        Kind::Peer | Kind::Remote => {}
    }
    body
}

/// The `objects` that `file` defines with the same keys as an export. `model` is its plan.
pub(crate) fn adopted(
    file: &Configuration,
    model: &Model,
    objects: &ObjectMap,
) -> BTreeSet<(Kind, String)> {
    let peers = BTreeMap::from_iter(file.peers.iter().map(|it| (&*it.name, it)));
    let networks = BTreeMap::from_iter(file.networks.iter().map(|it| (&*it.name, it)));
    let ports = BTreeMap::from_iter(file.ports.iter().map(|it| (&*it.name, &**it)));
    let services = BTreeMap::from_iter(file.services.iter().map(|it| (&*it.name, &**it)));
    let remotes = file.remotes.iter().filter_map(|it| Some((it.name.as_deref()?, &**it)));
    let remotes = BTreeMap::from_iter(remotes);
    let is_adopted = |(kind, name): &(Kind, String), object| {
        let body = || with_allocations(model, object);
        let name = name.as_str();
        match kind {
            Kind::Peer => equals(peers.get(name), || PeerConfig::from_json(body())),
            Kind::Network => equals(networks.get(name), || NetworkConfig::from_json(body())),
            Kind::Endpoint => equals(ports.get(name), || PortConfig::from_json(body())),
            Kind::Service => equals(services.get(name), || ServiceConfig::from_json(body())),
            Kind::Remote => equals(remotes.get(name), || Remote::from_json(body())),
        }
    };
    let objects = objects.iter().filter(|((_, key), _)| !kind::is_cluster_key(key));
    objects.filter(|(id, object)| is_adopted(id, *object)).map(|(id, _)| id.clone()).collect()
}

fn equals<T: PartialEq, E>(in_file: Option<&&T>, read: impl FnOnce() -> Result<T, E>) -> bool {
    in_file.is_some_and(|in_file| read().is_ok_and(|stored| stored == **in_file))
}

/// In a file, a network with a LAN port takes only the gateways that it names.
fn pin_network(body: &mut Value, applied: &Value, has_lan_port: bool) {
    let gateways = ["gateway", "gateway6"].into_iter().filter(|_| has_lan_port);
    for key in gateways.chain(["vni"]).filter(|key| !is_empty(&applied[key])) {
        body[key] = applied[key].clone();
    }
}

fn pin_endpoint(body: &mut Value, applied: &Value) {
    let Ok(port) = PortConfig::from_json(body.clone()) else { return };
    let addresses = applied["address"].as_array().into_iter().flatten();
    let allocated = Vec::from_iter(addresses.filter_map(|address| {
        let address = address.as_str()?.parse::<ipnet::IpNet>().ok()?;
        port.is_given(Family::of(address.addr())).then(|| address.addr().to_string())
    }));
    if !allocated.is_empty() {
        body["address"] = port.addresses.iter().map(ToString::to_string).chain(allocated).collect();
    }
    // A guest's default depends on its host and its history, and its hypervisor has it already.
    if port.is_guest && !port.is_movable() {
        body["mac"] = applied["mac"].clone();
    }
}

fn pin_service(body: &mut Value, applied: &Value) {
    let Ok(service) = ServiceConfig::from_json(body.clone()) else { return };
    if service.is_allocated() && !is_empty(&applied["vip"]) {
        body["vip"] = applied["vip"].clone();
    }
    if service.ports.iter().filter_map(|it| it.published).any(|it| it.port.is_none()) {
        body["ports"] = applied["ports"].clone();
    }
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value.as_array().is_some_and(Vec::is_empty)
}
