//! Validation across objects: unique names, addresses, devices and published ports, and references
//! that resolve. Used for the configuration file and for API requests.
//!
//! The file's objects are added first, so a conflict with the file is always reported against the
//! API's object.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use dataplane::ids::MacAddr;

use super::device::Netns;
use super::document::Path;
use super::network::{Driver, Network};
use super::parent::Parent;
use super::parents::Parents;
use super::peer::Peer;
use super::port::{Address, Port};
use super::remote::Remote;
use super::report::{Kind, Problem};
use super::sa::Sa;
use super::schema;
use super::service::{Service, protocol_name};
use super::tunnels::Tunnels;
use super::underlay::Underlay;
use crate::step::Step;

/// Maximum number of networks, of ports, of services and of peers.
pub const MAX_OBJECTS: usize = 65_000;

/// Maximum number of remotes.
const MAX_REMOTES: usize = 1_000_000;

/// Maximum number of known names searched for a "did you mean" suggestion.
const MAX_SUGGESTION_CANDIDATES: usize = 256;

/// Identifies a device: its namespace (`None` for heddle's own) and its name there.
type DeviceKey = (Option<Netns>, String);

/// Indexes the objects accepted so far, and validates each new object against them.
#[derive(Debug, Clone, Default)]
pub struct ObjectValidator {
    /// `None` is a network that was refused: nothing can be said about its ports.
    networks: BTreeMap<String, Option<Network>>,
    ports: HashSet<String>,
    services: HashSet<String>,
    /// The service of each published port, by protocol, as messages call it.
    published: HashMap<(u8, u16), String>,
    parents: Parents,
    tunnels: Tunnels,
    remotes: usize,
    /// The owner of each device of ports, by namespace and name.
    devices: HashMap<DeviceKey, String>,
    /// What is not automatic in each network.
    taken: HashMap<String, AddressOwners>,
}

