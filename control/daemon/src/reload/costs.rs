//! What the changes of a reload cost. A key that is not known to be harmless counts as one that
//! affects traffic, so a new key is never reported as free.

use std::fmt::Display;

use config::service::{Backend, State};
use config::{KeyChange, PortDevice};
use ipnet::IpNet;
use model::Remote;
use model::objects::{Endpoint, Model, Network, Peer, Service};
use serde_json::Value;
use switch::plane::PortEffect;

use super::report::CostKind::{
    AddressMoved, ConnectionsEnded, DeviceAttached, DeviceDeleted, DeviceRecreated, DeviceReopened,
    DeviceTaken, RestartNeeded, RoutesChanged, TrafficAffected,
};
use super::report::{Action, Cost, ObjectChange, ObjectKind};

/// An object before and after the reload.
type Versions<'m, T> = [Option<&'m T>; 2];

pub(super) fn of_device(effect: PortEffect, device: &str) -> Cost {
    match effect {
        PortEffect::Deleted => DeviceDeleted.with(format!("the device {device} is deleted")),
        PortEffect::Released => ConnectionsEnded.with(format!("{device} is disconnected")),
        PortEffect::Recreated => DeviceRecreated
            .with(format!("the device {device} is deleted, and a new one is created")),
        PortEffect::Reopened => {
            DeviceReopened.with(format!("the device {device} loses packets while it is reopened"))
        }
    }
}

pub(super) fn of_attachment(device: &str) -> Cost {
    DeviceAttached.with(format!("heddle attaches to {device}, which resets the link of some cards"))
}

/// `needs_restart` has keys such as `host.memory`.
pub(super) fn of_settings(change: &ObjectChange, needs_restart: &[String]) -> Vec<Cost> {
    match (change.action, change.kind) {
        (Action::Remove, _) => {
            return vec![ConnectionsEnded.with("the connections that use it end")];
        }
        (Action::Add, ObjectKind::Underlay) => return vec![of_attachment("its device")],
        (Action::Add, _) => {
            return vec![TrafficAffected.with("packets are lost until the peer has it too")];
        }
        _ => {}
    }
    let keys = change.keys.iter().map(|it| format!("{}.{}", change.kind, it.key));
    let keys = keys.filter(|key| needs_restart.contains(key));
    keys.map(|key| RestartNeeded.with(format!("`{key}` takes effect after a restart"))).collect()
}

pub(super) fn of_peer(peers: Versions<'_, Peer>) -> Vec<Cost> {
    let [old, new] = peers.map(|peer| peer.map_or(&[][..], |peer| &peer.spec.subnets));
    let gained = missing(new, old).map(|it| format!("the host routes {it} into the link"));
    let lost = missing(old, new).map(|it| format!("the host no longer routes {it} to this peer"));
    let routes = gained.into_iter().chain(lost).map(|detail| RoutesChanged.with(detail));
    let end = peers[1].is_none().then(|| ConnectionsEnded.with("connections through it end"));
    end.into_iter().chain(routes).collect()
}

pub(super) fn of_network(networks: Versions<'_, Network>) -> Vec<Cost> {
    let (old, new) = match networks {
        [None, _] => return Vec::new(),
        [Some(old), Some(new)] if old.id == new.id => (old, new),
        _ => return vec![ConnectionsEnded.with("its connections can end")],
    };
    let gateways =
        |it: &Network| Vec::from_iter(it.spec.subnets.iter().filter_map(|subnet| subnet.gateway));
    let has_gateway = !gateways(old).is_empty();
    let mac = missing(&[old.gateway_mac], &[new.gateway_mac]).filter(|_| has_gateway);
    let lost = missing(&gateways(old), &gateways(new)).into_iter().chain(mac);
    lost.map(|it| AddressMoved.with(format!("its gateway gives up {it}"))).collect()
}

/// `model` is the new one. A guest's TAP is no device that heddle takes.
pub(super) fn of_port([old, new]: Versions<'_, Endpoint>, model: &Model) -> Vec<Cost> {
    let Some(new) = new else { return Vec::new() };
    let mut costs = old.map_or_else(Vec::new, |old| {
        lost_addresses([&old.addresses, &new.addresses], missing(&[old.mac], &[new.mac]))
    });
    if let PortDevice::Existing { name, .. } = &new.spec.device
        && model.is_device_port(new)
        && old.is_none_or(|old| old.spec.device.name() != Some(name))
    {
        costs.push(DeviceTaken.with(format!("{name} no longer serves its own addresses")));
    }
    costs
}

