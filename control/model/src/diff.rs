//! The ordered list of changes between two models.

use std::sync::Arc;

use super::{Endpoint, Model, Network, Peer, Remote, Service, Underlay, Uplink};

/// One difference, with the objects concerned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// An endpoint goes; its number is retired.
    EndpointRemoved(Arc<Endpoint>),
    /// A network goes; its number is retired.
    NetworkRemoved(Arc<Network>),
    /// A device is no parent any more; its number is retired.
    UplinkRemoved(Arc<Uplink>),
    /// A device becomes a parent.
    UplinkAdded(Arc<Uplink>),
    /// A parent keeps its number.
    UplinkChanged {
        /// As it was.
        old: Arc<Uplink>,
        /// As it will be.
        new: Arc<Uplink>,
    },
    /// A network comes.
    NetworkAdded(Arc<Network>),
    /// A network keeps its number.
    NetworkChanged {
        /// As it was.
        old: Arc<Network>,
        /// As it will be.
        new: Arc<Network>,
    },
    /// An endpoint comes, with a device of its own.
    EndpointAdded(Arc<Endpoint>),
    /// An endpoint keeps its number, its device and its network.
    EndpointChanged {
        /// As it was.
        old: Arc<Endpoint>,
        /// As it will be.
        new: Arc<Endpoint>,
    },
    /// There is no underlay any more, or another device is; its number is retired. The peers that
    /// stay are none of the changes.
    UnderlayRemoved(Arc<Underlay>),
    /// A device becomes the underlay. The peers that stay are none of the changes.
    UnderlayAdded(Arc<Underlay>),
    /// The underlay keeps its number and device. What depends on its address or MTU may be none of
    /// the changes.
    UnderlayChanged {
        /// As it was.
        old: Arc<Underlay>,
        /// As it will be.
        new: Arc<Underlay>,
    },
    /// A peer goes; its number is retired.
    PeerRemoved(Arc<Peer>),
    /// A peer comes.
    PeerAdded(Arc<Peer>),
    /// A peer keeps its number and name.
    PeerChanged {
        /// As it was.
        old: Arc<Peer>,
        /// As it will be.
        new: Arc<Peer>,
    },
    /// An endpoint comes to another host.
    RemoteAdded(Arc<Remote>),
    /// An endpoint of another host keeps its network and MAC address. It may have moved to another
    /// peer.
    RemoteChanged {
        /// As it was.
        old: Arc<Remote>,
        /// As it will be.
        new: Arc<Remote>,
    },
    /// An endpoint of another host goes. This comes last, when its MAC and IP addresses may have
    /// become those of others, an endpoint of this host among them: what is theirs stays. Its
    /// network and its peer may be gone.
    RemoteRemoved(Arc<Remote>),
    /// A service comes.
    ServiceAdded(Arc<Service>),
    /// A service keeps its name.
    ServiceChanged {
        /// As it was.
        old: Arc<Service>,
        /// As it will be.
        new: Arc<Service>,
    },
    /// A service goes. Its network may be gone.
    ServiceRemoved(Arc<Service>),
}

impl Change {
    /// Whether something goes: its tables go before its device, and that before what comes. A
    /// remote has no device, and goes when what takes its place is there.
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

    /// Whether it may be about who shares an encrypted network.
    pub fn is_of_sharing(&self) -> bool {
        !self.is_of_remote()
            && !self.is_of_service()
            && !matches!(
                self,
                Self::EndpointAdded(_) | Self::EndpointRemoved(_) | Self::EndpointChanged { .. }
            )
    }

    /// Whether it is about a host port, which follows its network.
    pub fn is_of_host_port(&self) -> bool {
        matches!(self, Self::EndpointAdded(own) | Self::EndpointRemoved(own) | Self::EndpointChanged { new: own, .. } if own.is_host_port())
    }

    /// Whether it is about an endpoint of another host alone.
    pub fn is_of_remote(&self) -> bool {
        matches!(self, Self::RemoteAdded(_) | Self::RemoteRemoved(_) | Self::RemoteChanged { .. })
    }

    /// Whether it is about a service alone, which is in tables and nowhere else.
    pub fn is_of_service(&self) -> bool {
        matches!(
            self,
            Self::ServiceAdded(_) | Self::ServiceRemoved(_) | Self::ServiceChanged { .. }
        )
    }
}

