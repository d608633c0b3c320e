//! The published ports at floating addresses. The host has rules only for the addresses that the
//! cluster has taken, so that it still reaches another machine that has one.

use std::net::{IpAddr, SocketAddr};

use config::service::{FloatingPorts, Listener};
use hostnet::{Forward, HostSetup};
use model::objects::Service;

use super::HostNetwork;

impl HostNetwork {
    /// Removes the ports of other addresses, and leads those that DNAT cannot serve to the proxy.
    pub(super) fn set_floating(&self, setup: &mut HostSetup) {
        setup.forwards.retain_mut(|forward| {
            if let Some(socket) = self.proxy_socket(forward) {
                forward.proxied_to = std::mem::replace(&mut forward.sockets, vec![socket]);
            }
            !forward.is_floating || self.host_address(forward).is_some()
        });
        setup.floating.clone_from(&self.floating);
    }

    /// The ports at which the proxy serves `forward`. At a floating address, those are the mesh
    /// ports at the host's own address.
    pub(super) fn at_own_address(&self, mut forward: Forward) -> Option<Forward> {
        if forward.is_floating {
            let socket = self.proxy_socket(&forward)?;
            let ports = &forward.publication.ports;
            forward.publication.ports =
                socket.port()..=socket.port() + (ports.end() - ports.start());
            forward.publication.address = Some(socket.ip());
        }
        Some(forward)
    }

    fn proxy_socket(&self, forward: &Forward) -> Option<SocketAddr> {
        let host = self.host_address(forward).filter(|host| !forward.has_dnat(host.is_ipv4()))?;
        Some(SocketAddr::new(host, forward.mesh_port?))
    }

    fn host_address(&self, forward: &Forward) -> Option<IpAddr> {
        let address = forward.publication.address.filter(|_| forward.is_floating)?;
        self.floating.iter().find(|it| it.address == address).map(|it| it.host)
    }
}

/// `forward` for each address at which a listener answers.
pub(super) fn at_each_address(
    service: &Service,
    listener: Listener,
    forward: Forward,
) -> Vec<Forward> {
    let floating = &service.spec.floating;
    let mesh_port = floating.socket_of(listener).map(|_| *forward.publication.ports.start());
    let at_address = |FloatingPorts { address, ports, .. }| {
        let mut forward = forward.clone();
        (forward.publication.address, forward.publication.ports) = (Some(address), ports);
        (forward.is_floating, forward.mesh_port) = (true, mesh_port);
        forward
    };
    let mut forwards = Vec::from_iter(floating.ports_of(listener).map(at_address));
    forwards.extend(mesh_port.is_none().then_some(forward));
    forwards
}
