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
use super::planner::{in_order, is_of};
use super::{published, service};
use crate::ipam;
use crate::{Change, Endpoint, Inventory, Network, Origin, Peer, Plan, PlanError, Remote, Service};

/// What a step comes to: `None` is for the plan of the whole to say.
type Planned<T> = Result<Option<T>, Vec<PlanError>>;

impl Inventory {
    /// Plans a step, which fits beside what there is (see [`Census::step`](config::ObjectValidator::step)),
    /// and changes nothing itself. `None` if that takes a plan of the whole.
    ///
    /// # Errors
    ///
    /// Everything that can't be had.
    pub fn step(&self, step: &Step, now: Duration) -> Planned<Plan> {
        let mut stepper =
            Stepper { old: self, plan: Plan { next: self.clone(), ..Plan::default() } };
        let planned = match step {
            Step::Peer { old, new } => Ok(stepper.peer(old.as_ref(), new.as_ref())),
            Step::Remote { old, new } => stepper.remote(old.as_ref(), new.as_ref()),
            Step::Service { old, new } => stepper.service(old.as_ref(), new.as_ref(), now),
            // What is known of who is where is not enough to say who has which MAC address next.
            _ if self.is_evaded => Ok(None),
            Step::Endpoint { old: None, new: Some(new) } => stepper.add_endpoint(new, now),
            Step::Endpoint { old: Some(old), new: None } => Ok(stepper.remove_endpoint(old, now)),
            Step::Endpoint { old: Some(old), new: Some(new) } => Ok(stepper.take_along(old, new)),
            Step::Endpoint { .. } => Ok(None),
        };
        Ok(planned?.map(|()| stepper.plan))
    }
}

