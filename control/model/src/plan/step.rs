//! Incremental planning: adding, removing or replacing one object without visiting the others.
//!
//! A full plan takes time proportional to the number of objects. Nearly all run-time changes affect
//! one endpoint, remote or peer, so a step finds its dependents through indexes. If the change
//! could affect other objects, the step falls back to a full plan. Otherwise both give the same
//! result, which a property test checks.

use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::{PortConfig, Update};
use dataplane::ids::{PortId, SegmentId};

use super::planner::Planner;
use super::{published, service};
use crate::access::{RemoteIdentity, remote_key};
use crate::ipam::Lease;
use crate::lan::PortKinds;
use crate::objects::{Change, Endpoint, Peer, Plan, Service};
use crate::{Inventory, Origin, PlanError, Remote};

impl Inventory {
    /// Plans an update that [`ObjectValidator::apply`](config::ObjectValidator::apply) has
    /// accepted, without modifying `self`. Returns `None` if a full plan is needed.
    pub fn plan_update(
        &self,
        update: &Update,
        now: Duration,
    ) -> Result<Option<Plan>, Vec<PlanError>> {
        let mut planner = Planner::new(&self.model, self.clone(), now);
        let result = match update {
            Update::Peer { old, new } => planner.step_peer(old.as_deref(), new.as_deref()),
            Update::Service { old, new } => planner.plan_service_step(old.as_ref(), new.as_ref()),
            // A removal may free a default MAC address, and only a full plan can return it to the
            // endpoint that had to use a fallback.
            _ if self.has_fallback_mac => None,
            _ if self.affects_other_objects(update) => None,
            Update::Remote { old, new } => planner.plan_remote_step(old.as_ref(), new.as_ref()),
            Update::Endpoint { old: None, new: Some(new) } => planner.add_endpoint(new),
            Update::Endpoint { old: Some(old), new: None } => planner.remove_endpoint(old),
            Update::Endpoint { old: Some(old), new: Some(new) } => {
                planner.change_endpoint(old, new)
            }
            _ => None,
        };
        planner.finish().map(|plan| result.map(|()| plan))
    }

    /// Whether the changed endpoint counts for [`PortKinds`], is a guest, or has an alias or a
    /// selector that a service lists as a backend.
    fn affects_other_objects(&self, update: &Update) -> bool {
        let is_alias_backend = |network, aliases| self.model.has_alias_backend(network, aliases);
        match update {
            Update::Endpoint { old, new } => old.iter().chain(new).any(|port| {
                PortKinds::include(port)
                    || port.is_guest
                    || is_alias_backend(&port.network, &port.aliases)
                    || is_alias_backend(&port.network, port.selectors.as_slice())
            }),
            Update::Remote { old, new } => {
                old.iter().chain(new).any(|spec| is_alias_backend(&spec.network, &spec.aliases))
            }
            _ => false,
        }
    }
}

impl Plan {
    /// Completes the incremental plan that adds or changes `remote` with the identity in its
    /// `body`. Returns `None` if a full plan is needed.
    pub fn with_identity(
        mut self,
        remote: &config::Remote,
        body: &serde_json::Value,
    ) -> Option<Self> {
        let model = &mut self.next.model;
        if let Some(identity) = RemoteIdentity::from_body(body) {
            model.access_index.remotes.insert(remote_key(remote), identity);
        }
        if self.changes.is_empty() {
            let network = model.networks.get(&remote.network)?;
            let mac = remote.mac_in(&network.spec);
            let new = Arc::clone(model.remotes.get(&(network.id, mac))?);
            self.changes.push(Change::RemoteChanged { old: Arc::clone(&new), new });
        }
        Some(self)
    }

    /// Merges `later`, a plan computed from this plan's result, into this one. Both must change
    /// only remote endpoints, so that there is nothing to store. Several changes of one peer are
    /// merged into at most one.
    pub fn merge(&mut self, later: Self) {
        self.next = later.next;
        for mut change in later.changes {
            if let Change::PeerChanged { old, new } = &mut change {
                let is_same_peer = |earlier: &mut Change| matches!(earlier, Change::PeerChanged { old, .. } if old.id == new.id);
                let earlier_change = self.changes.extract_if(.., is_same_peer).next();
                if let Some(Change::PeerChanged { old: original, .. }) = earlier_change {
                    *old = original;
                }
                if old == new {
                    continue;
                }
            }
            self.changes.push(change);
        }
    }
}

