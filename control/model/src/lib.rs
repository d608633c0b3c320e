//! The control plane's model: networks, endpoints, services and uplinks, with their origin and
//! their allocated IDs and addresses.
//!
//! [`Desired`] is what the configuration file and the API request. An [`Inventory`] holds the
//! result. It plans the next inventory without modifying itself, so nothing takes effect until the
//! plan is stored and published.
#![forbid(unsafe_code)]

mod address_index;
pub mod check;
mod desired;
pub mod device_location;
mod diff;
mod error;
mod id_table;
mod ids;
mod inventory;
pub mod ipam;
mod overlay;
mod published;
pub(crate) mod service;
pub mod step;
pub mod store;
#[cfg(test)]
mod tests;
mod uplink;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

pub use address_index::{AddressIndex, EndpointRef};
use dataplane::ids::{MacAddr, PortId, SegmentId, Vni};
use dataplane::wire::vlan::Vid;
pub use desired::{Desired, Skipped, Stored};
pub use diff::Change;
pub use error::PlanError;
pub use id_table::IdTable;
pub use ids::{Error as IdError, Ids};
pub use inventory::{Inventory, Plan, Retired};
use ipnet::IpNet;
pub use overlay::{Link, MacKey, Peer, Remote, Underlay, VniRecord};
use pipelines::tables::fdb::PortGeneration;
use pipelines::tables::trunk::Trunk;
pub use published::{ListenerKey, PublishedRecord};
use serde::Serialize;
pub use service::{BackendEligibility, BackendStatus, DrainRecord, Service};
pub use uplink::Uplink;

use base::cow_map::Map;
use config::service::BackendTarget;
use config::{OUTSIDE, Outside};

/// Whom an object belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The configuration file names it: it comes and goes with the file.
    File,
    /// It was made at run time and persists until it is removed.
    Api,
    /// Another host of the cluster has it.
    Cluster,
}

/// A network with its number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// Its segment, kept as long as the network exists and is the same VLAN of the same parent.
    /// [`SegmentId::NONE`] for a trunk network, which has those of `trunk`.
    pub id: SegmentId,
    /// Its number as a VLAN of its parent, if it is one. Its endpoints don't tag it.
    pub vlan: Option<Vid>,
    /// The number that its packets carry between hosts, if it is an overlay.
    pub vni: Option<Vni>,
    /// The segments of a trunk network, as its endpoints get them.
    pub trunk: Option<Arc<Trunk>>,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for, with the MTU that it came to.
    pub spec: config::Network,
    /// The port of heddle's own host stack, kept as long as the segment; of no use without a
    /// gateway.
    pub host: PortId,
    /// How often that port's number has been given.
    pub host_generation: PortGeneration,
    /// heddle's own address on the segment.
    pub gateway_mac: MacAddr,
    /// Whether one of its services is published: its endpoints have answers for clients outside.
    pub publishes: bool,
}

/// A port with its number and addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// Its row among the ports, kept as long as its device is the same.
    pub id: PortId,
    /// How often that row has been given.
    pub generation: PortGeneration,
    /// Its network's segment, [`SegmentId::NONE`] in a trunk network.
    pub segment: SegmentId,
    /// Whom it belongs to.
    pub origin: Origin,
    /// What was asked for.
    pub spec: config::Port,
    /// What it has: each address with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// Its station's address.
    pub mac: MacAddr,
}

/// All networks, endpoints, services and uplinks of this host, and what it knows of others. A copy is cheap: it shares them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Model {
    /// By name.
    pub networks: Map<String, Arc<Network>>,
    /// By name, of all networks together.
    pub endpoints: Map<String, Arc<Endpoint>>,
    /// The same by segment and MAC address, but for those of trunk networks.
    pub residents: Map<MacKey, Arc<Endpoint>>,
    /// By the name of their device, which no endpoint has.
    pub uplinks: BTreeMap<String, Arc<Uplink>>,
    /// What leads to the peers, by a device that no endpoint or uplink has.
    pub underlay: Option<Arc<Underlay>>,
    /// By name, which no endpoint or uplink has.
    pub peers: Map<String, Arc<Peer>>,
    /// By segment and MAC address, which no endpoint has.
    pub remotes: Map<MacKey, Arc<Remote>>,
    /// By name, of all networks together.
    pub services: Map<String, Arc<Service>>,
    /// The same by segment and name.
    pub listening: Map<(SegmentId, String), Arc<Service>>,
    /// Who of `residents` and `remotes` has which address, and which name.
    pub whereabouts: AddressIndex,
    /// Names, each with an endpoint whose access rules have it.
    namings: Map<(String, String), ()>,
    /// Places in segments, without ports, each with a service that has a backend there.
    backings: Map<(SegmentId, BackendTarget, String), ()>,
}

