//! What the doors for container engines and runtimes have in common (`docker`, `cni`): bodies
//! that heddle's API takes, and what its answers come to.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use config::Network;
use ipnet::IpNet;
use serde_json::{Map, Value, json};

/// What of a list can be read.
pub(crate) fn list<T: FromStr>(json: &Value) -> Vec<T> {
    let texts = json.as_array().into_iter().flatten().filter_map(Value::as_str);
    texts.filter_map(|text| text.parse().ok()).collect()
}

/// heddle's own addresses in a network.
pub(crate) fn gateways(network: &Value) -> Vec<IpAddr> {
    ["gateway", "gateway6"].iter().flat_map(|key| list(&network[key])).collect()
}

/// Where default routes of a network may go, the better ones first.
pub(crate) fn hops(network: &Value) -> Vec<IpAddr> {
    let routers = ["router", "router6"].map(|key| &network["reserved"][key]).into_iter();
    let routers = routers.filter_map(|router| router.as_str()?.parse().ok());
    routers.chain(gateways(network)).collect()
}

/// Gives a network that is to be made what an engine takes for the gateways of its subnets, unless it has such keys already.
/// Beside a parent, they are somebody else's addresses.
pub(crate) fn set_gateways(network: &mut Map<String, Value>, gateways: &[IpAddr]) {
    for (key, router, is_v4) in [("gateway", "router", true), ("gateway6", "router6", false)] {
        let own: Vec<_> = gateways.iter().filter(|gateway| gateway.is_ipv4() == is_v4).collect();
        let Some(first) = own.first().filter(|_| !network.contains_key(key)) else { continue };
        if !network.contains_key("parent") {
            network.insert(key.to_owned(), json!(own));
        } else if let Value::Object(reserved) = network.entry("reserved").or_insert(json!({})) {
            reserved.entry(router).or_insert(json!(first));
        }
    }
}

/// Of what people have said of a network, that which containers rely on. In all else one that is there may differ, as it
/// does after `heddle network update`.
pub(crate) fn protections(mut said: Map<String, Value>) -> Map<String, Value> {
    said.retain(|key, value| {
        ["encrypted", "internal", "isolated"].contains(&key.as_str()) && *value != false
    });
    said
}

/// Holds a network that heddle has, as the API shows it, to what people have said of it by keys of `[[network]]`.
///
/// # Errors
///
/// The first key in which it is another one, such as a network in clear that was to be encrypted.
pub(crate) fn hold_to(shown: &Value, said: &Map<String, Value>) -> Result<(), String> {
    let mut there = shown.as_object().cloned().unwrap_or_default();
    there.retain(|key, _| !["origin", "gateway_mac", "endpoints"].contains(&key.as_str()));
    let Some((key, value)) = said.iter().find(|(key, value)| !is_so(&there, key, value)) else {
        return Ok(());
    };
    let name = shown["name"].as_str().unwrap_or_default();
    let has = there.get(key).map_or_else(|| "not set".to_owned(), Value::to_string);
    Err(format!(
        "heddle has a network `{name}` whose `{key}` is {has}, not {value}: take it as it is, or `heddle network rm {name}`"
    ))
}

/// Whether a network has this value at a key, in whichever way that is written. It may have more subnets, and more
/// reserved addresses, than are named.
fn is_so(network: &Map<String, Value>, key: &str, value: &Value) -> bool {
    let has = network.get(key).unwrap_or(&Value::Bool(false));
    if has == value || *value == "auto" || *value == json!([]) {
        return true;
    }
    if let ("subnets", Some(named)) = (key, value.as_array()) {
        let (read, own) = (list::<IpNet>(value), list::<IpNet>(has));
        return read.len() == named.len() && read.iter().all(|subnet| own.contains(subnet));
    }
    let mut wished = network.clone();
    match (wished.get_mut(key), value) {
        (Some(Value::Object(all)), Value::Object(named)) if key == "reserved" => {
            all.extend(named.clone());
        }
        _ => _ = wished.insert(key.to_owned(), value.clone()),
    }
    let [wished, there] =
        [wished, network.clone()].map(|body| Network::from_json(body.into()).ok());
    wished.is_some() && wished == there
}

/// A port of a service that leads from one of this host's, `published`, to one of a container's.
///
/// # Errors
///
/// Why it can't be had at `address` alone, where clients are to reach it.
pub(crate) fn port(
    published: impl Into<Value>,
    target: u16,
    protocol: &str,
    address: &str,
) -> Result<Value, String> {
    let is_any = |address: IpAddr| address.is_unspecified();
    if !address.is_empty() && !address.parse().is_ok_and(is_any) {
        return Err(format!(
            "heddle publishes ports at all addresses of the underlay, not at {address} alone"
        ));
    }
    let published = published.into();
    Ok(json!({ "target": target, "protocol": protocol, "published": published, "mode": "host" }))
}

/// The service by which clients outside reach an endpoint at one port. Each has its own, since several may lead to the same
/// port of the endpoint.
pub(crate) fn service(network: &str, endpoint: &str, number: usize, port: &Value) -> Value {
    json!({
        "name": format!("{endpoint}-{number}"),
        "network": network,
        "mode": "dnsrr",
        "ports": [port],
        "backends": [{ "endpoint": endpoint }],
    })
}

/// The names of an endpoint's services among all that heddle shows.
pub(crate) fn services_of(endpoint: &str, shown: &Value) -> BTreeSet<String> {
    let listeners = shown["services"].as_array().into_iter().flatten();
    let names = listeners.filter_map(|listener| listener["service"].as_str());
    let begins = format!("{endpoint}-");
    names.filter(|name| name.starts_with(&begins)).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_that_is_there_has_to_be_what_was_said() {
        let web = json!({
            "name": "web", "driver": "overlay", "subnets": ["10.67.0.0/24", "fd00:66::/64"],
            "reserved": { "router": "10.67.0.9", "printer": "10.67.0.8" },
        });
        let mut shown = Network::from_json(web).unwrap().to_json();
        (shown["origin"], shown["mtu"]) = ("api".into(), 1450.into());
        let hold = |said: Value| hold_to(&shown, said.as_object().unwrap());
        let same = json!({
            "subnets": ["FD00:66:0::/64"], "gateway6": [], "mtu": "auto", "encrypted": false,
            "gateway": "10.67.0.1", "reserved": { "router": "10.67.0.9" },
        });
        assert_eq!(hold(same), Ok(()));
        for (said, why) in [
            (json!({ "encrypted": true }), "`encrypted` is false, not true"),
            (json!({ "subnets": ["10.66.0.0/24"] }), "`subnets` is [\"10.67.0.0/24\","),
            (json!({ "reserved": { "router": "10.67.0.7" } }), "`reserved` is {"),
            (json!({ "colour": "red" }), "`colour` is not set"),
        ] {
            let refusal = hold(said).unwrap_err();
            assert!(refusal.contains(why), "{refusal}");
        }
    }
}
