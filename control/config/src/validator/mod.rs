//! Validation across objects: unique names, addresses, devices and published ports, and references
//! that resolve. Used for the configuration file and for API requests.
//!
//! The file's objects are added first, so a conflict with the file is always reported against the
//! API's object.

mod addresses;
mod parent_macs;
mod parents;
pub(crate) mod problems;
mod services;
pub(crate) mod step;
mod tunnels;

use std::collections::{BTreeMap, HashMap, HashSet};

use dataplane::ids::MacAddr;

use self::addresses::AddressOwners;
use self::parents::Parents;
use self::problems::{MAX_OBJECTS, full, missing, name_conflict, taken};
use self::step::Step;
use self::tunnels::Tunnels;
use crate::device::Io;
use crate::device::Netns;
use crate::document::Path;
use crate::document::report::{Kind, Problem};
use crate::network::Network;
use crate::network::driver::Driver;
use crate::network::parent::{Parent, ParentKind};
use crate::port::remote::Remote;
use crate::port::{Address, Port};
use crate::service::{PortClaims, Service, protocol_name};
use crate::underlay::Underlay;
use crate::underlay::peer::Peer;
use crate::underlay::sa::Sa;

/// Maximum number of remotes.
const MAX_REMOTES: usize = 1_000_000;

/// Identifies a device: its namespace (`None` for heddle's own) and its name there.
type DeviceKey = (Option<Netns>, String);

/// Indexes the objects accepted so far, and validates each new object against them.
#[derive(Debug, Clone, Default)]
pub struct ObjectValidator {
    /// `None` is a network that was refused: nothing can be said about its ports.
    networks: BTreeMap<String, Option<Network>>,
    ports: HashSet<String>,
    services: HashSet<String>,
    /// The service of each published port, as messages call it.
    published: PortClaims,
    parents: Parents,
    tunnels: Tunnels,
    remotes: usize,
    /// The owner of each device of ports, by namespace and name.
    devices: HashMap<DeviceKey, String>,
    addresses: AddressOwners,
}

impl ObjectValidator {
    /// Notes the underlay, without which there are neither peers nor overlay networks.
    pub fn set_underlay(&mut self, underlay: &Underlay) {
        self.tunnels.set_underlay(Some(underlay.clone()));
    }

    /// Remembers that the underlay was refused, so that nothing is told that there is none.
    pub(crate) fn refuse_underlay(&mut self) {
        self.tunnels.set_underlay(None);
    }

    /// Accepts a peer, or says what is wrong with it beside the others.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the peer.
    pub fn add_peer(&mut self, peer: &Peer) -> Result<(), Vec<Problem>> {
        let mut problems = self.tunnels.clash_of_peer(peer);
        let taken = if self.ports.contains(&peer.name) {
            Some(format!("a name not used by port `{}`", peer.name))
        } else {
            let user = self.parents.user(&peer.name);
            user.map(|network| format!("a name not used by the parent of network `{network}`"))
        };
        problems.extend(taken.map(|expected| name_conflict("name", &peer.name, expected)));
        if !problems.is_empty() {
            return Err(problems);
        }
        self.tunnels.count_peer(peer);
        Ok(())
    }

    /// Remembers a peer that was refused, so that its remotes are not told that it is missing.
    pub(crate) fn refuse_peer(&mut self, name: &str) {
        self.tunnels.refuse_peer(name);
    }

