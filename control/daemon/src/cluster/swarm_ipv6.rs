//! Duplicate IPv6 addresses in a swarm's networks. The swarm allocates only IPv4 addresses, and
//! each engine takes the IPv6 addresses of its containers from the same subnet. On each host, such
//! an address belongs to the local container, or else to the first remote one.

use std::net::IpAddr;

use config::service::BackendTarget;
use ipnet::IpNet;
use model::Stored;
use model::objects::{Model, Network};
use serde_json::Value;

use super::endpoints::cluster_remotes;
use super::state::ClusterState;
use crate::reconcile::LocalState;
use crate::{Error, Kind};

/// The `addresses` of the remote endpoint with the MAC address `mac`, without the IPv6 addresses
/// that another container has.
pub(super) fn unclaimed(
    model: &Model,
    state: &ClusterState,
    network: &Network,
    mac: &str,
    addresses: &[IpNet],
) -> Vec<IpNet> {
    let is_claimed = |address: IpAddr| {
        let owner = model.address_owner(network.id, &BackendTarget::Address(address, None));
        owner.is_some_and(|owner| owner.mac.to_string() != mac)
            && state.has_swarm_addresses(&network.spec.name)
    };
    let addresses = addresses.iter().copied();
    addresses.filter(|net| net.addr().is_ipv4() || !is_claimed(net.addr())).collect()
}

impl ClusterState {
    /// Takes the IPv6 addresses of a swarm's new local endpoint from the remote endpoints that have
    /// them.
    pub(crate) fn claim_ipv6(&mut self, local: &mut LocalState, body: &Value) -> Result<(), Error> {
        let Ok(endpoint) = config::PortConfig::from_json(body.clone()) else { return Ok(()) };
        let addresses = endpoint.addresses.iter().map(|address| address.ip);
        let claimed: Vec<_> = addresses.filter(IpAddr::is_ipv6).collect();
        if claimed.is_empty() || !self.is_addressed_by_swarm(&endpoint) {
            return Ok(());
        }
        let is_claimed = |address: &Value| {
            let net = address.as_str().and_then(|text| text.parse::<IpNet>().ok());
            net.is_some_and(|net| claimed.contains(&net.addr()))
        };
        let mut updates = Vec::new();
        for (key, remote) in cluster_remotes(local) {
            let addresses = remote["address"].as_array().map_or(&[][..], Vec::as_slice);
            if remote["network"] == endpoint.network && addresses.iter().any(is_claimed) {
                let mut remote = remote.clone();
                remote["address"] =
                    addresses.iter().filter(|net| !is_claimed(net)).cloned().collect();
                updates.push((key.clone(), remote));
            }
        }
        for (key, remote) in updates {
            local.set_object(self, Kind::Remote, &key, Some(Stored::Remote(remote)))?;
        }
        Ok(())
    }
}
