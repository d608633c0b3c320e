//! The endpoint methods of Docker's `NetworkDriver`: create, join and delete.

use client::objects::{Endpoint, EndpointKind, EndpointSpec, Keys, Port, PortState};
use config::policy;
use ipnet::IpNet;

use super::driver::{Driver, NAME_PREFIX, device_name, object_name};
use super::error::{DriverError, Result};
use super::message::{EndpointRequest, Interface};
use super::orphans::is_unattached;
use super::reply::{CreatedEndpoint, CreatedInterface, JoinReply, StaticRoute};
use super::state::Entry;
use super::swarm::Scope;
use super::swarm_options::engine_address_key;
use super::{ifname, options};
use crate::publish;

impl Driver {
    pub(super) async fn create_endpoint(
        &self,
        request: &EndpointRequest,
    ) -> Result<CreatedEndpoint> {
        let name = object_name(&request.endpoint);
        let empty_interface = Interface::default();
        let Interface { address, address_v6, mac_address } =
            request.interface.as_ref().unwrap_or(&empty_interface);
        let nets = [address, address_v6].into_iter().filter_map(|text| text.parse().ok());
        let mut nets: Vec<IpNet> = nets.collect();
        self.prepare_network(&request.network).await?;
        self.restore_entry(&request.network, &nets)?;
        let entry = self.network_entry(request)?;
        let mut engine_address = None;
        if self.scope == Scope::Swarm && !address_v6.is_empty() {
            // In a network without an IPv6 subnet, the address is from a prefix that only this
            // engine knows.
            let subnets = self.api().await.network(&entry.name).await?.unwrap_or_default().subnets;
            let has_ipv6 = subnets.iter().any(|subnet| subnet.addr().is_ipv6());
            engine_address = nets.pop_if(|net| !has_ipv6 && net.addr().is_ipv6());
        }
        let driver_options = request.options.as_ref().map(|options| &options.others);
        let aliases = driver_options.map(options::aliases).transpose()?.unwrap_or_default();
        let mut rules = self.rule_keys(request)?;
        if rules.is_empty() {
            rules = self.waiting_keys(&request.network, &entry.name).await?;
        }
        rules.extend(driver_options.map(options::dhcp_server_key).transpose()?.flatten());
        rules.extend(engine_address.map(|net| engine_address_key(net.addr())));
        let device = device_name(&request.endpoint);
        let spec = EndpointSpec {
            name: &name,
            network: &entry.name,
            kind: EndpointKind::Handover,
            device: Some(&device),
            address: Some(nets.iter().map(ToString::to_string).collect()),
            aliases: Some(aliases),
            mac: Some(mac_address.as_str()).filter(|mac| !mac.is_empty()),
            io: entry.has_veths.then_some("auto"),
            ..EndpointSpec::default()
        };
        let endpoint = match self.api().await.endpoint(&name).await? {
            Some(endpoint) => endpoint,
            None => self.create_replacing_orphans(&spec, &rules, &nets, &entry).await?,
        };
        if let Some(ifname) = ifname::requested_name(request) {
            self.ifnames.borrow_mut().insert(name, ifname);
        }
        // Return the MAC address only if Docker did not supply one: Docker rejects a reply that
        // repeats a value from its request.
        let mac_address = endpoint.mac.filter(|_| mac_address.is_empty());
        Ok(CreatedEndpoint { interface: CreatedInterface { mac_address } })
    }

    /// The endpoint's keys for the access rules in a container's driver options.
    fn rule_keys(&self, request: &EndpointRequest) -> Result<Keys> {
        let options = request.options.iter().flat_map(|options| &options.others);
        let scope =
            if self.scope == Scope::Swarm { policy::Scope::Task } else { policy::Scope::Container };
        let keys = crate::acl::endpoint_keys(
            options.map(|(key, value)| (key.as_str(), value.clone())),
            scope,
        );
        let policy = config::policy::Policy::of_endpoint(keys.clone().into());
        let selects_containers =
            policy.subjects().any(|subject| policy.selection(subject).is_some());
        if selects_containers && self.scope == Scope::Local && self.engine.get().is_none() {
            return Err(DriverError::RulesNeedEngine);
        }
        Ok(keys)
    }