impl Plan {
    /// Makes one plan of steps of remotes, which have nothing to store, and another one that begins where they end. A peer
    /// changes once, or not at all.
    pub fn join(&mut self, later: Self) {
        self.next = later.next;
        for mut change in later.changes {
            if let Change::PeerChanged { old, new } = &mut change {
                let is_its = |earlier: &mut Change| matches!(earlier, Change::PeerChanged { old, .. } if old.id == new.id);
                if let Some(Change::PeerChanged { old: first, .. }) =
                    self.changes.extract_if(.., is_its).next()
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

/// A plan in the making.
struct Stepper<'a> {
    old: &'a Inventory,
    plan: Plan,
}

impl Stepper<'_> {
    /// The underlay follows the family of peers: the first one, the last one, and one of another
    /// family are for the plan of the whole.
    fn peer(&mut self, old: Option<&config::Peer>, new: Option<&config::Peer>) -> Option<()> {
        let model = &self.old.model;
        let underlay = model.underlay.as_ref()?;
        let settled = |peer: &config::Peer| {
            let same_family = peer.address.is_ipv4() == underlay.address.is_ipv4();
            same_family && peer.address != underlay.address
        };
        if new.is_some_and(|new| !settled(new)) || model.peers.len() <= usize::from(old.is_some()) {
            return None;
        }
        match (old, new) {
            (None, Some(new)) => self.add_peer(new),
            (Some(old), Some(new)) => {
                let before = Arc::clone(model.peers.get(&old.name)?);
                // Its endpoints may be on encrypted networks.
                if new.fingerprint.is_none()
                    && old.fingerprint.is_some()
                    && !before.segments.is_empty()
                {
                    return None;
                }
                let after = Peer { spec: new.clone(), ..(*before).clone() };
                self.change_peer(before, after);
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

    /// One that has remotes is not removed alone.
    fn remove_peer(&mut self, spec: &config::Peer) -> Option<()> {
        let peer = self.plan.next.model.peers.remove(&spec.name)?;
        if !peer.segments.is_empty() {
            return None;
        }
        self.retire(peer.id);
        self.plan.changes.push(Change::PeerRemoved(peer));
        Some(())
    }

    /// Removals come last, when what takes their place is there.
    fn remote(
        &mut self,
        old: Option<&Arc<config::Remote>>,
        new: Option<&Arc<config::Remote>>,
    ) -> Planned<()> {
        let Some(gone) = old.map(|spec| self.placed(spec)).map_or(Some(None), |g| g.map(Some))
        else {
            return Ok(None);
        };
        // An endpoint that evades others has its default back when they go.
        if self.old.is_evaded {
            return Ok(None);
        }
        if let Some(gone) = &gone {
            self.forget_remote(gone);
        }
        let come = match new {
            Some(spec) => match self.place_remote(spec)? {
                Some(remote) => Some(remote),
                None => return Ok(None),
            },
            None => None,
        };
        self.follow_crowds(gone.as_ref(), come.as_ref());
        self.plan.changes.extend(remote_changes(gone, come));
        Ok(Some(()))
    }

    /// A remote as it is in force.
    fn placed(&self, spec: &config::Remote) -> Option<Arc<Remote>> {
        let network = self.old.model.networks.get(&spec.network)?;
        let station = (network.id, spec.station(&network.spec));
        self.old.model.remotes.get(&station).cloned()
    }

    fn forget_remote(&mut self, remote: &Remote) {
        let next = &mut self.plan.next;
        next.model.remotes.remove(&remote.station());
        next.model.whereabouts.remove_remote(remote);
        for address in &remote.addresses {
            next.ipam.move_elsewhere(&remote.spec.network, address.addr(), false);
        }
    }

    fn place_remote(&mut self, spec: &Arc<config::Remote>) -> Planned<Arc<Remote>> {
        let next = &mut self.plan.next;
        let network = next.model.networks.get(&spec.network);
        let peer = next.model.peers.get(&spec.peer).map(|peer| peer.id);
        let Some((network, peer)) = network.zip(peer) else { return Ok(None) };
        let remote = Arc::new(Remote::place(Origin::Api, spec, network, peer));
        let addresses = spec.addresses.iter().map(|address| address.ip);
        self.move_elsewhere(&spec.network, addresses, || spec.to_string())?;
        let next = &mut self.plan.next;
        // Whoever of this host has its station's address by default gets another one.
        if next.model.residents.contains_key(&remote.station()) {
            return Ok(None);
        }
        next.model.remotes.insert(remote.station(), Arc::clone(&remote));
        next.model.whereabouts.add_remote(&remote);
        Ok(Some(remote))
    }

    /// Peers have the segments in which they have remotes.
    fn follow_crowds(&mut self, gone: Option<&Arc<Remote>>, come: Option<&Arc<Remote>>) {
        let crowd = |remote: &Arc<Remote>| (remote.peer, remote.segment);
        let crowds = &mut self.plan.next.crowds;
        if let Some(crowd) = gone.map(crowd) {
            match crowds.get(&crowd).copied().unwrap_or_default() {
                0 | 1 => _ = crowds.remove(&crowd),
                many => _ = crowds.insert(crowd, many - 1),
            }
        }
        if let Some(crowd) = come.map(crowd) {
            let before = crowds.get(&crowd).copied().unwrap_or_default();
            crowds.insert(crowd, before + 1);
        }
        let mut names: Vec<&str> = gone.into_iter().chain(come).map(|r| &*r.spec.peer).collect();
        names.sort_unstable();
        names.dedup();
        for name in names {
            let Some(peer) = self.old.model.peers.get(name).cloned() else { continue };
            let segments = self.plan.next.segments_of(peer.id);
            let after = Peer { segments, ..(*peer).clone() };
            self.change_peer(peer, after);
        }
    }

    fn add_endpoint(&mut self, spec: &config::Port, now: Duration) -> Planned<()> {
        let Some(network) = self.old.model.networks.get(&spec.network) else { return Ok(None) };
        // In a trunk network, stations are not told apart by segment.
        if network.id == SegmentId::NONE {
            return Ok(None);
        }
        let addresses = self.lease(spec, network, now)?;
        let mac = spec.mac.unwrap_or_else(|| default_mac(spec, &network.spec, &addresses));
        let (next, station) = (&mut self.plan.next, (network.id, mac));
        let is_taken = next.model.residents.contains_key(&station)
            || next.model.remotes.contains_key(&station)
            || mac == network.gateway_mac;
        if is_taken {
            return Ok(None);
        }
        let Ok(id) = next.ids.allocate_port() else { return Ok(None) };
        let (generation, segment) = (next.ids.generation(id), network.id);
        let (origin, spec) = (Origin::Api, spec.clone());
        let endpoint = Endpoint { id, generation, segment, origin, spec, addresses, mac };
        let endpoint = Arc::new(endpoint);
        next.model.put_endpoint(Arc::clone(&endpoint));
        self.plan.changes.push(Change::EndpointAdded(endpoint));
        Ok(Some(()))
    }

    /// An engine takes an endpoint's device along, and nothing else becomes of it. Any other change is for the plan of
    /// the whole.
    fn take_along(&mut self, old: &config::Port, new: &config::Port) -> Option<()> {
        let same = config::Port { device: old.device.clone(), ..new.clone() };
        if same != *old || !old.device.is_as_good_as(&new.device) {
            return None;
        }
        if old == new {
            return Some(());
        }
        let model = &mut self.plan.next.model;
        let old = model.take_endpoint(&new.name)?;
        let new = Arc::new(Endpoint { spec: new.clone(), ..(*old).clone() });
        model.put_endpoint(Arc::clone(&new));
        self.plan.changes.push(Change::EndpointChanged { old, new });
        Some(())
    }

    /// The addresses that a new port asks for, and those that it is given.
    fn lease(
        &mut self,
        port: &config::Port,
        network: &Network,
        now: Duration,
    ) -> Result<Vec<IpNet>, Vec<PlanError>> {
        let (ipam, name) = (&mut self.plan.next.ipam, &port.name);
        let mut given: Vec<Result<_, ipam::Error>> = Vec::new();
        for address in &port.addresses {
            if port.reuse {
                ipam.wake(&port.network, address.ip);
            }
            given.push(ipam.claim(&port.network, address.ip, name, now));
        }
        for family in [Family::V4, Family::V6] {
            let mut subnets = network.spec.subnets.iter();
            if port.is_given(family) && subnets.any(|one| is_of(family, one.prefix.network())) {
                given.push(ipam.allocate(&port.network, family, name, now));
            }
        }
        Ok(in_order(port, self.take(name, given)?))
    }

    /// The addresses that an owner of leases was given, if it was given all.
    fn take(
        &mut self,
        owner: &str,
        given: Vec<Result<(IpNet, ipam::Record), ipam::Error>>,
    ) -> Result<Vec<IpNet>, Vec<PlanError>> {
        let (mut addresses, mut errors) = (Vec::new(), Vec::new());
        for given in given {
            match given {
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
        let endpoint = next.model.take_endpoint(&spec.name)?;
        for address in endpoint.addresses.iter().map(IpNet::addr) {
            let released = next.ipam.release(&spec.network, address, &spec.name, now);
            self.plan.records.extend(released);
        }
        self.retire(endpoint.id);
        self.plan.changes.push(Change::EndpointRemoved(endpoint));
        Some(())
    }

    /// One that is not in force, or whose network isn't, is for the plan of the whole; and so are published ports that
    /// heddle chooses, and the first or last one that is published of a network.
    fn service(
        &mut self,
        old: Option<&Arc<config::Service>>,
        new: Option<&Arc<config::Service>>,
        now: Duration,
    ) -> Planned<()> {
        if old.into_iter().chain(new).any(|spec| published::is_among_chosen(spec)) {
            return Ok(None);
        }
        let model = &mut self.plan.next.model;
        let gone = old.map(|spec| model.take_service(&spec.name));
        let network = new.map(|spec| model.networks.get(&spec.network).cloned());
        let (Some(gone), Some(network)) = (transposed(gone), transposed(network)) else {
            return Ok(None);
        };
        let of = |segment: SegmentId| {
            let others = self.plan.next.model.services_of(segment).map(|other| &other.spec);
            let own = new.filter(|_| network.as_ref().is_some_and(|network| network.id == segment));
            others.chain(own).any(|spec| spec.is_published())
        };
        let touched = gone.iter().map(|gone| &gone.spec.network).chain(new.map(|new| &new.network));
        let mut touched = touched.filter_map(|name| self.old.model.networks.get(name));
        if touched.any(|network| network.publishes != of(network.id)) {
            return Ok(None);
        }
        let spec = new.zip(network.as_deref());
        let nets = gone.as_deref().map_or(Vec::new(), |gone| self.leave(gone, spec, now));
        let Some((spec, network)) = spec else {
            if let Some(gone) = gone {
                let drains = service::note(&mut self.plan.next.drains, &gone.spec.name, None);
                self.plan.drains = drains;
                self.plan.changes.push(Change::ServiceRemoved(gone));
            }
            return Ok(Some(()));
        };
        let vips = match spec.host {
            Some(_) => self.reserve(spec)?,
            None => self.claim(spec, network, nets, now)?,
        };
        let drains = &mut self.plan.next.drains;
        let had = |place: &BackendTarget| drains.get(&(spec.name.clone(), place.clone())).copied();
        let standings = Service::standings(gone.as_deref(), spec, had, now);
        let removed = Service::removed(gone.as_deref(), spec, drains, now);
        let (segment, origin, ports) = (network.id, Origin::of(spec), spec.ports.clone());
        let spec = Arc::clone(spec);
        let new = Arc::new(Service { segment, origin, spec, ports, vips, standings, removed });
        self.plan.drains = service::note(drains, &new.spec.name, Some(&new));
        self.plan.next.model.put_service(Arc::clone(&new));
        self.plan.changes.extend(match gone {
            None => Some(Change::ServiceAdded(new)),
            Some(old) if old == new => None,
            Some(old) => Some(Change::ServiceChanged { old, new }),
        });
        Ok(Some(()))
    }

    /// Gives a service the addresses that it asks for beside those that it has, or those that it lacks.
    fn claim(
        &mut self,
        spec: &config::Service,
        network: &Network,
        mut nets: Vec<IpNet>,
        now: Duration,
    ) -> Result<Vec<IpAddr>, Vec<PlanError>> {
        let (ipam, owner) = (&mut self.plan.next.ipam, service::owner(&spec.name));
        let fixed = spec.vips.iter().filter(|vip| !nets.iter().any(|net| net.addr() == **vip));
        let fixed = fixed.map(|vip| ipam.claim(&spec.network, *vip, &owner, now));
        let mut given: Vec<_> = fixed.collect();
        given.extend(service::allocate(ipam, spec, &network.spec, &nets, now));
        nets.extend(self.take(&owner, given)?);
        Ok(service::in_order(spec, &network.spec, nets))
    }

    /// Gives nobody the addresses of another host's service.
    fn reserve(&mut self, spec: &config::Service) -> Result<Vec<IpAddr>, Vec<PlanError>> {
        let addresses = spec.vips.iter().copied();
        self.move_elsewhere(&spec.network, addresses, || spec.title())?;
        Ok(spec.vips.clone())
    }

    /// Takes up that addresses belong to another host, unless somebody here has them.
    fn move_elsewhere(
        &mut self,
        network: &str,
        addresses: impl Iterator<Item = IpAddr>,
        whose: impl Fn() -> String,
    ) -> Result<(), Vec<PlanError>> {
        let ipam = &mut self.plan.next.ipam;
        let mut errors = Vec::new();
        for address in addresses {
            let held = ipam.lease(network, address).filter(|lease| lease.rests_until.is_none());
            errors.extend(held.map(|lease| {
                let (remote, network) = (whose(), network.to_owned());
                PlanError::RemoteAddress { remote, network, address, owner: lease.owner.clone() }
            }));
            ipam.move_elsewhere(network, address, true);
        }
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Gives back the addresses of a service that it does not have as its `next` self. Answers the others.
    fn leave(
        &mut self,
        gone: &Service,
        next: Option<(&Arc<config::Service>, &Network)>,
        now: Duration,
    ) -> Vec<IpNet> {
        let (network, owner) = (&gone.spec.network, service::owner(&gone.spec.name));
        if gone.spec.host.is_some() {
            for vip in &gone.vips {
                self.plan.next.ipam.move_elsewhere(network, *vip, false);
            }
            return Vec::new();
        }
        let next = next.filter(|(spec, _)| spec.network == *network);
        let (mut vips, mut kept) = (gone.vips.clone(), Vec::new());
        vips.sort_unstable();
        for vip in vips {
            let stays = |(spec, network): (&Arc<config::Service>, &Network)| {
                service::keep(spec, &network.spec, vip, &mut kept)
            };
            if !next.is_some_and(stays) {
                let released = self.plan.next.ipam.release(network, vip, &owner, now);
                self.plan.records.extend(released);
            } else if !kept.iter().any(|net| net.addr() == vip) {
                kept.push(vip.into());
            }
        }
        kept
    }

    fn retire(&mut self, port: PortId) {
        let retired = self.plan.next.ids.retire_port(port);
        self.plan.retired.ports.extend(retired.is_ok().then_some(port));
    }
}

/// `None` for what should be there and isn't.
fn transposed<T>(found: Option<Option<T>>) -> Option<Option<T>> {
    found.map_or(Some(None), |found| found.map(Some))
}

/// What is known by the same address is the same one.
fn remote_changes(gone: Option<Arc<Remote>>, come: Option<Arc<Remote>>) -> Vec<Change> {
    match (gone, come) {
        (Some(old), Some(new)) if old == new => Vec::new(),
        (Some(old), Some(new)) if old.station() == new.station() => {
            vec![Change::RemoteChanged { old, new }]
        }
        (gone, come) => {
            let come = come.map(Change::RemoteAdded);
            come.into_iter().chain(gone.map(Change::RemoteRemoved)).collect()
        }
    }
}
