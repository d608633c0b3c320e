//! The model's maps, and the lookups that need no index.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use base::cow_map::Map;
use config::service::BackendTarget;
use config::{Netns, OUTSIDE, Outside};
use dataplane::ids::{PortId, SegmentId};

use crate::objects::{Endpoint, Network, Peer, Service};
use crate::{
    AddressIndex, Avoidance, Guest, LanState, MacKey, Remote, Underlay, Uplink, access,
    selector_index,
};

/// All networks, endpoints, services and uplinks of this host, and its peers and remotes. Cloning
/// is cheap, because the maps are copy-on-write.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Model {
    /// The networks, by name.
    pub networks: Map<String, Arc<Network>>,
    /// The endpoints of all networks, by name.
    pub endpoints: Map<String, Arc<Endpoint>>,
    /// The endpoints by segment and MAC address, except those of trunk networks.
    pub endpoints_by_mac: Map<MacKey, Arc<Endpoint>>,
    /// The uplinks, by device name. These names never collide with endpoint names.
    pub uplinks: BTreeMap<String, Arc<Uplink>>,
    /// The underlay, if one is configured. Its device is never also an endpoint's.
    pub underlay: Option<Arc<Underlay>>,
    /// The peers, by name. These names never collide with endpoint or uplink names.
    pub peers: Map<String, Arc<Peer>>,
    /// The remote endpoints, by segment and MAC address. These keys never collide with those of
    /// local endpoints.
    pub remotes: Map<MacKey, Arc<Remote>>,
    /// The services of all networks, by name.
    pub services: Map<String, Arc<Service>>,
    /// The services, by segment and name.
    pub services_by_segment: Map<(SegmentId, String), Arc<Service>>,
    /// Finds local and remote endpoints by IP address, name or alias.
    pub address_index: AddressIndex,
    /// The names of the peers that have a host name or no address.
    pub(crate) dynamic_peers: Map<String, ()>,
    pub(crate) guests: Arc<BTreeMap<String, Guest>>,
    /// The key `host.learn_guest_addresses`.
    pub(crate) learns_guest_addresses: bool,
    /// Whether static peers may use each of the host's addresses for encrypted networks.
    pub answers_any_address: bool,
    pub(crate) routed_links: Arc<Vec<crate::RoutedLink>>,
    pub(crate) inherited_health: Option<Arc<crate::InheritedHealth>>,
    /// The set of (network, service whose `backend_network` it is) pairs.
    pub(crate) foreign_services: Map<(String, String), ()>,
    pub(crate) access_index: access::AccessIndex,
    pub(crate) selector_index: selector_index::SelectorIndex,
    /// The set of (name in an access rule, endpoint that has the rule) pairs, for finding the
    /// endpoints whose rules refer to a name.
    pub(crate) acl_references: Map<(String, String), ()>,
    /// The set of (segment, backend without its port, service name) triples, for finding the
    /// services that use a backend.
    pub(crate) backend_index: Map<(SegmentId, BackendTarget, String), ()>,
    /// The set of (peer, network whose key `peers` names it) pairs.
    pub(crate) listed_peers: Map<(String, String), ()>,
    /// By the network's name.
    pub(crate) port_kinds: Map<String, crate::lan::PortKinds>,
    /// The peers whose backends get no new connections from this host, by name.
    pub(crate) avoided_peers: Arc<BTreeMap<String, Avoidance>>,
    pub(crate) lan_state: Arc<LanState>,
}

impl Model {
    /// The endpoints of one network, sorted by name, without its host port. This scans all
    /// endpoints, so to visit every network, iterate over [`Model::endpoints`] once instead.
    pub fn endpoints_of(&self, network: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.members().filter(move |endpoint| endpoint.spec.network == network)
    }