    /// Creates an endpoint. On failure, removes stale Docker endpoints that hold one of its
    /// addresses, and retries. An endpoint is stale if it is in no container, or if this Docker
    /// Engine is the network's only address allocator.
    async fn create_replacing_orphans(
        &self,
        spec: &EndpointSpec<'_>,
        rules: &Keys,
        nets: &[IpNet],
        entry: &Entry,
    ) -> Result<Endpoint> {
        for net in nets {
            self.release_reservation(&entry.name, net.addr()).await?;
        }
        if self.scope == Scope::Swarm {
            self.report_swarm_network(&entry.name).await;
        }
        let is_sole_user = entry.is_owned && self.state.docker_ids_using(&entry.name).is_empty();
        let error = match self.api().await.create_endpoint_with(spec, rules).await {
            Ok(status) => return Ok(status.endpoint),
            Err(error) => error,
        };
        let is_orphan = |port: &Port| {
            let is_in_use =
                !is_sole_user && port.state == PortState::Serving && !is_unattached(port);
            let has_conflict = port.addresses.iter().any(|net| nets.contains(net));
            port.name.starts_with(NAME_PREFIX)
                && port.network == spec.network
                && has_conflict
                && !is_in_use
        };
        let mut orphans = self.api().await.ports().await?;
        orphans.retain(is_orphan);
        if orphans.is_empty() {
            return Err(error.into());
        }
        for orphan in orphans {
            self.remove_endpoint(&orphan.name).await?;
        }
        Ok(self.api().await.create_endpoint_with(spec, rules).await?.endpoint)
    }

    pub(super) async fn remove_endpoint(&self, name: &str) -> Result<()> {
        self.ifnames.borrow_mut().remove(name);
        publish::unpublish(self.api().await, name).await?;
        Ok(self.api().await.delete_endpoint(name).await?)
    }

    /// Returns the device that Docker moves into the container, and its default gateways.
    pub(super) async fn join(&self, request: &EndpointRequest) -> Result<JoinReply> {
        let Entry { name, device_prefix, lan, opens_routed_ports, .. } =
            self.network_entry(request)?;
        let network = self.api().await.network(&name).await?;
        let network = network.ok_or(DriverError::NetworkGone(name))?;
        // Records the container's namespace, so that a restarted daemon finds the device. The
        // namespace may not exist yet.
        let name = object_name(&request.endpoint);
        let has_cluster_dns = self.is_in_daemon.get() && network.driver == "overlay";
        let status =
            self.api().await.join_endpoint(&name, &request.sandbox, has_cluster_dns).await?;
        if let Some(reason) = status.unconfined {
            return Err(DriverError::Unconfined(reason));
        }
        let endpoint = status.endpoint;
        if opens_routed_ports {
            self.open_routed_ports(request, &network).await?;
        }
        // The engine attaches a container without a gateway to `docker_gwbridge`, and publishes its
        // ports there.
        let uses_gwbridge = options::has_docker_ports(&network) && !request.bindings().is_empty();
        let mut next_hops = network.next_hops();
        // The network has the routers of only one subnet of each IP version.
        next_hops.extend(lan.unwrap_or_default().routers);
        next_hops.retain(|hop| {
            !network.internal
                && !uses_gwbridge
                && endpoint.address.iter().any(|net| net.contains(hop))
        });
        // As on Docker's overlay, a container reaches all IPv4 subnets of a swarm network, whatever
        // its default route is.
        let is_other_subnet = |subnet: &&IpNet| {
            subnet.addr().is_ipv4()
                && !endpoint.address.iter().any(|net| subnet.contains(&net.addr()))
        };
        let subnets = network.subnets.iter().filter(|_| self.scope == Scope::Swarm);
        let static_routes =
            subnets.filter(is_other_subnet).copied().map(StaticRoute::on_link).collect();
        let ifname = self.ifnames.borrow().get(&name).cloned();
        Ok(JoinReply {
            interface_name: ifname::reply(&request.endpoint, ifname, device_prefix.as_deref()),
            disable_gateway_service: !uses_gwbridge,
            static_routes,
            gateway: next_hops.iter().find(|hop| hop.is_ipv4()).copied(),
            gateway_v6: next_hops.iter().find(|hop| hop.is_ipv6()).copied(),
        })
    }

    pub(super) fn network_entry(&self, request: &EndpointRequest) -> Result<Entry> {
        let entry = self.state.find(&request.network);
        entry.ok_or_else(|| DriverError::UnknownNetwork(request.network.clone()))
    }
}
