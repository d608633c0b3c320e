//! Requests and releases this host's cluster allocations to match its model: published ports, and
//! the address blocks from which it can assign endpoint addresses even while no manager is
//! reachable.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use cluster::ipam::allocator::{AllocError, AllocRequest, Grant, Shortage};
use cluster::ipam_client::local_pool::{
    self, PendingGrant, REFUSAL_RETRY_INTERVAL, release_request,
};
use cluster::state::catalog::CatalogEntry;
use cluster::state::version::CREATORS_VERSION;
use cluster::{AddressBlock, GrantError, HostId, PortGrant};
use config::Driver;
use config::service::BackendTarget;
use model::objects::{Endpoint, Model};
use serde_json::Value;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::ingress_ports::to_allocate;
use super::moves;
use super::networks::create_request;
use super::services::resolved_spec;
use super::shortages::Shortages;
use super::state::{ClusterState, SharedState};
use crate::Kind;
use crate::reconcile::{ClusterHooks, LocalState};

/// How soon the claim of a guest's address is repeated while its previous host still has it.
const MOVE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

type GrantReceiver = oneshot::Receiver<Result<Grant, GrantError>>;

/// The allocation requests that the daemon sends to the managers in the background, rather than for
/// an API call.
#[derive(Default)]
pub(super) struct AllocationRequests {
    in_flight: Vec<(AllocRequest, PendingGrant, GrantReceiver)>,
    /// Each with the time from which it may be sent again.
    refused: Vec<(AllocRequest, Instant)>,
    pub(super) shortages: Shortages,
    /// Whether this host keeps unused blocks until the managers are back.
    has_deferred_releases: bool,
}

impl SharedState {
    pub(crate) fn refusal_message(&self, refusal: &AllocError) -> String {
        let host_name = |host: &HostId| match self.view.members.get(host) {
            Some(member) => format!("`{}`", member.name),
            None if *host == HostId::default() => "the cluster's services".to_owned(),
            None => format!("host {host}"),
        };
        match refusal {
            AllocError::InUse { network, hosts } => {
                let hosts: Vec<_> = hosts.iter().map(host_name).collect();
                format!("the network `{network}` is in use on {}", hosts.join(", "))
            }
            AllocError::Taken { network, address, host } if *host != HostId::default() => {
                let host = host_name(host);
                format!("{address} in the network `{network}` is allocated to {host}")
            }
            AllocError::PortTaken { port, service, host } if *host == HostId::default() => {
                format!("port {port} is already published for the service `{service}`")
            }
            other => other.to_string(),
        }
    }

    /// The requests for a service's ingress ports that the managers have not granted yet.
    fn missing_port_grants(
        &self,
        model: &Model,
        service: &config::ServiceConfig,
        held: &[PortGrant],
    ) -> impl Iterator<Item = AllocRequest> {
        let is_cluster_network = self.cluster_network(model, &service.network).is_some();
        let catalog_ports = self.catalog.services.get(&service.name);
        let catalog_ports = catalog_ports.map_or(&[][..], |service| &service.definition.ports);
        to_allocate(service).filter(move |_| is_cluster_network).filter_map(|(protocol, port)| {
            let (service, network) = (service.name.clone(), service.network.clone());
            let is_same_port = |grant: &PortGrant| {
                (grant.protocol, Some(grant.port), &grant.service, &grant.network)
                    == (protocol, port, &service, &network)
            };
            let is_granted = held.iter().any(is_same_port)
                || port.is_some_and(|port| catalog_ports.contains(&(protocol, port)));
            (!is_granted).then_some(AllocRequest::Publish { protocol, port, service, network })
        })
    }
}

impl ClusterState {
    pub(crate) fn missing_allocation(
        &self,
        local: &LocalState,
        kind: Kind,
        body: &Value,
    ) -> Option<AllocRequest> {
        let (network, static_addresses, needs_allocation) = match kind {
            Kind::Network => return self.shared.network_request(body),
            Kind::Endpoint => {
                let port = config::PortConfig::from_json(body.clone()).ok()?;
                if self.is_addressed_by_swarm(&port) || moves::is_standby(local.model(), &port) {
                    return None;
                }
                let addresses = Vec::from_iter(port.addresses.iter().map(|address| address.ip));
                (port.network.clone(), addresses, port.takes_more())
            }
            Kind::Service => {
                let service = config::ServiceConfig::from_json(body.clone()).ok()?;
                let held_ports = self.thread.held().ports;
                let port_request =
                    self.shared.missing_port_grants(local.model(), &service, &held_ports).next();
                if port_request.is_some() {
                    return port_request;
                }
                let needs_allocation = service.is_allocated();
                let mut vips = service.vips;
                // A VIP that another host's service has, or the cluster's, is allocated already.
                let defined = self.shared.catalog.services.values().flat_map(|old| &old.spec);
                let applied = local.model().services.values().map(|old| &*old.spec);
                for other in defined.chain(applied.filter(|other| other.host.is_some())) {
                    vips.retain(|vip| {
                        other.network != service.network || !other.vips.contains(vip)
                    });
                }
                (service.network, vips, needs_allocation)
            }
            Kind::Peer | Kind::Remote => return None,
        };
        self.missing_addresses(local, &network, (&static_addresses, needs_allocation))
    }

