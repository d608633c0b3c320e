//! The listeners of a swarm service without the label `heddle.port`: as with Docker's overlay
//! driver, its virtual IP balances every port.

use std::collections::BTreeMap;
use std::net::IpAddr;

use config::service::{Listener, Published};
use dataplane::wire::protocol::{SCTP, TCP, UDP};

use crate::docker::swarm_objects::PortConfig;

/// Builds listeners that cover all ports, with a separate one for each of `ports_of` a protocol
/// that is published in ingress mode.
///
/// The first listener of a target carries the connections of all its host ports, so those that are
/// `published` already stay first.
pub(super) fn for_all_ports<'p>(
    ports_of: impl Fn(u8) -> &'p [PortConfig],
    published: &[u16],
) -> Vec<Listener> {
    let mut listeners = Vec::new();
    for (protocol, name) in [(TCP, "tcp"), (UDP, "udp")] {
        let range = |port, count| Listener { port, protocol, published: None, count };
        let mut last_port = 0;
        for (target, mut host_ports) in host_ports_by_target(ports_of(protocol), name, "ingress") {
            listeners.push(range(last_port + 1, target - 1 - last_port));
            host_ports.sort_by_key(|port| {
                published.iter().position(|old| old == port).unwrap_or(usize::MAX)
            });
            for port in host_ports.into_iter().map(Some) {
                let published = Published { port, is_local: false, is_swarm: true, address: None };
                listeners.push(Listener { published: Some(published), ..range(target, 1) });
            }
            last_port = target;
        }
        listeners.push(range(last_port.saturating_add(1), u16::MAX - last_port));
    }
    listeners.push(Listener { port: 1, protocol: SCTP, published: None, count: u16::MAX });
    listeners.retain(|listener| listener.count > 0);
    listeners
}

/// Publishes the ports with `mode: host` on each floating address alone.
pub(super) fn publish_host_mode_ports<'p>(
    listeners: &mut Vec<Listener>,
    ports_of: impl Fn(u8) -> &'p [PortConfig],
    floating: &[IpAddr],
) {
    for (protocol, name) in [(TCP, "tcp"), (UDP, "udp")] {
        for (target, host_ports) in host_ports_by_target(ports_of(protocol), name, "host") {
            for (port, address) in
                host_ports.iter().flat_map(|port| floating.iter().map(move |ip| (*port, *ip)))
            {
                let published = Published {
                    port: Some(port),
                    is_local: false,
                    is_swarm: false,
                    address: Some(address),
                };
                add_published(
                    listeners,
                    Listener { port: target, protocol, published: Some(published), count: 1 },
                );
            }
        }
    }
}

/// Adds a published port, unless one with its host port is listed. It takes its target out of a
/// range that is not published.
pub(super) fn add_published(listeners: &mut Vec<Listener>, new: Listener) {
    let is_listed = |old: &Listener| {
        let addresses =
            old.published.zip(new.published).map(|(old, new)| [old.address, new.address]);
        let ports = old.published_ports().zip(new.published.and_then(|it| it.port));
        old.protocol == new.protocol
            && addresses.is_some_and(|[old, new]| old == new || old.is_none() || new.is_none())
            && ports.is_some_and(|(ports, port)| ports.contains(&port))
    };
    if listeners.iter().any(is_listed) {
        return;
    }
    let has_target = |old: &Listener| {
        (old.protocol, old.published) == (new.protocol, None)
            && new.port.checked_sub(old.port).is_some_and(|offset| offset < old.count)
    };
    let Some(index) = listeners.iter().position(has_target) else { return listeners.push(new) };
    let old = listeners[index];
    let before = Listener { count: new.port - old.port, ..old };
    let after =
        Listener { port: new.port.saturating_add(1), count: old.count - before.count - 1, ..old };
    listeners.splice(index..=index, [before, new, after].into_iter().filter(|it| it.count > 0));
}

fn host_ports_by_target(
    ports: &[PortConfig],
    protocol: &str,
    mode: &str,
) -> BTreeMap<u16, Vec<u16>> {
    let mut host_ports = BTreeMap::<_, Vec<_>>::new();
    for port in ports {
        if port.protocol == protocol
            && port.publish_mode == mode
            && port.target_port != 0
            && port.published_port != 0
        {
            host_ports.entry(port.target_port).or_default().push(port.published_port);
        }
    }
    host_ports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_cover_every_port_and_keep_the_published_one_first() {
        let port_config = |(protocol, mode, target_port, published_port): (&str, &str, _, _)| {
            let protocol = protocol.to_owned();
            PortConfig { protocol, publish_mode: mode.to_owned(), target_port, published_port }
        };
        let ports = [
            ("tcp", "ingress", 81, 8081),
            ("tcp", "ingress", 80, 8080),
            ("tcp", "ingress", 80, 9090),
            ("tcp", "host", 22, 2222),
            ("udp", "ingress", 1, 7),
            ("udp", "ingress", 65_535, 8),
        ]
        .map(port_config);
        let describe = |published: &[u16]| {
            let describe = |listener: &Listener| match listener.host_ports() {
                Some(host_ports) => format!("{listener} at {host_ports}"),
                None => listener.to_string(),
            };
            let listeners = for_all_ports(|_| &ports, published);
            listeners.iter().map(describe).collect::<Vec<_>>().join(", ")
        };
        let rest = "tcp 81 at 8081, tcp 82-65535, udp 1 at 7, udp 2-65534, udp 65535 at 8";
        assert_eq!(
            describe(&[9090]),
            format!("tcp 1-79, tcp 80 at 9090, tcp 80 at 8080, {rest}, sctp 1-65535")
        );
    }
}
