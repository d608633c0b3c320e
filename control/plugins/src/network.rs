//! Network options for all front ends: gateways of a new network, and the check that an existing
//! network matches the requested options.

use std::net::IpAddr;

use client::AsyncClient;
use client::objects::{Keys, Network};
use ipnet::IpNet;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use thiserror::Error;

/// An existing network differs from the requested one, for example by not being encrypted.
#[derive(Debug, PartialEq, Error)]
#[error(
    "network `{name}` already exists and its `{key}` is {actual}, not {requested}; use it as it is, or remove it with `heddle network rm {name}`"
)]
pub(crate) struct Mismatch {
    name: String,
    key: String,
    actual: String,
    requested: String,
}

/// An existing network does not enforce the requested access rules.
#[derive(Debug, PartialEq, Error)]
#[error(
    "network `{name}` is in use, and its `{key}` is {actual}, not {requested}; set that with `heddle network update {name}`, or stop the network's containers and run `heddle network rm {name}`",
    name = .0.name, key = .0.key, actual = .0.actual, requested = .0.requested
)]
pub(crate) struct RulesDiffer(Mismatch);

/// Sets the gateway addresses of a new network, unless they are already configured. In a network
/// with a parent device they belong to the LAN's routers, and become reserved addresses instead, as
/// they do in the subnets of `no_gateway`.
pub(crate) fn set_gateways(network: &mut Keys, gateways: &[IpAddr]) {
    for (key, router, is_v4) in [("gateway", "router", true), ("gateway6", "router6", false)] {
        let family_gateways: Vec<_> =
            gateways.iter().filter(|gateway| gateway.is_ipv4() == is_v4).collect();
        let Some(first) = family_gateways.first().filter(|_| !network.contains_key(key)) else {
            continue;
        };
        let without_gateway: Vec<IpNet> = list(network, "no_gateway");
        let is_foreign = without_gateway.iter().any(|subnet| subnet.contains(*first));
        if !network.contains_key("parent") && !is_foreign {
            network.insert(key.to_owned(), json!(family_gateways));
        } else if let Value::Object(reserved) = network.entry("reserved").or_insert(json!({})) {
            reserved.entry(router).or_insert(json!(first));
        }
    }
}

/// Sets `prefer_offload` for a new network with a parent device, unless it sets `io` or `ipvlan`,
/// or other networks use that parent in another I/O mode. Otherwise a NIC with zero-copy would get
/// an XDP program until the first container starts, and each change resets its link.
pub(crate) async fn prefer_offload(
    api: &AsyncClient,
    keys: &mut Keys,
) -> Result<(), client::Error> {
    let has_io_mode =
        keys.contains_key("io") || keys.get("ipvlan").is_some_and(|value| *value == true);
    let parent = keys.get("parent").and_then(Value::as_str).filter(|_| !has_io_mode);
    let Some(parent) = parent else { return Ok(()) };
    for other in
        api.networks().await?.iter().filter(|network| network.parent.as_deref() == Some(parent))
    {
        let has_other_mode = |other: client::objects::Network| {
            let has_value = |key: &str, value: Value| other.keys.get(key) == Some(&value);
            !has_value("io", "af_packet".into()) && !has_value("prefer_offload", true.into())
        };
        if api.network(&other.name).await?.is_some_and(has_other_mode) {
            return Ok(());
        }
    }
    keys.entry("prefer_offload").or_insert(true.into());
    Ok(())
}

/// The valid entries of a key that takes one value or a list.
pub(crate) fn list<T: DeserializeOwned>(keys: &Keys, key: &str) -> Vec<T> {
    let entries = match keys.get(key) {
        Some(Value::Array(entries)) => entries.as_slice(),
        Some(entry) => std::slice::from_ref(entry),
        None => &[],
    };
    entries.iter().filter_map(|entry| T::deserialize(entry).ok()).collect()
}

/// Whether the daemon gives the network's containers their default routes.
pub(crate) fn is_managed(network: &Network) -> bool {
    network.keys.get("manage_devices") != Some(&Value::Bool(false))
}

