//! Services on a LAN: their external backends, and which of their VIPs this host holds.
//!
//! An *external backend* is an address that no endpoint has, in a network that can have other
//! hosts. What is [observed](LanState) about them is local, so it is no part of a specification.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use config::service::{BackendTarget, Mode};
use config::{ServiceConfig, Subnet};
use dataplane::ids::MacAddr;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::objects::{Change, Model, Network, Plan, Service};
use crate::{Inventory, LanAddresses};

/// What this host has observed for its services on LANs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LanState {
    /// The resolved next hops of external backends, by network and address.
    pub next_hops: BTreeMap<String, BTreeMap<IpAddr, ResolvedHop>>,
    /// The services with failover whose VIPs this host holds.
    pub held_services: BTreeSet<String>,
    /// By the name of a service with failover. They are stored apart.
    #[serde(skip)]
    pub handovers: BTreeMap<String, Handover>,
    /// `None` without conflict detection: this host has all of its addresses. It is stored apart.
    #[serde(skip)]
    pub addresses: Option<LanAddresses>,
}

/// This host's part in keeping a service's connections through a move of its VIPs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handover {
    /// Whether this host has given the VIPs up, and still serves the packets that reach it.
    pub is_finishing: bool,
    /// The MAC address in each network of the host that gets the packets without an entry here.
    pub secondary: BTreeMap<String, u64>,
}

/// A next hop that has answered ARP or neighbour discovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedHop {
    /// Its MAC address in the last answer.
    pub mac: [u8; 6],
    /// Whether it has stopped answering.
    pub is_silent: bool,
    /// Whether it is this host.
    #[serde(default)]
    pub is_own_host: bool,
}

impl ResolvedHop {
    /// A next hop that has just answered.
    pub const fn at(mac: MacAddr) -> Self {
        Self { mac: mac.0, is_silent: false, is_own_host: false }
    }
}

/// The path to an external backend.
#[derive(Debug, Clone, Copy)]
pub struct ExternalPath<'m> {
    /// The backend's address.
    pub address: IpAddr,
    /// The backend itself, or the LAN's router.
    pub next_hop: IpAddr,
    /// The subnet of the next hop.
    pub subnet: &'m Subnet,
    /// The source address of solicitations and health checks.
    pub source: IpAddr,
    /// `None` until the next hop has answered.
    pub resolved: Option<ResolvedHop>,
}

impl ExternalPath<'_> {
    /// The next hop's MAC address, once it is resolved.
    pub fn mac(&self) -> Option<MacAddr> {
        self.resolved.map(|hop| MacAddr(hop.mac))
    }
}

/// Why an external backend has no path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum NoPath {
    #[error("it is outside the network's subnets, and `reserved` has no `{0}`")]
    NoRouter(&'static str),
    #[error("the network has no gateway address in the subnet that leads to it")]
    NoGateway,
    #[error("it is not the address of another host")]
    NotAHost,
    #[error("on a named bridge, it needs a `vip` of its IP version that this host holds")]
    NoVip,
    #[error("this host has not taken the gateway's address")]
    GatewayNotHeld,
    #[error("`backend_network` needs a `parent` or a LAN port in both networks")]
    NoLan,
    #[error("it is an endpoint, which serves only the services of its own network")]
    ForeignEndpoint,
}

impl Model {
    /// The services whose VIPs can move between hosts.
    pub fn failover_services(&self) -> impl Iterator<Item = &Arc<ServiceConfig>> {
        let networks = self.networks.values().filter(|network| network.spec.overlay.is_none());
        let services = networks.flat_map(|network| self.services_of(network.id));
        services.map(|service| &service.spec).filter(|config| config.failover.is_some())
    }

    /// What this host has observed for its services on LANs.
    pub fn lan_state(&self) -> &LanState {
        &self.lan_state
    }

    /// Whether a network can have hosts that are not endpoints.
    pub fn can_have_lan(&self, network: &Network) -> bool {
        network.spec.parent.is_some() || !self.has_only_known_macs(network)
    }

    /// Whether this host answers for a service's VIPs. Without failover it always does.
    pub fn holds_vips(&self, service: &str) -> bool {
        self.services.get(service).is_none_or(|service| service.spec.failover.is_none())
            || self.lan_state.held_services.contains(service)
    }

