//! The desired state: the objects of the configuration file merged with those created at run time.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use config::{Config, OUTSIDE, ObjectValidator, Outside, Problem, Routing, Routings};
use dataplane::ids::Vni;
use ipnet::IpNet;
use thiserror::Error;

use super::Origin;

/// An object made at run time, as it is stored: the body that the API was given.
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
    /// What the API was given.
    pub fn body(&self) -> &serde_json::Value {
        match self {
            Self::Network(body)
            | Self::Endpoint(body)
            | Self::Peer(body)
            | Self::Remote(body)
            | Self::Service(body) => body,
        }
    }

    fn rank(&self) -> u8 {
        match self {
            Self::Peer(_) => 0,
            Self::Network(_) => 1,
            Self::Endpoint(_) => 2,
            Self::Remote(_) => 3,
            Self::Service(_) => 4,
        }
    }

    /// The object's name; empty if it has none.
    pub fn name(&self) -> &str {
        self.body().get("name").and_then(serde_json::Value::as_str).unwrap_or_default()
    }
}

/// A stored object that is not part of what is desired, and why.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Skipped {
    /// The file has a network of this name, and owns it.
    #[error("the network `{0}` created at run time is overridden by the configuration file")]
    NetworkOwnedByFile(String),
    /// The file has a port of this name, and owns it.
    #[error("the endpoint `{0}` created at run time is overridden by the configuration file")]
    EndpointOwnedByFile(String),
    /// The file has a peer of this name, and owns it.
    #[error("the peer `{0}` created at run time is overridden by the configuration file")]
    PeerOwnedByFile(String),
    /// The file has a service of this name, and owns it.
    #[error("the service `{0}` created at run time is overridden by the configuration file")]
    ServiceOwnedByFile(String),
    /// It does not fit the other objects any more.
    #[error("`{name}`, created at run time, is skipped: {problem}")]
    Clash {
        /// The object's name; empty if it has none.
        name: String,
        /// The first thing that is wrong.
        problem: Box<Problem>,
    },
    /// There is no address or number for it any more.
    #[error("`{}`, created at run time, is skipped: {reason}", object.name())]
    Unplaced {
        /// As it is stored.
        object: Stored,
        /// What can't be had.
        reason: String,
    },
}

impl Skipped {
    /// Whether it stays left out whatever else comes or goes, until the file changes.
    pub fn is_for_good(&self) -> bool {
        !matches!(self, Self::Clash { .. } | Self::Unplaced { .. })
    }
}

/// All objects that there should be, checked beside each other.
#[derive(Debug, Clone, Default)]
pub struct Desired {
    pub(crate) networks: Vec<(Origin, config::Network)>,
    pub(crate) ports: Vec<(Origin, config::Port)>,
    pub(crate) underlay: Option<config::Underlay>,
    pub(crate) peers: Vec<(Origin, config::Peer)>,
    pub(crate) remotes: Vec<(Origin, Arc<config::Remote>)>,
    pub(crate) services: Vec<(Origin, Arc<config::Service>)>,
    /// What of the host's ports is not chosen for services: protocols and numbers.
    pub(crate) occupied: BTreeSet<(u8, u16)>,
    /// Whether a static SA sends in tunnel mode.
    pub(crate) has_tunnel_sa: bool,
    pub(crate) routings: Routings,
    census: ObjectValidator,
}

impl Desired {
    /// The file's objects, and those of `stored` that fit beside them. The file owns what it
    /// names.
    pub fn new(config: &Config, stored: &[Stored]) -> (Self, Vec<Skipped>) {
        let mut desired = Self::default();
        let mut skipped = Vec::new();
        if let Some(underlay) = &config.underlay {
            desired.set_underlay(underlay.clone());
        }
        for peer in &config.peers {
            note(&mut skipped, &peer.name, desired.add_peer(Origin::File, peer.clone()));
        }
        for sa in &config.sas {
            note(&mut skipped, &sa.peer, desired.census.add_sa(sa));
            desired.has_tunnel_sa |= sa.tunnel && sa.direction == config::Direction::Out;
        }
        for network in &config.networks {
            note(&mut skipped, &network.name, desired.network(Origin::File, network.clone()));
        }
        for service in &config.services {
            let added = desired.add_service(Origin::File, Arc::clone(service));
            note(&mut skipped, &service.name, added);
        }
        for port in &config.ports {
            note(&mut skipped, &port.name, desired.port(Origin::File, port.clone()));
        }
        for remote in &config.remotes {
            let name = remote.name.as_deref().unwrap_or_default();
            note(&mut skipped, name, desired.add_remote(Origin::File, Arc::clone(remote)));
        }
        desired.add_stored(config, stored, &mut skipped);
        (desired, skipped)
    }

