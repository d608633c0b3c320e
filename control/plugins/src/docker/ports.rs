//! A container's published ports. The engine asks for them at the endpoint that is its IPv4
//! gateway, and at the one that is its IPv6 gateway.
//!
//! After a live restore, Engine 29 calls the driver for neither change at a restored endpoint
//! (`drivers/remote`, `nwEndpoints`). So the ports also move when another endpoint of the container
//! claims them, and when their endpoint leaves.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;

use client::objects::{BackendSpec, HostPort, Keys, Network, Port, ServiceSpec};
use config::service::{HostPorts, PortRange, unspecified};
use dataplane::wire::protocol;
use hyper::Method;

use super::driver::{Driver, NAME_PREFIX, object_name};
use super::error::{DriverError, Result};
use super::message::{EndpointRequest, PortBinding};
use super::state::Entry;
use crate::publish;

/// The most ports that are opened in a routed network that is not a container's gateway. Each takes
/// an automatic host port.
const MAX_ROUTED_PORTS: usize = 128;

/// The IP versions in which an endpoint publishes its container's ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Versions {
    Both,
    V4,
    V6,
}

impl Versions {
    /// The names of the endpoint's services are this prefix and a number.
    fn prefix(self, endpoint: &str) -> String {
        match self {
            Self::Both => format!("{endpoint}-"),
            Self::V4 => format!("{endpoint}-v4-"),
            Self::V6 => format!("{endpoint}-v6-"),
        }
    }

    /// `None` unless the service publishes a port of the endpoint.
    fn of_service(service: &str, endpoint: &str) -> Option<Self> {
        let is_named_so = |versions: &Self| {
            service
                .strip_prefix(&versions.prefix(endpoint))
                .is_some_and(|index| index.parse::<usize>().is_ok())
        };
        service
            .starts_with(endpoint)
            .then(|| [Self::Both, Self::V4, Self::V6].into_iter().find(is_named_so))?
    }

    /// The part of a port that is in these versions.
    fn restrict(self, mut port: HostPort) -> Option<HostPort> {
        if self == Self::Both {
            return Some(port);
        }
        let is_v4 = self == Self::V4;
        let address = port.published.address.get_or_insert(unspecified(is_v4));
        (address.is_ipv4() == is_v4).then_some(port)
    }
}

fn has_address(port: &Port, is_v4: bool) -> bool {
    port.addresses.iter().any(|net| net.addr().is_ipv4() == is_v4)
}

impl Driver {
    /// `ProgramExternalConnectivity`.
    pub(super) async fn publish_ports(&self, request: &EndpointRequest) -> Result<()> {
        let entry = self.network_entry(request)?;
        let endpoint = object_name(&request.endpoint);
        let bindings = request.bindings();
        if bindings.is_empty()
            || publish::warn_if_ignored(self.api().await.network(&entry.name).await?, &endpoint)
        {
            return Ok(());
        }
        let mut versions = Versions::Both;
        if request.options.as_ref().is_some_and(|options| options.has_two_gateways) {
            let addresses = self.api().await.endpoint(&endpoint).await?.unwrap_or_default().address;
            versions = if addresses.iter().any(|net| net.addr().is_ipv4()) {
                Versions::V4
            } else {
                Versions::V6
            };
        }
        let Err(error) = self.set_ports(&entry, &endpoint, bindings, versions).await else {
            return Ok(());
        };
        let Some(versions) = self.take_from_siblings(&entry, &endpoint, bindings, versions).await?
        else {
            return Err(error);
        };
        self.set_ports(&entry, &endpoint, bindings, versions).await
    }