pub(super) fn of_remote(remotes: Versions<'_, Remote>) -> Vec<Cost> {
    match remotes {
        [None, _] => Vec::new(),
        [Some(_), None] => vec![ConnectionsEnded.with("its connections with this host end")],
        [Some(old), Some(new)] => lost_addresses([&old.addresses, &new.addresses], None),
    }
}

pub(super) fn of_service(services: Versions<'_, Service>, loses_ports: bool) -> Vec<Cost> {
    let (old, new) = match services {
        [None, _] => return Vec::new(),
        [Some(_), None] => return vec![ConnectionsEnded.with("its connections are reset")],
        [Some(old), Some(new)] => (old, new),
    };
    let vips =
        missing(&old.vips, &new.vips).map(|it| AddressMoved.with(format!("it gives up {it}")));
    let ports = "the connections at the ports and addresses that it loses are reset";
    let ports = loses_ports.then(|| ConnectionsEnded.with(ports));
    let is_leaving = |backend: &&Backend| {
        let state = new.spec.backend(&backend.target).map(|it| it.state);
        backend.state != State::Down && state != Some(State::Active) && state != Some(backend.state)
    };
    let backends = list(old.spec.backends.iter().filter(is_leaving).map(|it| &it.target));
    let backends = backends.map(|it| {
        ConnectionsEnded.with(format!("the connections to {it} end within {}", new.spec.drain))
    });
    [vips, ports, backends].into_iter().flatten().collect()
}

/// Adds one cost for the changed keys that are not harmless, and have no cost of their own.
pub(super) fn add_remaining_keys(change: &mut ObjectChange) {
    if change.action != Action::Change {
        return;
    }
    let keys = change.keys.iter().filter(|key| affects_traffic(change.kind, key));
    if let Some(keys) = list(keys.map(|it| format!("`{}`", it.key))) {
        change.costs.push(TrafficAffected.with(format!("traffic that depends on {keys} can stop")));
    }
}

fn affects_traffic(kind: ObjectKind, change: &KeyChange) -> bool {
    use ObjectKind::{Cluster, Encryption, Host, Network, Peer, Port, Remote, Service};
    let table = change.key.split('.').next().unwrap_or_default();
    match (kind, table) {
        // The functions above know what these cost.
        (Peer, "subnets")
        | (Network, "gateway" | "gateway6" | "gateway_mac")
        | (Port | Remote, "address" | "mac")
        | (Service, "vip" | "backends")
        // These stop no packet.
        | (_, "origin")
        | (Host, "viewers" | "busy_poll" | "dedicated_cores")
        | (Encryption, "rotate" | "cipher")
        | (Cluster, "join")
        | (Network, "ageing" | "ip_range")
        | (Port, "dscp" | "mirror_to")
        | (Service, "balance" | "affinity") => false,
        (Host, key) => !config::HostConfig::needs_restart(key),
        (Peer, "networks") | (Network, "subnets" | "peers") | (Service, "ports" | "floating") => {
            !only_grows(change)
        }
        _ => true,
    }
}

fn only_grows(KeyChange { old, new, .. }: &KeyChange) -> bool {
    let [old, new] = [old, new].map(|it| it.as_ref().and_then(Value::as_array));
    old.into_iter().flatten().all(|item| new.is_some_and(|new| new.contains(item)))
}

fn lost_addresses([old, new]: [&[IpNet]; 2], mac: Option<String>) -> Vec<Cost> {
    let addresses = missing(old, new).map(|it| format!("it gives up {it}, whose connections end"));
    let mac = mac.map(|it| format!("it gives up {it}, which its neighbours may have cached"));
    addresses.into_iter().chain(mac).map(|detail| AddressMoved.with(detail)).collect()
}

/// Lists the `items` that `others` lack; `None` if there are none.
fn missing<T: PartialEq + Display>(items: &[T], others: &[T]) -> Option<String> {
    list(items.iter().filter(|item| !others.contains(item)))
}

fn list(items: impl Iterator<Item: Display>) -> Option<String> {
    let items = Vec::from_iter(items.map(|item| item.to_string()));
    (!items.is_empty()).then(|| items.join(", "))
}
