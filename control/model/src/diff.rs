//! The ordered list of changes between two models.

use std::sync::Arc;

use base::cow_map::Map;

use super::{Remote, Underlay, Uplink};
use crate::objects::{Endpoint, Model, Network, Peer, Service};

/// One difference between two models.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "`old` and `new` are the object before and after the change")]
pub enum Change {
    /// An endpoint is removed, and its port ID is retired.
    EndpointRemoved(Arc<Endpoint>),
    /// A network is removed, and its segment ID is retired.
    NetworkRemoved(Arc<Network>),
    /// No network uses a device as its parent any more, so its uplink is removed and the port ID is
    /// retired.
    UplinkRemoved(Arc<Uplink>),
    /// A network starts to use a device as its parent, so an uplink is added.
    UplinkAdded(Arc<Uplink>),
    /// An uplink changes, and keeps its port ID.
    UplinkChanged { old: Arc<Uplink>, new: Arc<Uplink> },
    /// A network is added.
    NetworkAdded(Arc<Network>),
    /// A network changes, and keeps its segment ID.
    NetworkChanged { old: Arc<Network>, new: Arc<Network> },
    /// An endpoint is added, with its device.
    EndpointAdded(Arc<Endpoint>),
    /// An endpoint changes, and keeps its port ID, device and segment.
    EndpointChanged { old: Arc<Endpoint>, new: Arc<Endpoint> },
    /// The underlay is removed or moves to another device, and its port ID is retired. Peers that
    /// remain get no change of their own.
    UnderlayRemoved(Arc<Underlay>),
    /// The underlay is added or has moved to a new device. Existing peers get no change of their
    /// own.
    UnderlayAdded(Arc<Underlay>),
    /// The underlay changes, and keeps its port ID and device. Objects that depend on its address
    /// or MTU may not be listed as changed.
    UnderlayChanged { old: Arc<Underlay>, new: Arc<Underlay> },
    /// A peer is removed, and its port ID is retired.
    PeerRemoved(Arc<Peer>),
    /// A peer is added.
    PeerAdded(Arc<Peer>),
    /// A peer changes, and keeps its port ID and name.
    PeerChanged { old: Arc<Peer>, new: Arc<Peer> },
    /// A remote is added.
    RemoteAdded(Arc<Remote>),
    /// A remote changes, and keeps its network and MAC address. It may have moved to another peer.
    RemoteChanged { old: Arc<Remote>, new: Arc<Remote> },
    /// A remote endpoint is removed. This comes after all additions, so another endpoint may
    /// already have its MAC and IP addresses, and that endpoint's table entries must be kept. The
    /// remote's network and peer may already be gone.
    RemoteRemoved(Arc<Remote>),
    /// A service is added.
    ServiceAdded(Arc<Service>),
    /// A service changes, and keeps its name.
    ServiceChanged { old: Arc<Service>, new: Arc<Service> },
    /// A service is removed. Its network may already be removed.
    ServiceRemoved(Arc<Service>),
}

impl Change {
    /// Whether this change is applied in the removal phase: first to the forwarding tables, then to
    /// the device, and before all additions. A remote endpoint has no device, and is removed only
    /// after its replacement is added.
    pub fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::EndpointRemoved(_)
                | Self::NetworkRemoved(_)
                | Self::UplinkRemoved(_)
                | Self::PeerRemoved(_)
                | Self::UnderlayRemoved(_)
        )
    }

    /// Whether this change may affect which peers share an encrypted network with this host.
    pub fn affects_shared_networks(&self) -> bool {
        !self.concerns_remote()
            && !self.concerns_service()
            && !matches!(
                self,
                Self::EndpointAdded(_) | Self::EndpointRemoved(_) | Self::EndpointChanged { .. }
            )
    }

    /// Whether this change concerns the TAP that connects the host's kernel to a network, which is
    /// added and removed with the network.
    pub fn affects_host_port(&self) -> bool {
        match self {
            Self::EndpointAdded(endpoint)
            | Self::EndpointRemoved(endpoint)
            | Self::EndpointChanged { new: endpoint, .. } => endpoint.is_host_port(),
            _ => false,
        }
    }

    /// Whether this change concerns only an endpoint on another host.
    pub fn concerns_remote(&self) -> bool {
        matches!(self, Self::RemoteAdded(_) | Self::RemoteRemoved(_) | Self::RemoteChanged { .. })
    }

    /// Whether this change concerns only a service, which affects forwarding tables but no device.
    pub fn concerns_service(&self) -> bool {
        matches!(
            self,
            Self::ServiceAdded(_) | Self::ServiceRemoved(_) | Self::ServiceChanged { .. }
        )
    }

    /// The change of a service that is equal itself, but has other observed state in the model.
    pub(crate) fn service_recompiled(service: &Arc<Service>) -> Self {
        Self::ServiceChanged { old: Arc::clone(service), new: Arc::clone(service) }
    }
}

