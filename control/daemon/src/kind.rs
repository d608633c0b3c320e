//! The kinds of objects that can be created at run time, with the lookup and JSON form of each.

use std::sync::Arc;

use config::{PortConfig, Problem, Selectors, Update};
use dataplane::ids::{MacAddr, Vni};
use derive_more::Display;
use ipnet::IpNet;
use model::objects::{Change, Model, Network, Service};
use model::store::Edit;
use model::{Origin, PlanError, Remote, Skipped, Stored, ipam};
use serde_json::{Value, json};

/// The kinds of objects that can be created at run time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "lowercase")]
pub enum Kind {
    /// With the keys of `[[peer]]`.
    Peer,
    /// With the keys of `[[network]]`.
    Network,
    /// With the keys of `[[port]]`, and `selectors`.
    Endpoint,
    /// With the keys of `[[remote]]`, and a name that is unique among the remotes created at run
    /// time.
    Remote,
    /// With the keys of `[[service]]`.
    Service,
}

impl Kind {
    /// The configuration schema for objects of this kind.
    pub fn schema(self) -> &'static config::Schema {
        match self {
            Self::Peer => &config::PEER,
            Self::Network => &config::NETWORK,
            Self::Endpoint => &config::ENDPOINT,
            Self::Remote => &config::REMOTE,
            Self::Service => &config::SERVICE,
        }
    }

    /// An applied object as JSON. `None` for remotes, whose names are not unique.
    pub(crate) fn inspect(self, model: &Model, name: &str) -> Option<Value> {
        match self {
            Self::Network => model.networks.get(name).map(|network| network_json(model, network)),
            Self::Endpoint => {
                model.endpoints.get(name).map(|endpoint| {
                    let port = &endpoint.spec;
                    let guest = model.guest(name);
                    let mut json = guest.map_or(port, |guest| &guest.config).to_json();
                    json["origin"] = json!(endpoint.origin);
                    json[Selectors::KEY] = json!(port.selectors);
                    json["mac"] = guest.map_or(endpoint.mac, |guest| guest.mac).to_string().into();
                    if !model.is_standby(name) {
                        // A lease of the LAN's DHCP server is not part of the definition.
                        let is_leased = |net: &&IpNet| {
                            net.addr().is_ipv4() && guest.is_some_and(|guest| guest.uses_lan_dhcp)
                        };
                        let addresses = endpoint.addresses.iter().filter(|net| !is_leased(net));
                        json["address"] = addresses.map(ToString::to_string).collect();
                    }
                    json
                })
            }
            Self::Peer => model.peers.get(name).map(|peer| {
                let mut json = peer.spec.to_json();
                json["origin"] = json!(peer.origin);
                let networks = model.networks.values();
                let peer_networks = networks.filter(|network| peer.segments.contains(&network.id));
                json["networks"] = peer_networks.map(|network| &*network.spec.name).collect();
                json
            }),
            Self::Service => model.services.get(name).map(|service| {
                let mut json = service.spec.to_json();
                json["origin"] = json!(service.origin);
                json["vip"] = json!(service.vips);
                json["ports"] = service
                    .ports
                    .iter()
                    .map(|port| service.spec.floating.listener_json(*port))
                    .collect();
                json
            }),
            Self::Remote => None,
        }
    }

    /// The owner of an applied object. `None` for remotes.
    pub(crate) fn origin(self, model: &Model, name: &str) -> Option<Origin> {
        match self {
            Self::Peer => model.peers.get(name).map(|peer| peer.origin),
            Self::Network => model.networks.get(name).map(|network| network.origin),
            Self::Endpoint => model.endpoints.get(name).map(|endpoint| endpoint.origin),
            Self::Service => model.services.get(name).map(|service| service.origin),
            Self::Remote => None,
        }
    }

    /// The objects that prevent a removal: a network's endpoints, remotes and services, or a peer's
    /// remotes.
    pub(crate) fn dependents(self, model: &Model, name: &str) -> Vec<String> {
        let label = |remote: &Arc<Remote>| remote.spec.to_string();
        match self {
            Self::Network => {
                let endpoints = model.endpoints_of(name);
                let endpoint_names = endpoints.map(|it| format!("endpoint `{}`", it.spec.name));
                let network = model.networks.get(name).into_iter();
                let remotes = network.clone().flat_map(|network| remotes_of(model, network));
                let services = network.flat_map(|network| model.services_of(network.id));
                let services = services.chain(model.foreign_services_of(name));
                let services = services.map(|service| format!("service `{}`", service.spec.name));
                endpoint_names.chain(remotes.map(label)).chain(services).collect()
            }
            Self::Peer => {
                // Skip the scan of all remotes for a peer that is in no network.
                let peer = model.peers.get(name).filter(|peer| !peer.segments.is_empty());
                let Some(peer) = peer else { return Vec::new() };
                model.remotes.values().filter(|remote| remote.peer == peer.id).map(label).collect()
            }
            Self::Endpoint | Self::Remote | Self::Service => Vec::new(),
        }
    }

    pub(crate) fn to_stored(self, body: Value) -> Stored {
        match self {
            Self::Peer => Stored::Peer(body),
            Self::Network => Stored::Network(body),
            Self::Endpoint => Stored::Endpoint(body),
            Self::Remote => Stored::Remote(body),
            Self::Service => Stored::Service(body),
        }
    }

    pub(crate) fn of_object(object: &Stored) -> Self {
        match object {
            Stored::Peer(_) => Self::Peer,
            Stored::Network(_) => Self::Network,
            Stored::Endpoint(_) => Self::Endpoint,
            Stored::Remote(_) => Self::Remote,
            Stored::Service(_) => Self::Service,
        }
    }

    pub(crate) fn removal_edit(self, name: &str) -> Edit {
        let name = name.to_owned();
        match self {
            Self::Peer => Edit::RemovePeer(name),
            Self::Network => Edit::RemoveNetwork(name),
            Self::Endpoint => Edit::RemoveEndpoint(name),
            Self::Remote => Edit::RemoveRemote(name),
            Self::Service => Edit::RemoveService(name),
        }
    }

    /// The incremental model update from an object's `old` to its `new` body. `None` if a body is
    /// invalid, and for networks, which need a full plan because other objects depend on them. So
    /// do guests, whose endpoints depend on their location.
    pub(crate) fn incremental_update(
        self,
        old: Option<&Stored>,
        new: Option<&Stored>,
    ) -> Option<Update> {
        fn read<T>(
            stored: Option<&Stored>,
            from_json: impl Fn(Value) -> Result<T, Vec<Problem>>,
        ) -> Option<Option<T>> {
            stored.map(|stored| from_json(stored.body().clone())).transpose().ok()
        }
        Some(match self {
            Self::Network => return None,
            Self::Endpoint if old.into_iter().chain(new).any(is_guest) => return None,
            Self::Peer => {
                let from_json = |body| config::PeerConfig::from_json(body).map(Arc::new);
                Update::Peer { old: read(old, from_json)?, new: read(new, from_json)? }
            }
            Self::Endpoint => {
                let from_json = |body| PortConfig::from_json(body).map(Arc::new);
                Update::Endpoint { old: read(old, from_json)?, new: read(new, from_json)? }
            }
            Self::Remote => {
                let from_json = |body| config::Remote::from_json(body).map(Arc::new);
                Update::Remote { old: read(old, from_json)?, new: read(new, from_json)? }
            }
            Self::Service => {
                let from_json = |body| config::ServiceConfig::from_stored(body).map(Arc::new);
                Update::Service { old: read(old, from_json)?, new: read(new, from_json)? }
            }
        })
    }
}