impl Endpoint {
    /// What it is known by in its segment; an endpoint of a trunk network is in several.
    pub fn station(&self) -> Option<MacKey> {
        (self.segment != SegmentId::NONE).then_some((self.segment, self.mac))
    }
}

impl Model {
    /// The endpoints of one network, by name. It looks at all endpoints; for every network in
    /// turn, go through [`Model::endpoints`] once.
    pub fn endpoints_of(&self, network: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.values().filter(move |endpoint| endpoint.spec.network == network)
    }

    /// Whether endpoints reach hosts outside as this host.
    pub fn leads_out(&self) -> bool {
        let mut networks = self.networks.values();
        self.endpoints.contains_key(OUTSIDE)
            && networks.any(|network| Outside::serves(&network.spec))
    }

    /// Whether they are to be known there by the underlay's addresses.
    pub fn masquerades(&self) -> bool {
        self.leads_out() && self.underlay.as_ref().is_some_and(|underlay| underlay.spec.masquerade)
    }

    /// Adds an endpoint, or changes it in a way that leaves it its station's address.
    pub(crate) fn put_endpoint(&mut self, endpoint: Arc<Endpoint>) {
        if let Some(station) = endpoint.station() {
            self.whereabouts.add(station.0, station.1, &endpoint.addresses);
            self.residents.insert(station, Arc::clone(&endpoint));
        }
        for naming in namings(&endpoint) {
            self.namings.insert(naming, ());
        }
        self.endpoints.insert(endpoint.spec.name.clone(), endpoint);
    }

    /// Takes an endpoint out.
    pub(crate) fn take_endpoint(&mut self, name: &str) -> Option<Arc<Endpoint>> {
        let endpoint = self.endpoints.remove(name)?;
        if let Some(station) = endpoint.station() {
            self.whereabouts.remove(station.0, station.1, &endpoint.addresses);
            self.residents.remove(&station);
        }
        for naming in namings(&endpoint) {
            self.namings.remove(&naming);
        }
        Some(endpoint)
    }

    /// The endpoints whose access rules have a name.
    pub fn naming(&self, name: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        let those = self.namings.from(&(name.to_owned(), String::new()));
        let those = those.take_while(move |((own, _), ())| own == name);
        those.filter_map(|((_, endpoint), ())| self.endpoints.get(endpoint))
    }

    /// The number of an endpoint's port, of the uplink to a parent, of a peer, or of the underlay
    /// by its device.
    pub fn port(&self, name: &str) -> Option<PortId> {
        let endpoint = self.endpoints.get(name).map(|endpoint| endpoint.id);
        let uplink = || self.uplinks.get(name).map(|uplink| uplink.id);
        let peer = || self.peers.get(name).map(|peer| peer.id);
        let underlay = || self.underlay.as_ref().filter(|u| u.spec.device == name).map(|u| u.id);
        endpoint.or_else(uplink).or_else(peer).or_else(underlay)
    }

    /// What each segment is called: by its network, or as the VLAN of its parent that only trunks
    /// have.
    pub fn segments(&self) -> HashMap<SegmentId, String> {
        let mut names = HashMap::new();
        for uplink in self.uplinks.values() {
            for (segment, _) in uplink.trunk.segments() {
                let vlan = uplink.vlan(segment).map_or(String::new(), |vid| format!(" vlan {vid}"));
                names.insert(segment, format!("{}{vlan}", uplink.device));
            }
        }
        let networks = self.networks.values().filter(|network| network.trunk.is_none());
        names.extend(networks.map(|network| (network.id, network.spec.name.clone())));
        names
    }

    /// The port numbers of everything that a frame comes in by, with its name.
    pub fn ports(&self) -> impl Iterator<Item = (PortId, &str)> {
        let endpoints = self.endpoints.iter().map(|(name, endpoint)| (endpoint.id, &**name));
        let uplinks = self.uplinks.iter().map(|(name, uplink)| (uplink.id, &**name));
        let underlay = self.underlay.iter().map(|underlay| (underlay.id, &*underlay.spec.device));
        let peers = self.peers.iter().map(|(name, peer)| (peer.id, &**name));
        endpoints.chain(uplinks).chain(underlay).chain(peers)
    }
}

fn namings(endpoint: &Endpoint) -> impl Iterator<Item = (String, String)> {
    let names = endpoint.spec.acl.iter().flatten().flat_map(config::Rule::names);
    names.map(|name| (name.to_owned(), endpoint.spec.name.clone()))
}
