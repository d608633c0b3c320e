//! The endpoint methods of Docker's `NetworkDriver`: create, join, publish ports and delete.

use std::net::IpAddr;
use std::ops::Range;

use client::objects::{
    Endpoint, EndpointKind, EndpointSpec, HostPort, Port, PortState, ServiceSpec,
};
use config::service::{HostPorts, PortRange};
use ipnet::IpNet;

use super::driver::{Driver, NAME_PREFIX, device_name, object_name};
use super::error::{DriverError, Result};
use super::message::{EndpointRequest, Interface, PortBinding};
use super::orphans::is_unattached;
use super::reply::{CreatedEndpoint, CreatedInterface, JoinReply, StaticRoute};
use super::state::Entry;
use super::swarm::Scope;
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
        if self.scope == Scope::Swarm && !address_v6.is_empty() {
            // In a network without an IPv6 subnet, the address is from a prefix that only this engine knows.
            let subnets = self.api().await.network(&entry.name).await?.unwrap_or_default().subnets;
            let has_ipv6 = subnets.iter().any(|subnet| subnet.addr().is_ipv6());
            nets.retain(|net| has_ipv6 || net.addr().is_ipv4());
        }
        let driver_options = request.options.as_ref().map(|options| &options.others);
        let aliases = driver_options.map(options::aliases).transpose()?.unwrap_or_default();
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
            None => self.create_replacing_orphans(&spec, &nets, &entry).await?,
        };
        if let Some(ifname) = ifname::requested_name(request) {
            self.ifnames.borrow_mut().insert(name, ifname);
        }
        // Return the MAC address only if Docker did not supply one: Docker rejects a reply that repeats a value from its request.
        let mac_address = endpoint.mac.filter(|_| mac_address.is_empty());
        Ok(CreatedEndpoint { interface: CreatedInterface { mac_address } })
    }

    /// Creates an endpoint. On failure, removes stale Docker endpoints that hold one of its addresses, and retries. An endpoint is stale if
    /// it is in no container, or if this Docker Engine is the network's only address allocator.
    async fn create_replacing_orphans(
        &self,
        spec: &EndpointSpec<'_>,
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
        let error = match self.api().await.create_endpoint(spec).await {
            Ok(endpoint) => return Ok(endpoint),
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
        Ok(self.api().await.create_endpoint(spec).await?)
    }

    pub(super) async fn remove_endpoint(&self, name: &str) -> Result<()> {
        self.ifnames.borrow_mut().remove(name);
        self.unpublish_ports(name).await?;
        Ok(self.api().await.delete_endpoint(name).await?)
    }

    /// Returns the device that Docker moves into the container, and its default gateways.
    pub(super) async fn join(&self, request: &EndpointRequest) -> Result<JoinReply> {
        let Entry { name, device_prefix, .. } = self.network_entry(request)?;
        let network = self.api().await.network(&name).await?;
        let network = network.ok_or(DriverError::NetworkGone(name))?;
        // Records the container's namespace, so that a restarted daemon finds the device. The namespace may not exist yet.
        let name = object_name(&request.endpoint);
        let endpoint = self.api().await.set_endpoint_netns(&name, &request.sandbox).await?;
        let mut next_hops = network.next_hops();
        next_hops.retain(|hop| {
            !network.internal && endpoint.address.iter().any(|net| net.contains(hop))
        });
        // As on Docker's overlay, a container reaches all IPv4 subnets of a swarm network, whatever its default route is.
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
            // Without this flag, Docker attaches containers that have no default gateway to its own bridge as well.
            disable_gateway_service: true,
            static_routes,
            gateway: next_hops.iter().find(|hop| hop.is_ipv4()).copied(),
            gateway_v6: next_hops.iter().find(|hop| hop.is_ipv6()).copied(),
        })
    }

    /// Creates a service for each published port or range. On failure, none of them remains.
    pub(super) async fn publish_ports(&self, request: &EndpointRequest) -> Result<()> {
        let bindings = request.options.as_ref().and_then(|options| options.published.as_deref());
        let (entry, endpoint) = (self.network_entry(request)?, object_name(&request.endpoint));
        let port_requests = port_requests(bindings.unwrap_or_default(), entry.host_address)?;
        if !port_requests.is_empty()
            && publish::warn_if_ignored(self.api().await.network(&entry.name).await?, &endpoint)
        {
            return Ok(());
        }
        for (index, publication) in port_requests.iter().enumerate() {
            let service = publish::service(&entry.name, &endpoint, index, publication.port.clone());
            if let Err(error) = self.publish_port(service, publication.fallback_ports.clone()).await
            {
                // Ignore a failed rollback: the publishing error is the one to report, and deleting the endpoint removes its services
                // again.
                let _ = self.unpublish_ports(&endpoint).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Publishes a port on the requested host port, or else on the first of `fallbacks` that the daemon accepts. Does nothing if already
    /// published.
    async fn publish_port(&self, mut service: ServiceSpec, fallbacks: Range<u32>) -> Result<()> {
        if self.api().await.service(&service.name).await?.is_some() {
            return Ok(());
        }
        let mut result = self.api().await.create_service(&service).await;
        for host_port in fallbacks {
            if result.is_ok() {
                break;
            }
            service.ports[0].published.ports = Some(PortRange::new(host_port, host_port)?);
            result = self.api().await.create_service(&service).await;
        }
        Ok(result?)
    }

    pub(super) async fn unpublish_ports(&self, endpoint: &str) -> Result<()> {
        Ok(publish::unpublish(self.api().await, endpoint).await?)
    }

    fn network_entry(&self, request: &EndpointRequest) -> Result<Entry> {
        let entry = self.state.find(&request.network);
        entry.ok_or_else(|| DriverError::UnknownNetwork(request.network.clone()))
    }
}

struct PortRequest {
    port: HostPort,
    /// The host ports to try if the first is refused, as for `-p 8000-8010:80`.
    fallback_ports: Range<u32>,
}

/// Converts Docker's port bindings into ports to publish. Bindings with a fixed host port are merged into ranges and
/// come first, so that no dynamic binding takes their ports. `default` is the host address for bindings without one.
fn port_requests(bindings: &[PortBinding], default: Option<IpAddr>) -> Result<Vec<PortRequest>> {
    let (mut mappings, mut flexible_ports) = (publish::Mappings::default(), Vec::new());
    for binding in bindings {
        let protocol = match binding.proto {
            6 => "tcp",
            17 => "udp",
            other => return Err(DriverError::Protocol(other)),
        };
        let address = publish::parse_host_ip(&binding.host_ip)?.or(default);
        let (first, last) = (u32::from(binding.host_port), u32::from(binding.host_port_end));
        if first != 0 && last <= first {
            mappings.add(protocol, address, (binding.host_port, binding.port), 1);
            continue;
        }
        let ports = (first != 0).then(|| PortRange::new(first, first)).transpose()?;
        let container_port = PortRange::new(binding.port.into(), binding.port.into())?;
        let published = HostPorts { address, ports };
        let port = HostPort { target: container_port, protocol: protocol.to_owned(), published };
        flexible_ports.push(PortRequest { port, fallback_ports: first + 1..last + 1 });
    }
    let mappings =
        mappings.coalesce()?.into_iter().map(|port| PortRequest { port, fallback_ports: 0..0 });
    Ok(mappings.chain(flexible_ports).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_port_bindings_with_a_fixed_host_port_are_merged_into_ranges() {
        let to_binding = |(host_ip, host_port, host_port_end, port): (&str, u16, u16, u16)| {
            PortBinding { proto: 6, port, host_ip: host_ip.to_owned(), host_port, host_port_end }
        };
        let bindings =
            [("", 8000, 8010, 80), ("::1", 0, 0, 81), ("", 8002, 8002, 82), ("", 8001, 0, 81)];
        let actual = port_requests(&bindings.map(to_binding), None).unwrap();
        let describe = |PortRequest { port, fallback_ports }: &PortRequest| {
            format!("{}:{} {}", port.published, port.target, fallback_ports.len())
        };
        let actual: Vec<_> = actual.iter().map(describe).collect();
        assert_eq!(actual, ["8001-8002:81-82 0", "8000:80 10", "[::1]:auto:81 0"]);
    }
}