    /// The path to a backend, or why it has none. `None` if the backend is not external.
    pub fn external_path(
        &self,
        service: &Service,
        backend: &BackendTarget,
    ) -> Option<Result<ExternalPath<'_>, NoPath>> {
        let BackendTarget::Address(address, _) = *backend else { return None };
        let network = self.networks.get(&service.spec.network)?;
        if let Some(other) = &service.spec.backend_network {
            let other = self.networks.get(other)?;
            return Some(match self.address_owner(other.id, backend) {
                _ if !self.can_have_lan(network) || !self.can_have_lan(other) => Err(NoPath::NoLan),
                Some(_) => Err(NoPath::ForeignEndpoint),
                None => self.path_to(other, service, address),
            });
        }
        // The kernel translates a container's port itself, and only to an endpoint.
        let is_external = self.can_have_lan(network)
            && !service.spec.is_container_port()
            && self.address_owner(service.segment, backend).is_none();
        is_external.then(|| self.path_to(network, service, address))
    }

    /// The paths to a service's external backends, including removed ones that drain.
    pub fn external_paths<'m>(
        &'m self,
        service: &'m Service,
    ) -> impl Iterator<Item = ExternalPath<'m>> {
        service.targets().filter_map(|target| self.external_path(service, target)?.ok())
    }

    /// The paths to the external backends on a network's LAN, for the services of all networks.
    pub fn paths_in<'m>(&'m self, network: &'m Network) -> impl Iterator<Item = ExternalPath<'m>> {
        self.services_backed_in(network).flat_map(|service| self.external_paths(service))
    }

    /// The socket address of a resolved external backend, for the service's `port` and one IP
    /// version, and the MAC address of its next hop.
    pub fn external_backend(
        &self,
        service: &Service,
        backend: &BackendTarget,
        (is_ipv4, port): (bool, u16),
    ) -> Option<(SocketAddr, MacAddr)> {
        let BackendTarget::Address(address, own_port) = *backend else { return None };
        let path = self.external_path(service, backend)?.ok()?;
        let socket = (address, own_port.unwrap_or(port)).into();
        (address.is_ipv4() == is_ipv4).then_some((socket, path.mac()?))
    }

    /// Why an explicit VIP can serve no client, and what to do: all backends are addresses of the
    /// other IP version.
    pub fn unserved_vip(&self, service: &Service) -> Option<(String, String)> {
        let backends = &service.spec.backends;
        let has_other_version = |vip: &IpAddr, target: &BackendTarget| matches!(target, BackendTarget::Address(ip, _) if ip.is_ipv4() != vip.is_ipv4());
        let mut vips = service.spec.vips.iter().filter(|_| !backends.is_empty());
        let vip = vips.find(|vip| backends.iter().all(|it| has_other_version(vip, &it.target)))?;
        let version = if vip.is_ipv4() { "IPv4" } else { "IPv6" };
        let problem = format!("{vip} serves nobody, because no backend has an {version} address");
        Some((problem, format!("list the backends' {version} addresses too, or remove that `vip`")))
    }

    fn path_to<'m>(
        &self,
        network: &'m Network,
        service: &Service,
        address: IpAddr,
    ) -> Result<ExternalPath<'m>, NoPath> {
        let spec = &network.spec;
        let is_same_version = |other: &IpAddr| other.is_ipv4() == address.is_ipv4();
        let next_hop = match spec.subnet_of(address) {
            _ if !pipelines::packet::address::is_routable(address) => return Err(NoPath::NotAHost),
            Some(_) => address,
            None => {
                let is_router = |name: &str| matches!(name, "router" | "router6");
                let routers = spec.reserved.iter().filter(|entry| is_router(&entry.name));
                let router = routers.map(|entry| entry.address).find(is_same_version);
                let name = if address.is_ipv4() { "router" } else { "router6" };
                router.ok_or(NoPath::NoRouter(name))?
            }
        };
        let subnet = spec.subnet_of(next_hop).ok_or(NoPath::NoGateway)?;
        let gateway = subnet.gateway.ok_or(NoPath::NoGateway)?;
        if !subnet.is_host(next_hop) || next_hop == gateway || service.vips.contains(&address) {
            return Err(NoPath::NotAHost);
        }
        // On a named bridge, the answers to the gateway's address would go to the kernel.
        let source = if spec.bridge().is_some() {
            let vips = self.held_vips(service).filter(is_same_version);
            let vip = vips.min_by_key(|vip| !subnet.prefix.contains(vip));
            vip.filter(|_| service.spec.mode == Mode::Vip).ok_or(NoPath::NoVip)?
        } else {
            self.held_gateway(network, subnet).ok_or(NoPath::GatewayNotHeld)?
        };
        let next_hops = self.lan_state.next_hops.get(&spec.name);
        let resolved = next_hops.and_then(|hops| hops.get(&next_hop)).copied();
        Ok(ExternalPath { address, next_hop, subnet, source, resolved })
    }
}

impl Network {
    /// The MAC address at which the hosts of a LAN reach the network's VIPs. The kernel takes the
    /// gateway's frames on a named bridge, so there it is another one.
    pub fn vip_mac(&self) -> MacAddr {
        match self.spec.bridge() {
            Some(_) => config::derive_mac([], &format!("VIPs of {}", self.gateway_mac), 0),
            None => self.gateway_mac,
        }
    }
}

impl Inventory {
    /// Plans a change of what is observed for the services on LANs; `None` if it is unchanged.
    pub fn observe_lans(&self, state: LanState) -> Option<Plan> {
        if *self.model.lan_state == state {
            return None;
        }
        let mut next = self.clone();
        next.model.lan_state = Arc::new(state);
        let models = [&self.model, &next.model];
        let is_network_affected = |network: &&Arc<Network>| {
            let [old, new] = models.map(|model| {
                (
                    Vec::from_iter(model.held_gateways(network)),
                    model.awaits_answers_on_ipvlan(network),
                )
            });
            old != new
        };
        let is_service_affected = |service: &&Arc<Service>| {
            let [old, new] = models.map(|model| {
                let hops = model.external_paths(service).map(|path| path.resolved);
                let handover = model.lan_state.handovers.get(&service.spec.name);
                (Vec::from_iter(model.held_vips(service)), Vec::from_iter(hops), handover)
            });
            old != new
        };
        let networks = self.model.networks.values().filter(is_network_affected);
        let networks =
            networks.map(|it| Change::NetworkChanged { old: it.clone(), new: it.clone() });
        let services = self.model.services.values().filter(is_service_affected);
        let changes = networks.chain(services.map(Change::service_recompiled)).collect();
        Some(Plan { next, changes, ..Plan::default() })
    }
}
