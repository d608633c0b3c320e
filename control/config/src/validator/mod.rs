//! Validation across objects: unique names, addresses, devices and published ports, and references
//! that resolve. Used for the configuration file and for API requests.
//!
//! The file's objects are added first, so a conflict with the file is always reported against the
//! API's object.

mod addresses;
mod docker_ports;
mod floating;
mod parents;
mod ports;
pub(crate) mod problems;
mod services;
mod shared_vips;
mod tunnels;
pub(crate) mod update;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use dataplane::ids::MacAddr;

use self::addresses::AddressOwners;
use self::floating::FloatingServices;
use self::parents::ParentIndex;
use self::problems::{
    check_name, conflict, name_conflict, problems_to_result, unknown_reference_at,
};
use self::shared_vips::VipServices;
use self::tunnels::TunnelIndex;
use self::update::Update;
use crate::service::{PortClaims, protocol_name};
use crate::{
    Address, Driver, Io, Netns, NetworkConfig, Parent, ParentKind, PeerConfig, PortConfig, Problem,
    Remote, Sa, ServiceConfig, Underlay,
};

const MAX_REMOTES: usize = 1_000_000;

/// Identifies a device: its namespace (`None` for heddle's own) and its name there, or the path of
/// a vhost-user socket.
type DeviceKey = (Option<Netns>, String);

/// Indexes the objects accepted so far, and validates each new object against them. The `add_`
/// methods fail with all conflicts, whose paths are relative to the object.
#[derive(Debug, Clone, Default)]
pub struct ObjectValidator {
    /// The networks by name. `None` marks a network that failed validation; its ports are not
    /// checked against it.
    networks: BTreeMap<String, Option<NetworkConfig>>,
    port_names: HashSet<String>,
    services: HashSet<String>,
    published_ports: PortClaims,
    parents: ParentIndex,
    pub(crate) tunnels: TunnelIndex,
    remote_count: usize,
    device_owners: HashMap<DeviceKey, String>,
    ip_owners: AddressOwners,
    vip_services: VipServices,
    floating_services: FloatingServices,
}

impl ObjectValidator {
    /// A validator that has only this one's remotes, in constant time. Their networks and peers
    /// have to be added unchanged.
    pub fn remotes_only(&self) -> Self {
        let remote = Arc::clone(&self.ip_owners.remote);
        let ip_owners = AddressOwners { remote, ..AddressOwners::default() };
        Self { remote_count: self.remote_count, ip_owners, ..Self::default() }
    }

    /// Sets the underlay, which peers and overlay networks require.
    pub fn set_underlay(&mut self, underlay: &Underlay) {
        self.tunnels.set_underlay(Some(underlay.clone()));
    }

    /// Validates a peer against the other objects, and adds it.
    pub fn add_peer(&mut self, peer: &PeerConfig) -> Result<(), Vec<Problem>> {
        let mut problems = self.tunnels.peer_conflicts(peer);
        let port = self.port_names.get(&peer.name).map(|port| format!("port `{port}`"));
        let owner = port.or_else(|| self.describe_parent(&peer.name));
        problems.extend(owner.map(|owner| name_in_use(&peer.name, &owner)));
        problems_to_result(problems)?;
        self.tunnels.insert_peer(peer);
        Ok(())
    }

    /// Validates a static SA against the other objects, and adds it.
    pub fn add_sa(&mut self, sa: &Sa) -> Result<(), Vec<Problem>> {
        let mut problems = self.tunnels.sa_conflicts(sa);
        problems.extend(self.tunnels.check_peer_exists(&sa.peer));
        problems_to_result(problems)?;
        self.tunnels.insert_sa(sa);
        Ok(())
    }

    /// Validates a network against the other objects, and adds it.
    pub fn add_network(&mut self, network: &NetworkConfig) -> Result<(), Vec<Problem>> {
        let is_taken = self.networks.contains_key(&network.name);
        let mut problems =
            Vec::from_iter(check_name("network", &network.name, is_taken, self.networks.len()));
        if let Some(parent) = &network.parent {
            problems.extend(self.parents.network_conflict(network, parent));
            problems.extend(self.parent_device_conflict(parent));
        }
        problems.extend(self.tunnels.overlay_conflicts(network));
        problems_to_result(problems)?;
        if let Some(parent) = &network.parent {
            self.parents.insert_network(network, parent);
        }
        self.tunnels.insert_network(network);
        self.networks.insert(network.name.clone(), Some(network.clone()));
        Ok(())
    }