    /// Accepts a manual security association, or says what is wrong with it beside the others.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the association.
    pub fn add_sa(&mut self, sa: &Sa) -> Result<(), Vec<Problem>> {
        let mut problems = self.tunnels.clash_of_sa(sa);
        if !self.tunnels.is_peer(&sa.peer) {
            problems.push(missing(&sa.peer, "peer", self.tunnels.peers()));
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        self.tunnels.count_sa(sa);
        Ok(())
    }

    /// Accepts a network, or says what is wrong with it beside the others.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the network.
    pub fn add_network(&mut self, network: &Network) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        if self.networks.contains_key(&network.name) {
            problems.push(taken(&network.name, "network"));
        } else if self.networks.len() >= MAX_OBJECTS {
            problems.push(full("networks"));
        }
        if let Some(parent) = &network.parent {
            problems.extend(self.parents.clash(network, parent));
            problems.extend(self.parent_is_port(parent));
        }
        problems.extend(self.tunnels.clash_of_network(network));
        if !problems.is_empty() {
            return Err(problems);
        }
        if let Some(parent) = &network.parent {
            self.parents.count(network, parent);
        }
        self.tunnels.count_network(network);
        self.networks.insert(network.name.clone(), Some(network.clone()));
        Ok(())
    }

    /// Remembers a network that was refused, so that its ports are not told that it is missing.
    pub(crate) fn refuse_network(&mut self, name: &str) {
        self.networks.entry(name.to_owned()).or_insert(None);
    }

