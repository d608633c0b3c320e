//! The desired state: the objects of the configuration file merged with those created at run time.

mod guests;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use config::service::Backend;
use config::{
    Configuration, NetworkConfig, OUTSIDE, ObjectValidator, Outside, PeerConfig, PortConfig,
    Problem,
};
use dataplane::ids::Vni;
use ipnet::IpNet;
use thiserror::Error;

use super::{GuestStates, Origin};
use crate::access::{RemoteIdentity, remote_key};
pub(crate) use guests::DesiredGuest;

/// The addresses of the peers' host names.
pub type ResolvedNames = BTreeMap<String, Vec<IpAddr>>;

/// An object created at run time, in its stored form: its API body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stored {
    /// A body with the keys of `[[network]]`.
    Network(serde_json::Value),
    /// A body with the keys of `[[port]]`.
    Endpoint(serde_json::Value),
    /// A body with the keys of `[[peer]]`.
    Peer(serde_json::Value),
    /// A body with the keys of `[[remote]]`.
    Remote(serde_json::Value),
    /// A body with the keys of `[[service]]`.
    Service(serde_json::Value),
}

impl Stored {
    /// The object's JSON.
    pub fn body(&self) -> &serde_json::Value {
        match self {
            Self::Network(body)
            | Self::Endpoint(body)
            | Self::Peer(body)
            | Self::Remote(body)
            | Self::Service(body) => body,
        }
    }

    /// The object's name; empty if it has none.
    pub fn name(&self) -> &str {
        self.body().get("name").and_then(serde_json::Value::as_str).unwrap_or_default()
    }
}

/// A stored object that is left out of the desired state, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Skipped {
    #[error("the network `{0}` created at run time is overridden by the configuration file")]
    NetworkOwnedByFile(String),
    #[error("the endpoint `{0}` created at run time is overridden by the configuration file")]
    EndpointOwnedByFile(String),
    #[error("the peer `{0}` created at run time is overridden by the configuration file")]
    PeerOwnedByFile(String),
    #[error("the remote `{0}` created at run time is overridden by the configuration file")]
    RemoteOwnedByFile(String),
    #[error("the service `{0}` created at run time is overridden by the configuration file")]
    ServiceOwnedByFile(String),
    /// The object conflicts with another one; `problem` is the first conflict.
    #[error("`{name}` is skipped: {problem}")]
    Clash { name: String, problem: Box<Problem> },
    /// The object's address or ID can't be allocated.
    #[error("`{}`, created at run time, is skipped: {reason}", object.name())]
    Unallocated { object: Stored, reason: String },
}

impl Skipped {
    /// Whether the object stays inactive until the configuration file changes.
    pub fn is_overridden(&self) -> bool {
        !matches!(self, Self::Clash { .. } | Self::Unallocated { .. })
    }
}

/// All objects that should exist, validated against each other. The `add_` methods fail with all
/// conflicts with other objects, and then add nothing.
#[derive(Debug, Clone, Default)]
pub struct Desired {
    pub(crate) networks: Vec<(Origin, NetworkConfig)>,
    pub(crate) ports: Vec<(Origin, Arc<PortConfig>)>,
    pub(crate) identities: Vec<((String, String), Arc<RemoteIdentity>)>,
    /// By name. The endpoint of each is among `ports`.
    pub(crate) guests: BTreeMap<String, DesiredGuest>,
    pub(crate) guest_states: GuestStates,
    pub(crate) guest_macs: crate::GuestMacs,
    pub(crate) closed_networks: BTreeSet<String>,
    pub(crate) learns_guest_addresses: bool,
    /// The key `host.answer_any_address`.
    pub(crate) answers_any_address: bool,
    /// Distinguishes this host in the default MAC addresses of its ports of kind `host`.
    pub(crate) host_id: String,
    pub(crate) underlay: Option<config::Underlay>,
    pub(crate) peers: Vec<(Origin, PeerConfig)>,
    pub(crate) resolved_names: ResolvedNames,
    pub(crate) remotes: Vec<(Origin, Arc<config::Remote>)>,
    /// Whether the remotes are those of the current model, instead of `remotes`.
    pub(crate) keeps_remotes: bool,
    pub(crate) services: Vec<(Origin, Arc<config::ServiceConfig>)>,
    /// The protocols and ports that host programs use, which are not allocated as published ports.
    pub(crate) occupied_ports: BTreeSet<(u8, u16)>,
    /// Whether any outbound static SA uses ESP tunnel mode.
    pub(crate) has_tunnel_sa: bool,
    validator: ObjectValidator,
}

