//! The parts of access control that have state or need the kernel: resolved addresses, the
//! connection log, and a container's devices in other networks. The rules themselves are
//! [compiled](crate::compile).

mod gaps;
mod host_addresses;
pub mod log;
mod mistakes;
mod swarm_devices;
mod way_out;

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use config::Mobility;
use dataplane::ids::PortId;
use model::access::Member;
use model::objects::{Change, Endpoint, Model};
use netdev::netlink::on_link::OnLinkRoutes;
use pipelines::tables::policy::Binding;
use protocols::dns::ResolvConf;
use protocols::dns::access::Treatment;

use crate::SwitchError;
use crate::adjacency::PeerPaths;
use crate::compile::policy;
use crate::part::{Context, Part, Pass, Phase, Step, Transition, View};
use crate::plane::Plane;
use log::{ConnectionLog, EndpointFilter};
use swarm_devices::SwarmDevices;

pub use gaps::Gap;

/// Whether an address is in `@internet`, unless a host has it in one of its own networks.
pub fn is_public(address: IpAddr) -> bool {
    policy::zones::public().contains(address.into())
}

/// Access control, DNS and the connection log.
#[derive(Default)]
pub struct AccessControl {
    pub(crate) log: ConnectionLog,
    /// The filters of the running observations, each with their number.
    observations: BTreeMap<EndpointFilter, usize>,
    swarm_devices: SwarmDevices,
    /// The rules that a container engine shows, and that have not reached heddle.
    unenforced_rules: Vec<Gap>,
    pub(crate) has_cluster_dns: bool,
    pub(crate) rejects_outgoing: bool,
    has_started: bool,
    /// False if the host's addresses may have changed since they were read.
    are_addresses_current: bool,
    on_link_routes: OnLinkRoutes,
    prepared: Prepared,
}

/// What is left to do for some endpoints once their tables are published.
#[derive(Default)]
struct Prepared {
    /// Running endpoints whose flows are tracked from now on.
    newly_tracked: Vec<PortId>,
    affects_engine: bool,
}

impl AccessControl {
    /// The recent connections of the endpoints that have rules or are observed.
    pub const fn connection_log(&self) -> &ConnectionLog {
        &self.log
    }

    pub(crate) fn begin_observation(&mut self, filter: &EndpointFilter) {
        *self.observations.entry(filter.clone()).or_default() += 1;
    }

    pub(crate) fn end_observation(&mut self, filter: &EndpointFilter) {
        if let Some(count) = self.observations.remove(filter).filter(|count| *count > 1) {
            self.observations.insert(filter.clone(), count - 1);
        }
    }

    /// Why an endpoint's container cannot be confined as its policy asks.
    fn confinement_error(&self, endpoint: &str, plane: &Plane) -> Option<String> {
        dns_error(endpoint, plane).or_else(|| self.device_error(endpoint))
    }

    /// Like [`Self::confinement_error`], for a container that is about to start.
    ///
    /// Docker Engine before version 28 creates the namespace later. Until heddle has found that,
    /// the rules apply to the engine's queries, except to those for a server on the host's loopback
    /// device. That refuses only a container with a domain rule or a DNS filter.
    pub(crate) fn start_error(
        &self,
        endpoint: &str,
        View { model, plane, .. }: View<'_>,
    ) -> Option<String> {
        let has_only_remote_servers = || {
            ResolvConf::read(ResolvConf::PATH)
                .is_ok_and(|conf| conf.servers.iter().all(|server| !server.ip().is_loopback()))
        };
        let names_domains = |found: &Arc<Endpoint>| model.effective_policy(found).enforces_dns();
        let is_temporary = || {
            plane.dns_server().access().lock().awaits_namespace(endpoint)
                && (!model.endpoints.get(endpoint).is_some_and(names_domains)
                    || has_only_remote_servers())
        };
        dns_error(endpoint, plane)
            .filter(|_| !is_temporary())
            .or_else(|| self.device_error(endpoint))
    }

    fn device_error(&self, endpoint: &str) -> Option<String> {
        let error = self.swarm_devices.error(endpoint)?;
        Some(format!("heddle cannot close its devices in the swarm's networks: {error}"))
    }