    /// Accepts a port, or says what is wrong with it beside the others.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the port.
    pub fn add_port(&mut self, port: &Port) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        if self.ports.contains(&port.name) {
            problems.push(taken(&port.name, "port"));
        } else if self.ports.len() >= MAX_OBJECTS {
            problems.push(full("ports"));
        } else if let Some(network) = self.parents.user(&port.name) {
            let expected = format!("a name not used by the parent of network `{network}`");
            problems.push(name_conflict("name", &port.name, expected));
        } else if let Some(what) = self.tunnels.named(&port.name) {
            let expected = format!("a name not used by {what}");
            problems.push(name_conflict("name", &port.name, expected));
        }
        self.check_device(port, &mut problems);
        match self.networks.get(&port.network) {
            None => problems.push(self.no_network(&port.network)),
            Some(None) => {}
            Some(Some(network)) => {
                let parent = network.parent.as_ref();
                problems.extend(parent.and_then(|p| self.parents.clash_of_port(network, p)));
                problems.extend(
                    port.mac.and_then(|mac| self.addresses.clash_of_mac(&network.name, mac)),
                );
                problems.extend(self.addresses.clash_of_addresses(
                    &port.addresses,
                    network,
                    ("address", "port"),
                ));
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        self.count(port);
        Ok(())
    }

    /// Accepts a service, or says what is wrong with it beside the others. Its backends may come later.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the service.
    pub fn add_service(&mut self, service: &Service) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        if self.services.contains(&service.name) {
            problems.push(taken(&service.name, "service"));
        } else if self.services.len() >= MAX_OBJECTS {
            problems.push(full("services"));
        }
        problems.extend(self.clash_of_published(service));
        match self.networks.get(&service.network) {
            None => problems.push(self.no_network(&service.network)),
            Some(None) => {}
            Some(Some(network)) => {
                problems.extend(service.clashes(network));
                let vips = vips(service);
                problems.extend(self.addresses.clash_of_addresses(
                    &vips,
                    network,
                    ("vip", "service"),
                ));
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        self.count_service(service);
        Ok(())
    }

    /// Accepts a remote, or says what is wrong with it beside the others.
    ///
    /// # Errors
    ///
    /// Everything that clashes, with paths that start at the remote.
    pub fn add_remote(&mut self, remote: &Remote) -> Result<(), Vec<Problem>> {
        let mut problems = Vec::new();
        if self.remotes >= MAX_REMOTES {
            let expected = format!("at most {MAX_REMOTES} remotes");
            problems.push(name_conflict("network", &remote.network, expected));
        }
        if !self.tunnels.is_peer(&remote.peer) {
            problems.push(missing(&remote.peer, "peer", self.tunnels.peers()));
        }
        match self.networks.get(&remote.network) {
            None => problems.push(self.no_network(&remote.network)),
            Some(None) => {}
            Some(Some(network)) => problems.extend(self.clash_of_remote(remote, network)),
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        self.count_remote(remote);
        Ok(())
    }

    /// Takes a step: forgets what goes, and accepts what comes in its place.
    ///
    /// # Errors
    ///
    /// Everything that keeps what comes from fitting beside the others; all is as it was then.
    pub fn step(&mut self, step: &Step) -> Result<(), Vec<Problem>> {
        match step {
            Step::Peer { old, new } => {
                old.iter().for_each(|old| self.tunnels.forget_peer(old));
                let fits = new.as_ref().map_or(Ok(()), |new| self.add_peer(new));
                fits.inspect_err(|_| old.iter().for_each(|old| self.tunnels.count_peer(old)))
            }
            Step::Endpoint { old, new } => {
                old.iter().for_each(|old| self.forget_port(old));
                let fits = new.as_ref().map_or(Ok(()), |new| self.add_port(new));
                fits.inspect_err(|_| old.iter().for_each(|old| self.count(old)))
            }
            Step::Remote { old, new } => {
                old.iter().for_each(|old| self.forget_remote(old));
                let fits = new.as_ref().map_or(Ok(()), |new| self.add_remote(new));
                fits.inspect_err(|_| old.iter().for_each(|old| self.count_remote(old)))
            }
            Step::Service { old, new } => {
                old.iter().for_each(|old| self.forget_service(old));
                let fits = new.as_ref().map_or(Ok(()), |new| self.add_service(new));
                fits.inspect_err(|_| old.iter().for_each(|old| self.count_service(old)))
            }
        }
    }

    /// What keeps a remote from being in a network.
    fn clash_of_remote(&self, remote: &Remote, network: &Network) -> Vec<Problem> {
        if network.driver != Driver::Overlay {
            let path = Path::default().key("network");
            let found = format!("`{}`, whose driver is \"{}\"", network.name, network.driver);
            let expected = "an overlay network";
            return vec![Problem::new(Kind::Conflict, path, found, expected, "")];
        }
        let mut problems =
            self.addresses.clash_of_addresses(&remote.addresses, network, ("address", "remote"));
        problems.extend(self.tunnels.clash_of_keys(&remote.peer, network));
        // A default follows the address: where that clashes, so does this.
        if remote.mac.is_some() || problems.is_empty() {
            let mac = remote.station(network);
            let clash = if mac == crate::network::mac::gateway_mac(network) {
                let expected = "a MAC address other than the gateway's".to_owned();
                Some(Problem::new(Kind::Conflict, Path::default(), mac.to_string(), expected, ""))
            } else {
                self.addresses.clash_of_mac(&network.name, mac)
            };
            let key = if remote.mac.is_some() { "mac" } else { "address" };
            let path = Path::default().key(key);
            problems.extend(clash.map(|problem| Problem { key: path, ..problem }));
        }
        problems
    }

    fn count(&mut self, port: &Port) {
        self.ports.insert(port.name.clone());
        if let Some(Some(Network { parent: Some(parent), .. })) = self.networks.get(&port.network) {
            self.parents.count_port(parent);
        }
        if let Some(place) = place(port) {
            self.devices.insert(place, port.name.clone());
        }
        let owner = format!("port `{}`", port.name);
        self.addresses.take(&port.network, &port.addresses, port.mac, owner);
    }

    fn count_remote(&mut self, remote: &Remote) {
        self.remotes += 1;
        let mac = self.station(remote);
        self.addresses.take(&remote.network, &remote.addresses, mac, format!("remote {remote}"));
    }

    fn forget_remote(&mut self, remote: &Remote) {
        self.remotes -= 1;
        let mac = self.station(remote);
        self.addresses.release(&remote.network, &remote.addresses, mac);
    }

    fn count_service(&mut self, service: &Service) {
        self.services.insert(service.name.clone());
        let owner = service.title();
        service.ports.iter().for_each(|port| self.published.insert(*port, &owner));
        self.addresses.take(&service.network, &vips(service), None, owner);
    }

    fn forget_service(&mut self, service: &Service) {
        self.services.remove(&service.name);
        service.ports.iter().for_each(|port| self.published.remove(*port));
        self.addresses.release(&service.network, &vips(service), None);
    }

    /// What keeps a service's ports from being published.
    fn clash_of_published(&self, service: &Service) -> Option<Problem> {
        let mut own = PortClaims::default();
        service.ports.iter().find_map(|&listener| {
            let (port, expected) = if let Some((port, owner)) = self.published.conflict(listener) {
                (port, format!("a published port not used by {owner}"))
            } else if let Some((port, _)) = own.conflict(listener) {
                (port, "each published port once".to_owned())
            } else {
                own.insert(listener, "");
                return None;
            };
            let found = format!("{} {port}", protocol_name(listener.protocol));
            Some(name_conflict("ports", &found, expected))
        })
    }

    fn station(&self, remote: &Remote) -> Option<MacAddr> {
        let network = self.networks.get(&remote.network)?.as_ref()?;
        Some(remote.station(network))
    }

    fn forget_port(&mut self, port: &Port) {
        self.ports.remove(&port.name);
        if let Some(Some(Network { parent: Some(parent), .. })) = self.networks.get(&port.network) {
            self.parents.forget_port(parent);
        }
        if let Some(place) = place(port) {
            self.devices.remove(&place);
        }
        self.addresses.release(&port.network, &port.addresses, port.mac);
    }

    fn no_network(&self, name: &str) -> Problem {
        missing(name, "network", self.networks.keys().map(String::as_str))
    }

    /// Devices of ports and parents are different, and so are their names: commands take either.
    fn parent_is_port(&self, parent: &Parent) -> Option<Problem> {
        let device = &parent.device;
        let expected = if let Some(port) = self.devices.get(&(None, device.clone())) {
            format!("a device not used by port `{port}`")
        } else if self.ports.contains(device) {
            format!("a device whose name is not used by port `{device}`")
        } else if self.tunnels.is_peer(device) {
            "a device that is not a peer".to_owned()
        } else if self.tunnels.is_device(device) && parent.kind == ParentKind::Bridge {
            "a device that is not the underlay's device".to_owned()
        } else if self.tunnels.is_device(device) && parent.io == Io::AfXdp {
            let expected = "`auto` or `af_packet` on the underlay's device";
            return Some(problems::conflict("io", "`af_xdp`", expected, ""));
        } else {
            return None;
        };
        let key = if parent.kind == ParentKind::Bridge { "bridge" } else { "parent" };
        let path = Path::default().key(key);
        Some(Problem::new(Kind::Conflict, path, format!("`{device}`"), expected, ""))
    }

    fn check_device(&self, port: &Port, problems: &mut Vec<Problem>) {
        let Some(place) = place(port) else { return };
        let (netns, name) = &place;
        let expected = if let Some(owner) = self.devices.get(&place) {
            let netns = netns.as_ref().map_or("heddle's namespace".to_owned(), Netns::to_string);
            format!("a device not used by port `{owner}` in {netns}")
        } else if let Some(network) = self.parents.user(name).filter(|_| netns.is_none()) {
            format!("a device that is not the parent of network `{network}`")
        } else if self.tunnels.is_device(name) && netns.is_none() {
            "a device that is not the underlay's".to_owned()
        } else {
            return;
        };
        let path = Path::default().key("device");
        problems.push(Problem::new(Kind::Conflict, path, format!("`{name}`"), expected, ""));
    }
}

/// The addresses that a service asks for.
fn vips(service: &Service) -> Vec<Address> {
    service.vips.iter().map(|&ip| Address { ip, prefix_len: None }).collect()
}

fn place(port: &Port) -> Option<DeviceKey> {
    Some((port.device.netns().cloned(), port.device.name()?.to_owned()))
}
