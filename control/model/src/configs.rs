//! The keys of a model's networks and endpoints, and the indexes that follow from them.
//!
//! [`Network`] and [`Endpoint`] are released types that cannot gain a field, and their `spec` has
//! only the keys of version 0.2.0. The model therefore stores each with its complete configuration,
//! from which the planner has derived `spec`.

use std::sync::{Arc, LazyLock};

use base::cow_map::Map;
use config::{NetworkConfig, PeerConfig, PortConfig, Selectors};

use crate::{Endpoint, Model, Network, Peer};

impl Model {
    /// The keys of a network, with the resolved MTU. An unknown network has the defaults.
    pub fn network_config(&self, network: &str) -> &Arc<NetworkConfig> {
        static DEFAULT: LazyLock<Arc<NetworkConfig>> = LazyLock::new(Arc::default);
        self.network_configs.get(network).unwrap_or(&DEFAULT)
    }

    /// The keys of a local endpoint.
    pub fn port_config(&self, endpoint: &str) -> Option<&Arc<PortConfig>> {
        self.port_configs.get(endpoint)
    }

    /// The keys of all local endpoints, by name.
    pub fn port_configs(&self) -> &Map<String, Arc<PortConfig>> {
        &self.port_configs
    }

    /// The keys of a peer. Its `spec` has the address that a host name resolves to instead.
    pub fn peer_config(&self, peer: &Peer) -> PeerConfig {
        let config = self.dynamic_peers.get(&peer.spec.name);
        config.map_or_else(|| PeerConfig::from(&peer.spec), |config| (**config).clone())
    }

    /// The keys of the peers that have a host name or no address, by name.
    pub fn dynamic_peers(&self) -> &Map<String, Arc<PeerConfig>> {
        &self.dynamic_peers
    }

    /// The networks whose key `peers` names a peer.
    pub(crate) fn networks_listing(&self, peer: &str) -> impl Iterator<Item = &Arc<Network>> {
        let entries = self.listed_peers.from(&(peer.to_owned(), String::new()));
        let entries = entries.take_while(move |((listed, _), ())| listed == peer);
        entries.filter_map(|((_, network), ())| self.networks.get(network))
    }

    /// Adds a network that the model does not have yet.
    pub(crate) fn insert_network(&mut self, network: Network, config: NetworkConfig) {
        let name = &config.name;
        for peer in &config.peers {
            self.listed_peers.insert((peer.clone(), name.clone()), ());
        }
        if !config.policy.is_basic() {
            self.access_index.extended_networks.insert(name.clone(), ());
        }
        self.networks.insert(name.clone(), Arc::new(network));
        self.network_configs.insert(name.clone(), Arc::new(config));
    }

    /// Adds an endpoint, or replaces one that has the same MAC address and `config`.
    pub(crate) fn insert_endpoint(&mut self, endpoint: Arc<Endpoint>, config: Arc<PortConfig>) {
        let name = &config.name;
        if let Some(key) = endpoint.mac_key() {
            self.whereabouts.add_endpoint(key, &endpoint);
            self.residents.insert(key, Arc::clone(&endpoint));
        }
        for reference in acl_references(&config) {
            self.acl_references.insert(reference, ());
        }
        if !config.policy.is_basic() {
            self.access_index.extended_endpoints.insert(name.clone(), ());
        }
        if config.lan {
            self.lan_networks.insert(config.network.clone(), ());
        }
        self.selector_index.set(name, config.selectors.clone());
        self.endpoints.insert(name.clone(), endpoint);
        self.port_configs.insert(name.clone(), config);
    }

    /// Removes an endpoint. The removal of a LAN port takes a full plan instead.
    pub(crate) fn remove_endpoint(&mut self, name: &str) -> Option<Arc<Endpoint>> {
        let endpoint = self.endpoints.remove(name)?;
        let config = self.port_configs.remove(name)?;
        if let Some(key) = endpoint.mac_key() {
            self.whereabouts.remove_endpoint(key, &endpoint);
            self.residents.remove(&key);
        }
        for reference in acl_references(&config) {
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
