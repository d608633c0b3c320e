//! Reconciles this host's cluster allocations with its model: published ports, and address blocks
//! of its own, from which endpoints start while no manager is reachable.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use base::clock::since_epoch;
use cluster::ipam::allocator::{AllocError, AllocRequest, Grant};
use cluster::ipam_client::local_pool::{
    self, PendingGrant, PendingReleases, REFUSAL_RETRY_INTERVAL, release_request,
};
use cluster::{AddressBlock, GrantError, HostId, PortGrant};
use config::Driver;
use config::service::BackendTarget;
use ipnet::IpNet;
use model::{Endpoint, Model};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::ingress_ports::to_allocate;
use super::networks::creation;
use super::services::settled;
use super::{Daemon, Kind};

type Answer = oneshot::Receiver<Result<Grant, GrantError>>;

/// The state of the requests that the daemon sends to the managers on its own.
#[derive(Default)]
pub(super) struct AllocationState {
    pub(super) asked: Vec<(AllocRequest, PendingGrant, Answer)>,
    pub(super) refused: Vec<(AllocRequest, Instant)>,
    /// What people were told, until managers say something else.
    pub(super) told: BTreeSet<String>,
    pub(super) returned: PendingReleases,
    /// Since when nothing of this host is on a network.
    pub(super) idle: BTreeMap<String, Instant>,
}

impl Daemon {
    /// What managers have to be asked for before an object can be made as `body` says; `None` if nothing is missing.
    pub fn needs(&self, kind: Kind, body: &Value) -> Option<AllocRequest> {
        let (network, fixed, chooses) = match kind {
            Kind::Network => return self.found(body),
            Kind::Endpoint => {
                let port = config::Port::from_json(body.clone()).ok()?;
                if self.is_addressed_by_swarm(&port) {
                    return None;
                }
                let chooses = port.takes_more();
                (port.network, port.addresses.iter().map(|a| a.ip).collect::<Vec<_>>(), chooses)
            }
            Kind::Service => {
                let service = config::Service::from_json(body.clone()).ok()?;
                if let Some(ask) =
                    self.unpublished(&service, &self.cluster.thread.held().ports).next()
                {
                    return Some(ask);
                }
                let (chooses, mut vips) = (service.is_allocated(), service.vips);
                let old = self.cluster.catalog.services.get(&service.name);
                let old = old.and_then(|old| old.spec.as_ref().ok());
                vips.retain(|vip| old.is_none_or(|old| !old.vips.contains(vip)));
                (service.network, vips, chooses)
            }
            Kind::Peer | Kind::Remote => return None,
        };
        let definition = self.shared(&network)?;
        let (ipam, own) = (self.switch.inventory.ipam(), self.slices());
        local_pool::missing(ipam, (definition, &own), (&fixed, chooses), since_epoch())
    }

    /// Says that somebody is about to ask managers for something.
    pub fn wait(&self) -> PendingGrant {
        self.cluster.supplies.returned.wait(Instant::now())
    }

    /// Takes up what managers have given somebody, so that the next thing is done with it.
    pub fn take(&mut self, grant: Grant, by: &PendingGrant) {
        match grant {
            Grant::Network(definition) if self.definition(&definition.name).is_none() => {
                self.cluster.known.networks.push(definition);
            }
            Grant::Addresses { network, first, last } => {
                self.cluster.supplies.returned.take(&AddressBlock { network, first, last }, by);
            }
            _ => {}
        }
        self.follow_slices();
    }

    /// Why managers have refused something, with the names of hosts.
    pub fn reason(&self, refusal: &AllocError) -> String {
        let named = |host: &HostId| match self.cluster.known.members.get(host) {
            Some(member) => format!("`{}`", member.name),
            None if *host == HostId::default() => "the cluster's services".to_owned(),
            None => format!("host {host}"),
        };
        match refusal {
            AllocError::InUse { network, hosts } => {
                let hosts: Vec<_> = hosts.iter().map(named).collect();
                format!("the network `{network}` is in use on {}", hosts.join(", "))
            }
            AllocError::Taken { network, address, host } if *host != HostId::default() => {
                let host = named(host);
                format!("{address} in the network `{network}` is allocated to {host}")
            }
            AllocError::PortTaken { port, service, host } if *host == HostId::default() => {
                format!("port {port} is already published for the service `{service}`")
            }
            other => other.to_string(),
        }
    }

    /// The addresses that managers have given this host, but for those that it gives back.
    pub(super) fn slices(&self) -> Vec<AddressBlock> {
        self.cluster.supplies.returned.left_of(self.cluster.thread.held().slices)
    }