    /// Records a network's name even if the network is invalid, so that its ports do not also fail
    /// with an unknown network.
    pub(crate) fn declare_network(&mut self, name: &str) {
        self.networks.entry(name.to_owned()).or_insert(None);
    }

    /// Validates a port against the other objects, and adds it.
    pub fn add_port(&mut self, port: &PortConfig) -> Result<(), Vec<Problem>> {
        let name = &port.name;
        let name_problem =
            check_name("port", name, self.port_names.contains(name), self.port_names.len());
        let name_problem = name_problem.or_else(|| {
            let owner = self.describe_parent(name).or_else(|| self.tunnels.name_owner(name))?;
            Some(name_in_use(name, &owner))
        });
        let mut problems =
            Vec::from_iter(name_problem.into_iter().chain(self.device_conflict(port)));
        if let Some(network) = self.referenced_network(&port.network, &mut problems) {
            let parent = network.parent.as_ref();
            let owners = &self.ip_owners;
            problems.extend(parent.and_then(|parent| self.parents.port_conflict(network, parent)));
            problems.extend(port.mac.and_then(|mac| owners.mac_conflict(network, mac, "mac")));
            problems.extend(owners.port_conflicts(port, network));
            problems.extend(ports::network_conflicts(port, network));
        }
        problems_to_result(problems)?;
        self.insert_port(port);
        Ok(())
    }

    /// Validates a guest that is on another host, and adds its [standby
    /// port](PortConfig::standby_port). A remote may have its addresses.
    pub fn add_standby_config(&mut self, guest: &PortConfig) -> Result<(), Vec<Problem>> {
        let remote_owners = std::mem::take(&mut self.ip_owners.remote);
        let result = self.add_port(guest);
        self.ip_owners.remote = remote_owners;
        result?;
        self.remove_port(guest);
        self.add_port(&guest.standby_port())
    }

    /// Validates a service against the other objects, and adds it. Its backends need not exist yet.
    pub fn add_service(&mut self, service: &ServiceConfig) -> Result<(), Vec<Problem>> {
        let is_taken = self.services.contains(&service.name);
        let mut problems =
            Vec::from_iter(check_name("service", &service.name, is_taken, self.services.len()));
        problems.extend(self.published_port_conflict(service));
        if let Some(network) = self.referenced_network(&service.network, &mut problems) {
            problems.extend(service.conflicts(network));
            if let Some(backend_network) = self.referenced_network_at(
                "backend_network",
                service.network_of_backends(),
                &mut problems,
            ) {
                problems.extend(service.lan_conflicts(network, backend_network));
            }
            let is_shared = |vip| !self.vip_services.at(&service.network, vip).is_empty();
            problems.extend(self.ip_owners.vip_conflicts(
                service,
                &vips(service),
                network,
                is_shared,
            ));
            problems.extend(self.vip_services.conflict(service));
            problems.extend(self.floating_services.conflict(service, network));
        }
        problems_to_result(problems)?;
        self.insert_service(service);
        Ok(())
    }