impl Desired {
    /// Merges the file's objects with the `stored` ones that don't conflict. The file wins on equal
    /// names.
    pub fn of(config: &Configuration, stored: &[Stored]) -> (Self, Vec<Skipped>) {
        Self::build(config, stored, &GuestStates::default(), None)
    }

    /// Like [`Desired::of`], with guests where they were last observed.
    ///
    /// With the validator of the `current` model, it keeps that model's remotes, and neither this
    /// nor a plan visits them. `stored` must then have no remotes, and a plan is valid only if it
    /// does not [affect them](crate::Inventory::affects_remotes).
    pub fn build(
        config: &Configuration,
        stored: &[Stored],
        guest_states: &GuestStates,
        current: Option<&ObjectValidator>,
    ) -> (Self, Vec<Skipped>) {
        let mut desired = Self {
            keeps_remotes: current.is_some(),
            validator: current.map(ObjectValidator::remotes_only).unwrap_or_default(),
            guest_states: guest_states.clone(),
            learns_guest_addresses: config.host.learn_guest_addresses,
            answers_any_address: config.host.answer_any_address,
            host_id: host_id(config),
            ..Self::default()
        };
        let mut skipped = Vec::new();
        let mut record_skip = |name: &str, result| record_conflict(&mut skipped, name, result);
        if let Some(underlay) = &config.underlay {
            desired.set_underlay(underlay.clone());
        }
        for peer in &config.peers {
            record_skip(&peer.name, desired.add_peer(Origin::File, peer.clone()));
        }
        for sa in &config.sas {
            record_skip(&sa.peer, desired.validator.add_sa(sa));
            desired.has_tunnel_sa |= sa.tunnel && sa.direction == config::Direction::Out;
        }
        for network in &config.networks {
            record_skip(&network.name, desired.add_network(Origin::File, network.clone()));
        }
        for service in &config.services {
            record_skip(&service.name, desired.add_service(Origin::File, Arc::clone(service)));
        }
        for port in &config.ports {
            record_skip(&port.name, desired.add_port_or_guest(Origin::File, Arc::clone(port)));
        }
        let stored_guests = stored_guests(stored);
        for remote in if desired.keeps_remotes { &[][..] } else { &config.remotes } {
            let name = remote.name.as_deref().unwrap_or_default();
            if !desired.has_arrived(remote, &stored_guests) {
                record_skip(name, desired.add_remote_as_observed(Origin::File, Arc::clone(remote)));
            }
        }
        desired.add_stored(config, stored, &mut skipped);
        if !desired.keeps_remotes {
            desired.add_departed_guests();
        }
        (desired, skipped)
    }

    /// Adds the host port of each network that has no port of kind `host`, and the shared egress
    /// link if the host is attached to a network or a port is published.
    pub fn add_host_links(&mut self, outside: &Outside, skipped: &mut Vec<Skipped>) {
        let own_ports = self.ports.iter().filter(|(_, port)| port.is_host());
        let with_own_port: HashSet<_> = own_ports.map(|(_, port)| &port.network).collect();
        let networks = self.network_configs().filter(|it| !with_own_port.contains(&it.name));
        let ports = networks.filter_map(|network| outside.host_port_config(network));
        for port in ports.map(Arc::new).collect::<Vec<_>>() {
            record_conflict(skipped, &port.name.clone(), self.add_port(Origin::File, port));
        }
        let has_host_port = self.network_configs().any(NetworkConfig::includes_host);
        let is_published = self.services().any(config::ServiceConfig::is_published);
        let has_bridge = self.network_configs().any(|network| network.bridge().is_some());
        // Its device names the rules and the forwarding that a routed link needs too.
        let is_routed = self.peers.iter().any(|(_, peer)| !peer.link_addresses.is_empty());
        if outside.masquerade && has_host_port || is_published || has_bridge || is_routed {
            let result = self.add_network(Origin::File, outside.link_network());
            let port = Arc::new(outside.link_port());
            let result = result.and_then(|()| self.add_port(Origin::File, port));
            record_conflict(skipped, OUTSIDE, result);
        }
    }