    /// All endpoints, except the ports that connect the host's kernel to networks.
    pub fn members(&self) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.endpoints.values().filter(|endpoint| !endpoint.is_host_port())
    }

    /// The port that connects the host's kernel to a network.
    pub fn host_port(&self, network: &str) -> Option<&Arc<Endpoint>> {
        self.endpoints.get(&Outside::host_port_name(network))
    }

    /// The endpoints that an engine's container has in networks other than that of `endpoint`. It
    /// visits all endpoints.
    pub fn in_other_networks(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        let netns = endpoint.engine_netns();
        self.endpoints.values().filter(move |other| {
            netns.is_some()
                && other.engine_netns() == netns
                && other.spec.network != endpoint.spec.network
        })
    }

    /// The endpoints in the namespace of `endpoint`, if it has one, with itself. It visits all
    /// endpoints.
    pub fn in_same_netns(&self, endpoint: &Endpoint) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.in_netns(endpoint.netns())
    }

    pub(crate) fn in_netns(&self, netns: Option<&Netns>) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.members().filter(move |other| netns.is_some() && other.netns() == netns)
    }

    /// Whether any network can reach external hosts through this host's kernel.
    pub fn has_egress(&self) -> bool {
        let mut networks = self.networks.values();
        self.includes_host() && networks.any(|network| network.spec.has_egress())
    }

    /// Whether the host's kernel is attached to the networks. Otherwise the egress link, if there
    /// is one, serves only published ports.
    pub fn includes_host(&self) -> bool {
        self.endpoints.contains_key(OUTSIDE)
            && self.networks.get(OUTSIDE).is_some_and(|link| !link.spec.isolated)
    }

    /// The endpoints whose access rules refer to `name`.
    pub fn endpoints_with_rules_for(&self, name: &str) -> impl Iterator<Item = &Arc<Endpoint>> {
        let entries = self.acl_references.from(&(name.to_owned(), String::new()));
        let entries = entries.take_while(move |((referenced, _), ())| referenced == name);
        entries.filter_map(|((_, endpoint), ())| self.endpoints.get(endpoint))
    }

    /// The ID of the port with this name: an endpoint, an uplink, a peer, the underlay's device or
    /// a Linux bridge.
    pub fn port(&self, name: &str) -> Option<PortId> {
        let endpoint = self.endpoints.get(name).map(|endpoint| endpoint.id);
        let uplink =
            || self.uplinks.values().find(|uplink| uplink.name == name).map(|uplink| uplink.id);
        let peer = || self.peers.get(name).map(|peer| peer.id);
        let underlay = || self.underlay.as_ref().filter(|u| u.spec.device == name).map(|u| u.id);
        let bridge_port_id = || self.bridge_port(name).map(|port| port.id);
        endpoint.or_else(uplink).or_else(peer).or_else(underlay).or_else(bridge_port_id)
    }

    /// The TAP port that connects the Linux bridge of this name to its network.
    pub fn bridge_port(&self, bridge: &str) -> Option<&Arc<Endpoint>> {
        let network =
            self.networks.values().find(|network| network.spec.bridge() == Some(bridge))?;
        self.host_port(&network.spec.name)
    }

    /// The name of an endpoint's port in reports. The TAP that connects a Linux bridge is shown
    /// under the bridge's name.
    pub fn port_name<'a>(&'a self, endpoint: &'a Endpoint) -> &'a str {
        let network = endpoint.is_host_port().then(|| self.networks.get(&endpoint.spec.network));
        network.flatten().and_then(|network| network.spec.bridge()).unwrap_or(&endpoint.spec.name)
    }

    /// The display name of each segment: its network's name or, for a VLAN that only trunks carry,
    /// the parent device and VLAN ID.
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

    /// The ID and name of every port that can receive frames.
    pub fn ports(&self) -> impl Iterator<Item = (PortId, &str)> {
        let endpoints =
            self.endpoints.values().map(|endpoint| (endpoint.id, self.port_name(endpoint)));
        let uplinks = self.uplinks.values().map(|uplink| (uplink.id, &*uplink.name));
        let underlay = self.underlay.iter().map(|underlay| (underlay.id, &*underlay.spec.device));
        let peers = self.peers.iter().map(|(name, peer)| (peer.id, &**name));
        endpoints.chain(uplinks).chain(underlay).chain(peers)
    }
}
