//! The parts of access control that have state or need the kernel: resolved addresses, the
//! connection log, and a container's devices in other networks. The rules themselves are
//! [compiled](crate::compile).

mod gaps;
mod host_addresses;
pub mod log;
mod mistakes;
mod swarm_devices;

use std::collections::BTreeMap;
use std::sync::Arc;

use dataplane::ids::PortId;
use model::access::Member;
use model::objects::{Change, Endpoint, Model};
use netdev::netlink::on_link::OnLinkRoutes;
use pipelines::tables::policy::Binding;
use protocols::dns::ResolvConf;

use crate::compile::policy;
use crate::{Switch, SwitchError};
use log::{ConnectionLog, EndpointFilter};
use swarm_devices::SwarmDevices;

pub use gaps::Gap;

#[derive(Default)]
pub(crate) struct AccessControl {
    log: ConnectionLog,
    /// The filters of the running observations, each with their number.
    observations: BTreeMap<EndpointFilter, usize>,
    swarm_devices: SwarmDevices,
    /// The rules that a container engine shows, and that have not reached heddle.
    unenforced_rules: Vec<Gap>,
    has_cluster_dns: bool,
    rejects_outgoing: bool,
    has_started: bool,
    /// False if the host's addresses may have changed since they were read.
    are_addresses_current: bool,
    on_link_routes: OnLinkRoutes,
}

/// What is left to do for some endpoints once their tables are published.
#[derive(Default)]
#[must_use]
pub(crate) struct Prepared {
    /// Running endpoints whose flows are tracked from now on.
    newly_tracked: Vec<PortId>,
    affects_engine: bool,
}

impl Switch {
    /// The recent connections of the endpoints that have rules or are observed.
    pub const fn connection_log(&self) -> &ConnectionLog {
        &self.access.log
    }

    /// Brings the [log](Self::connection_log) up to date, except for the bytes of offloaded flows
    /// since their last sweep.
    pub fn read_connections(&mut self) {
        self.access.log.read(&self.plane, self.inventory.objects(), &self.peers.paths, None);
    }

    /// Logs the connections of the endpoints that `filter` selects, now or later, even if they have
    /// no rules.
    pub fn begin_observation(&mut self, filter: &EndpointFilter) -> Result<(), SwitchError> {
        *self.access.observations.entry(filter.clone()).or_default() += 1;
        self.refresh_access()
    }

    /// Ends one [observation](Self::begin_observation).
    pub fn end_observation(&mut self, filter: &EndpointFilter) -> Result<(), SwitchError> {
        if let Some(count) = self.access.observations.remove(filter).filter(|count| *count > 1) {
            self.access.observations.insert(filter.clone(), count - 1);
        }
        self.plane.sweep_flows();
        self.refresh_access()?;
        self.read_connections();
        Ok(())
    }

    /// Applies `host.cluster_dns`.
    pub fn set_cluster_dns(&mut self, is_enabled: bool) -> Result<(), SwitchError> {
        let has_changed =
            std::mem::replace(&mut self.access.has_cluster_dns, is_enabled) != is_enabled;
        if has_changed && self.has_applied_plan { self.refresh_access() } else { Ok(()) }
    }

    /// Applies `host.reject_outgoing`.
    pub fn set_reject_outgoing(&mut self, is_enabled: bool) -> Result<(), SwitchError> {
        let has_changed =
            std::mem::replace(&mut self.access.rejects_outgoing, is_enabled) != is_enabled;
        if has_changed && self.has_applied_plan { self.refresh_access() } else { Ok(()) }
    }

    /// Why an endpoint's container cannot be confined as its policy asks.
    pub fn confinement_error(&self, endpoint: &str) -> Option<String> {
        self.dns_error(endpoint).or_else(|| self.device_error(endpoint))
    }

    /// Like [`Self::confinement_error`], for a container that is about to start.
    ///
    /// Docker Engine before version 28 creates the namespace later. Until heddle has found that,
    /// the rules apply to the engine's queries, except to those for a server on the host's loopback
    /// device.
    pub fn start_error(&self, endpoint: &str) -> Option<String> {
        let has_only_remote_servers = || {
            ResolvConf::read(ResolvConf::PATH)
                .is_ok_and(|conf| conf.servers.iter().all(|server| !server.ip().is_loopback()))
        };
        let is_temporary = || {
            self.plane.dns_server().access().lock().awaits_namespace(endpoint)
                && has_only_remote_servers()
        };
        self.dns_error(endpoint).filter(|_| !is_temporary()).or_else(|| self.device_error(endpoint))
    }

    fn dns_error(&self, endpoint: &str) -> Option<String> {
        let error = self.plane.dns_server().access().lock().interception_error(endpoint)?;
        Some(format!("heddle cannot filter its DNS queries: {error}"))
    }

    fn device_error(&self, endpoint: &str) -> Option<String> {
        let error = self.access.swarm_devices.error(endpoint)?;
        Some(format!("heddle cannot close its devices in the swarm's networks: {error}"))
    }