impl Model {
    /// The changes from `old` to `new`, in an order in which they can be applied. Dependent objects
    /// are removed first and added last: endpoints depend on networks, networks on uplinks, peers
    /// on the underlay, and remotes on networks and peers. The exceptions are that remotes are
    /// removed after the additions, and that services come at the end. An object whose ID differs
    /// is removed and added.
    pub fn diff(old: &Self, new: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        let still_exists =
            |e: &Arc<Endpoint>| new.endpoints.get(&e.spec.name).is_some_and(|n| n.id == e.id);
        let removed = old.endpoints.values().filter(|endpoint| !still_exists(endpoint));
        changes.extend(removed.cloned().map(Change::EndpointRemoved));
        let still_exists =
            |n: &Arc<Network>| new.networks.get(&n.spec.name).is_some_and(|m| m.id == n.id);
        let removed = old.networks.values().filter(|network| !still_exists(network));
        changes.extend(removed.cloned().map(Change::NetworkRemoved));
        let still_exists = |u: &Arc<Uplink>| new.uplinks.contains_key(&u.device);
        let removed = old.uplinks.values().filter(|uplink| !still_exists(uplink));
        changes.extend(removed.cloned().map(Change::UplinkRemoved));
        let still_exists = |p: &Arc<Peer>| new.peers.contains_key(&p.spec.name);
        let removed = old.peers.values().filter(|peer| !still_exists(peer));
        changes.extend(removed.cloned().map(Change::PeerRemoved));
        let old_underlay = old.underlay.as_ref();
        let is_kept = |u: &&Arc<Underlay>| new.underlay.as_ref().is_some_and(|new| new.id == u.id);
        changes.extend(old_underlay.filter(|u| !is_kept(u)).cloned().map(Change::UnderlayRemoved));
        let has_other_sockets = old.answers_any_address != new.answers_any_address;
        if let Some(new) = &new.underlay {
            let to_change = |old, new| Change::UnderlayChanged { old, new };
            let old = old_underlay.filter(is_kept);
            let change = change_between(old, new, Change::UnderlayAdded, to_change);
            let reopened = old.filter(|_| has_other_sockets);
            changes
                .extend(change.or(reopened.map(|old| to_change(Arc::clone(old), Arc::clone(new)))));
        }
        for new in new.uplinks.values() {
            let old = old.uplinks.get(&new.device);
            let to_change = |old, new| Change::UplinkChanged { old, new };
            changes.extend(change_between(old, new, Change::UplinkAdded, to_change));
        }
        changes.extend(new.peers.values().filter_map(|peer| diff_peer(old, peer)));
        changes.extend(new.networks.values().filter_map(|n| diff_network(old, new, n)));
        changes.extend(new.endpoints.values().filter_map(|e| diff_endpoint(old, new, e)));
        let to_change = |old, new| Change::RemoteChanged { old, new };
        let added = Change::RemoteAdded;
        let removed = Change::RemoteRemoved;
        changes.extend(diff_map(&old.remotes, &new.remotes, added, to_change, removed));
        changes.extend(identity_changes(old, new));
        let to_change = |old, new| Change::ServiceChanged { old, new };
        let added = Change::ServiceAdded;
        let removed = Change::ServiceRemoved;
        changes.extend(diff_map(&old.services, &new.services, added, to_change, removed));
        changes
    }
}