    /// Adds the routing keys of the file's networks.
    pub fn route(&mut self, of_file: &Routings) {
        self.routings.extend(of_file.clone());
    }

    /// Adds the networks' host ports, and the shared link if the host is in a network or a port is published.
    pub fn lead_out(&mut self, outside: &Outside, skipped: &mut Vec<Skipped>) {
        let ports = self.networks.iter().filter_map(|(_, network)| outside.host_port(network));
        for port in ports.collect::<Vec<_>>() {
            note(skipped, &port.name.clone(), self.port(Origin::File, port));
        }
        let has_host = self.networks.iter().any(|(_, network)| Outside::includes_host(network));
        let is_published = self.services.iter().any(|(_, service)| service.is_published());
        let has_bridge = self.networks.iter().any(|(_, network)| network.bridge().is_some());
        if outside.masquerade && has_host || is_published || has_bridge {
            let added = self.network(Origin::File, outside.network());
            note(skipped, OUTSIDE, added.and_then(|()| self.port(Origin::File, outside.port())));
        }
    }

    fn add_stored(&mut self, config: &Config, stored: &[Stored], skipped: &mut Vec<Skipped>) {
        let networks: HashSet<&str> = config.networks.iter().map(|n| &*n.name).collect();
        let ports: HashSet<&str> = config.ports.iter().map(|p| &*p.name).collect();
        let peers: HashSet<&str> = config.peers.iter().map(|p| &*p.name).collect();
        let services: HashSet<&str> = config.services.iter().map(|s| &*s.name).collect();
        // What others name comes first.
        let mut stored: Vec<&Stored> = stored.iter().collect();
        stored.sort_by_key(|object| object.rank());
        for object in stored {
            let name = object.name();
            match object {
                Stored::Network(_) if networks.contains(name) => {
                    skipped.push(Skipped::NetworkOwnedByFile(name.to_owned()));
                }
                Stored::Endpoint(_) if ports.contains(name) => {
                    skipped.push(Skipped::EndpointOwnedByFile(name.to_owned()));
                }
                Stored::Peer(_) if peers.contains(name) => {
                    skipped.push(Skipped::PeerOwnedByFile(name.to_owned()));
                }
                Stored::Service(_) if services.contains(name) => {
                    skipped.push(Skipped::ServiceOwnedByFile(name.to_owned()));
                }
                _ => note(skipped, name, self.add(object)),
            }
        }
    }

    fn add(&mut self, object: &Stored) -> Result<(), Vec<Problem>> {
        let body = object.body().clone();
        match object {
            Stored::Peer(_) => self.add_peer(Origin::Api, config::Peer::from_json(body)?),
            Stored::Network(_) => {
                self.add_network(config::Network::from_json(body.clone())?)?;
                let routing = Some(Routing::from_json(body)).filter(|own| *own != Routing::DEFAULT);
                self.routings.extend(routing.map(|own| (object.name().to_owned(), own)));
                Ok(())
            }
            Stored::Endpoint(_) => self.add_port(config::Port::from_json(body)?),
            Stored::Remote(_) => {
                self.add_remote(Origin::Api, Arc::new(config::Remote::from_json(body)?))
            }
            Stored::Service(_) => {
                let service = config::Service::from_stored(body)?;
                self.add_service(Origin::of(&service), Arc::new(service))
            }
        }
    }

    /// Gives overlay networks the numbers that a cluster has given those of the same names and subnets, but for those that
    /// name one, and for numbers that such a one has.
    pub fn number(&mut self, vnis: &BTreeMap<&str, (Vni, &[IpNet])>) {
        let overlays = |network: &config::Network| network.overlay.and_then(|overlay| overlay.vni);
        let pinned: HashSet<Vni> = self.networks.iter().filter_map(|(_, n)| overlays(n)).collect();
        for (_, network) in &mut self.networks {
            let subnets: BTreeSet<_> = network.subnets.iter().map(|subnet| subnet.prefix).collect();
            let given = vnis.get(&*network.name);
            let given = given.filter(|(_, own)| subnets == own.iter().copied().collect());
            let given = given.map(|(vni, _)| *vni).filter(|vni| !pinned.contains(vni));
            if let Some(overlay) = &mut network.overlay {
                overlay.vni = overlay.vni.or(given);
            }
        }
    }

