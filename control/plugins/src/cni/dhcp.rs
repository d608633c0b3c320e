//! ADD with the IPAM plug-in `dhcp`. It needs the container's device, and renews the lease by it, so the
//! endpoint is created without addresses and gets them afterwards.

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
    // The default MAC address would change with the first IPv4 address.
    let derived_mac = config::derive_mac([], spec.name, 0).to_string();
    let mac = spec.mac.or(Some(&derived_mac));
    let spec = EndpointSpec { mac, allocate: Some(false), ..spec };
    client.attach(&spec)?;
    let lease = ipam::add(request)?;
    let patch = lease_patch(&network, &lease.ips);
    let addresses: Vec<_> = lease.ips.iter().map(|ip| ip.address).collect();
    client.call(async |api| {
        if !patch.is_empty() {
            network = api.update_network(&network.name, &patch).await?;
        }
        Ok((network, api.set_endpoint_addresses(spec.name, &addresses).await?, lease))
    })
}

/// The keys that give a network the subnets and the router of a lease, as far as it lacks them.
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