    fn add_stored(
        &mut self,
        config: &Configuration,
        stored: &[Stored],
        skipped: &mut Vec<Skipped>,
    ) {
        let networks: HashSet<&str> = config.networks.iter().map(|n| &*n.name).collect();
        let ports: HashSet<&str> = config.ports.iter().map(|p| &*p.name).collect();
        let peers: HashSet<&str> = config.peers.iter().map(|p| &*p.name).collect();
        let services: HashSet<&str> = config.services.iter().map(|s| &*s.name).collect();
        // The names of the file's remotes need not be unique, so only an equal remote overrides.
        let remotes = config.remotes.iter().filter_map(|it| Some((it.name.as_deref()?, it)));
        let remotes: HashMap<&str, _> = remotes.collect();
        let is_in_file = |name: &str, body: &serde_json::Value| {
            let read = || config::Remote::from_json(body.clone());
            remotes.get(name).is_some_and(|remote| read().is_ok_and(|stored| stored == ***remote))
        };
        // Sort by kind, so that each object is added after those that it refers to.
        let mut stored: Vec<&Stored> = stored.iter().collect();
        stored.sort_by_key(|object| match object {
            Stored::Peer(_) => 0,
            Stored::Network(_) => 1,
            Stored::Endpoint(_) => 2,
            Stored::Remote(_) => 3,
            Stored::Service(_) => 4,
        });
        for object in stored {
            let name = object.name();
            let skip_reason: fn(String) -> Skipped = match object {
                Stored::Network(_) if networks.contains(name) => Skipped::NetworkOwnedByFile,
                Stored::Endpoint(_) if ports.contains(name) => Skipped::EndpointOwnedByFile,
                Stored::Peer(_) if peers.contains(name) => Skipped::PeerOwnedByFile,
                Stored::Remote(body) if is_in_file(name, body) => Skipped::RemoteOwnedByFile,
                Stored::Service(_) if services.contains(name) => Skipped::ServiceOwnedByFile,
                _ => {
                    record_conflict(skipped, name, self.add_object(object));
                    continue;
                }
            };
            skipped.push(skip_reason(name.to_owned()));
        }
    }

    fn add_object(&mut self, object: &Stored) -> Result<(), Vec<Problem>> {
        let body = object.body().clone();
        match object {
            Stored::Peer(_) => self.add_peer(Origin::Api, PeerConfig::from_json(body)?),
            Stored::Network(_) => self.add_network(Origin::Api, NetworkConfig::from_json(body)?),
            Stored::Endpoint(_) => {
                self.add_port_or_guest(Origin::Api, Arc::new(PortConfig::from_json(body)?))
            }
            Stored::Remote(_) => {
                let remote = Arc::new(config::Remote::from_json(body)?);
                self.add_remote_as_observed(Origin::Api, Arc::clone(&remote))?;
                if let Some(identity) = RemoteIdentity::from_body(object.body()) {
                    self.identities.push((remote_key(&remote), identity));
                }
                Ok(())
            }
            Stored::Service(_) => {
                let service = config::ServiceConfig::from_stored(body)?;
                self.add_service(Origin::of_service(&service), Arc::new(service))
            }
        }
    }

    /// Applies the VNIs that the cluster has allocated to the overlays whose name and subnets
    /// match. An explicitly configured VNI takes precedence, and is never given to another network.
    pub fn assign_vnis(&mut self, vnis: &BTreeMap<&str, (Vni, &[IpNet])>) {
        let explicit_vnis: HashSet<Vni> =
            self.network_configs().filter_map(|network| network.overlay?.vni).collect();
        for (_, network) in &mut self.networks {
            let subnets: BTreeSet<_> = network.subnets.iter().map(|subnet| subnet.prefix).collect();
            if let Some(overlay) = &mut network.overlay
                && let Some((vni, prefixes)) = vnis.get(&*network.name)
                && subnets == prefixes.iter().copied().collect()
                && !explicit_vnis.contains(vni)
            {
                overlay.vni.get_or_insert(*vni);
            }
        }
    }

    /// Replaces a backend of the file's service, or adds it.
    pub fn put_backend(&mut self, service: &str, backend: Backend) {
        let is_named = |(origin, spec): &&mut (_, Arc<config::ServiceConfig>)| {
            *origin == Origin::File && spec.name == service
        };
        let Some((_, spec)) = self.services.iter_mut().find(is_named) else { return };
        let backends = &mut Arc::make_mut(spec).backends;
        match backends.iter_mut().find(|listed| listed.target == backend.target) {
            Some(listed) => *listed = backend,
            None => backends.push(backend),
        }
    }