/// The incremental planning methods. Each returns `None` if a full plan is needed instead.
impl Planner<'_> {
    /// Plans the addition, change or removal of a peer. The peers determine the underlay's IP
    /// version, so a full plan is needed for the only peer and for a peer of another IP version.
    /// Only a full plan assigns the addresses of host names, and finds the routed links.
    fn step_peer(
        &mut self,
        old: Option<&config::PeerConfig>,
        new: Option<&config::PeerConfig>,
    ) -> Option<()> {
        let model = self.old;
        let is_routed = new.is_some_and(|peer| !peer.link_addresses.is_empty());
        if !model.dynamic_peers.is_empty() || !model.routed_links.is_empty() || is_routed {
            return None;
        }
        let underlay = model.underlay.as_ref()?;
        let address = transpose_lookup(new.map(|peer| peer.address.ip()))?;
        let fits_underlay = |address: IpAddr| {
            address.is_ipv4() == underlay.address.is_ipv4() && address != underlay.address
        };
        let has_other_peers = model.peers.len() > usize::from(old.is_some());
        if !has_other_peers || !address.is_none_or(fits_underlay) {
            return None;
        }
        match (old, new.zip(address)) {
            (None, Some((new, address))) => self.add_peer(new, address),
            (Some(old), Some((new, address))) => {
                let old_peer = model.peers.get(&old.name)?;
                // If the peer loses its fingerprint, its remotes in encrypted networks may become
                // invalid.
                let loses_fingerprint = old.fingerprint.is_some() && new.fingerprint.is_none();
                if loses_fingerprint && !old_peer.segments.is_empty() {
                    return None;
                }
                self.change_peer(
                    old_peer,
                    Peer { spec: new.clone(), address, ..(**old_peer).clone() },
                );
                Some(())
            }
            (Some(old), None) => self.remove_peer(old),
            (None, None) => None,
        }
    }

    fn add_peer(&mut self, spec: &config::PeerConfig, address: IpAddr) -> Option<()> {
        let next = &mut self.next;
        let id = next.ids.allocate_port().ok()?;
        let generation = next.ids.generation(id);
        let origin = Origin::Api;
        let segments = next.peer_segments(id, &spec.name);
        let peer = Arc::new(Peer { id, generation, origin, spec: spec.clone(), address, segments });
        next.model.insert_peer(Arc::clone(&peer));
        self.plan.changes.push(Change::PeerAdded(peer));
        Some(())
    }

    fn change_peer(&mut self, old: &Arc<Peer>, new: Peer) {
        let old = Arc::clone(old);
        let new = Arc::new(new);
        if old != new {
            self.next.model.peers.insert(new.spec.name.clone(), Arc::clone(&new));
            self.plan.changes.push(Change::PeerChanged { old, new });
        }
    }

    /// Plans the removal of a peer; `None` if it still has remote endpoints, which needs a full
    /// plan.
    fn remove_peer(&mut self, spec: &config::PeerConfig) -> Option<()> {
        let peer = self.next.model.peers.remove(&spec.name)?;
        if !peer.segments.is_empty() {
            return None;
        }
        self.retire_port(peer.id);
        self.plan.changes.push(Change::PeerRemoved(peer));
        Some(())
    }

    /// Plans a remote's change. A removal is ordered after the addition that replaces it.
    fn plan_remote_step(
        &mut self,
        old: Option<&Arc<config::Remote>>,
        new: Option<&Arc<config::Remote>>,
    ) -> Option<()> {
        let removed = transpose_lookup(old.map(|spec| self.remove_remote(spec)))?;
        let added = transpose_lookup(new.map(|spec| self.add_remote(spec)))?;
        self.update_remote_counts(removed.as_ref(), added.as_ref());
        self.plan.changes.extend(remote_changes(removed, added));
        Some(())
    }

    fn remove_remote(&mut self, spec: &config::Remote) -> Option<Arc<Remote>> {
        let Inventory { model, ipam, .. } = &mut self.next;
        let network = self.old.networks.get(&spec.network)?;
        let mac = spec.mac_in(&network.spec);
        let remote = model.remotes.remove(&(network.id, mac))?;
        model.address_index.remove_remote(&remote);
        model.access_index.remotes.remove(&remote_key(spec));
        // A guest that is prepared on this host keeps its addresses.
        let is_prepared = model.guest_with_mac(&spec.network, remote.mac).is_some();
        for address in remote.addresses.iter().filter(|_| !is_prepared) {
            ipam.mark_remote_address(&spec.network, address.addr(), false);
        }
        Some(remote)
    }

    fn add_remote(&mut self, spec: &Arc<config::Remote>) -> Option<Arc<Remote>> {
        let network = self.old.networks.get(&spec.network)?;
        let peer = self.old.peers.get(&spec.peer)?;
        let remote = Arc::new(Remote::new(Origin::Api, spec, network, peer.id));
        for address in &spec.addresses {
            self.mark_remote_ip(&spec.network, address.ip, || spec.to_string());
        }
        // A local endpoint may have been assigned the same MAC address. An incremental plan cannot
        // assign it another one.
        if self.old.endpoints_by_mac.contains_key(&remote.mac_key()) {
            return None;
        }
        self.next.model.remotes.insert(remote.mac_key(), Arc::clone(&remote));
        self.next.model.address_index.add_remote(&remote);
        Some(remote)
    }

    fn update_remote_counts(&mut self, removed: Option<&Arc<Remote>>, added: Option<&Arc<Remote>>) {
        let count_key = |remote: &Arc<Remote>| (remote.peer, remote.segment);
        let remote_counts = &mut self.next.remote_counts;
        if let Some(key) = removed.map(count_key) {
            match remote_counts.get(&key).copied().unwrap_or_default() {
                0 | 1 => remote_counts.remove(&key),
                count => remote_counts.insert(key, count - 1),
            };
        }
        if let Some(key) = added.map(count_key) {
            remote_counts.insert(key, remote_counts.get(&key).map_or(1, |count| count + 1));
        }
        let peer_names = removed.into_iter().chain(added).map(|remote| &remote.spec.peer);
        for name in BTreeSet::from_iter(peer_names) {
            let Some(peer) = self.old.peers.get(name) else { continue };
            let segments = self.next.peer_segments(peer.id, name);
            self.change_peer(peer, Peer { segments, ..(**peer).clone() });
        }
    }

    fn add_endpoint(&mut self, port: &Arc<PortConfig>) -> Option<()> {
        // A trunk network needs a full plan, because its MAC addresses are not indexed by segment.
        let network = self.old.networks.get(&port.network).filter(|n| n.id != SegmentId::NONE)?;
        self.claim_addresses(port);
        self.allocate_addresses(port);
        let addresses = self.take_leased_ips(port);
        let ips = || addresses.iter().map(|net| net.addr());
        let mac = port.mac.unwrap_or_else(|| network.spec.default_mac(ips, &port.name));
        let next = &mut self.next;
        let key = (network.id, mac);
        let is_mac_taken =
            next.model.endpoints_by_mac.contains_key(&key) || next.model.remotes.contains_key(&key);
        if is_mac_taken || mac == network.gateway_mac {
            return None;
        }
        let id = next.ids.allocate_port().ok()?;
        let generation = next.ids.generation(id);
        let segment = network.id;
        let origin = Origin::Api;
        let spec = Arc::clone(port);
        let endpoint = Endpoint { id, generation, segment, origin, spec, addresses, mac };
        let endpoint = Arc::new(endpoint);
        next.model.insert_endpoint(Arc::clone(&endpoint));
        self.plan.changes.push(Change::EndpointAdded(endpoint));
        Some(())
    }

    /// Plans a change of an endpoint [in place](PortConfig::can_change_in_place). Any other change
    /// needs a full plan.
    fn change_endpoint(&mut self, old: &PortConfig, new: &Arc<PortConfig>) -> Option<()> {
        if !old.can_change_in_place(new) {
            return None;
        }
        if *old == **new {
            return Some(());
        }
        let model = &mut self.next.model;
        let old = model.remove_endpoint(&new.name)?;
        let new = Arc::new(Endpoint { spec: Arc::clone(new), ..(*old).clone() });
        model.insert_endpoint(Arc::clone(&new));
        self.plan.changes.push(Change::EndpointChanged { old, new });
        Some(())
    }

    fn remove_endpoint(&mut self, spec: &PortConfig) -> Option<()> {
        let endpoint = self.next.model.remove_endpoint(&spec.name)?;
        for address in &endpoint.addresses {
            self.release_lease(&spec.network, address.addr(), &spec.name);
        }
        self.retire_port(endpoint.id);
        self.plan.changes.push(Change::EndpointRemoved(endpoint));
        Some(())
    }

    /// Plans a service's change. A full plan is needed if the service or its network is not in the
    /// model, if it shares a VIP, or if the network gains its first or loses its last published port. Automatic
    /// published ports are chosen without regard to the host's sockets.
    fn plan_service_step(
        &mut self,
        old: Option<&Arc<config::ServiceConfig>>,
        new: Option<&Arc<config::ServiceConfig>>,
    ) -> Option<()> {
        let old_service =
            transpose_lookup(old.map(|spec| self.next.model.remove_service(&spec.name)))?;
        for spec in old_service.iter().map(|old_service| &old_service.spec).chain(new) {
            let network = self.old.networks.get(&spec.network)?;
            let other_services =
                self.next.model.services_of(network.id).map(|service| &service.spec);
            let replacement = new.filter(|new| new.network == spec.network);
            let publishes = other_services.chain(replacement).any(|spec| spec.is_published());
            let vips = BTreeSet::from_iter(&spec.vips);
            let mut other_vips =
                self.next.model.services_of(network.id).flat_map(|it| &it.spec.vips);
            let shares_vip = other_vips.any(|vip| vips.contains(vip));
            if network.publishes != publishes || shares_vip {
                return None;
            }
        }
        if old.into_iter().chain(new).any(|spec| published::affects_port_allocation(spec)) {
            let others = self.next.model.services.clone();
            let specs = others.values().map(|service| &service.spec).chain(new);
            let specs = Vec::from_iter(specs.map(|spec| &**spec));
            self.allocate_published_ports(&specs, &BTreeSet::new());
        }
        if let Some(old_service) = &old_service {
            self.release_vips(old_service, new);
        }
        let new_service =
            transpose_lookup(new.map(|spec| self.add_service(spec, old_service.as_ref())))?;
        if let Some(spec) = new.or(old) {
            let drains = &mut self.next.drains;
            self.plan.drains = service::update_drains(drains, &spec.name, new_service.as_deref());
        }
        self.plan.changes.extend(match (old_service, new_service) {
            (Some(old), Some(new)) => (old != new).then_some(Change::ServiceChanged { old, new }),
            (old, new) => old.map(Change::ServiceRemoved).or(new.map(Change::ServiceAdded)),
        });
        Some(())
    }

    fn add_service(
        &mut self,
        spec: &Arc<config::ServiceConfig>,
        old: Option<&Arc<Service>>,
    ) -> Option<Arc<Service>> {
        for vip in spec.vips.iter().filter(|_| spec.host.is_some()) {
            self.mark_remote_ip(&spec.network, *vip, || spec.title());
        }
        self.claim_vips(spec, &HashSet::new(), &HashSet::new());
        self.allocate_vips(spec);
        self.plan_service(Origin::of_service(spec), spec, old)
    }

    /// Marks an address as used by another host, and records an error if it is leased on this host.
    fn mark_remote_ip(&mut self, network: &str, address: IpAddr, remote_name: impl Fn() -> String) {
        let lease = self.next.ipam.lease(network, address);
        if let Some(Lease { owner, rests_until: None }) = lease.cloned() {
            let remote = remote_name();
            let network = network.to_owned();
            self.errors.push(PlanError::RemoteAddress { remote, network, address, owner });
        }
        self.next.ipam.mark_remote_address(network, address, true);
    }

    /// Releases the VIPs that the service's `next` version does not keep.
    fn release_vips(&mut self, service: &Service, next: Option<&Arc<config::ServiceConfig>>) {
        let name = &service.spec.network;
        let owner = service::lease_owner(&service.spec.name);
        let next = next
            .filter(|spec| spec.network == *name)
            .zip(self.old.networks.get(name).map(|network| &network.spec));
        for vip in BTreeSet::from_iter(service.vips.iter().copied()) {
            let kept_vips = self.leased_ips.entry(owner.clone()).or_default();
            if service.spec.host.is_some() {
                self.next.ipam.mark_remote_address(name, vip, false);
            } else if !next.is_some_and(|(spec, n)| service::keeps_vip(spec, n, vip, kept_vips)) {
                self.release_lease(name, vip, &owner);
            }
        }
    }

    fn retire_port(&mut self, port: PortId) {
        let result = self.next.ids.retire_port(port);
        self.plan.retired.ports.extend(result.is_ok().then_some(port));
    }
}

/// Adapts an optional lookup for `?`: gives `Some(None)` if there was nothing to look up, and
/// `None` if the lookup found nothing.
fn transpose_lookup<T>(found: Option<Option<T>>) -> Option<Option<T>> {
    found.map_or(Some(None), |found| found.map(Some))
}

/// The changes that replace one remote endpoint with another: a single `RemoteChanged` if segment
/// and MAC address stay the same.
fn remote_changes(removed: Option<Arc<Remote>>, added: Option<Arc<Remote>>) -> Vec<Change> {
    match (removed, added) {
        (Some(old), Some(new)) if old == new => Vec::new(),
        (Some(old), Some(new)) if old.mac_key() == new.mac_key() => {
            vec![Change::RemoteChanged { old, new }]
        }
        (removed, added) => {
            let added = added.map(Change::RemoteAdded);
            added.into_iter().chain(removed.map(Change::RemoteRemoved)).collect()
        }
    }
}
