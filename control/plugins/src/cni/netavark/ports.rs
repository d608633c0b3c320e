//! A container's published ports. netavark passes them to each of its networks, but a host port has
//! one service, so one endpoint publishes them.

use client::AsyncClient;
use client::objects::HostPort;
use config::container::PODMAN_PREFIX;

use super::super::attachments::Attachments;
use super::super::error::Result;
use crate::publish;

/// The namespace of an endpoint, as the API spells it.
pub(super) fn netns_of(client: &Attachments, endpoint: &str) -> Result<Option<String>> {
    let ports = client.call(AsyncClient::ports)?;
    Ok(ports.into_iter().find(|port| port.name == endpoint).and_then(|port| port.netns))
}

/// Publishes the ports at one endpoint in `netns`: if possible in a network that has no parent and is
/// not internal, and where they already are.
pub(super) fn publish(client: &Attachments, netns: &str, ports: Vec<HostPort>) -> Result<()> {
    let mut endpoints = client.call(AsyncClient::ports)?;
    endpoints.retain(|port| {
        port.name.starts_with(PODMAN_PREFIX) && port.netns.as_deref() == Some(netns)
    });
    let services = client.call(AsyncClient::service_names)?;
    let publishes = |endpoint: &str| services.contains(&format!("{endpoint}-0"));
    let mut candidates = Vec::new();
    for endpoint in &endpoints {
        let network = client.call(async |api| api.network(&endpoint.network).await)?;
        let network = network.unwrap_or_default();
        let rank = (network.parent.is_some(), network.internal, !publishes(&endpoint.name));
        candidates.push((rank, &endpoint.name, &endpoint.network));
    }
    let best = candidates.into_iter().min().filter(|(_, name, _)| !publishes(name));
    let Some((_, name, network)) = best else { return Ok(()) };
    for previous in endpoints.iter().filter(|endpoint| publishes(&endpoint.name)) {
        client.call(async |api| publish::remove(api, &previous.name).await)?;
    }
    client.publish(network, name, ports)
}
