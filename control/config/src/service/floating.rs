//! A service's floating addresses, and the ports that are published on one of them alone.
//!
//! The routing mesh identifies a published port by its number. Two floating addresses can have the
//! same number, so such a port has a *mesh port* too, which is used only between hosts. That is its
//! [`Published::port`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use base::hash::fnv1a;
use serde_json::Value;

use super::keys::ServiceKeys as Keys;
use super::listener::ListenerConfig;
use super::{HostPorts, Listener, Published, ServiceConfig, addresses_overlap, host_address};
use crate::document::Fields;

/// The most floating addresses that the services of a cluster can have together.
pub const MAX_FLOATING_ADDRESSES: usize = 256;
const MAX_ADDRESSES: usize = 16;
/// The mesh ports that heddle chooses. They lie above the kernel's ephemeral ports.
const MESH_PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;
const FIRST_USER_PORT: u16 = 1024;

/// The addresses on the hosts' LAN that one host of the cluster holds for a service.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Floating {
    /// The addresses.
    pub addresses: Vec<IpAddr>,
    /// The first port at its address, by the protocol and the mesh port.
    first_ports: BTreeMap<(u8, u16), u16>,
}

/// Ports at which a service answers at a floating address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FloatingPorts {
    /// The floating address.
    pub address: IpAddr,
    /// The ports there.
    pub ports: RangeInclusive<u16>,
    /// The listener that they lead to.
    pub listener: Listener,
}

impl Floating {
    /// Reads `floating`, and gives each port that is published on one of them its mesh port.
    pub(super) fn read(
        fields: &mut Fields<'_>,
        name: &str,
        ports: Vec<ListenerConfig>,
    ) -> (Self, Vec<Listener>) {
        let mut addresses = fields.list(Keys::floating);
        fields.check_length("floating", addresses.len(), MAX_ADDRESSES, " addresses");
        addresses.sort_unstable();
        addresses.dedup();
        for address in addresses.iter().filter(|address| !can_float(**address)) {
            fields.conflict("floating", address, "a unicast address of the hosts' LAN");
        }
        let mut floating = Self { addresses, first_ports: BTreeMap::new() };
        let mut listeners = Vec::from_iter(ports.iter().map(|port| port.listener));
        for (index, ListenerConfig { listener, mesh_port }) in ports.into_iter().enumerate() {
            let is_floating =
                |it: &Published| it.address.is_some_and(|ip| floating.addresses.contains(&ip));
            let Some(published) = listener.published.filter(is_floating) else {
                if mesh_port.is_some() {
                    fields.conflict("ports", listener, "`mesh_port` only at a `floating` address");
                }
                continue;
            };
            let Some(first) = published.port.filter(|_| published.mode() == "ingress") else {
                let expected = "a fixed port with mode = \"ingress\" at a `floating` address";
                fields.conflict("ports", listener, expected);
                continue;
            };
            listeners[index].published = None;
            let is_free = |port: &u16| !overlaps_any(with_port(listener, *port), &listeners);
            let port = match mesh_port {
                Some(port) => port.checked_add(listener.count - 1).map(|_| port),
                None => mesh_candidates(name, listener).find(is_free),
            };
            match port {
                Some(port)
                    if floating.first_ports.insert((listener.protocol, port), first).is_none() =>
                {
                    listeners[index] = with_port(listener, port);
                }
                _ => fields.conflict(
                    "ports",
                    listener,
                    "a `mesh_port` at which as many free ports begin",
                ),
            }
        }
        if !floating.addresses.is_empty() && fields.values_are_valid() {
            let has_ports = |address: &&IpAddr| {
                listeners.iter().any(|listener| floating.ports_at(**address, *listener).is_some())
            };
            if let Some(address) = floating.addresses.iter().find(|address| !has_ports(address)) {
                let expected =
                    "an address with a port that all hosts publish, as in ports = [\"443:8443\"]";
                fields.conflict("floating", address, expected);
            }
        }
        (floating, listeners)
    }

    /// The first port of a listener that is published on one floating address alone.
    pub fn socket_of(&self, listener: Listener) -> Option<SocketAddr> {
        let published = listener.published?;
        let port = self.first_ports.get(&(listener.protocol, published.port?))?;
        Some(SocketAddr::new(published.address?, *port))
    }

    /// A listener as it is written, with its port at the floating address instead of its mesh port.
    pub fn as_written(&self, listener: Listener) -> Listener {
        self.socket_of(listener).map_or(listener, |socket| with_port(listener, socket.port()))
    }