    /// Whether heddle chooses published ports.
    pub fn chooses_ports(&self) -> bool {
        let mut ports = self.services.iter().flat_map(|(_, service)| &service.ports);
        ports.any(|port| port.published.is_some_and(|published| published.port.is_none()))
    }

    /// Has none of these ports chosen, each with its protocol: programs of the host have them.
    pub fn leave_out(&mut self, occupied: BTreeSet<(u8, u16)>) {
        self.occupied = occupied;
    }

    /// All services, whomever they belong to.
    pub fn services(&self) -> impl Iterator<Item = &config::Service> {
        self.services.iter().map(|(_, service)| &**service)
    }

    /// All objects as they were checked, for steps from here on.
    pub fn into_census(self) -> ObjectValidator {
        self.census
    }

    /// How other hosts reach this one.
    pub fn underlay(&self) -> Option<&config::Underlay> {
        self.underlay.as_ref()
    }

    /// The networks.
    pub fn networks(&self) -> impl Iterator<Item = &config::Network> {
        self.networks.iter().map(|(_, network)| network)
    }

    /// Sets how other hosts reach this one, which comes before all that needs it.
    pub fn set_underlay(&mut self, underlay: config::Underlay) {
        self.census.set_underlay(&underlay);
        self.underlay = Some(underlay);
    }

    /// Adds another host, whoever knows of it.
    ///
    /// # Errors
    ///
    /// Everything that keeps it from fitting beside the others; nothing was added then.
    pub fn add_peer(&mut self, origin: Origin, peer: config::Peer) -> Result<(), Vec<Problem>> {
        self.census.add_peer(&peer)?;
        self.peers.push((origin, peer));
        Ok(())
    }

    /// Adds an endpoint on another host, whoever knows of it. Its network and its peer come first.
    ///
    /// # Errors
    ///
    /// Everything that keeps it from fitting beside the others; nothing was added then.
    pub fn add_remote(
        &mut self,
        origin: Origin,
        remote: Arc<config::Remote>,
    ) -> Result<(), Vec<Problem>> {
        self.census.add_remote(&remote)?;
        self.remotes.push((origin, remote));
        Ok(())
    }

    /// Adds a service, whoever knows of it. Its network comes first.
    ///
    /// # Errors
    ///
    /// Everything that keeps it from fitting beside the others; nothing was added then.
    pub fn add_service(
        &mut self,
        origin: Origin,
        service: Arc<config::Service>,
    ) -> Result<(), Vec<Problem>> {
        self.census.add_service(&service)?;
        self.services.push((origin, service));
        Ok(())
    }

    /// Adds a network made at run time.
    ///
    /// # Errors
    ///
    /// Everything that keeps it from fitting beside the others; nothing was added then.
    pub fn add_network(&mut self, network: config::Network) -> Result<(), Vec<Problem>> {
        self.network(Origin::Api, network)
    }

    /// Adds an endpoint made at run time.
    ///
    /// # Errors
    ///
    /// Everything that keeps it from fitting beside the others; nothing was added then.
    pub fn add_port(&mut self, port: config::Port) -> Result<(), Vec<Problem>> {
        self.port(Origin::Api, port)
    }

    fn network(&mut self, origin: Origin, network: config::Network) -> Result<(), Vec<Problem>> {
        self.census.add_network(&network)?;
        self.networks.push((origin, network));
        Ok(())
    }

    fn port(&mut self, origin: Origin, port: config::Port) -> Result<(), Vec<Problem>> {
        self.census.add_port(&port)?;
        self.ports.push((origin, port));
        Ok(())
    }
}

fn note(skipped: &mut Vec<Skipped>, name: &str, fits: Result<(), Vec<Problem>>) {
    let first = fits.err().and_then(|problems| problems.into_iter().next());
    skipped.extend(
        first.map(|problem| Skipped::Clash { name: name.to_owned(), problem: Box::new(problem) }),
    );
}
