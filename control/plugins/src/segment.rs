//! Several networks of a runtime on one parent, VLAN or named bridge. They are one broadcast
//! domain, so they share one heddle network, which has the subnets of all.

use std::net::IpAddr;

use client::AsyncClient;
use client::objects::{Keys, Network};
use ipnet::IpNet;
use serde_json::{Value, json};
use thiserror::Error;

use crate::network::{Mismatch, check_matches, list};

/// The keys of a network that are lists of subnets, or of addresses in them.
const SUBNET_KEYS: [&str; 5] = ["subnets", "gateway", "gateway6", "no_gateway", "ip_range"];

#[derive(Debug, Error)]
#[error("networks on one device share their settings, but {0}")]
pub(crate) struct Unshareable(#[from] Mismatch);

/// The network that already has the frames of the parent, VLAN or bridge that `keys` name.
pub(crate) async fn find(api: &AsyncClient, keys: &Keys) -> Result<Option<Network>, client::Error> {
    let device = keys.get("parent").or(keys.get("bridge")).and_then(Value::as_str);
    if device.is_none() || keys.contains_key("trunk") {
        return Ok(None);
    }
    for summary in
        api.networks().await?.iter().filter(|network| network.parent.as_deref() == device)
    {
        let Some(network) = api.network(&summary.name).await? else { continue };
        let is_equal = |key: &&str| network.keys.get(*key) == keys.get(*key);
        if ["parent", "bridge", "vlan", "trunk"].iter().all(is_equal) {
            return Ok(Some(network));
        }
    }
    Ok(None)
}

/// Checks that `network` treats its endpoints as `keys` ask.
pub(crate) fn check_shareable(network: &Network, keys: &Keys) -> Result<(), Unshareable> {
    let mut required = without_addresses(keys);
    required.retain(|key, _| {
        !["name", "dns", "prefer_offload", "manage_devices"].contains(&key.as_str())
    });
    for key in ["internal", "isolated", "ipvlan"] {
        required.entry(key).or_insert(false.into());
    }
    required.entry("anti_spoof").or_insert(true.into());
    Ok(check_matches(network, &required)?)
}

pub(crate) fn without_addresses(keys: &Keys) -> Keys {
    let mut keys = keys.clone();
    keys.retain(|key, _| key != "reserved" && !SUBNET_KEYS.contains(&key.as_str()));
    keys
}

/// Gives `network` the subnets of `keys` that it lacks, with their gateways and ranges.
pub(crate) async fn add_subnets(
    api: &AsyncClient,
    network: Network,
    keys: &Keys,
) -> Result<Network, client::Error> {
    let mut added: Vec<IpNet> = list(keys, "subnets");
    added.retain(|subnet| !network.subnets.contains(subnet));
    if added.is_empty() {
        return Ok(network);
    }
    let mut patch = Keys::new();
    for key in SUBNET_KEYS {
        let mut entries: Vec<String> = list(keys, key);
        entries.retain(|entry| is_within(entry, &added));
        if !entries.is_empty() {
            patch.insert(key.to_owned(), json!([list(&network.keys, key), entries].concat()));
        }
    }
    api.update_network(&network.name, &patch).await
}

/// Removes subnets from `network`, with all that refers to them.
pub(crate) async fn remove_subnets(
    api: &AsyncClient,
    network: &Network,
    removed: &[IpNet],
) -> Result<(), client::Error> {
    let mut patch = Keys::new();
    for key in SUBNET_KEYS.into_iter().filter(|key| network.keys.contains_key(*key)) {
        let mut entries: Vec<String> = list(&network.keys, key);
        entries.retain(|entry| !is_within(entry, removed));
        patch.insert(key.to_owned(), json!(entries));
    }
    let reserved = network
        .reserved
        .iter()
        .filter(|(_, address)| removed.iter().any(|net| net.contains(*address)));
    patch.insert("reserved".to_owned(), reserved.map(|(name, _)| (name, Value::Null)).collect());
    api.update_network(&network.name, &patch).await.map(drop)
}

fn is_within(address_or_prefix: &str, subnets: &[IpNet]) -> bool {
    let address = address_or_prefix.split('/').next().unwrap_or_default().parse::<IpAddr>();
    address.is_ok_and(|address| subnets.iter().any(|subnet| subnet.contains(&address)))
}