    /// Where `listener` answers at these addresses.
    pub fn ports_of(&self, listener: Listener) -> impl Iterator<Item = FloatingPorts> {
        self.addresses.iter().filter_map(move |&address| {
            let ports = self.ports_at(address, listener)?.ports?;
            Some(FloatingPorts { address, ports: ports.first()..=ports.last(), listener })
        })
    }

    fn ports_at(&self, address: IpAddr, listener: Listener) -> Option<HostPorts> {
        listener
            .published
            .filter(|it| !it.is_local && addresses_overlap(it.address, Some(address)))?;
        self.as_written(listener).host_ports()
    }

    /// A listener as an element of `ports` in an API body.
    pub fn listener_json(&self, listener: Listener) -> Value {
        let mesh_port = self.socket_of(listener).and(listener.published).and_then(|it| it.port);
        ListenerConfig { listener: self.as_written(listener), mesh_port }.to_json()
    }
}

impl ServiceConfig {
    /// The ports at the service's floating addresses.
    pub fn floating_ports(&self) -> impl Iterator<Item = FloatingPorts> {
        self.ports.iter().flat_map(|listener| self.floating.ports_of(*listener))
    }

    /// A port at a floating address that `other` has too, by another published port.
    pub fn floating_conflict(&self, other: &Self) -> Option<SocketAddr> {
        self.floating_ports().find_map(|own| {
            let collides = |it: &FloatingPorts| {
                (it.address, it.listener.protocol) == (own.address, own.listener.protocol)
                    && overlap(&it.ports, &own.ports)
                    && it.listener.published_ports() != own.listener.published_ports()
            };
            let first = *other.floating_ports().find(collides)?.ports.start();
            Some(SocketAddr::new(own.address, first.max(*own.ports.start())))
        })
    }

    /// Adds the service's floating addresses to those in use. Returns the ones that would exceed
    /// [`MAX_FLOATING_ADDRESSES`].
    pub fn claim_floating(&self, in_use: &mut BTreeSet<IpAddr>) -> Vec<IpAddr> {
        let is_refused = |address: &IpAddr| {
            if in_use.len() < MAX_FLOATING_ADDRESSES {
                in_use.insert(*address);
            }
            !in_use.contains(address)
        };
        self.floating.addresses.iter().copied().filter(is_refused).collect()
    }

    /// Removes some floating addresses, and stops publishing the ports that are only there.
    pub fn remove_floating(&mut self, addresses: &[IpAddr]) {
        let old = self.floating.clone();
        self.unpublish(|listener| {
            old.socket_of(*listener).is_some_and(|socket| addresses.contains(&socket.ip()))
        });
        self.floating.addresses.retain(|address| !addresses.contains(address));
        let mesh_port =
            |it: &Listener| old.socket_of(*it).and(Some((it.protocol, it.published?.port?)));
        let mesh_ports = BTreeSet::from_iter(self.ports.iter().filter_map(mesh_port));
        self.floating.first_ports.retain(|port, _| mesh_ports.contains(port));
    }

    /// Gives each port the mesh port that it has in an `old` definition, so that its connections go
    /// on, or else one that `others` do not publish.
    pub fn choose_mesh_ports(&mut self, old: &[&Self], others: &[Listener]) {
        let mut listeners = self.ports.clone();
        let mut first_ports = BTreeMap::new();
        for (index, &listener) in self.ports.iter().enumerate() {
            let Some(socket) = self.floating.socket_of(listener) else { continue };
            let written = self.floating.as_written(listener);
            let old_ports = old.iter().flat_map(|old| {
                old.ports.iter().filter(move |it| {
                    old.floating.as_written(**it).host_ports() == written.host_ports()
                        && it.protocol == written.protocol
                })
            });
            let given = listener.published.and_then(|it| it.port);
            let preferred = old_ports.filter_map(|it| it.published?.port).chain(given);
            listeners[index].published = None;
            let is_free = |port: &u16| {
                let candidate = with_port(listener, *port);
                !overlaps_any(candidate, &listeners) && !overlaps_any(candidate, others)
            };
            let port =
                preferred.chain(mesh_candidates(&self.name, written)).find(is_free).or(given);
            listeners[index] = port.map_or(listener, |port| with_port(listener, port));
            first_ports.extend(port.map(|port| ((listener.protocol, port), socket.port())));
        }
        self.floating.first_ports = first_ports;
        self.ports = listeners;
    }
}