    /// Asks for the ports by which all hosts are to lead to a service, and which are not its own yet.
    fn unpublished(
        &self,
        service: &config::Service,
        held: &[PortGrant],
    ) -> impl Iterator<Item = AllocRequest> {
        let is_shared = self.shared(&service.network).is_some();
        let defined = self.cluster.catalog.services.get(&service.name);
        let defined = defined.map_or(&[][..], |one| &one.definition.ports);
        to_allocate(service).filter(move |_| is_shared).filter_map(|(protocol, port)| {
            let (service, network) = (service.name.clone(), service.network.clone());
            let own = |one: &PortGrant| {
                (one.protocol, Some(one.port), &one.service, &one.network)
                    == (protocol, port, &service, &network)
            };
            let is_own = held.iter().any(own)
                || port.is_some_and(|port| defined.contains(&(protocol, port)));
            (!is_own).then_some(AllocRequest::Publish { protocol, port, service, network })
        })
    }

    /// Chooses addresses from those that are this host's to choose.
    pub(crate) fn follow_slices(&mut self) {
        let held = self.cluster.thread.held().slices;
        let own = self.cluster.supplies.returned.choice(&held, Instant::now());
        self.switch.inventory.choose_from(own);
    }

    /// Sees to it that this host has what it uses of the cluster's networks, and not much more.
    pub(super) fn attend_networks(&mut self) {
        let is_changed = std::mem::take(&mut self.cluster.are_own_others);
        self.follow_slices();
        if self.cluster.known.members.is_empty() {
            return;
        }
        self.quit_idle();
        let is_answered = self.hear_managers();
        let is_due = self
            .cluster
            .supplies
            .refused
            .iter()
            .any(|(_, when)| when.elapsed() >= REFUSAL_RETRY_INTERVAL);
        if !(is_changed || is_answered || is_due) {
            return;
        }
        self.follow_numbers();
        self.follow_network_updates();
        self.enter_publishing();
        if !self.cluster.supplies.asked.is_empty() {
            return;
        }
        for ask in self.wishes() {
            let (waiting, answer) = (self.wait(), self.cluster.thread.ask(ask.clone()));
            self.cluster.supplies.asked.push((ask, waiting, answer));
        }
        self.follow_slices();
    }

    /// Takes up answers of managers; says whether there were any.
    fn hear_managers(&mut self) -> bool {
        let asked = std::mem::take(&mut self.cluster.supplies.asked);
        let before = asked.len();
        for (ask, waiting, mut answer) in asked {
            match answer.try_recv() {
                Err(TryRecvError::Empty) => {
                    self.cluster.supplies.asked.push((ask, waiting, answer));
                }
                Ok(Err(denied)) => self.hear_no(ask, &denied),
                Ok(Ok(grant)) => {
                    self.cluster.supplies.refused.retain(|(refused, _)| *refused != ask);
                    self.take(grant, &waiting);
                }
                Err(TryRecvError::Closed) => {}
            }
        }
        self.cluster.supplies.asked.len() < before
    }

    fn hear_no(&mut self, ask: AllocRequest, denied: &GrantError) {
        match (&ask, denied) {
            // That is as good as if this host had made it.
            (AllocRequest::CreateNetwork { .. }, GrantError::Refused(AllocError::Exists(_))) => {}
            // The port went to the cluster with its service.
            (AllocRequest::Unpublish { .. }, GrantError::Refused(AllocError::NotHeld)) => return,
            (
                AllocRequest::Claim { network, address },
                GrantError::Refused(refusal @ AllocError::Taken { .. }),
            ) if self.is_chosen(network, *address) => {
                tracing::warn!(
                    "address conflict, choosing another address: {}",
                    self.reason(refusal)
                );
                self.switch.inventory.yield_address(network, *address);
                if let Err(error) = self.plan_again() {
                    self.warn_once(format!(
                        "no address is available to replace {address}: {error}"
                    ));
                }
            }
            (_, GrantError::Refused(refusal)) => {
                let why = self.reason(refusal);
                self.warn_once(format!(
                    "managers refused an allocation that this host needs: {why}"
                ));
            }
            (_, GrantError::Unanswered(why)) => {
                self.warn_once(format!(
                    "an allocation that this host needs is still pending: {why}"
                ));
            }
        }
        self.cluster.supplies.refused.push((ask, Instant::now()));
    }

    /// Whether an address was chosen here, and nobody has asked for it.
    fn is_chosen(&self, network: &str, address: IpAddr) -> bool {
        let model = self.switch.inventory.model();
        let has = |nets: &[IpNet]| nets.iter().any(|net| net.addr() == address);
        let mut endpoints = model.endpoints_of(network).filter(|one| has(&one.addresses));
        let asked = |one: &Arc<Endpoint>| one.spec.addresses.iter().any(|own| own.ip == address);
        let services = model.services.values().filter(|one| one.spec.network == network);
        endpoints.any(|one| !asked(one))
            || services.filter(|one| one.vips.contains(&address)).any(|one| one.spec.is_allocated())
    }

