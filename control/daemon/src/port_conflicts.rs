//! Checks the published ports of a service that is created or changed at run time against the
//! host's own listeners. For services of the configuration file, `show services` reports conflicts.

use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};

use base::host_listeners;
use config::service::{Listener, addresses_overlap};
use dataplane::wire::protocol;
use model::Stored;
use model::objects::Model;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};

use crate::Error;

/// The maximum number of conflicting sockets whose owning process is looked up. Each lookup scans
/// all of `/proc`.
const MAX_OWNER_SEARCHES: usize = 4;
/// The maximum number of listeners per service, and of ports per listener, that [`is_port_unused`]
/// tests with a bind.
const MAX_BIND_TESTS: usize = 16;
/// The processes that hold the sockets with which Podman reserves a container's ports.
const PODMAN_PROGRAMS: [&str; 2] = ["podman", "conmon"];

/// Refuses a service with a published port that a program of this host uses.
pub(crate) fn check_ports(model: &Model, object: &Stored) -> Result<(), Error> {
    let Stored::Service(body) = object else { return Ok(()) };
    let Ok(service) = config::ServiceConfig::from_json(body.clone()) else { return Ok(()) };
    let services = &model.services;
    let old_ports = services.get(&service.name).map_or(&[][..], |old| &old.ports);
    let is_new = |port: &&Listener| {
        port.published.is_some_and(|published| published.port.is_some() && !published.is_swarm)
            && !old_ports.contains(port)
    };
    let new_ports: Vec<_> = service.ports.iter().filter(is_new).collect();
    let is_free = |port: &&Listener| {
        let is_bindable = |number| is_port_unused(port.protocol, number);
        let mut port_numbers = port.published_ports().into_iter().flatten();
        port.ports().len() <= MAX_BIND_TESTS && port_numbers.all(is_bindable)
    };
    if new_ports.len() <= MAX_BIND_TESTS && new_ports.iter().all(is_free) {
        return Ok(());
    }
    let is_own_socket = |socket: &host_listeners::Listener| {
        services
            .values()
            .flat_map(|service| &service.ports)
            .any(|port| is_published_at(port, socket))
    };
    let conflicts = host_listeners::listeners().into_iter().filter(|socket| {
        let collides =
            |port: &&Listener| is_published_at(port, socket) || is_dual_stack(port, socket);
        new_ports.iter().any(collides) && !is_own_socket(socket)
    });
    let is_reservation = |program: &String| {
        service.is_podmans() && PODMAN_PROGRAMS.iter().any(|name| program.contains(name))
    };
    let conflict = conflicts.take(MAX_OWNER_SEARCHES).find_map(|socket| {
        let program = socket.owner().filter(|program| !is_reservation(program))?;
        Some(Error::Occupied { program, port: socket.address.port() })
    });
    conflict.map_or(Ok(()), Err)
}

/// Tests with a bind that no socket uses this port, at any address; `false` is inconclusive. This
/// takes microseconds, whereas each read of `/proc/net/tcp` walks the kernel's whole socket table.
pub(crate) fn is_port_unused(protocol: u8, port: u16) -> bool {
    let kind = if protocol == protocol::TCP { SocketType::STREAM } else { SocketType::DGRAM };
    // The socket is created directly, because the standard library sets `SO_REUSEADDR`, with which
    // the bind would miss connected sockets.
    socket_with(AddressFamily::INET6, kind, SocketFlags::CLOEXEC, None).is_ok_and(|socket| {
        sockopt::set_ipv6_v6only(&socket, false).is_ok()
            && bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))).is_ok()
    })
}

/// Whether `listener` is published at the socket's protocol, port and address.
fn is_published_at(listener: &Listener, socket: &host_listeners::Listener) -> bool {
    publishes_port_of(listener, socket)
        && addresses_overlap(published_address(listener), Some(socket.address.ip()))
}

/// Whether a host socket bound to `::` also occupies the IPv4 address of `listener`. `/proc` does
/// not show `IPV6_V6ONLY`, so this tries to bind the address.
fn is_dual_stack(listener: &Listener, socket: &host_listeners::Listener) -> bool {
    let Some(IpAddr::V4(ip)) = published_address(listener) else { return false };
    if !publishes_port_of(listener, socket) || socket.address.ip() != Ipv6Addr::UNSPECIFIED {
        return false;
    }
    let bind_address = (ip, socket.address.port());
    match socket.protocol {
        protocol::TCP => TcpListener::bind(bind_address).is_err(),
        _ => UdpSocket::bind(bind_address).is_err(),
    }
}

fn publishes_port_of(listener: &Listener, socket: &host_listeners::Listener) -> bool {
    listener.protocol == socket.protocol
        && listener.published_ports().is_some_and(|ports| ports.contains(&socket.address.port()))
}

fn published_address(listener: &Listener) -> Option<IpAddr> {
    listener.published?.address
}

#[cfg(test)]
mod tests {
    use netdev::testing::enter_new_netns;
    use serde_json::json;

    use super::*;

    #[test]
    fn accepted_connection_keeps_its_port_in_use_after_the_listener_closes() {
        netdev::require_root!();
        enter_new_netns();
        let listener = TcpListener::bind("127.0.0.67:0").unwrap();
        let address = listener.local_addr().unwrap();
        let _ends = (std::net::TcpStream::connect(address).unwrap(), listener.accept().unwrap());
        drop(listener);
        assert!(!is_port_unused(protocol::TCP, address.port()));
        assert!(is_port_unused(protocol::UDP, address.port()));
    }

    #[test]
    fn host_listener_conflicts_only_with_the_same_protocol_and_address() {
        netdev::require_root!();
        enter_new_netns();
        let try_publish = |address: &str, port: u16, protocol: &str| {
            let published = format!("{address}{}-{port}", port - 1);
            let ports =
                json!([{ "target": "80-81", "published": published, "protocol": protocol }]);
            let body = json!({ "name": "a", "network": "web", "ports": ports });
            check_ports(&Model::default(), &Stored::Service(body))
        };
        let is_occupied = |address: &str, port: u16| {
            matches!(try_publish(address, port, "tcp"), Err(Error::Occupied { .. }))
        };
        let bound_listener = TcpListener::bind("127.0.0.67:0").unwrap();
        let port = bound_listener.local_addr().unwrap().port();
        for address in ["", "0.0.0.0:", "127.0.0.67:"] {
            assert!(is_occupied(address, port), "{address}");
        }
        assert!(try_publish("127.0.0.68:", port, "tcp").is_ok());
        assert!(try_publish("127.0.0.67:", port, "udp").is_ok());
        let dual_stack = TcpListener::bind("[::]:0").unwrap();
        assert!(is_occupied("127.0.0.68:", dual_stack.local_addr().unwrap().port()));
    }
}