    /// Applies `changes` to all that has to precede the tables of `next`.
    fn prepare(&mut self, changes: &[Change], next: &Model, context: &mut Context<'_>) {
        self.log.read(context.plane, context.model(), context.paths, Some(next));
        for change in changes {
            if let Change::EndpointRemoved(endpoint) = change {
                self.log.stop(&endpoint.spec.name);
                context.paths.bindings.remove(&endpoint.spec.name);
                self.swarm_devices.reopen(&endpoint.spec.name);
            }
        }
        let mut endpoints = policy::changed_endpoints(changes, next);
        endpoints.extend(other_endpoints_with_rules(changes, &endpoints, next, context.paths));
        self.prepare_endpoints(endpoints, next, context);
    }

    /// Follows the publication of the tables, and the DNS thread's notice of `changes`.
    fn finish(&mut self, changes: &[Change], context: &mut Context<'_>) {
        let model = context.model();
        let Context { plane, ports, paths, instance, .. } = context;
        let prepared = std::mem::take(&mut self.prepared);
        if !paths.bindings.is_empty() {
            plane.flows().enable_meters();
        }
        plane.track_open_connections(ports, &prepared.newly_tracked);
        for endpoint in policy::changed_endpoints(changes, model) {
            self.swarm_devices.update(instance, model, endpoint);
        }
        if prepared.affects_engine && !plane.is_gate_closed() {
            plane.dns_server().wait_for_interception();
        }
    }

    pub(crate) fn refresh(&mut self, context: &mut Context<'_>) -> Result<(), SwitchError> {
        let model = context.model();
        self.log.read(context.plane, model, context.paths, None);
        self.prepare_endpoints(model.members().collect(), model, context);
        publish_policies(context)?;
        self.finish(&[], context);
        Ok(())
    }

    fn prepare_endpoints(
        &mut self,
        endpoints: Vec<&Arc<Endpoint>>,
        model: &Model,
        context: &mut Context<'_>,
    ) {
        self.prepared = Prepared::default();
        for endpoint in endpoints {
            self.prepare_endpoint(endpoint, model, context);
        }
        self.read_host_addresses(context.paths);
    }

    fn prepare_endpoint(&mut self, endpoint: &Endpoint, model: &Model, context: &mut Context<'_>) {
        let name = &endpoint.spec.name;
        let policy = model.effective_policy(endpoint);
        let is_observed = self.is_observed(model, endpoint);
        let is_logged = is_observed || policy.has_rules() || policy.filters_dns();
        let has_cluster_dns = self.has_cluster_dns && endpoint.spec.cluster_dns;
        let is_closed = way_out::is_closed(model, endpoint);
        let mut binding = Binding {
            rejects_outgoing: self.rejects_outgoing,
            needs_tracked_flows: endpoint.spec.mobility == Mobility::Fixed,
            ..Binding::default()
        };
        let mut dns = context.plane.dns_server().access().lock();
        self.prepared.affects_engine |= dns.intercepts_engine(name);
        if is_logged || has_cluster_dns {
            binding.resolved =
                dns.put(model, endpoint, Treatment { is_observed, has_cluster_dns, is_closed });
            binding.lookups = dns.pending_lookups(name);
        } else {
            dns.remove(name);
        }
        self.prepared.affects_engine |= dns.intercepts_engine(name);
        if !is_logged {
            self.log.stop(name);
            context.paths.bindings.remove(name);
            return;
        }
        binding.log = Some(self.log.writer(model, endpoint));
        let was_tracked = context.paths.bindings.insert(name.clone(), binding).is_some();
        if !was_tracked && context.model().endpoints.contains_key(name) {
            self.prepared.newly_tracked.push(endpoint.id);
        }
    }

    /// Returns whether they have changed. They are read only while an endpoint needs them.
    fn read_host_addresses(&mut self, paths: &mut PeerPaths) -> bool {
        if paths.bindings.is_empty() {
            self.on_link_routes = OnLinkRoutes::default();
            return false;
        }
        let routes = &mut self.on_link_routes;
        self.are_addresses_current &= !routes.update().unwrap_or_default();
        if self.are_addresses_current {
            return false;
        }
        let Ok(addresses) = host_addresses::read(routes) else { return false };
        self.are_addresses_current = true;
        std::mem::replace(&mut paths.host_addresses, addresses) != paths.host_addresses
    }