    /// Makes the container's other endpoints give up the ports. Returns the versions that are free
    /// for `endpoint`; `None` if they had none.
    async fn take_from_siblings(
        &self,
        entry: &Entry,
        endpoint: &str,
        bindings: &[PortBinding],
        requested: Versions,
    ) -> Result<Option<Versions>> {
        let (own, others) = self.endpoints_of_container(endpoint).await?.unwrap_or_default();
        let mut holders = Vec::new();
        for other in others {
            holders.extend(
                self.port_services(&other.name).await?.pop().map(|(_, held)| (other, held)),
            );
        }
        let keeps_ipv4 = |(other, held): &(Port, Versions)| {
            *held == Versions::V4 || has_address(other, true) && !has_address(&own, true)
        };
        let versions = if has_address(&own, false) && holders.iter().any(keeps_ipv4) {
            Versions::V6
        } else {
            requested
        };
        for (other, _) in &holders {
            let remaining = match versions {
                Versions::V4 if has_address(other, false) => Versions::V6,
                Versions::V6 if has_address(other, true) => Versions::V4,
                _ => {
                    self.revoke_ports(&other.name).await?;
                    continue;
                }
            };
            let other_entry = self.state.owner(&other.network).and_then(|id| self.state.find(&id));
            let other_entry = other_entry
                .unwrap_or_else(|| Entry { name: other.network.clone(), ..entry.clone() });
            self.set_ports(&other_entry, &other.name, bindings, remaining).await?;
        }
        Ok((!holders.is_empty()).then_some(versions))
    }

    /// `RevokeExternalConnectivity`.
    pub(super) async fn revoke_ports(&self, endpoint: &str) -> Result<()> {
        for (service, _) in self.port_services(endpoint).await? {
            self.api().await.delete_service(&service).await?;
        }
        Ok(())
    }

    /// `Leave`, which must not fail.
    pub(super) async fn move_unrevoked_ports(&self, endpoint: &str) {
        if let Err(error) = self.move_ports(endpoint).await {
            tracing::warn!(endpoint, %error, "cannot move published ports to the container's other networks");
        }
    }

    /// Opens the container's ports at its address in a routed network, whichever network is its
    /// gateway. A port that is published on a loopback address does that, and takes no traffic of
    /// the host.
    pub(super) async fn open_routed_ports(
        &self,
        request: &EndpointRequest,
        network: &Network,
    ) -> Result<()> {
        let loopbacks: [(_, IpAddr); 2] = [
            ("gateway_mode", Ipv4Addr::LOCALHOST.into()),
            ("gateway_mode6", Ipv6Addr::LOCALHOST.into()),
        ];
        let is_routed =
            |(key, _): &(&str, _)| network.keys.get(*key).is_some_and(|mode| mode == "routed");
        let Some((_, address)) = loopbacks.into_iter().find(is_routed) else { return Ok(()) };
        let endpoint = object_name(&request.endpoint);
        let mut targets = BTreeSet::new();
        for binding in request.bindings() {
            if !publish::parse_host_ip(&binding.host_ip)?
                .is_some_and(|address| address.is_loopback())
            {
                targets.insert((binding.port, protocol_of(binding)?));
            }
        }
        if targets.len() > MAX_ROUTED_PORTS {
            tracing::warn!(
                endpoint,
                "only {MAX_ROUTED_PORTS} ports are open in a routed network while it is not the container's gateway"
            );
        }
        let mut ports = Vec::new();
        for (port, protocol) in targets.into_iter().take(MAX_ROUTED_PORTS) {
            let target = PortRange::new(port.into(), port.into())?;
            ports.push(HostPort {
                target,
                protocol: protocol.to_owned(),
                published: HostPorts { address: Some(address), ports: None },
            });
        }
        let Some(first) = ports.first().cloned() else { return Ok(()) };
        let service = ServiceSpec {
            name: format!("{endpoint}-routed"),
            ports,
            ..publish::service(&network.name, &endpoint, 0, first)
        };
        self.publish_port(service, 0..0).await
    }