    /// Validates a remote against the other objects, and adds it.
    pub fn add_remote(&mut self, remote: &Remote) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        if self.remote_count >= MAX_REMOTES {
            let expected = format!("at most {MAX_REMOTES} remotes");
            problems.push(name_conflict("network", &remote.network, expected));
        }
        problems.extend(self.tunnels.check_peer_exists(&remote.peer));
        if let Some(network) = self.referenced_network(&remote.network, &mut problems) {
            problems.extend(self.remote_conflicts(remote, network));
        }
        problems_to_result(problems)?;
        self.insert_remote(remote);
        Ok(())
    }

    /// Applies a change to one object: removes the old version, then validates and adds the new
    /// one.
    ///
    /// # Errors
    ///
    /// All conflicts of the new version. The validator is then unchanged.
    pub fn apply(&mut self, update: &Update) -> Result<(), Vec<Problem>> {
        match update {
            Update::Peer { old, new } => {
                old.iter().for_each(|old| self.tunnels.remove_peer(old));
                let result = new.as_ref().map_or(Ok(()), |new| self.add_peer(new));
                result.inspect_err(|_| old.iter().for_each(|old| self.tunnels.insert_peer(old)))
            }
            Update::Endpoint { old, new } => {
                old.iter().for_each(|old| self.remove_port(old));
                let result = new.as_ref().map_or(Ok(()), |new| self.add_port(new));
                result.inspect_err(|_| old.iter().for_each(|old| self.insert_port(old)))
            }
            Update::Remote { old, new } => {
                old.iter().for_each(|old| self.remove_remote(old));
                let result = new.as_ref().map_or(Ok(()), |new| self.add_remote(new));
                result.inspect_err(|_| old.iter().for_each(|old| self.insert_remote(old)))
            }
            Update::Service { old, new } => {
                old.iter().for_each(|old| self.remove_service(old));
                let result = new.as_ref().map_or(Ok(()), |new| self.add_service(new));
                result.inspect_err(|_| old.iter().for_each(|old| self.insert_service(old)))
            }
        }
    }

    fn remote_conflicts(&self, remote: &Remote, network: &NetworkConfig) -> Vec<Problem> {
        if network.driver != Driver::Overlay {
            let found = format!("`{}`, whose driver is \"{}\"", network.name, network.driver);
            return vec![conflict("network", found, "an overlay network")];
        }
        let mut problems =
            self.ip_owners.conflicts(&remote.addresses, network, "address", "remote");
        problems.extend(self.tunnels.check_peer_has_keys(&remote.peer, network));
        // A default MAC address is derived from the IP address, so after an IP conflict a MAC
        // conflict is not reported as well.
        if remote.mac.is_some() || problems.is_empty() {
            let mac = remote.mac_in(network);
            let key = if remote.mac.is_some() { "mac" } else { "address" };
            problems.extend(match mac == network.gateway_mac() {
                true => Some(conflict(key, mac, "a MAC address other than the gateway's")),
                false => self.ip_owners.mac_conflict(network, mac, key),
            });
        }
        problems
    }

    fn insert_port(&mut self, port: &PortConfig) {
        self.port_names.insert(port.name.clone());
        if let Some(Some(NetworkConfig { parent: Some(parent), .. })) =
            self.networks.get(&port.network)
        {
            self.parents.insert_port(parent);
        }
        if let Some(key) = device_key(port) {
            self.device_owners.insert(key, port.name.clone());
        }
        let owner = format!("port `{}`", port.name);
        self.ip_owners.local.insert(&port.network, &port.addresses, port.mac, owner);
    }

    fn insert_remote(&mut self, remote: &Remote) {
        self.remote_count += 1;
        let mac = self.remote_mac(remote);
        let owners = Arc::make_mut(&mut self.ip_owners.remote);
        owners.insert(&remote.network, &remote.addresses, mac, format!("remote {remote}"));
    }

    fn remove_remote(&mut self, remote: &Remote) {
        self.remote_count -= 1;
        let mac = self.remote_mac(remote);
        Arc::make_mut(&mut self.ip_owners.remote).remove(&remote.network, &remote.addresses, mac);
    }

    fn insert_service(&mut self, service: &ServiceConfig) {
        self.services.insert(service.name.clone());
        let owner = service.title();
        self.published_ports.insert_service(service);
        self.floating_services.insert(service);
        self.ip_owners.local.insert(&service.network, &vips(service), None, owner);
        self.vip_services.insert(service);
    }

    fn remove_service(&mut self, service: &ServiceConfig) {
        self.services.remove(&service.name);
        self.published_ports.remove_service(service);
        self.floating_services.remove(service);
        self.vip_services.remove(service);
        let addresses = vips(service);
        self.ip_owners.local.remove(&service.network, &addresses, None);
        for address in addresses {
            if let Some(other) = self.vip_services.at(&service.network, address.ip).first() {
                self.ip_owners.local.insert(&service.network, &[address], None, other.title());
            }
        }
    }

    fn published_port_conflict(&self, service: &ServiceConfig) -> Option<Problem> {
        let mut own_claims = PortClaims::default();
        service.ports.iter().find_map(|&listener| {
            let (port, expected) =
                if let Some((port, owner)) = self.published_ports.conflict_for(service, listener) {
                    (port, format!("a published port not used by {owner}"))
                } else if let Some((port, _)) = own_claims.conflict(listener) {
                    (port, "each published port once".to_owned())
                } else {
                    own_claims.insert(listener, "");
                    return None;
                };
            let found = format!("{} {port}", protocol_name(listener.protocol));
            Some(name_conflict("ports", &found, expected))
        })
    }

    fn remote_mac(&self, remote: &Remote) -> Option<MacAddr> {
        let network = self.networks.get(&remote.network)?.as_ref()?;
        Some(remote.mac_in(network))
    }

    fn remove_port(&mut self, port: &PortConfig) {
        self.port_names.remove(&port.name);
        if let Some(Some(NetworkConfig { parent: Some(parent), .. })) =
            self.networks.get(&port.network)
        {
            self.parents.remove_port(parent);
        }
        if let Some(key) = device_key(port) {
            self.device_owners.remove(&key);
        }
        self.ip_owners.local.remove(&port.network, &port.addresses, port.mac);
    }

    /// If `name` is a network's parent device, returns a description of it for error messages.
    fn describe_parent(&self, name: &str) -> Option<String> {
        self.parents.network_on(name).map(|network| format!("the parent of network `{network}`"))
    }

    /// Looks up the network that an object refers to; `None` if it is invalid or unknown. An
    /// unknown name adds an error to `problems`.
    fn referenced_network(
        &self,
        name: &str,
        problems: &mut Vec<Problem>,
    ) -> Option<&NetworkConfig> {
        self.referenced_network_at("network", name, problems)
    }

    fn referenced_network_at(
        &self,
        key: &str,
        name: &str,
        problems: &mut Vec<Problem>,
    ) -> Option<&NetworkConfig> {
        let network = self.networks.get(name);
        let names = self.networks.keys().map(String::as_str);
        problems
            .extend(network.is_none().then(|| unknown_reference_at(key, name, "network", names)));
        network?.as_ref()
    }

    /// Rejects a parent that shares its device or its name with a port. Names must differ, since
    /// commands accept either.
    fn parent_device_conflict(&self, parent: &Parent) -> Option<Problem> {
        let device = &parent.device;
        let expected = if let Some(port) = self.device_owners.get(&(None, device.clone())) {
            format!("a device not used by port `{port}`")
        } else if self.port_names.contains(device) {
            format!("a device whose name is not used by port `{device}`")
        } else if self.tunnels.is_peer(device) {
            "a device that is not a peer".to_owned()
        } else if self.tunnels.is_underlay_device(device) && parent.kind == ParentKind::Bridge {
            "a device that is not the underlay's device".to_owned()
        } else if self.tunnels.is_underlay_device(device) && parent.io == Io::AfXdp {
            let expected = "`auto` or `af_packet` on the underlay's device";
            return Some(conflict("io", "`af_xdp`", expected));
        } else {
            return None;
        };
        let key = if parent.kind == ParentKind::Bridge { "bridge" } else { "parent" };
        Some(name_conflict(key, device, expected))
    }

    fn device_conflict(&self, port: &PortConfig) -> Option<Problem> {
        let key = device_key(port)?;
        let (netns, name) = &key;
        let expected = if let Some(owner) = self.device_owners.get(&key) {
            let netns = netns.as_ref().map_or("heddle's namespace".to_owned(), Netns::to_string);
            format!("a device not used by port `{owner}` in {netns}")
        } else if let Some(network) = self.parents.network_on(name).filter(|_| netns.is_none()) {
            format!("a device that is not the parent of network `{network}`")
        } else if self.tunnels.is_underlay_device(name) && netns.is_none() {
            let problem = name_conflict("device", name, "a device that is not the underlay's");
            return Some(if port.lan {
                problem.with_advice(crate::ONE_CARD_ADVICE)
            } else {
                problem
            });
        } else {
            return None;
        };
        let key = if port.device.vhost_user().is_some() { "socket" } else { "device" };
        Some(name_conflict(key, name, expected))
    }
}

fn name_in_use(name: &str, owner: &str) -> Problem {
    name_conflict("name", name, format!("a name not used by {owner}"))
        .with_sentence(format!("{owner} has that name"))
}

fn vips(service: &ServiceConfig) -> Vec<Address> {
    service.vips.iter().map(|&ip| Address { ip, prefix_len: None }).collect()
}

fn device_key(port: &PortConfig) -> Option<DeviceKey> {
    if let Some(vhost_user) = port.device.vhost_user() {
        return Some((None, vhost_user.socket.display().to_string()));
    }
    Some((port.device.netns().cloned(), port.device.name()?.to_owned()))
}