    /// A container is observed until it is identified, so that none of its connections is missed.
    fn is_observed(&self, model: &Model, endpoint: &Endpoint) -> bool {
        if self.observations.is_empty() || endpoint.spec.name == config::OUTSIDE {
            return false;
        }
        let attachment = log::Attachment::of(model, endpoint);
        !Member::of_endpoint(model, endpoint).is_identified()
            || self.observations.keys().any(|filter| filter.matches(&attachment))
    }
}

impl Part for AccessControl {
    fn follow(
        &mut self,
        phase: Phase,
        plan: &mut Transition,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        let Transition { changes, removals, additions, next, is_first, .. } = &*plan;
        match phase {
            Phase::Prepare => {
                self.prepare(changes, next, context);
                if *is_first {
                    // Queries are waiting already, and the DNS thread can open its listeners while
                    // this thread opens the devices.
                    context.plane.dns_server().update(changes.clone(), next);
                }
            }
            Phase::Remove => forget_removed_endpoints(removals, next, context.plane),
            // A name resolves only once its endpoint is reachable.
            Phase::Release => {
                if !is_first {
                    context.plane.dns_server().update(changes.clone(), next);
                } else if !context.plane.is_gate_closed() {
                    context.plane.dns_server().wait_for_listeners();
                }
                self.finish(additions, context);
            }
            _ => {}
        }
        Ok(())
    }

    fn reconcile(
        &mut self,
        step: Step,
        pass: &mut Pass,
        context: &mut Context<'_>,
    ) -> Result<(), SwitchError> {
        match step {
            Step::Repair => {}
            Step::Settle => {
                self.log.read(context.plane, context.model(), context.paths, None);
                self.are_addresses_current &= pass.events.links.is_empty();
                if self.read_host_addresses(context.paths)
                    && context.model().extended_endpoints().next().is_some()
                {
                    publish_policies(context)?;
                }
            }
            Step::Maintain => {
                let mut dns = context.plane.dns_server().access().lock();
                if !std::mem::replace(&mut self.has_started, true) {
                    dns.complete_start();
                }
                dns.maintain();
            }
        }
        Ok(())
    }

    fn deadline(&self, next_poll: Instant, _: View<'_>) -> Option<Instant> {
        self.log.is_busy().then_some(next_poll)
    }
}

/// The unchanged endpoints with rules whose containers have gained, lost or changed another one,
/// which may be their [way out](way_out).
fn other_endpoints_with_rules<'m>(
    changes: &[Change],
    changed: &[&Arc<Endpoint>],
    next: &'m Model,
    paths: &PeerPaths,
) -> Vec<&'m Arc<Endpoint>> {
    let previous = changes.iter().filter_map(|change| match change {
        Change::EndpointRemoved(old) | Change::EndpointChanged { old, .. } => Some(old),
        _ => None,
    });
    let namespaces: HashSet<_> =
        changed.iter().copied().chain(previous).filter_map(|endpoint| endpoint.netns()).collect();
    let changed: HashSet<_> = changed.iter().map(|endpoint| &endpoint.spec.name).collect();
    let unchanged = paths.bindings.keys().filter(|name| !changed.contains(name));
    let endpoints = unchanged.filter_map(|name| next.endpoints.get(name));
    endpoints
        .filter(|endpoint| endpoint.netns().is_some_and(|netns| namespaces.contains(netns)))
        .collect()
}

/// Makes DNS forget the endpoints that have left the tables.
fn forget_removed_endpoints(removals: &[Change], next: &Model, plane: &Plane) {
    for change in removals {
        if let Change::EndpointRemoved(endpoint) = change
            && !next.endpoints.contains_key(&endpoint.spec.name)
        {
            plane.dns_server().access().lock().remove(&endpoint.spec.name);
        }
    }
}

fn publish_policies(context: &mut Context<'_>) -> Result<(), SwitchError> {
    let mut tables = (*context.plane.tables()).clone();
    policy::put_all(&mut tables, context.model(), context.paths);
    Ok(context.plane.publish(tables)?)
}

fn dns_error(endpoint: &str, plane: &Plane) -> Option<String> {
    let error = plane.dns_server().access().lock().interception_error(endpoint)?;
    Some(format!("heddle cannot filter its DNS queries: {error}"))
}
