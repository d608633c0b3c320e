//! Validation of a service against its network.

use dataplane::wire::protocol;

use super::problems::conflict;
use crate::document::report::Problem;
use crate::network::NetworkConfig;
use crate::network::parent::ParentKind;
use crate::service::{Backend, BackendTarget, Forwarding, Listener, Mode, ServiceConfig};

impl ServiceConfig {
    /// Validates the service's ports, backends and VIPs against each other and against its network.
    /// Key paths are relative to the service.
    pub(super) fn conflicts(&self, network: &NetworkConfig) -> Vec<Problem> {
        let mut problems = Vec::new();
        if let Some(listener) = self.overlapping_listener() {
            problems.push(conflict("ports", listener, "each port once"));
        }
        problems.extend(self.backend_port_overflow());
        let target_at = |index: usize| &self.backends[index].target;
        let is_duplicate =
            |index: usize| (0..index).any(|other| target_at(other) == target_at(index));
        if let Some(index) = (0..self.backends.len()).find(|&index| is_duplicate(index)) {
            problems.push(conflict("backends", target_at(index), "each backend once"));
        }
        let sctp_listener = self.ports.iter().find(|port| port.protocol == protocol::SCTP);
        let overrides_port = |backend: &&Backend| {
            sctp_listener
                .zip(backend.target.port())
                .is_some_and(|(listener, port)| listener.port != port)
        };
        if let Some(backend) = self.backends.iter().find(overrides_port) {
            let expected = "the service's own port: sctp ports can't be translated";
            problems.push(conflict("backends", &backend.target, expected));
        }
        // Only the kernel translates SCTP's ports, and it needs the backend's own address.
        let is_published_sctp =
            |port: &&Listener| port.protocol == protocol::SCTP && port.published.is_some();
        if let Some(port) = self.ports.iter().find(is_published_sctp)
            && !self.is_container_port()
        {
            let expected = "tcp or udp: sctp is published only by a service with mode = \"dnsrr\" and one backend";
            problems.push(conflict("ports", port, expected));
        }
        let network_name = || format!("`{}`", network.name);
        if network.isolated && !self.is_container_port() {
            problems.push(conflict("network", network_name(), "a network that is not `isolated`"));
        } else if network.is_on_lan() && self.is_published() {
            let expected = "a network without `parent`, which published ports need";
            problems.push(conflict("network", network_name(), expected));
        } else if network.parent.as_ref().is_some_and(|parent| parent.kind == ParentKind::Ipvlan) {
            let expected = "a network without `ipvlan`, which passes only its endpoints' addresses";
            problems.push(conflict("network", network_name(), expected));
        } else if self.mode == Mode::Vip && network.subnets.iter().all(|s| s.gateway.is_none()) {
            let expected = "a network with a gateway, which answers for virtual IP addresses";
            problems.push(conflict("network", network_name(), expected));
        } else if self.is_allocated() && network.overlay.is_some() {
            // An overlay needs an explicit VIP, because each host would allocate a different one.
            let expected = "an address, the same on every host of the overlay network";
            problems.push(conflict("vip", "nothing", expected));
        }
        let is_auto_ingress_port = |port: &&Listener| {
            port.published.is_some_and(|published| published.port.is_none() && !published.is_local)
        };
        if let Some(port) = network.overlay.and(self.ports.iter().find(is_auto_ingress_port)) {
            // An overlay needs an explicit published port, because each host would allocate a
            // different one.
            let expected = "an explicit published port, the same on every host of the overlay \
                network, or mode = \"host\"";
            problems.push(conflict("ports", format!("\"auto\" for {port}"), expected));
        }
        for &vip in &self.vips {
            if network.subnet_of(vip).is_some_and(|subnet| subnet.gateway.is_none()) {
                let expected = "an address in a subnet with a gateway";
                problems.push(conflict("vip", vip, expected));
            }
        }
        problems
    }

    fn overlapping_listener(&self) -> Option<Listener> {
        let mut listeners = self.ports.clone();
        listeners.sort_by_key(|listener| (listener.protocol, listener.port));
        let overlaps = |pair: &&[Listener]| {
            pair[0].protocol == pair[1].protocol
                && pair[0].ports().contains(&pair[1].port)
                && !pair[0].shares_target_with(pair[1])
        };
        listeners.windows(2).find(overlaps).map(|pair| pair[1])
    }

    /// Checks that no backend's own port is so high that the service's longest port range, starting
    /// there, would exceed 65535.
    fn backend_port_overflow(&self) -> Option<Problem> {
        let count = self.ports.iter().map(|listener| listener.count).max()?;
        let max_port = u16::MAX - count.saturating_sub(1);
        let mut targets = self.backends.iter().map(|backend| &backend.target);
        let target = targets.find(|target| target.port().is_some_and(|port| port > max_port))?;
        let expected = format!("a port of at most {max_port}, so that {count} ports end by 65535");
        Some(conflict("backends", target, expected))
    }

    /// Validates the keys for a LAN against the service's network, and that of its backends.
    pub(super) fn lan_conflicts(
        &self,
        network: &NetworkConfig,
        backend_network: &NetworkConfig,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        let network_name = || format!("`{}`", network.name);
        if let Some(key) = network.overlay.and(self.lan_key()) {
            let expected = format!("a network that is no overlay, which `{key}` needs");
            problems.push(conflict("network", network_name(), expected));
        }
        if self.backend_network.is_some() {
            problems.extend(self.backend_network_conflict(network, backend_network));
        }
        if self.forwarding != Forwarding::Direct {
            return problems;
        }
        if network.bridge().is_some() {
            let expected = "a network with a `parent` or a LAN port instead of `bridge`, which \
                direct routing needs";
            problems.push(conflict("network", network_name(), expected));
        }
        for backend in &self.backends {
            let BackendTarget::Address(address, port) = backend.target else { continue };
            let expected = if port.is_some_and(|port| self.ports.iter().any(|it| it.port != port)) {
                "the service's own port: direct routing changes no port"
            } else if backend_network.subnet_of(address).is_none() {
                "an address in the network's subnets: direct routing does not cross a router"
            } else {
                continue;
            };
            problems.push(conflict("backends", &backend.target, expected));
        }
        problems
    }

    fn backend_network_conflict(
        &self,
        network: &NetworkConfig,
        other: &NetworkConfig,
    ) -> Option<Problem> {
        let mut targets = self.backends.iter().map(|backend| &backend.target);
        if let Some(name) = targets.find(|target| matches!(target, BackendTarget::Endpoint(_))) {
            return Some(conflict("backends", name, "an address, which `backend_network` needs"));
        }
        if let Some(vip) = self.vips.iter().find(|vip| other.subnet_of(**vip).is_some()) {
            let expected =
                format!("an address outside `{}`, or a service of that network", other.name);
            return Some(conflict("vip", vip, expected));
        }
        if network.bridge().is_some() {
            let expected = "a network without `bridge`, which `backend_network` needs";
            return Some(conflict("network", format!("`{}`", network.name), expected));
        }
        let is_ipvlan = other.parent.as_ref().is_some_and(|it| it.kind == ParentKind::Ipvlan);
        let expected = if other.overlay.is_some() {
            "a network that is no overlay"
        } else if other.bridge().is_some() || other.isolated || is_ipvlan {
            "a network without `bridge`, `isolated` and `ipvlan`"
        } else if other.subnets.iter().all(|subnet| subnet.gateway.is_none()) {
            "a network with a `gateway`, which is heddle's address there"
        } else {
            return None;
        };
        Some(conflict("backend_network", format!("`{}`", other.name), expected))
    }
}