    /// Creates a service for each published port or range, in place of those for other versions. On
    /// failure, none of them remains.
    async fn set_ports(
        &self,
        entry: &Entry,
        endpoint: &str,
        bindings: &[PortBinding],
        versions: Versions,
    ) -> Result<()> {
        if self.port_services(endpoint).await?.iter().any(|(_, current)| *current != versions) {
            self.revoke_ports(endpoint).await?;
        }
        for (index, request) in port_requests(bindings, entry.host_address)?.into_iter().enumerate()
        {
            let Some(port) = versions.restrict(request.port) else { continue };
            let name = format!("{}{index}", versions.prefix(endpoint));
            let service =
                ServiceSpec { name, ..publish::service(&entry.name, endpoint, index, port) };
            if let Err(error) = self.publish_port(service, request.fallback_ports).await {
                // The first error is the one to report, and deleting the endpoint removes its
                // services too.
                let _ = self.revoke_ports(endpoint).await;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Publishes a port on the requested host port, or else on the first of `fallbacks` that the
    /// daemon accepts. Does nothing if already published.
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

    async fn move_ports(&self, endpoint: &str) -> Result<()> {
        let services = self.port_services(endpoint).await?;
        if services.is_empty() {
            return Ok(());
        }
        let api = self.api().await;
        let (_, mut others) = self.endpoints_of_container(endpoint).await?.unwrap_or_default();
        others.sort_by_key(|other| !has_address(other, true));
        for other in others {
            let network = api.network(&other.network).await?.unwrap_or_default();
            if network.internal
                || network.parent.is_some()
                || !self.port_services(&other.name).await?.is_empty()
            {
                continue;
            }
            for (name, _) in &services {
                let old = api.call(Method::GET, &format!("/v1/services/{name}"), None).await?;
                api.delete_service(name).await?;
                let moved = ServiceSpec {
                    name: name.replacen(endpoint, &other.name, 1),
                    network: other.network.clone(),
                    mode: Some("dnsrr"),
                    backends: vec![BackendSpec::Endpoint { endpoint: other.name.clone() }],
                    options: Keys::from_iter([("ports".to_owned(), old["ports"].clone())]),
                    ..ServiceSpec::default()
                };
                api.create_service(&moved).await?;
            }
            break;
        }
        Ok(())
    }

    /// The services that publish an endpoint's ports on the host.
    async fn port_services(&self, endpoint: &str) -> Result<Vec<(String, Versions)>> {
        let names = self.api().await.service_names().await?.into_iter();
        Ok(names
            .filter_map(|name| {
                Versions::of_service(&name, endpoint).map(|versions| (name, versions))
            })
            .collect())
    }

    /// An endpoint, and the others of its container.
    async fn endpoints_of_container(&self, endpoint: &str) -> Result<Option<(Port, Vec<Port>)>> {
        let mut ports = self.api().await.ports().await?;
        let Some(index) =
            ports.iter().position(|port| port.name == endpoint && port.netns.is_some())
        else {
            return Ok(None);
        };
        let own = ports.remove(index);
        ports.retain(|port| port.name.starts_with(NAME_PREFIX) && port.netns == own.netns);
        Ok(Some((own, ports)))
    }
}

fn protocol_of(binding: &PortBinding) -> Result<&'static str> {
    match binding.proto {
        protocol::TCP => Ok("tcp"),
        protocol::UDP => Ok("udp"),
        protocol::SCTP => Ok("sctp"),
        other => Err(DriverError::Protocol(other)),
    }
}

struct PortRequest {
    port: HostPort,
    /// The host ports to try if the first is refused, as for `-p 8000-8010:80`.
    fallback_ports: Range<u32>,
}

/// Converts Docker's port bindings into ports to publish. Bindings with a fixed host port are
/// merged into ranges and come first, so that no dynamic binding takes their ports. `default` is
/// the host address for bindings without one.
fn port_requests(bindings: &[PortBinding], default: Option<IpAddr>) -> Result<Vec<PortRequest>> {
    let mut mappings = publish::Mappings::default();
    let mut flexible_ports = Vec::new();
    for binding in bindings {
        let protocol = protocol_of(binding)?;
        let address = publish::parse_host_ip(&binding.host_ip)?.or(default);
        let first = u32::from(binding.host_port);
        let last = u32::from(binding.host_port_end);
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