    /// Applies `changes` to all that has to precede the tables of `next`.
    pub(crate) fn prepare_access(&mut self, changes: &[Change], next: &Model) -> Prepared {
        self.access.log.read(&self.plane, self.inventory.objects(), &self.peers.paths, Some(next));
        for change in changes {
            if let Change::EndpointRemoved(endpoint) = change {
                self.access.log.stop(&endpoint.spec.name);
                self.peers.paths.bindings.remove(&endpoint.spec.name);
                self.access.swarm_devices.reopen(&endpoint.spec.name);
            }
        }
        self.prepare_endpoints(policy::changed_endpoints(changes, next), next)
    }

    /// Follows the publication of the tables, and the DNS thread's notice of `changes`.
    pub(crate) fn finish_access(&mut self, changes: &[Change], prepared: Prepared) {
        let model = self.inventory.objects();
        if !self.peers.paths.bindings.is_empty() {
            self.plane.flows().enable_meters();
        }
        self.plane.track_open_connections(&self.ports, &prepared.newly_tracked);
        for endpoint in policy::changed_endpoints(changes, model) {
            self.access.swarm_devices.update(&self.alias_prefix, model, endpoint);
        }
        if prepared.affects_engine && !self.plane.is_gate_closed() {
            self.plane.dns_server().wait_for_interception();
        }
    }

    /// Makes DNS forget the endpoints that have left the tables.
    pub(crate) fn forget_removed_endpoints(&self, removals: &[Change], next: &Model) {
        for change in removals {
            if let Change::EndpointRemoved(endpoint) = change
                && !next.endpoints.contains_key(&endpoint.spec.name)
            {
                self.plane.dns_server().access().lock().remove(&endpoint.spec.name);
            }
        }
    }

    /// Reads new connections, and follows the host's addresses.
    pub(crate) fn reconcile_access(&mut self, has_link_events: bool) -> Result<(), SwitchError> {
        self.read_connections();
        self.access.are_addresses_current &= !has_link_events;
        if self.read_host_addresses()
            && self.inventory.objects().extended_endpoints().next().is_some()
        {
            self.publish_policies()?;
        }
        Ok(())
    }

    /// Call it about once a second.
    pub(crate) fn maintain_access(&mut self) {
        let mut dns = self.plane.dns_server().access().lock();
        if !std::mem::replace(&mut self.access.has_started, true) {
            dns.complete_start();
        }
        dns.maintain();
    }

    fn refresh_access(&mut self) -> Result<(), SwitchError> {
        self.read_connections();
        let model = self.inventory.objects().clone();
        let prepared = self.prepare_endpoints(model.members().collect(), &model);
        self.publish_policies()?;
        self.finish_access(&[], prepared);
        self.change_signal.notify_one();
        Ok(())
    }

    fn publish_policies(&mut self) -> Result<(), SwitchError> {
        let mut tables = (*self.plane.tables()).clone();
        policy::put_all(&mut tables, self.inventory.objects(), &self.peers.paths);
        Ok(self.plane.publish(tables)?)
    }

    fn prepare_endpoints(&mut self, endpoints: Vec<&Arc<Endpoint>>, model: &Model) -> Prepared {
        let mut prepared = Prepared::default();
        for endpoint in endpoints {
            self.prepare_endpoint(endpoint, model, &mut prepared);
        }
        self.read_host_addresses();
        prepared
    }

    fn prepare_endpoint(&mut self, endpoint: &Endpoint, model: &Model, prepared: &mut Prepared) {
        let name = &endpoint.spec.name;
        let policy = model.effective_policy(endpoint);
        let is_observed = self.access.is_observed(model, endpoint);
        let is_logged = is_observed || policy.has_rules() || policy.filters_dns();
        let has_cluster_dns = self.access.has_cluster_dns && endpoint.spec.cluster_dns;
        let mut binding = Binding::default();
        binding.rejects_outgoing = self.access.rejects_outgoing;
        let mut dns = self.plane.dns_server().access().lock();
        prepared.affects_engine |= dns.intercepts_engine(name);
        if is_logged || has_cluster_dns {
            binding.resolved = dns.put(model, endpoint, is_observed, has_cluster_dns);
            binding.lookups = dns.pending_lookups(name);
        } else {
            dns.remove(name);
        }
        prepared.affects_engine |= dns.intercepts_engine(name);
        if !is_logged {
            self.access.log.stop(name);
            self.peers.paths.bindings.remove(name);
            return;
        }
        binding.log = Some(self.access.log.writer(model, endpoint));
        let was_tracked = self.peers.paths.bindings.insert(name.clone(), binding).is_some();
        if !was_tracked && self.inventory.objects().endpoints.contains_key(name) {
            prepared.newly_tracked.push(endpoint.id);
        }
    }

    /// Returns whether they have changed. They are read only while an endpoint needs them.
    fn read_host_addresses(&mut self) -> bool {
        if self.peers.paths.bindings.is_empty() {
            self.access.on_link_routes = OnLinkRoutes::default();
            return false;
        }
        let routes = &mut self.access.on_link_routes;
        self.access.are_addresses_current &= !routes.update().unwrap_or_default();
        if self.access.are_addresses_current {
            return false;
        }
        let Ok(addresses) = host_addresses::read(routes) else { return false };
        self.access.are_addresses_current = true;
        std::mem::replace(&mut self.peers.paths.host_addresses, addresses)
            != self.peers.paths.host_addresses
    }
}

impl AccessControl {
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