/// The keys by which objects refer to others that they need, each with the kind of those.
pub(crate) const REFERENCES: [(Kind, &str); 3] =
    [(Kind::Network, "network"), (Kind::Network, "backend_network"), (Kind::Peer, "peer")];

/// Who defines a stored object in `model`; `None` if the model lacks it.
pub(crate) fn origin_of(model: &Model, object: &Stored) -> Option<Origin> {
    match object {
        Stored::Remote(body) => find_remote(model, body).map(|remote| remote.origin),
        _ => Kind::of_object(object).origin(model, object.name()),
    }
}

/// The object that the file overrides, if that is why it is skipped.
pub(crate) fn overridden(skipped: &Skipped) -> Option<(Kind, String)> {
    let (kind, name) = match skipped {
        Skipped::NetworkOwnedByFile(name) => (Kind::Network, name),
        Skipped::EndpointOwnedByFile(name) => (Kind::Endpoint, name),
        Skipped::PeerOwnedByFile(name) => (Kind::Peer, name),
        Skipped::RemoteOwnedByFile(name) => (Kind::Remote, name),
        Skipped::ServiceOwnedByFile(name) => (Kind::Service, name),
        Skipped::Clash { .. } | Skipped::Unallocated { .. } => return None,
    };
    Some((kind, name.clone()))
}

pub(crate) fn is_guest(object: &Stored) -> bool {
    matches!(object, Stored::Endpoint(body) if body["kind"] == PortConfig::GUEST_KIND)
}

