//! CNI ADD with the IPAM plug-in `dhcp`. That plug-in gets and renews the lease through the container's
//! device, so the endpoint is first created without addresses, and is given the leased ones afterwards.

use client::objects::{Endpoint, EndpointSpec, Keys, Network};
use serde_json::json;

use super::attachments::Attachments;
use super::error::Result;
use super::ipam::{self, Ip, IpamResult};
use super::request::Request;

/// Creates the endpoint and leases its addresses. The caller cleans up after a failure.
pub(super) fn attach(
    request: &Request,
    client: &Attachments,
    mut network: Network,
    spec: EndpointSpec<'_>,
) -> Result<(Network, Endpoint, IpamResult)> {
    // The MAC address is set explicitly: the default derives from the IPv4 address, and would change when the lease is applied.
    let derived_mac = config::derive_mac([], spec.name, 0).to_string();
    let mac = spec.mac.or(Some(&derived_mac));
    let spec = EndpointSpec { mac, allocate: Some(false), ..spec };
    client.attach(&spec)?;
    let lease = ipam::allocate(request)?;
    let patch = lease_patch(&network, &lease.ips);
    let addresses: Vec<_> = lease.ips.iter().map(|ip| ip.address).collect();
    client.call(async |api| {
        if !patch.is_empty() {
            network = api.update_network(&network.name, &patch).await?;
        }
        Ok((network, api.set_endpoint_addresses(spec.name, &addresses).await?, lease))
    })
}

/// Builds the network update that adds a DHCP lease's subnets and router, if the network does not have them yet.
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