    /// The allocation that this host lacks for `request`: static addresses, and whether others are
    /// to be assigned.
    pub(crate) fn missing_addresses(
        &self,
        local: &LocalState,
        network: &str,
        request: (&[IpAddr], bool),
    ) -> Option<AllocRequest> {
        let definition = self.shared.cluster_network(local.model(), network)?;
        let ipam = local.switch.inventory.ipam();
        let blocks = self.address_blocks();
        local_pool::missing(ipam, (definition, &blocks), request, since_epoch())
    }

    pub(crate) fn lacks_quorum(&self) -> bool {
        let voters = &self.shared.view.deciding;
        let dead_count = voters.iter().filter(|host| self.hosts.is_dead(**host)).count();
        dead_count > 0 && 2 * dead_count >= voters.len()
    }

    pub(crate) fn begin_grant_wait(&self) -> PendingGrant {
        self.releases.wait(Instant::now())
    }

    pub(crate) fn apply_grant(
        &mut self,
        local: &mut LocalState,
        grant: Grant,
        pending: &PendingGrant,
    ) {
        match grant {
            Grant::Network(definition)
                if self.shared.network_definition(&definition.name).is_none() =>
            {
                // The next view confirms both entries. A worker may change its network before that.
                let creator = self
                    .shared
                    .local_id(local)
                    .filter(|_| self.shared.has_protocol(CREATORS_VERSION));
                let creator =
                    creator.map(|host| CatalogEntry::Creator(definition.name.clone(), host));
                self.shared.view.networks.extend(creator.map(|entry| entry.to_pseudo_network()));
                self.shared.view.networks.push(definition);
            }
            Grant::Addresses { network, first, last } => {
                self.releases.take(&AddressBlock { network, first, last }, pending);
            }
            _ => {}
        }
        self.assign_address_blocks(&mut local.switch.inventory);
    }

    /// This host's address blocks, except those that it is releasing.
    pub(crate) fn address_blocks(&self) -> Vec<AddressBlock> {
        self.releases.left_of(self.thread.held().slices)
    }

    pub(crate) fn release_block(&mut self, block: AddressBlock) -> AllocRequest {
        self.releases.put(block, Instant::now())
    }
}

impl AllocationRequests {
    /// Whether any request that the managers refused is due for a retry, or a step of a shortage
    /// or a deferred release is.
    pub(super) fn is_retry_due(&self, state: &ClusterState) -> bool {
        !self.shortages.is_empty()
            || self.has_deferred_releases && !state.lacks_quorum()
            || self.refused.iter().any(|(_, due)| *due <= Instant::now())
    }

    /// Requests the allocations that this host needs and releases unused ones. Does nothing while
    /// earlier requests await a reply.
    pub(super) fn send_requests(&mut self, local: &mut LocalState, state: &mut ClusterState) {
        if !self.in_flight.is_empty() {
            return;
        }
        for request in self.due_requests(local, state) {
            let pending = state.begin_grant_wait();
            let reply = state.thread.ask(request.clone());
            self.in_flight.push((request, pending, reply));
        }
        state.assign_address_blocks(&mut local.switch.inventory);
    }