/// Checks that an existing network enforces the requested rules, and the anti-spoofing on which
/// rules rely.
pub(crate) fn check_rules(network: &Network, requested: &Keys) -> Result<(), RulesDiffer> {
    let mut required = requested.clone();
    required.retain(|key, value| {
        crate::acl::OPTIONS.contains(&key.as_str())
            || key == "acl_scope"
            || key == "anti_spoof" && *value == true
    });
    if required.contains_key("acl") {
        required.entry("acl_audit").or_insert(false.into());
    }
    check_matches(network, &required).map_err(RulesDiffer)
}

/// Keeps only the requested settings that matter for security (`encrypted`, `internal`,
/// `isolated`). An existing network may differ in all others, for example after
/// `heddle network update`.
pub(crate) fn security_keys(mut requested: Keys) -> Keys {
    requested.retain(|key, value| {
        ["encrypted", "internal", "isolated"].contains(&key.as_str()) && *value != false
    });
    requested
}

/// Checks that an existing network has the requested `[[network]]` settings, and reports the first
/// that differs.
pub(crate) fn check_matches(network: &Network, requested: &Keys) -> Result<(), Mismatch> {
    let mut actual = network.keys.clone();
    actual.retain(|key, _| !["origin", "gateway_mac", "endpoints"].contains(&key.as_str()));
    let Some((key, value)) =
        requested.iter().find(|(key, value)| !setting_matches(&actual, key, value))
    else {
        return Ok(());
    };
    Err(Mismatch {
        name: network.name.clone(),
        key: key.clone(),
        actual: actual.get(key).map_or_else(|| "not set".to_owned(), Value::to_string),
        requested: value.to_string(),
    })
}

/// Whether a network's setting `key` is equivalent to `value`. The network may have more subnets
/// and reserved addresses than requested.
fn setting_matches(network: &Keys, key: &str, value: &Value) -> bool {
    let actual = network.get(key).unwrap_or(&Value::Bool(false));
    // An empty list of rules denies everything, and any other empty list asks for nothing.
    if actual == value || *value == "auto" || *value == json!([]) && key != "acl" {
        return true;
    }
    if key == "subnets" && value.is_array() {
        let [requested, existing] =
            [value, actual].map(|list| Vec::<IpNet>::deserialize(list).ok());
        let existing = existing.unwrap_or_default();
        return requested
            .is_some_and(|requested| requested.iter().all(|subnet| existing.contains(subnet)));
    }
    let mut patched = network.clone();
    match (patched.get_mut(key), value) {
        (Some(Value::Object(reserved)), Value::Object(requested)) if key == "reserved" => {
            reserved.extend(requested.clone());
        }
        _ => _ = patched.insert(key.to_owned(), value.clone()),
    }
    let parse = |body: Keys| config::NetworkConfig::from_json(body.into()).ok();
    let [patched, actual] = [patched, network.clone()].map(parse);
    patched.is_some() && patched == actual
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_network_is_rejected_if_a_requested_setting_differs() {
        let network_json = json!({
            "name": "web", "driver": "overlay", "subnets": ["10.67.0.0/24", "fd00:66::/64"],
            "reserved": { "router": "10.67.0.9", "printer": "10.67.0.8" },
        });
        let mut existing = config::NetworkConfig::from_json(network_json).unwrap().to_json();
        (existing["origin"], existing["mtu"]) = ("api".into(), 1450.into());
        let existing = Network::from_keys(existing.as_object().unwrap().clone()).unwrap();
        let check_request =
            |requested: Value| check_matches(&existing, requested.as_object().unwrap());
        let equivalent_keys = json!({
            "subnets": ["FD00:66:0::/64"], "gateway6": [], "mtu": "auto", "encrypted": false,
            "gateway": "10.67.0.1", "reserved": { "router": "10.67.0.9" },
        });
        assert_eq!(check_request(equivalent_keys), Ok(()));
        for (requested, reason) in [
            (json!({ "encrypted": true }), "`encrypted` is false, not true"),
            (json!({ "subnets": ["10.66.0.0/24"] }), "`subnets` is [\"10.67.0.0/24\","),
            (json!({ "reserved": { "router": "10.67.0.7" } }), "`reserved` is {"),
            (json!({ "colour": "red" }), "`colour` is not set"),
            (json!({ "acl": [] }), "`acl` is not set"),
        ] {
            let error = check_request(requested).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