/// The owner of each IP and MAC address in a network, as named in messages.
#[derive(Debug, Clone, Default)]
struct AddressOwners {
    addresses: HashMap<IpAddr, Arc<str>>,
    macs: HashMap<MacAddr, Arc<str>>,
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
        problems.extend(taken.map(|expected| conflict("name", &peer.name, expected)));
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
            problems.push(conflict("name", &port.name, expected));
        } else if let Some(what) = self.tunnels.named(&port.name) {
            let expected = format!("a name not used by {what}");
            problems.push(conflict("name", &port.name, expected));
        }
        self.check_device(port, &mut problems);
        match self.networks.get(&port.network) {
            None => problems.push(self.no_network(&port.network)),
            Some(None) => {}
            Some(Some(network)) => {
                let parent = network.parent.as_ref();
                problems.extend(parent.and_then(|p| self.parents.clash_of_port(network, p)));
                problems.extend(port.mac.and_then(|mac| self.clash_of_mac(&network.name, mac)));
                problems.extend(self.clash_of_addresses(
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
                problems.extend(self.clash_of_addresses(&vips, network, ("vip", "service")));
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
            problems.push(conflict("network", &remote.network, expected));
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
            self.clash_of_addresses(&remote.addresses, network, ("address", "remote"));
        problems.extend(self.tunnels.clash_of_keys(&remote.peer, network));
        // A default follows the address: where that clashes, so does this.
        if remote.mac.is_some() || problems.is_empty() {
            let mac = remote.station(network);
            let clash = if mac == crate::mac::gateway_mac(network) {
                let expected = "a MAC address other than the gateway's".to_owned();
                Some(Problem::new(Kind::Conflict, Path::default(), mac.to_string(), expected, ""))
            } else {
                self.clash_of_mac(&network.name, mac)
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
        self.take(&port.network, &port.addresses, port.mac, owner);
    }

    fn count_remote(&mut self, remote: &Remote) {
        self.remotes += 1;
        let mac = self.station(remote);
        self.take(&remote.network, &remote.addresses, mac, format!("remote {remote}"));
    }

    fn forget_remote(&mut self, remote: &Remote) {
        self.remotes -= 1;
        let mac = self.station(remote);
        self.give_back(&remote.network, &remote.addresses, mac);
    }

    fn count_service(&mut self, service: &Service) {
        self.services.insert(service.name.clone());
        let owner = service.title();
        self.published.extend(published_ports(service).map(|entrance| (entrance, owner.clone())));
        self.take(&service.network, &vips(service), None, owner);
    }

    fn forget_service(&mut self, service: &Service) {
        self.services.remove(&service.name);
        published_ports(service).for_each(|entrance| _ = self.published.remove(&entrance));
        self.give_back(&service.network, &vips(service), None);
    }

    /// What keeps a service's ports from being published.
    fn clash_of_published(&self, service: &Service) -> Option<Problem> {
        let clash = published_ports(service).find_map(|entrance| {
            let owner = self.published.get(&entrance)?;
            Some((entrance, format!("a published port not used by {owner}")))
        });
        let mut seen = HashSet::new();
        let again = published_ports(service).find(|entrance| !seen.insert(*entrance));
        let again = again.map(|entrance| (entrance, "each published port once".to_owned()));
        if let Some(((protocol, port), expected)) = clash.or(again) {
            return Some(conflict(
                "ports",
                &format!("{} {port}", protocol_name(protocol)),
                expected,
            ));
        }
        let published = service.ports.iter().find(|port| port.published.is_some())?;
        let expected = self.tunnels.publishes().err()?;
        Some(conflict("ports", &format!("{published}, published"), expected))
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
        self.give_back(&port.network, &port.addresses, port.mac);
    }

    fn give_back(&mut self, network: &str, addresses: &[Address], mac: Option<MacAddr>) {
        let Some(taken) = self.taken.get_mut(network) else { return };
        addresses.iter().for_each(|address| _ = taken.addresses.remove(&address.ip));
        mac.map(|mac| taken.macs.remove(&mac));
    }

    fn take(&mut self, network: &str, addresses: &[Address], mac: Option<MacAddr>, owner: String) {
        let taken = self.taken.entry(network.to_owned()).or_default();
        let owner: Arc<str> = owner.into();
        taken.addresses.extend(addresses.iter().map(|address| (address.ip, Arc::clone(&owner))));
        taken.macs.extend(mac.map(|mac| (mac, owner)));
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
        } else if let Some(what) = self.tunnels.named(device) {
            format!("a device that is not {what}")
        } else {
            return None;
        };
        let path = Path::default().key("parent");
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

    fn clash_of_mac(&self, network: &str, mac: MacAddr) -> Option<Problem> {
        let owner = self.taken.get(network)?.macs.get(&mac)?;
        let expected = format!("a MAC address not used by {owner}");
        let path = Path::default().key("mac");
        Some(Problem::new(Kind::Conflict, path, mac.to_string(), expected, ""))
    }

    /// What is wrong with the addresses under `key` of a port, remote or service: `what` it is.
    fn clash_of_addresses(
        &self,
        addresses: &[Address],
        network: &Network,
        (key, what): (&str, &str),
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        let several = addresses.len() > 1;
        let base = Path::default().key(key);
        let mut own = HashSet::new();
        for (index, address) in addresses.iter().enumerate() {
            let expected = if own.insert(address.ip) {
                self.misplaced(address, network)
            } else {
                Some(format!("each address of this {what} listed once"))
            };
            let Some(expected) = expected else { continue };
            let path = if several { base.index(index) } else { base.clone() };
            let found = format!("`{address}`");
            problems.push(Problem::new(Kind::Conflict, path, found, expected, ""));
        }
        problems
    }

    /// What an address of an endpoint in `network` should be instead.
    fn misplaced(&self, address: &Address, network: &Network) -> Option<String> {
        let ip = address.ip;
        let Some(subnet) = network.subnet_of(ip) else {
            let subnets: Vec<String> =
                network.subnets.iter().map(|s| s.prefix.to_string()).collect();
            let subnets = if subnets.is_empty() { "none".to_owned() } else { subnets.join(", ") };
            return Some(format!("an address in a subnet of `{}` ({subnets})", network.name));
        };
        let length = subnet.prefix.prefix_len();
        if address.prefix_len.is_some_and(|given| given != length) {
            return Some(format!("{ip}/{length}, to match the subnet {}", subnet.prefix));
        }
        if Some(ip) == subnet.gateway {
            return Some("an address other than the gateway's".to_owned());
        }
        if !subnet.is_host(ip) {
            return Some(format!("a host address in {}, not its first or last", subnet.prefix));
        }
        if let Some(reserved) = network.reservation(ip) {
            return Some(format!("an address that is not reserved (for `{}`)", reserved.name));
        }
        let owner = self.taken.get(&network.name)?.addresses.get(&ip)?;
        Some(format!("an address not used by {owner}"))
    }
}

/// The protocol and number of each published port that a service asks for.
fn published_ports(service: &Service) -> impl Iterator<Item = (u8, u16)> {
    service.ports.iter().filter_map(|port| Some((port.protocol, port.published?.port?)))
}

/// The addresses that a service asks for.
fn vips(service: &Service) -> Vec<Address> {
    service.vips.iter().map(|&ip| Address { ip, prefix_len: None }).collect()
}

fn place(port: &Port) -> Option<DeviceKey> {
    Some((port.device.netns().cloned(), port.device.name()?.to_owned()))
}

/// A name that clashes with another.
fn conflict(key: &str, name: &str, expected: String) -> Problem {
    let path = Path::default().key(key);
    Problem::new(Kind::Conflict, path, format!("`{name}`"), expected, "")
}

/// The problem with a name that is not `known`, of something of which there are several.
fn missing<'n>(name: &str, what: &str, known: impl Iterator<Item = &'n str>) -> Problem {
    let nearest = schema::nearest(name, known.take(MAX_SUGGESTION_CANDIDATES));
    let advice = match nearest {
        Some(nearest) => format!("did you mean `{nearest}`?"),
        None => format!("add a {what} called `{name}`"),
    };
    let path = Path::default().key(what);
    let expected = format!("the name of a {what}");
    Problem::new(Kind::Conflict, path, format!("`{name}`"), expected, advice)
}

fn taken(name: &str, what: &str) -> Problem {
    let path = Path::default().key("name");
    let expected = format!("a name that no other {what} has");
    let advice = format!("give this {what} another name");
    Problem::new(Kind::Conflict, path, format!("`{name}` again"), expected, advice)
}

fn full(what: &str) -> Problem {
    let path = Path::default().key("name");
    let expected = format!("at most {MAX_OBJECTS} {what}");
    Problem::new(Kind::Conflict, path, "one more", expected, "")
}