    /// Handles the managers' replies. Returns whether any request has finished.
    pub(super) fn poll_replies(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
    ) -> bool {
        let in_flight = std::mem::take(&mut self.in_flight);
        let sent_count = in_flight.len();
        for (request, pending, mut reply) in in_flight {
            match reply.try_recv() {
                Err(TryRecvError::Empty) => self.in_flight.push((request, pending, reply)),
                Ok(Err(grant_error)) => self.on_refusal(local, state, request, &grant_error),
                Ok(Ok(grant)) => {
                    self.refused.retain(|(old, _)| *old != request);
                    // The managers lease single addresses only when few are left, so this host
                    // should keep none in advance.
                    if let (
                        AllocRequest::Lease { network, v6 },
                        Grant::Addresses { first, last, .. },
                    ) = (&request, &grant)
                        && first == last
                    {
                        self.shortages.add(Shortage::new(network, *v6));
                        self.refused.push((request, Instant::now() + REFUSAL_RETRY_INTERVAL));
                    }
                    state.apply_grant(local, grant, &pending);
                }
                Err(TryRecvError::Closed) => {}
            }
        }
        self.in_flight.len() < sent_count
    }

    fn on_refusal(
        &mut self,
        local: &mut LocalState,
        state: &mut ClusterState,
        request: AllocRequest,
        grant_error: &GrantError,
    ) {
        let warning = match (&request, grant_error) {
            // Not an error: another host has already created the same network.
            (AllocRequest::CreateNetwork { .. }, GrantError::Refused(AllocError::Exists(_))) => {
                None
            }
            // The port's allocation was transferred to the cluster together with its service, so
            // there is nothing to release.
            (AllocRequest::Unpublish { .. }, GrantError::Refused(AllocError::NotHeld)) => return,
            (
                AllocRequest::Claim { network, address },
                GrantError::Refused(refusal @ AllocError::Taken { .. }),
            ) if is_auto_allocated(local.model(), network, *address) => {
                let reason = state.shared.refusal_message(refusal);
                tracing::warn!("address conflict, choosing another address: {reason}");
                local.switch.inventory.yield_address(network, *address);
                let error = local.replan(state).err();
                error.map(|error| format!("no address is available to replace {address}: {error}"))
            }
            (
                AllocRequest::Claim { network, address },
                GrantError::Refused(AllocError::Taken { .. }),
            ) if moves::is_of_movable_guest(local.model(), network, *address) => {
                return self.refused.push((request, Instant::now() + MOVE_RETRY_INTERVAL));
            }
            (_, GrantError::Refused(refusal)) => {
                let reason = state.shared.refusal_message(refusal);
                Some(format!("managers refused an allocation that this host needs: {reason}"))
            }
            (_, GrantError::Unanswered(reason)) => {
                Some(format!("an allocation that this host needs is still pending: {reason}"))
            }
        };
        if let Some(text) = warning {
            state.warnings.warn(text);
        }
        self.refused.push((request, Instant::now() + REFUSAL_RETRY_INTERVAL));
    }

    /// The allocation and release requests to send, except those that were refused recently.
    fn due_requests(&mut self, local: &LocalState, state: &mut ClusterState) -> Vec<AllocRequest> {
        let (mut requests, mut idle) = state.network_requests(local);
        // A block is lost from when its release is sent, and only the managers can grant another.
        self.has_deferred_releases = !idle.is_empty() && state.lacks_quorum();
        if self.has_deferred_releases {
            idle.clear();
        }
        if !state.releases.is_awaited() {
            let mut shortage_requests = state.return_vacated(local, &mut self.shortages);
            shortage_requests.extend(self.shortages.next_requests(state, &idle));
            if !shortage_requests.is_empty() {
                return shortage_requests;
            }
        }
        requests.extend(state.port_requests(local.model()));
        // The managers would refuse the whole batch for a request that they deny.
        requests.retain(|request| {
            let denial = state.shared.authorize(local, request).err();
            if let Some(denial) = &denial {
                state
                    .warnings
                    .warn(format!("this host cannot get an allocation that it needs: {denial}"));
            }
            denial.is_none()
        });
        self.refused.retain(|(_, due)| *due > Instant::now());
        let may_send = |request: &AllocRequest| self.refused.iter().all(|(old, _)| old != request);
        requests.retain(may_send);
        idle.retain(|block| !state.releases.is_awaited() && may_send(&release_request(block)));
        requests.extend(idle.into_iter().map(|block| state.release_block(block)));
        requests
    }
}