impl Model {
    /// What leads from `old` to `new`, in an order in which it can be done: endpoints go before
    /// their networks and come after them, and so do networks with their uplinks, peers with the
    /// underlay and remotes with both, except that remotes go last, and services after them. An object whose number differs
    /// is another one, which is removed and added.
    pub fn diff(old: &Self, new: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        let stays =
            |e: &Arc<Endpoint>| new.endpoints.get(&e.spec.name).is_some_and(|n| n.id == e.id);
        let gone = old.endpoints.values().filter(|endpoint| !stays(endpoint));
        changes.extend(gone.cloned().map(Change::EndpointRemoved));
        let stays = |n: &Arc<Network>| new.networks.get(&n.spec.name).is_some_and(|m| m.id == n.id);
        let gone = old.networks.values().filter(|network| !stays(network));
        changes.extend(gone.cloned().map(Change::NetworkRemoved));
        let stays = |u: &Arc<Uplink>| new.uplinks.contains_key(&u.device);
        let gone = old.uplinks.values().filter(|uplink| !stays(uplink));
        changes.extend(gone.cloned().map(Change::UplinkRemoved));
        let stays = |p: &Arc<Peer>| new.peers.contains_key(&p.spec.name);
        let gone = old.peers.values().filter(|peer| !stays(peer));
        changes.extend(gone.cloned().map(Change::PeerRemoved));
        changes.extend(underlay(old.underlay.as_ref(), new.underlay.as_ref()));
        changes.extend(new.uplinks.values().filter_map(|u| uplink(old, u)));
        changes.extend(new.peers.values().filter_map(|p| peer(old, p)));
        changes.extend(new.networks.values().filter_map(|n| network([old, new], n)));
        changes.extend(new.endpoints.values().filter_map(|e| endpoint(old, e)));
        remotes(old, new, &mut changes);
        changes.extend(new.services.values().filter_map(|s| service(old, s)));
        let gone = old.services.iter().filter(|(name, _)| !new.services.contains_key(*name));
        changes.extend(gone.map(|(_, service)| Change::ServiceRemoved(Arc::clone(service))));
        changes
    }
}

fn underlay(old: Option<&Arc<Underlay>>, new: Option<&Arc<Underlay>>) -> Vec<Change> {
    if let Some((old, new)) = old.zip(new)
        && old.id == new.id
    {
        let (old, new) = (Arc::clone(old), Arc::clone(new));
        let changed = (old != new).then_some(Change::UnderlayChanged { old, new });
        return changed.into_iter().collect();
    }
    let gone = old.cloned().map(Change::UnderlayRemoved);
    gone.into_iter().chain(new.cloned().map(Change::UnderlayAdded)).collect()
}

fn peer(old: &Model, new: &Arc<Peer>) -> Option<Change> {
    match old.peers.get(&new.spec.name) {
        None => Some(Change::PeerAdded(new.clone())),
        Some(old) if old == new => None,
        Some(old) => Some(Change::PeerChanged { old: old.clone(), new: new.clone() }),
    }
}

/// Goes through both in their order, since there may be many. What has not changed is shared, and
/// equal at a glance.
fn remotes(old: &Model, new: &Model, changes: &mut Vec<Change>) {
    let mut gone = Vec::new();
    let mut olds = old.remotes.iter().peekable();
    for (station, new) in new.remotes.iter() {
        while let Some((_, old)) = olds.next_if(|(other, _)| *other < station) {
            gone.push(Change::RemoteRemoved(Arc::clone(old)));
        }
        let new = Arc::clone(new);
        match olds.next_if(|(other, _)| *other == station) {
            None => changes.push(Change::RemoteAdded(new)),
            Some((_, old)) if *old == new => {}
            Some((_, old)) => changes.push(Change::RemoteChanged { old: Arc::clone(old), new }),
        }
    }
    changes.extend(gone);
    changes.extend(olds.map(|(_, old)| Change::RemoteRemoved(Arc::clone(old))));
}

fn uplink(old: &Model, new: &Arc<Uplink>) -> Option<Change> {
    match old.uplinks.get(&new.device) {
        None => Some(Change::UplinkAdded(new.clone())),
        Some(old) if old == new => None,
        Some(old) => Some(Change::UplinkChanged { old: old.clone(), new: new.clone() }),
    }
}

fn network([old, next]: [&Model; 2], new: &Arc<Network>) -> Option<Change> {
    let has_same_routing = old.routing(&new.spec.name) == next.routing(&new.spec.name);
    match old.networks.get(&new.spec.name).filter(|old| old.id == new.id) {
        None => Some(Change::NetworkAdded(new.clone())),
        Some(old) if old == new && has_same_routing => None,
        Some(old) => Some(Change::NetworkChanged { old: old.clone(), new: new.clone() }),
    }
}

fn endpoint(old: &Model, new: &Arc<Endpoint>) -> Option<Change> {
    match old.endpoints.get(&new.spec.name).filter(|old| old.id == new.id) {
        None => Some(Change::EndpointAdded(new.clone())),
        Some(old) if old == new => None,
        Some(old) => Some(Change::EndpointChanged { old: old.clone(), new: new.clone() }),
    }
}

fn service(old: &Model, new: &Arc<Service>) -> Option<Change> {
    match old.services.get(&new.spec.name) {
        None => Some(Change::ServiceAdded(new.clone())),
        Some(old) if old == new => None,
        Some(old) => Some(Change::ServiceChanged { old: old.clone(), new: new.clone() }),
    }
}