    /// Gives these networks no egress, no route from the host and no published port, because the
    /// host's firewall may lack rules for their devices.
    pub fn close_networks(&mut self, names: BTreeSet<String>) {
        self.closed_networks = names;
    }

    /// Excludes the protocols and ports that host programs use from allocation as published ports.
    pub fn exclude_ports(&mut self, occupied_ports: BTreeSet<(u8, u16)>) {
        self.occupied_ports = occupied_ports;
    }

    /// All services: from the configuration file, the API and other cluster hosts.
    pub fn services(&self) -> impl Iterator<Item = &config::ServiceConfig> {
        self.services.iter().map(|(_, service)| &**service)
    }

    /// Returns the validator, which holds all objects, so that later single-object changes can be
    /// validated incrementally.
    pub fn into_validator(self) -> ObjectValidator {
        self.validator
    }

    /// The underlay's configuration.
    pub fn underlay(&self) -> Option<&config::Underlay> {
        self.underlay.as_ref()
    }

    /// The networks.
    pub fn network_configs(&self) -> impl Iterator<Item = &NetworkConfig> {
        self.networks.iter().map(|(_, network)| network)
    }

    /// Sets the underlay. Call it before adding peers and overlays.
    pub fn set_underlay(&mut self, underlay: config::Underlay) {
        self.validator.set_underlay(&underlay);
        self.underlay = Some(underlay);
    }

    /// Sets the addresses of the peers' host names. Any other name counts as unresolved.
    pub fn set_resolved_names(&mut self, names: ResolvedNames) {
        self.resolved_names = names;
    }

    /// Adds a remote, after its network and its peer.
    pub fn add_remote(
        &mut self,
        origin: Origin,
        remote: Arc<config::Remote>,
    ) -> Result<(), Vec<Problem>> {
        self.validator.add_remote(&remote)?;
        self.remotes.push((origin, remote));
        Ok(())
    }

    /// Adds a service, after its network.
    pub fn add_service(
        &mut self,
        origin: Origin,
        service: Arc<config::ServiceConfig>,
    ) -> Result<(), Vec<Problem>> {
        self.validator.add_service(&service)?;
        self.services.push((origin, service));
        Ok(())
    }

    pub(crate) fn add_peer(
        &mut self,
        origin: Origin,
        peer: PeerConfig,
    ) -> Result<(), Vec<Problem>> {
        self.validator.add_peer(&peer)?;
        self.peers.push((origin, peer));
        Ok(())
    }

    /// Adds a network.
    pub fn add_network(
        &mut self,
        origin: Origin,
        network: NetworkConfig,
    ) -> Result<(), Vec<Problem>> {
        self.validator.add_network(&network)?;
        self.networks.push((origin, network));
        Ok(())
    }

    /// Adds an endpoint, after its network.
    pub fn add_port(&mut self, origin: Origin, port: Arc<PortConfig>) -> Result<(), Vec<Problem>> {
        self.validator.add_port(&port)?;
        self.ports.push((origin, port));
        Ok(())
    }

    fn add_port_or_guest(
        &mut self,
        origin: Origin,
        port: Arc<PortConfig>,
    ) -> Result<(), Vec<Problem>> {
        if port.is_guest { self.add_guest(origin, port) } else { self.add_port(origin, port) }
    }
}

fn stored_guests(stored: &[Stored]) -> Vec<PortConfig> {
    let bodies = stored.iter().map(Stored::body);
    let guests = bodies.filter(|body| body["kind"] == PortConfig::GUEST_KIND);
    guests.flat_map(|body| PortConfig::from_json(body.clone())).collect()
}

/// The machine's ID and the instance's name and state directory, which outlast a change of the
/// kernel's host name and a loss of the state.
fn host_id(config: &Configuration) -> String {
    static MACHINE_ID: LazyLock<String> = LazyLock::new(|| {
        let files = ["/etc/machine-id", "/proc/sys/kernel/hostname"].map(std::fs::read_to_string);
        files.into_iter().flatten().find(|id| !id.trim().is_empty()).unwrap_or_default()
    });
    let name = config.host.name.as_deref().unwrap_or_default();
    format!("{} {name} {} ", MACHINE_ID.trim(), config.host.state.display())
}

fn record_conflict(skipped: &mut Vec<Skipped>, name: &str, result: Result<(), Vec<Problem>>) {
    if let Some(problem) = result.err().into_iter().flatten().next().map(Box::new) {
        skipped.push(Skipped::Clash { name: name.to_owned(), problem });
    }
}
