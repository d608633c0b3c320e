//! Incremental planning: adding, removing or replacing one object without visiting the others.
//!
//! A full plan takes time proportional to the number of objects. Nearly all run-time changes affect
//! one endpoint, remote or peer, so a step finds its dependents through indexes. If the change
//! could affect other objects, the step falls back to a full plan. Otherwise both give the same
//! result, which a property test checks.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use config::service::BackendTarget;
use config::{Family, Step};
use dataplane::ids::{PortId, SegmentId};
use ipnet::IpNet;

use super::macs::default_mac;
use super::planner::{is_family, sort_addresses};
use super::{published, service};
use crate::ipam;
use crate::{Change, Endpoint, Inventory, Network, Origin, Peer, Plan, PlanError, Remote, Service};

/// The result of an incremental step; `None` means that a full plan is needed.
type Planned<T> = Result<Option<T>, Vec<PlanError>>;

impl Inventory {
    /// Plans a step that [`ObjectValidator::step`](config::ObjectValidator::step) has accepted,
    /// without modifying `self`. Returns `None` if a full plan is needed.
    pub fn step(&self, step: &Step, now: Duration) -> Planned<Plan> {
        let mut stepper =
            Stepper { old: self, plan: Plan { next: self.clone(), ..Plan::default() } };
        let result = match step {
            Step::Peer { old, new } => Ok(stepper.plan_peer(old.as_ref(), new.as_ref())),
            Step::Remote { old, new } => stepper.plan_remote(old.as_ref(), new.as_ref()),
            Step::Service { old, new } => stepper.plan_service(old.as_ref(), new.as_ref(), now),
            // Only a full plan can reassign fallback MAC addresses.
            _ if self.has_fallback_mac => Ok(None),
            Step::Endpoint { old: None, new: Some(new) } => stepper.add_endpoint(new, now),
            Step::Endpoint { old: Some(old), new: None } => Ok(stepper.remove_endpoint(old, now)),
            Step::Endpoint { old: Some(old), new: Some(new) } => Ok(stepper.move_device(old, new)),
            Step::Endpoint { .. } => Ok(None),
        };
        Ok(result?.map(|()| stepper.plan))
    }
}

impl Plan {
    /// Appends a plan that starts where this one ends. Both must be steps of remotes, which have
    /// nothing to store. The changes of each peer are merged into at most one.
    pub fn join(&mut self, later: Self) {
        self.next = later.next;
        for mut change in later.changes {
            if let Change::PeerChanged { old, new } = &mut change {
                let is_same_peer = |earlier: &mut Change| matches!(earlier, Change::PeerChanged { old, .. } if old.id == new.id);
                if let Some(Change::PeerChanged { old: first, .. }) =
                    self.changes.extract_if(.., is_same_peer).next()
                {
                    *old = first;
                }
                if old == new {
                    continue;
                }
            }
            self.changes.push(change);
        }
    }
}

/// The state of an incremental plan while it is computed.
struct Stepper<'a> {
    old: &'a Inventory,
    plan: Plan,
}

