//! The listeners of a swarm service without the label `heddle.port`: as with Docker's overlay driver, its
//! virtual IP balances every TCP and UDP port.

use std::collections::BTreeMap;

use config::service::{Listener, Published};
use dataplane::wire::protocol::{TCP, UDP};

use super::engine_objects::PortConfig;

/// Builds listeners that cover all ports, with a separate listener for each port that is `published` in ingress mode. A listener has only
/// one published port, so further host ports for the same target are left to Docker's ingress network.
pub(super) fn for_all_ports(published: &[PortConfig]) -> Vec<Listener> {
    let mut listeners = Vec::new();
    for (protocol, name) in [(TCP, "tcp"), (UDP, "udp")] {
        let is_ingress = |port: &&PortConfig| {
            port.protocol == name
                && port.publish_mode == "ingress"
                && port.target_port != 0
                && port.published_port != 0
        };
        let ports = published.iter().rev().filter(is_ingress);
        let ports: BTreeMap<_, _> =
            ports.map(|port| (port.target_port, port.published_port)).collect();
        let range_listener = |port, count| Listener { port, protocol, published: None, count };
        let mut last_port = 0;
        for (target, host_port) in ports {
            listeners.push(range_listener(last_port + 1, target - 1 - last_port));
            let port = Some(host_port);
            let published = Published { port, is_local: false, is_swarm: true, address: None };
            listeners.push(Listener { published: Some(published), ..range_listener(target, 1) });
            last_port = target;
        }
        listeners.push(range_listener(last_port.saturating_add(1), u16::MAX - last_port));
    }
    listeners.retain(|listener| listener.count > 0);
    listeners
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listeners_cover_every_port_exactly_once() {
        let port_config =
            |(protocol, publish_mode, target_port, published_port): (&str, &str, _, _)| {
                let (protocol, publish_mode) = (protocol.to_owned(), publish_mode.to_owned());
                PortConfig { protocol, publish_mode, target_port, published_port }
            };
        let published_ports = [
            ("tcp", "ingress", 81, 8081),
            ("tcp", "ingress", 80, 8080),
            ("tcp", "ingress", 80, 9090),
            ("tcp", "host", 22, 2222),
            ("udp", "ingress", 1, 7),
            ("udp", "ingress", 65_535, 8),
        ];
        let describe = |listener: &Listener| {
            (listener.to_string(), listener.published.and_then(|published| published.port))
        };
        let expected = [
            ("tcp 1-79", None),
            ("tcp 80", Some(8080)),
            ("tcp 81", Some(8081)),
            ("tcp 82-65535", None),
            ("udp 1", Some(7)),
            ("udp 2-65534", None),
            ("udp 65535", Some(8)),
        ];
        let actual: Vec<_> =
            for_all_ports(&published_ports.map(port_config)).iter().map(describe).collect();
        assert_eq!(actual, expected.map(|(ports, published)| (ports.to_owned(), published)));
    }
}