fn can_float(address: IpAddr) -> bool {
    let is_special = address.is_unspecified() || address.is_loopback();
    !is_special && host_address(&address.to_string()) == Ok(address)
}

/// The first ports of all ranges of the listener's length, from one that depends only on the
/// service's name and the published port. A range that exceeds [`MESH_PORTS`] starts with its own
/// numbers.
fn mesh_candidates(name: &str, listener: Listener) -> impl Iterator<Item = u16> + use<> {
    let last = u16::MAX - (listener.count - 1);
    let starts = *MESH_PORTS.start()..=last;
    let key = listener.host_ports().map(|ports| format!("{name} {ports}")).unwrap_or_default();
    let offset = fnv1a(key.bytes()).checked_rem(starts.len() as u64).unwrap_or(0);
    let count = starts.len();
    let own = listener.published.and_then(|it| it.port);
    let others = own.into_iter().chain((FIRST_USER_PORT..=last).rev()).filter(move |_| count == 0);
    starts.cycle().skip(usize::try_from(offset).unwrap_or(0)).take(count).chain(others)
}

fn with_port(listener: Listener, port: u16) -> Listener {
    let published = listener.published.map(|it| Published { port: Some(port), ..it });
    Listener { published, ..listener }
}

fn overlaps_any(listener: Listener, others: &[Listener]) -> bool {
    let others = others.iter().filter(|other| other.protocol == listener.protocol);
    let mut pairs =
        others.filter_map(|other| other.published_ports().zip(listener.published_ports()));
    pairs.any(|(first, second)| overlap(&first, &second))
}

fn overlap(first: &RangeInclusive<u16>, second: &RangeInclusive<u16>) -> bool {
    first.start() <= second.end() && second.start() <= first.end()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(name: &str, ports: &Value) -> Result<ServiceConfig, String> {
        let floating = ["192.0.2.50", "2001:db8::50"];
        let body = json!({ "name": name, "network": "n", "floating": floating, "ports": ports });
        ServiceConfig::from_json(body).map_err(|problems| base::join_errors(&problems))
    }

    #[test]
    fn a_port_answers_at_the_addresses_that_it_is_published_on() {
        let ports =
            json!(["80:80", "192.0.2.50:443:443", "127.0.0.1:81:81", "82:82,mode=host", 83]);
        let web = service("web", &ports).unwrap();
        let sockets = web.floating_ports().map(|it| format!("{} {}", it.address, it.ports.start()));
        assert_eq!(Vec::from_iter(sockets), ["192.0.2.50 80", "2001:db8::50 80", "192.0.2.50 443"]);
        assert!(MESH_PORTS.contains(web.ports[1].published_ports().unwrap().start()));
        assert_eq!(ServiceConfig::from_json(web.to_json()).unwrap(), web);
    }

    #[test]
    fn a_mesh_port_is_kept_or_else_avoids_other_ports() {
        let first = service("a", &json!(["80:80", "192.0.2.50:443:443"])).unwrap();
        let mut moved = first.clone();
        moved.choose_mesh_ports(&[], &first.ports[1..]);
        assert_ne!(moved.ports[1], first.ports[1]);
        assert_eq!(moved.floating_conflict(&first), "192.0.2.50:443".parse().ok());
        let mut updated = first;
        updated.choose_mesh_ports(&[&moved], &[]);
        assert_eq!(updated, moved);
    }

    #[test]
    fn long_ranges_get_mesh_ports() {
        let ports =
            ["192.0.2.50", "[2001:db8::50]"].map(|ip| format!("{ip}:16384-32768:16384-32768/udp"));
        let media = service("media", &json!(ports)).unwrap();
        let mut ranges = Vec::from_iter(media.ports.iter().filter_map(|it| it.published_ports()));
        ranges.sort_by_key(|range| *range.start());
        assert_eq!(ranges, [16_384..=32_768, 49_151..=65_535]);
    }

    #[test]
    fn unusable_ports_are_refused() {
        for (ports, expected) in [
            (json!([80]), "an address with a port"),
            (json!(["192.0.2.50:80:80"]), "2001:db8::50"),
            (json!(["192.0.2.50::80"]), "a fixed port"),
            (
                json!(["192.0.2.50:1-40000:1-40000", "[2001:db8::50]:1-40000:1-40000"]),
                "a `mesh_port`",
            ),
            (json!([{ "target": 80, "published": 80, "mesh_port": 9 }]), "only at a `floating`"),
        ] {
            let error = service("web", &ports).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