/// Separates the host ID from the name in the storage key of a cluster object. It is not valid in
/// user-given names.
pub(crate) const CLUSTER_KEY_SEPARATOR: char = '/';

/// Whether a storage key belongs to a remote or service from the cluster, which the store omits.
pub(crate) fn is_cluster_key(key: &str) -> bool {
    key.contains(CLUSTER_KEY_SEPARATOR)
}

/// Whether a change affects only other hosts' objects, so that there is nothing to publish.
pub(crate) fn is_remote_change(change: &Change) -> bool {
    let is_remote = |service: &Service| service.origin == Origin::Cluster;
    match change {
        Change::ServiceAdded(service) | Change::ServiceRemoved(service) => is_remote(service),
        Change::ServiceChanged { old, new } => is_remote(old) && is_remote(new),
        change => change.concerns_remote(),
    }
}

pub(crate) fn network_with_vni(model: &Model, vni: u32) -> Option<&Network> {
    let vni = Vni::new(vni)?;
    model.networks.values().find(|network| network.vni == Some(vni)).map(|network| &**network)
}

pub(crate) fn vni_of(model: &Model, network: &str) -> Option<u32> {
    Some(model.networks.get(network)?.vni?.to_u32())
}

/// Whether `object` causes a planning error, so that skipping the object would resolve it.
pub(crate) fn is_caused_by(error: &PlanError, object: &Stored) -> bool {
    let is_object = |kind, name: &String| Kind::of_object(object) == kind && name == object.name();
    match error {
        PlanError::Address { source, .. } | PlanError::Vip { source, .. }
            if matches!(source, ipam::Error::Taken { .. } | ipam::Error::Resting { .. }) =>
        {
            false
        }
        PlanError::Vip { service, .. }
        | PlanError::Published { service, .. }
        | PlanError::NoPort { service } => is_object(Kind::Service, service),
        PlanError::Address { endpoint, .. }
        | PlanError::GatewayMac { endpoint, .. }
        | PlanError::TakenMac { endpoint, .. } => is_object(Kind::Endpoint, endpoint),
        PlanError::Vlans { network, .. }
        | PlanError::Mtu { network, .. }
        | PlanError::BridgeTaken { network, .. } => is_object(Kind::Network, network),
        PlanError::PeerIsSelf { peer, .. } => is_object(Kind::Peer, peer),
        PlanError::RemoteAddress { remote, .. } => match object {
            Stored::Remote(body) => config::Remote::from_json(body.clone())
                .is_ok_and(|spec| spec.to_string() == *remote),
            Stored::Service(body) => config::ServiceConfig::from_stored(body.clone())
                .is_ok_and(|spec| spec.title() == *remote),
            _ => false,
        },
        PlanError::NoUnderlayAddress { .. } => false,
        PlanError::Number { name, .. } => name == object.name(),
    }
}

/// Finds the remote endpoint in the model that corresponds to a stored JSON body.
pub(crate) fn find_remote<'m>(model: &'m Model, body: &Value) -> Option<&'m Arc<Remote>> {
    let mut spec = config::Remote::from_json(body.clone()).ok()?;
    let network = model.networks.get(&spec.network)?;
    let config = &network.spec;
    let remote = model.remotes.get(&(network.id, spec.mac_in(config)))?;
    // It may have migrated.
    if config.peers.contains(&spec.peer) {
        spec.peer.clone_from(&remote.spec.peer);
    }
    (*remote.spec == spec).then_some(remote)
}

pub(crate) fn remote_json(remote: &Remote) -> Value {
    let mut json = remote.spec.to_json();
    json["origin"] = json!(remote.origin);
    json["mac"] = remote.mac.to_string().into();
    json["address"] = remote.addresses.iter().map(ToString::to_string).collect();
    json
}

fn network_json(model: &Model, network: &Network) -> Value {
    let mut json = network.spec.to_json();
    json["origin"] = json!(network.origin);
    json["gateway_mac"] = network.gateway_mac.to_string().into();
    json["mtu"] = network.spec.mtu.bytes().into();
    if let Some(vni) = network.vni {
        json["vni"] = vni.to_u32().into();
    }
    let endpoints = model.endpoints_of(&network.spec.name);
    json["endpoints"] = endpoints.map(|endpoint| &*endpoint.spec.name).collect();
    json
}

fn remotes_of<'m>(model: &'m Model, network: &Network) -> impl Iterator<Item = &'m Arc<Remote>> {
    let segment = network.id;
    let remotes = model.remotes.from(&(segment, MacAddr::default()));
    remotes.take_while(move |((other, _), _)| *other == segment).map(|(_, remote)| remote)
}
