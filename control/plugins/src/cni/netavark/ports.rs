//! A container's published ports. netavark passes them to each of the container's networks, but a
//! host port can be published only once, so only one of the container's endpoints publishes them.

use client::AsyncClient;
use client::objects::HostPort;
use config::container::PODMAN_PREFIX;

use super::super::attachments::Attachments;
use super::super::error::Result;
use crate::publish;

pub(super) fn netns_of(client: &Attachments, endpoint: &str) -> Result<Option<String>> {
    let ports = client.call(AsyncClient::ports)?;
    Ok(ports.into_iter().find(|port| port.name == endpoint).and_then(|port| port.netns))
}

/// Publishes a container's ports through one of its endpoints in `netns`. It prefers a network
/// without a parent device, then one that is not internal, and then the endpoint that already
/// publishes them.
pub(super) fn publish(client: &Attachments, netns: &str, ports: Vec<HostPort>) -> Result<()> {
    let mut endpoints = client.call(AsyncClient::ports)?;
    endpoints.retain(|port| {
        port.name.starts_with(PODMAN_PREFIX) && port.netns.as_deref() == Some(netns)
    });
    let services = client.call(AsyncClient::service_names)?;
    let has_published_ports = |endpoint: &str| services.contains(&format!("{endpoint}-0"));
    let mut candidates = Vec::new();
    for endpoint in &endpoints {
        let network = client.call(async |api| api.network(&endpoint.network).await)?;
        let network = network.unwrap_or_default();
        let rank =
            (network.parent.is_some(), network.internal, !has_published_ports(&endpoint.name));
        candidates.push((rank, &endpoint.name, &endpoint.network));
    }
    let best_endpoint =
        candidates.into_iter().min().filter(|(_, name, _)| !has_published_ports(name));
    let Some((_, name, network)) = best_endpoint else { return Ok(()) };
    for previous in endpoints.iter().filter(|endpoint| has_published_ports(&endpoint.name)) {
        client.call(async |api| publish::unpublish(api, &previous.name).await)?;
    }
    client.publish(network, name, ports)
}
