//! CNI ADD with the IPAM plugin `dhcp`. That plugin gets and renews the lease through the
//! container's device, so the endpoint is first created without addresses, and is given the leased
//! ones afterwards.

use client::objects::{EndpointSpec, Keys, Network};
use serde_json::json;

use super::attachments::Attachments;
use super::error::Result;
use super::ipam::{self, Ip};
use super::request::Request;
use super::result::ContainerSettings;

/// The endpoint before its lease. It needs a MAC address of its own: the default derives from the
/// IPv4 address, and would change with the lease.
pub(super) fn without_addresses<'s>(spec: EndpointSpec<'s>, mac: &'s str) -> EndpointSpec<'s> {
    EndpointSpec { mac: spec.mac.or(Some(mac)), allocate: Some(false), ..spec }
}

/// Leases an endpoint's addresses. The caller cleans up after a failure.
pub(super) fn lease(
    request: &Request,
    client: &Attachments,
    network: &Network,
    endpoint: &str,
) -> Result<ContainerSettings> {
    let lease = ipam::allocate(request)?;
    let addresses: Vec<_> = lease.ips.iter().map(|ip| ip.address).collect();
    let _lock = client.lock();
    client.call(async |api| {
        let mut network = api.network(&network.name).await?.unwrap_or_default();
        let patch = lease_patch(&network, &lease.ips);
        if !patch.is_empty() {
            network = api.update_network(&network.name, &patch).await?;
        }
        let endpoint = api.set_endpoint_addresses(endpoint, &addresses).await?;
        Ok(ContainerSettings::new(request, &endpoint, &network, &lease))
    })
}

/// Builds the network update that adds a DHCP lease's subnets and router, if the network does not
/// have them yet.
fn lease_patch(network: &Network, leased: &[Ip]) -> Keys {
    let mut patch = Keys::new();
    let subnets = leased.iter().map(|ip| ip.address.trunc());
    let new_subnets: Vec<_> = subnets.filter(|subnet| !network.subnets.contains(subnet)).collect();
    if !new_subnets.is_empty() {
        patch.insert("subnets".to_owned(), json!([&network.subnets[..], &new_subnets].concat()));
    }
    let router = leased.iter().find_map(|ip| ip.gateway);
    if let Some(router) = router.filter(|_| network.next_hops().is_empty()) {
        patch.insert("reserved".to_owned(), json!({ "router": router }));
    }
    patch
}