    /// What managers are to be asked for, but for what they have just refused.
    fn wishes(&mut self) -> Vec<AllocRequest> {
        let mut slices: BTreeMap<String, Vec<AddressBlock>> = BTreeMap::new();
        for slice in self.slices() {
            slices.entry(slice.network.clone()).or_default().push(slice);
        }
        let model = self.switch.inventory.model();
        let (mut asks, mut idle, mut others) = (Vec::new(), Vec::new(), Vec::new());
        for network in model.networks.values().filter(|n| n.spec.driver == Driver::Overlay) {
            let own = slices.remove(&network.spec.name).unwrap_or_default();
            if self.shared(&network.spec.name).is_some() {
                let ipam = self.switch.inventory.ipam();
                // A block would collide with the addresses that a swarm gives to other hosts.
                let may_lease = own.iter().any(|slice| slice.first != slice.last)
                    || allocates_in(model, &network.spec.name);
                let (mut missing, more) = if self.is_needed(network) {
                    local_pool::rebalance(ipam, &network.spec.name, &own, since_epoch())
                } else {
                    (Vec::new(), own)
                };
                missing.retain(|ask| match ask {
                    AllocRequest::Lease { .. } => may_lease,
                    AllocRequest::Claim { address, .. } => {
                        let owner =
                            model.resident(network.id, &BackendTarget::Address(*address, None));
                        let endpoint = owner.and_then(|owner| owner.endpoint);
                        !endpoint.is_some_and(|one| self.is_addressed_by_swarm(&one.spec))
                    }
                    _ => true,
                });
                asks.extend(missing);
                idle.extend(more);
            } else if self.definition(&network.spec.name).is_none() {
                asks.push(creation(&network.spec, model.routing(&network.spec.name), true));
            } else {
                others.push(network.spec.name.clone());
                idle.extend(own);
            }
        }
        let is_awaited = self.cluster.supplies.returned.is_awaited();
        let held = self.cluster.thread.held().ports;
        let (mut ports, mut unpublished) = (held.clone(), Vec::new());
        for service in model.services.values().filter_map(|service| settled(service)) {
            unpublished.extend(self.unpublished(&service, &held));
            let own = to_allocate(&service).filter_map(|(protocol, port)| Some((protocol, port?)));
            let own: Vec<_> = own.collect();
            ports.retain(|one| {
                one.service != service.name || !own.contains(&(one.protocol, one.port))
            });
        }
        // One that was granted for a service which is still to be made has no service yet.
        ports.retain(|_| !is_awaited);
        // Another service may have what one gives back.
        asks.extend(ports.into_iter().map(|PortGrant { protocol, port, service, .. }| {
            AllocRequest::Unpublish { protocol, port, service }
        }));
        asks.extend(unpublished);
        idle.extend(slices.into_values().flatten());
        for name in others {
            self.warn_once(format!(
                "the cluster has a network `{name}` with different subnets: this host's network of \
                 that name stays local"
            ));
        }
        let refused = &mut self.cluster.supplies.refused;
        refused.retain(|(_, when)| when.elapsed() < REFUSAL_RETRY_INTERVAL);
        let is_new = |ask: &AllocRequest| !refused.iter().any(|(refused, _)| refused == ask);
        asks.retain(is_new);
        idle.retain(|slice| !is_awaited && is_new(&release_request(slice)));
        asks.extend(idle.into_iter().map(|slice| self.give_back(slice)));
        asks
    }

    /// From now on, a slice is not this host's to choose.
    pub fn give_back(&mut self, slice: AddressBlock) -> AllocRequest {
        self.cluster.supplies.returned.put(slice, Instant::now())
    }
}

/// Whether heddle may choose addresses for an endpoint or service of a network.
fn allocates_in(model: &Model, network: &str) -> bool {
    let mut services = model.services.values().filter(|one| one.spec.network == network);
    model.endpoints_of(network).any(|one| one.spec.takes_more())
        || services.any(|one| one.spec.is_allocated())
}

/// A service with a port that managers have chosen for it, where it leaves one to heddle.
pub fn publish(body: &Value, protocol: u8, port: u16) -> Option<Value> {
    let mut service = config::Service::from_json(body.clone()).ok()?;
    let mut published = service.ports.iter_mut().filter(|one| one.protocol == protocol);
    let open = published.find_map(|one| {
        one.published.as_mut().filter(|published| published.port.is_none() && !published.is_local)
    })?;
    open.port = Some(port);
    Some(service.to_json())
}
