//! Insertion and removal of networks, peers and endpoints, with the indexes that follow from their
//! keys.

use std::sync::Arc;

use config::{PortConfig, Selectors};

use crate::lan::PortKinds;
use crate::objects::{Endpoint, Model, Network, Peer};

impl Model {
    /// The peers that have a host name or no address.
    pub fn dynamic_peers(&self) -> impl Iterator<Item = &Arc<Peer>> {
        self.dynamic_peers.keys().filter_map(|name| self.peers.get(name))
    }

    /// The networks whose key `peers` names a peer.
    pub(crate) fn networks_listing(&self, peer: &str) -> impl Iterator<Item = &Arc<Network>> {
        let entries = self.listed_peers.from(&(peer.to_owned(), String::new()));
        let entries = entries.take_while(move |((listed, _), ())| listed == peer);
        entries.filter_map(|((_, network), ())| self.networks.get(network))
    }

    /// Adds a network that the model does not have yet.
    pub(crate) fn insert_network(&mut self, network: Network) {
        let config = &network.spec;
        let name = &config.name;
        for peer in &config.peers {
            self.listed_peers.insert((peer.clone(), name.clone()), ());
        }
        if !config.policy.is_basic() {
            self.access_index.extended_networks.insert(name.clone(), ());
        }
        self.networks.insert(name.clone(), Arc::new(network));
    }

    /// Adds a peer that the model does not have yet.
    pub(crate) fn insert_peer(&mut self, peer: Arc<Peer>) {
        if peer.is_dynamic() {
            self.dynamic_peers.insert(peer.spec.name.clone(), ());
        }
        self.peers.insert(peer.spec.name.clone(), peer);
    }

    /// Adds an endpoint, or replaces one that has the same MAC address and `spec`.
    pub(crate) fn insert_endpoint(&mut self, endpoint: Arc<Endpoint>) {
        let config = &endpoint.spec;
        let name = &config.name;
        if let Some(key) = endpoint.mac_key() {
            self.address_index.add_endpoint(key, &endpoint);
            self.endpoints_by_mac.insert(key, Arc::clone(&endpoint));
        }
        for reference in acl_references(config) {
            self.acl_references.insert(reference, ());
        }
        if !config.policy.is_basic() {
            self.access_index.extended_endpoints.insert(name.clone(), ());
        }
        if PortKinds::include(config) {
            self.add_port_kinds(config);
        }
        self.selector_index.set(name, config.selectors.clone());
        self.endpoints.insert(name.clone(), endpoint);
    }

    /// Removes an endpoint. One that counts for [`PortKinds`] takes a full plan instead.
    pub(crate) fn remove_endpoint(&mut self, name: &str) -> Option<Arc<Endpoint>> {
        let endpoint = self.endpoints.remove(name)?;
        if let Some(key) = endpoint.mac_key() {
            self.address_index.remove_endpoint(key, &endpoint);
            self.endpoints_by_mac.remove(&key);
        }
        for reference in acl_references(&endpoint.spec) {
            self.acl_references.remove(&reference);
        }
        self.access_index.extended_endpoints.remove(name);
        self.selector_index.set(name, Selectors::default());
        Some(endpoint)
    }
}

fn acl_references(port: &PortConfig) -> impl Iterator<Item = (String, String)> {
    port.policy.names().map(|name| (name.to_owned(), port.name.clone()))
}