/// An addition if there is no `old` object, a change if `old` differs from `new`, and otherwise
/// `None`.
fn change_between<T: Eq>(
    old: Option<&Arc<T>>,
    new: &Arc<T>,
    added: fn(Arc<T>) -> Change,
    changed: fn(Arc<T>, Arc<T>) -> Change,
) -> Option<Change> {
    let Some(old) = old else { return Some(added(Arc::clone(new))) };
    (old != new).then(|| changed(Arc::clone(old), Arc::clone(new)))
}

/// The additions and changes from `old` to `new`, followed by the removals.
fn diff_map<K: Ord, T: Eq>(
    old: &Map<K, Arc<T>>,
    new: &Map<K, Arc<T>>,
    added: fn(Arc<T>) -> Change,
    changed: fn(Arc<T>, Arc<T>) -> Change,
    removed: fn(Arc<T>) -> Change,
) -> impl Iterator<Item = Change> {
    let mut updates = Vec::new();
    let mut removals = Vec::new();
    for (_, old, new) in new.changes(old) {
        match new {
            Some(new) => updates.extend(change_between(old, new, added, changed)),
            None => removals.extend(old.cloned().map(removed)),
        }
    }
    updates.into_iter().chain(removals)
}

/// The changes of the remotes that differ only in their identity.
fn identity_changes(old: &Model, next: &Model) -> Vec<Change> {
    let changed = next.access_index.remotes.changes(&old.access_index.remotes);
    let keys = std::collections::BTreeSet::from_iter(changed.map(|(key, ..)| key));
    if keys.is_empty() {
        return Vec::new();
    }
    let remotes = next.remotes.iter().filter(|(key, remote)| {
        old.remotes.get(key) == Some(remote)
            && keys.contains(&crate::access::remote_key(&remote.spec))
    });
    remotes
        .map(|(_, remote)| Change::RemoteChanged {
            old: Arc::clone(remote),
            new: Arc::clone(remote),
        })
        .collect()
}

/// Another host name for the same address is no change.
fn diff_peer(old: &Model, new: &Arc<Peer>) -> Option<Change> {
    let Some(old) = old.peers.get(&new.spec.name) else {
        return Some(Change::PeerAdded(new.clone()));
    };
    let mut renamed = Peer::clone(old);
    renamed.spec.address.clone_from(&new.spec.address);
    (renamed != **new).then(|| Change::PeerChanged { old: old.clone(), new: new.clone() })
}

fn diff_endpoint(old: &Model, next: &Model, new: &Arc<Endpoint>) -> Option<Change> {
    let name = &new.spec.name;
    match old.endpoints.get(name).filter(|before| before.id == new.id) {
        None => Some(Change::EndpointAdded(new.clone())),
        Some(before) if before == new && old.guest(name) == next.guest(name) => None,
        Some(before) => Some(Change::EndpointChanged { old: before.clone(), new: new.clone() }),
    }
}

fn diff_network(old: &Model, next: &Model, new: &Arc<Network>) -> Option<Change> {
    let name = &new.spec.name;
    let forwards_alike = old.port_kinds(name) == next.port_kinds(name)
        && old.snoops_dhcp_on_lan_ports(name) == next.snoops_dhcp_on_lan_ports(name)
        && old.learns_guest_addresses(new) == next.learns_guest_addresses(new);
    match old.networks.get(name).filter(|old| old.id == new.id) {
        None => Some(Change::NetworkAdded(new.clone())),
        Some(old) if old == new && forwards_alike => None,
        Some(old) => Some(Change::NetworkChanged { old: old.clone(), new: new.clone() }),
    }
}