impl Stepper<'_> {
    /// Plans a peer's change. The underlay's IP version follows the peers', so the first peer, the
    /// last peer and one of another IP version need a full plan.
    fn plan_peer(&mut self, old: Option<&config::Peer>, new: Option<&config::Peer>) -> Option<()> {
        let model = &self.old.model;
        let underlay = model.underlay.as_ref()?;
        let fits_underlay = |peer: &config::Peer| {
            let same_family = peer.address.is_ipv4() == underlay.address.is_ipv4();
            same_family && peer.address != underlay.address
        };
        if new.is_some_and(|new| !fits_underlay(new))
            || model.peers.len() <= usize::from(old.is_some())
        {
            return None;
        }
        match (old, new) {
            (None, Some(new)) => self.add_peer(new),
            (Some(old), Some(new)) => {
                let old_peer = Arc::clone(model.peers.get(&old.name)?);
                // Without a fingerprint, its remotes may become invalid in encrypted networks.
                if new.fingerprint.is_none()
                    && old.fingerprint.is_some()
                    && !old_peer.segments.is_empty()
                {
                    return None;
                }
                let new_peer = Peer { spec: new.clone(), ..(*old_peer).clone() };
                self.change_peer(old_peer, new_peer);
                Some(())
            }
            (Some(old), None) => self.remove_peer(old),
            (None, None) => None,
        }
    }

    fn add_peer(&mut self, spec: &config::Peer) -> Option<()> {
        let next = &mut self.plan.next;
        let id = next.ids.allocate_port().ok()?;
        let generation = next.ids.generation(id);
        let (origin, segments) = (Origin::Api, next.segments_of(id));
        let peer = Arc::new(Peer { id, generation, origin, spec: spec.clone(), segments });
        next.model.peers.insert(spec.name.clone(), Arc::clone(&peer));
        self.plan.changes.push(Change::PeerAdded(peer));
        Some(())
    }

    fn change_peer(&mut self, old: Arc<Peer>, new: Peer) {
        let new = Arc::new(new);
        if old != new {
            self.plan.next.model.peers.insert(new.spec.name.clone(), Arc::clone(&new));
            self.plan.changes.push(Change::PeerChanged { old, new });
        }
    }

    /// Plans the removal of a peer. One that has remotes needs a full plan.
    fn remove_peer(&mut self, spec: &config::Peer) -> Option<()> {
        let peer = self.plan.next.model.peers.remove(&spec.name)?;
        if !peer.segments.is_empty() {
            return None;
        }
        self.retire(peer.id);
        self.plan.changes.push(Change::PeerRemoved(peer));
        Some(())
    }

    /// Plans a remote's change. A removal is ordered after the addition that replaces it.
    fn plan_remote(
        &mut self,
        old: Option<&Arc<config::Remote>>,
        new: Option<&Arc<config::Remote>>,
    ) -> Planned<()> {
        let Some(removed) = require_found(old.map(|spec| self.current_remote(spec))) else {
            return Ok(None);
        };
        // Removing a remote may give an endpoint its default MAC address back.
        if self.old.has_fallback_mac {
            return Ok(None);
        }
        if let Some(removed) = &removed {
            self.remove_remote(removed);
        }
        let added = match new {
            Some(spec) => match self.add_remote(spec)? {
                Some(remote) => Some(remote),
                None => return Ok(None),
            },
            None => None,
        };
        self.update_remote_counts(removed.as_ref(), added.as_ref());
        self.plan.changes.extend(remote_changes(removed, added));
        Ok(Some(()))
    }

    fn current_remote(&self, spec: &config::Remote) -> Option<Arc<Remote>> {
        let network = self.old.model.networks.get(&spec.network)?;
        let key = (network.id, spec.station(&network.spec));
        self.old.model.remotes.get(&key).cloned()
    }

    fn remove_remote(&mut self, remote: &Remote) {
        let next = &mut self.plan.next;
        next.model.remotes.remove(&remote.station());
        next.model.whereabouts.remove_remote(remote);
        for address in &remote.addresses {
            next.ipam.move_elsewhere(&remote.spec.network, address.addr(), false);
        }
    }

    fn add_remote(&mut self, spec: &Arc<config::Remote>) -> Planned<Arc<Remote>> {
        let next = &mut self.plan.next;
        let network = next.model.networks.get(&spec.network);
        let peer = next.model.peers.get(&spec.peer).map(|peer| peer.id);
        let Some((network, peer)) = network.zip(peer) else { return Ok(None) };
        let remote = Arc::new(Remote::new(Origin::Api, spec, network, peer));
        let addresses = spec.addresses.iter().map(|address| address.ip);
        self.mark_remote(&spec.network, addresses, || spec.to_string())?;
        let next = &mut self.plan.next;
        // A local endpoint with this MAC address as its default needs another one.
        if next.model.residents.contains_key(&remote.station()) {
            return Ok(None);
        }
        next.model.remotes.insert(remote.station(), Arc::clone(&remote));
        next.model.whereabouts.add_remote(&remote);
        Ok(Some(remote))
    }

    /// Updates the remote counts, and the segments of the affected peers.
    fn update_remote_counts(&mut self, removed: Option<&Arc<Remote>>, added: Option<&Arc<Remote>>) {
        let count_key = |remote: &Arc<Remote>| (remote.peer, remote.segment);
        let remote_counts = &mut self.plan.next.remote_counts;
        if let Some(key) = removed.map(count_key) {
            match remote_counts.get(&key).copied().unwrap_or_default() {
                0 | 1 => _ = remote_counts.remove(&key),
                count => _ = remote_counts.insert(key, count - 1),
            }
        }
        if let Some(key) = added.map(count_key) {
            let old_count = remote_counts.get(&key).copied().unwrap_or_default();
            remote_counts.insert(key, old_count + 1);
        }
        let mut names: Vec<&str> =
            removed.into_iter().chain(added).map(|r| &*r.spec.peer).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let Some(peer) = self.old.model.peers.get(name).cloned() else { continue };
            let segments = self.plan.next.segments_of(peer.id);
            let new_peer = Peer { segments, ..(*peer).clone() };
            self.change_peer(peer, new_peer);
        }
    }

    fn add_endpoint(&mut self, spec: &config::Port, now: Duration) -> Planned<()> {
        let Some(network) = self.old.model.networks.get(&spec.network) else { return Ok(None) };
        // In a trunk network, MAC addresses are not indexed by segment.
        if network.id == SegmentId::NONE {
            return Ok(None);
        }
        let addresses = self.lease_addresses(spec, network, now)?;
        let mac = spec.mac.unwrap_or_else(|| default_mac(spec, &network.spec, &addresses));
        let (next, key) = (&mut self.plan.next, (network.id, mac));
        let is_taken = next.model.residents.contains_key(&key)
            || next.model.remotes.contains_key(&key)
            || mac == network.gateway_mac;
        if is_taken {
            return Ok(None);
        }
        let Ok(id) = next.ids.allocate_port() else { return Ok(None) };
        let (generation, segment) = (next.ids.generation(id), network.id);
        let (origin, spec) = (Origin::Api, spec.clone());
        let endpoint = Endpoint { id, generation, segment, origin, spec, addresses, mac };
        let endpoint = Arc::new(endpoint);
        next.model.insert_endpoint(Arc::clone(&endpoint));
        self.plan.changes.push(Change::EndpointAdded(endpoint));
        Ok(Some(()))
    }

    /// Handles a container engine moving the endpoint's device. Any other change needs a full plan.
    fn move_device(&mut self, old: &config::Port, new: &config::Port) -> Option<()> {
        let with_old_device = config::Port { device: old.device.clone(), ..new.clone() };
        if with_old_device != *old || !old.device.is_as_good_as(&new.device) {
            return None;
        }
        if old == new {
            return Some(());
        }
        let model = &mut self.plan.next.model;
        let old = model.remove_endpoint(&new.name)?;
        let new = Arc::new(Endpoint { spec: new.clone(), ..(*old).clone() });
        model.insert_endpoint(Arc::clone(&new));
        self.plan.changes.push(Change::EndpointChanged { old, new });
        Some(())
    }

    /// Claims a new port's explicit addresses, and allocates its automatic ones.
    fn lease_addresses(
        &mut self,
        port: &config::Port,
        network: &Network,
        now: Duration,
    ) -> Result<Vec<IpNet>, Vec<PlanError>> {
        let (ipam, name) = (&mut self.plan.next.ipam, &port.name);
        let mut results: Vec<Result<_, ipam::Error>> = Vec::new();
        for address in &port.addresses {
            if port.reuse {
                ipam.wake(&port.network, address.ip);
            }
            results.push(ipam.claim(&port.network, address.ip, name, now));
        }
        for family in [Family::V4, Family::V6] {
            let mut subnets = network.spec.subnets.iter();
            if port.is_given(family)
                && subnets.any(|subnet| is_family(family, subnet.prefix.network()))
            {
                results.push(ipam.allocate(&port.network, family, name, now));
            }
        }
        Ok(sort_addresses(port, self.record_leases(name, results)?))
    }

    /// Records the new leases and returns their addresses, or returns all errors.
    fn record_leases(
        &mut self,
        owner: &str,
        results: Vec<Result<(IpNet, ipam::Record), ipam::Error>>,
    ) -> Result<Vec<IpNet>, Vec<PlanError>> {
        let (mut addresses, mut errors) = (Vec::new(), Vec::new());
        for result in results {
            match result {
                Ok((net, record)) => {
                    addresses.push(net);
                    self.plan.records.push(record);
                }
                Err(source) => errors.push(PlanError::address(owner, source)),
            }
        }
        if errors.is_empty() { Ok(addresses) } else { Err(errors) }
    }

    fn remove_endpoint(&mut self, spec: &config::Port, now: Duration) -> Option<()> {
        let next = &mut self.plan.next;
        let endpoint = next.model.remove_endpoint(&spec.name)?;
        for address in endpoint.addresses.iter().map(IpNet::addr) {
            let record = next.ipam.release(&spec.network, address, &spec.name, now);
            self.plan.records.extend(record);
        }
        self.retire(endpoint.id);
        self.plan.changes.push(Change::EndpointRemoved(endpoint));
        Some(())
    }

    /// Plans a service's change. A full plan is needed if the service or its network is not in the
    /// model, if automatic published ports are involved, or if the network gains its first or loses
    /// its last published port.
    fn plan_service(
        &mut self,
        old: Option<&Arc<config::Service>>,
        new: Option<&Arc<config::Service>>,
        now: Duration,
    ) -> Planned<()> {
        if old.into_iter().chain(new).any(|spec| published::affects_port_allocation(spec)) {
            return Ok(None);
        }
        let model = &mut self.plan.next.model;
        let previous = old.map(|spec| model.remove_service(&spec.name));
        let network = new.map(|spec| model.networks.get(&spec.network).cloned());
        let (Some(previous), Some(network)) = (require_found(previous), require_found(network))
        else {
            return Ok(None);
        };
        let publishes = |segment: SegmentId| {
            let others = self.plan.next.model.services_of(segment).map(|other| &other.spec);
            let replacement =
                new.filter(|_| network.as_ref().is_some_and(|network| network.id == segment));
            others.chain(replacement).any(|spec| spec.is_published())
        };
        let networks = previous
            .iter()
            .map(|previous| &previous.spec.network)
            .chain(new.map(|new| &new.network));
        let mut networks = networks.filter_map(|name| self.old.model.networks.get(name));
        if networks.any(|network| network.publishes != publishes(network.id)) {
            return Ok(None);
        }
        let spec = new.zip(network.as_deref());
        let nets = previous
            .as_deref()
            .map_or(Vec::new(), |previous| self.release_vips(previous, spec, now));
        let Some((spec, network)) = spec else {
            if let Some(previous) = previous {
                let drains =
                    service::update_drains(&mut self.plan.next.drains, &previous.spec.name, None);
                self.plan.drains = drains;
                self.plan.changes.push(Change::ServiceRemoved(previous));
            }
            return Ok(Some(()));
        };
        let vips = match spec.host {
            Some(_) => self.mark_remote_vips(spec)?,
            None => self.claim_vips(spec, network, nets, now)?,
        };
        let drains = &mut self.plan.next.drains;
        let drain_start =
            |target: &BackendTarget| drains.get(&(spec.name.clone(), target.clone())).copied();
        let standings = Service::standings(previous.as_deref(), spec, drain_start, now);
        let removed = Service::removed(previous.as_deref(), spec, drains, now);
        let (segment, origin, ports) = (network.id, Origin::of(spec), spec.ports.clone());
        let spec = Arc::clone(spec);
        let new = Arc::new(Service { segment, origin, spec, ports, vips, standings, removed });
        self.plan.drains = service::update_drains(drains, &new.spec.name, Some(&new));
        self.plan.next.model.insert_service(Arc::clone(&new));
        self.plan.changes.extend(match previous {
            None => Some(Change::ServiceAdded(new)),
            Some(old) if old == new => None,
            Some(old) => Some(Change::ServiceChanged { old, new }),
        });
        Ok(Some(()))
    }

    /// Claims a service's explicit VIPs that are not in `nets` yet, or allocates the missing
    /// automatic ones.
    fn claim_vips(
        &mut self,
        spec: &config::Service,
        network: &Network,
        mut nets: Vec<IpNet>,
        now: Duration,
    ) -> Result<Vec<IpAddr>, Vec<PlanError>> {
        let (ipam, owner) = (&mut self.plan.next.ipam, service::owner(&spec.name));
        let claims = spec.vips.iter().filter(|vip| !nets.iter().any(|net| net.addr() == **vip));
        let claims = claims.map(|vip| ipam.claim(&spec.network, *vip, &owner, now));
        let mut results: Vec<_> = claims.collect();
        results.extend(service::allocate(ipam, spec, &network.spec, &nets, now));
        nets.extend(self.record_leases(&owner, results)?);
        Ok(service::sort_addresses(spec, &network.spec, nets))
    }

    /// Excludes the VIPs of another host's service from local allocation.
    fn mark_remote_vips(&mut self, spec: &config::Service) -> Result<Vec<IpAddr>, Vec<PlanError>> {
        let addresses = spec.vips.iter().copied();
        self.mark_remote(&spec.network, addresses, || spec.title())?;
        Ok(spec.vips.clone())
    }

    /// Marks addresses as used by another host. Fails for those that are leased locally.
    fn mark_remote(
        &mut self,
        network: &str,
        addresses: impl Iterator<Item = IpAddr>,
        remote_name: impl Fn() -> String,
    ) -> Result<(), Vec<PlanError>> {
        let ipam = &mut self.plan.next.ipam;
        let mut errors = Vec::new();
        for address in addresses {
            let lease = ipam.lease(network, address).filter(|lease| lease.rests_until.is_none());
            errors.extend(lease.map(|lease| {
                let (remote, network) = (remote_name(), network.to_owned());
                PlanError::RemoteAddress { remote, network, address, owner: lease.owner.clone() }
            }));
            ipam.move_elsewhere(network, address, true);
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Releases the VIPs that the service's `next` version does not keep, and returns the others.
    fn release_vips(
        &mut self,
        service: &Service,
        next: Option<(&Arc<config::Service>, &Network)>,
        now: Duration,
    ) -> Vec<IpNet> {
        let (network, owner) = (&service.spec.network, service::owner(&service.spec.name));
        if service.spec.host.is_some() {
            for vip in &service.vips {
                self.plan.next.ipam.move_elsewhere(network, *vip, false);
            }
            return Vec::new();
        }
        let next = next.filter(|(spec, _)| spec.network == *network);
        let (mut vips, mut kept_nets) = (service.vips.clone(), Vec::new());
        vips.sort_unstable();
        for vip in vips {
            let is_kept = |(spec, network): (&Arc<config::Service>, &Network)| {
                service::keeps_address(spec, &network.spec, vip, &mut kept_nets)
            };
            if !next.is_some_and(is_kept) {
                let record = self.plan.next.ipam.release(network, vip, &owner, now);
                self.plan.records.extend(record);
            } else if !kept_nets.iter().any(|net| net.addr() == vip) {
                kept_nets.push(vip.into());
            }
        }
        kept_nets
    }

    fn retire(&mut self, port: PortId) {
        let result = self.plan.next.ids.retire_port(port);
        self.plan.retired.ports.extend(result.is_ok().then_some(port));
    }
}

/// Returns `None` if an object was expected (the outer `Some`) but not found.
fn require_found<T>(found: Option<Option<T>>) -> Option<Option<T>> {
    found.map_or(Some(None), |found| found.map(Some))
}

/// The changes of a replaced remote: one change if it keeps its segment and MAC address.
fn remote_changes(removed: Option<Arc<Remote>>, added: Option<Arc<Remote>>) -> Vec<Change> {
    match (removed, added) {
        (Some(old), Some(new)) if old == new => Vec::new(),
        (Some(old), Some(new)) if old.station() == new.station() => {
            vec![Change::RemoteChanged { old, new }]
        }
        (removed, added) => {
            let added = added.map(Change::RemoteAdded);
            added.into_iter().chain(removed.map(Change::RemoteRemoved)).collect()
        }
    }
}