impl ClusterState {
    /// The allocation requests for the overlays and addresses that this host uses. Also returns its
    /// unused address blocks.
    fn network_requests(&mut self, local: &LocalState) -> (Vec<AllocRequest>, Vec<AddressBlock>) {
        let model = local.model();
        let ipam = local.switch.inventory.ipam();
        let mut requests = Vec::new();
        let mut idle = Vec::new();
        let mut blocks: BTreeMap<String, Vec<AddressBlock>> = BTreeMap::new();
        for block in self.address_blocks() {
            blocks.entry(block.network.clone()).or_default().push(block);
        }
        for network in model.networks.values().filter(|n| n.spec.driver == Driver::Overlay) {
            let name = &network.spec.name;
            let blocks = blocks.remove(name).unwrap_or_default();
            if let Some(keys) = self.shared.keys_set_by_worker(local, network) {
                self.warnings.warn(format!(
                    "a worker has created the network `{name}` with other values of {keys} than in \
                     this manager's file, and hosts that do not define it use the worker's: put it \
                     into their files, or rename it"
                ));
            }
            if self.shared.network_definition(name).is_none() {
                requests.push(create_request(&network.spec, true));
            } else if self.shared.cluster_network(model, name).is_none() {
                self.warnings.warn(format!(
                    "the cluster has a network `{name}` with different subnets: this host's network of \
                     that name stays local"
                ));
                idle.extend(blocks);
            } else if !self.shared.must_keep(model, network) {
                idle.extend(blocks);
            } else {
                // Lease address blocks only if needed: a block could overlap addresses that Docker
                // swarm assigns on other hosts.
                let may_lease = blocks.iter().any(|block| block.first != block.last)
                    || may_allocate_addresses(model, name);
                let (missing, surplus) = local_pool::rebalance(ipam, name, &blocks, since_epoch());
                requests.extend(missing.into_iter().filter(|request| match request {
                    AllocRequest::Lease { .. } => may_lease,
                    AllocRequest::Claim { address, .. } => {
                        let owner = model
                            .address_owner(network.id, &BackendTarget::Address(*address, None));
                        let endpoint = owner.and_then(|owner| owner.endpoint);
                        !endpoint.is_some_and(|endpoint| self.is_addressed_by_swarm(&endpoint.spec))
                    }
                    _ => true,
                }));
                idle.extend(surplus);
            }
        }
        idle.extend(blocks.into_values().flatten());
        (requests, idle)
    }

    /// The requests for this host's published ports. Releases go first, because another service may
    /// need a released port.
    fn port_requests(&self, model: &Model) -> Vec<AllocRequest> {
        let held_ports = self.thread.held().ports;
        // Release no port while an API call awaits a grant: a port that looks unused may be meant
        // for the service that the call creates.
        let mut unused_ports =
            if self.releases.is_awaited() { Vec::new() } else { held_ports.clone() };
        let mut missing_grants = Vec::new();
        for service in model.services.values().filter_map(|service| resolved_spec(service)) {
            missing_grants.extend(self.shared.missing_port_grants(model, &service, &held_ports));
            unused_ports.retain(|grant| {
                grant.service != service.name
                    || to_allocate(&service).all(|port| port != (grant.protocol, Some(grant.port)))
            });
        }
        let unpublish = |PortGrant { protocol, port, service, .. }| AllocRequest::Unpublish {
            protocol,
            port,
            service,
        };
        unused_ports.into_iter().map(unpublish).chain(missing_grants).collect()
    }
}

/// Whether this host's IPAM allocated an address that is in use, as opposed to a static one.
fn is_auto_allocated(model: &Model, network: &str, address: IpAddr) -> bool {
    let has_auto_ip = |endpoint: &Arc<Endpoint>| {
        endpoint.addresses.iter().any(|net| net.addr() == address)
            && endpoint.spec.addresses.iter().all(|configured| configured.ip != address)
    };
    let mut services = model.services.values().filter(|service| service.spec.network == network);
    model.endpoints_of(network).any(has_auto_ip)
        || services.any(|service| service.vips.contains(&address) && service.spec.is_allocated())
}

/// Whether heddle may choose addresses for an endpoint or service of a network.
fn may_allocate_addresses(model: &Model, network: &str) -> bool {
    let mut services = model.services.values().filter(|service| service.spec.network == network);
    let mut ports = model.endpoints.values().map(|endpoint| &endpoint.spec);
    ports.any(|port| port.network == network && port.takes_more())
        || services.any(|service| service.spec.is_allocated())
}

/// Returns the service `body` with `port` filled into its first ingress port of `protocol` that has
/// `published = "auto"`.
pub fn publish(body: &Value, protocol: u8, port: u16) -> Option<Value> {
    let mut service = config::ServiceConfig::from_json(body.clone()).ok()?;
    let listeners = service.ports.iter_mut().filter(|listener| listener.protocol == protocol);
    let mut published = listeners.filter_map(|listener| listener.published.as_mut());
    published.find(|published| published.port.is_none() && !published.is_local)?.port = Some(port);
    Some(service.to_json())
}
