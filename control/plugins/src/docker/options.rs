//! Translates the options of `docker network create` into the keys of `[[network]]`.

use std::collections::BTreeMap;

use client::objects::{Keys, Network};
use serde_json::{Map, Value, json};
use thiserror::Error;

use super::error::DriverError;
use super::message::{CreateNetwork, Subnet};
use crate::network::set_gateways;

/// An invalid option of a network or container.
#[derive(Debug, PartialEq, Error)]
pub(super) enum OptionError {
    #[error("heddle has no option `{0}`; valid options: {all}", all = OPTIONS.map(|(key, _)| key).join(", "))]
    Unknown(String),
    #[error("heddle has no option `{0}` for a container; the only one is `aliases`")]
    UnknownForContainer(String),
    #[error("option `{key}` must be {expected}, not `{found}`")]
    Invalid { key: String, expected: &'static str, found: String },
    #[error("option `port` must be tap or veth")]
    Port,
    #[error("Docker allocates this network's addresses: use {flag} instead of option `{key}`")]
    Addressing { key: &'static str, flag: &'static str },
}

/// The key under which Docker passes `--opt` options.
pub(super) const GENERIC: &str = "com.docker.network.generic";
const INTERNAL: &str = "com.docker.network.internal";
/// Docker's driver-independent MTU option.
const MTU: &str = "com.docker.network.driver.mtu";

/// Options of heddle's IPAM driver, each with the flag to use when Docker allocates addresses.
const IPAM_OPTIONS: [(&str, &str); 5] = [
    ("subnets", "--subnet"),
    ("gateway", "--gateway"),
    ("gateway6", "--gateway"),
    ("ip_range", "--ip-range"),
    ("reserved", "--aux-address"),
];
/// The option that selects the containers' device type. It is not a key of `[[network]]`.
pub(super) const PORT: &str = "port";
/// The one option of a container.
const ALIASES: &str = "aliases";
/// The prefix of Docker's own options.
const DOCKER_PREFIX: &str = "com.docker.";

/// The syntax of an option's value.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Number,
    Flag,
    /// Comma-separated.
    List,
    /// A list of `NAME=VALUE`.
    Table,
}

/// The network options, named as in `[[network]]`.
const OPTIONS: [(&str, Kind); 19] = [
    ("name", Kind::Text),
    ("driver", Kind::Text),
    ("parent", Kind::Text),
    ("vlan", Kind::Number),
    ("vni", Kind::Number),
    ("mtu", Kind::Number),
    ("encrypted", Kind::Flag),
    ("isolated", Kind::Flag),
    ("internal", Kind::Flag),
    ("anti_spoof", Kind::Flag),
    ("multicast_snooping", Kind::Flag),
    ("io", Kind::Text),
    ("prefer_offload", Kind::Flag),
    ("subnets", Kind::List),
    ("gateway", Kind::List),
    ("gateway6", Kind::List),
    ("ip_range", Kind::List),
    ("reserved", Kind::Table),
    (PORT, Kind::Text),
];

/// The requested network. Its default name derives from the Docker ID.
pub(super) fn network(request: &CreateNetwork) -> Result<Network, DriverError> {
    let mut body = Map::new();
    body.insert("name".to_owned(), super::driver::object_name(&request.network).into());
    body.insert("driver".to_owned(), "bridge".into());
    body.extend(read_all(given(request))?);
    body.remove(PORT);
    if let Some(&(key, flag)) = IPAM_OPTIONS.iter().find(|(key, _)| body.contains_key(*key)) {
        return Err(OptionError::Addressing { key, flag }.into());
    }
    if is_internal(request) {
        body.insert("internal".to_owned(), true.into());
    }
    let subnets = || [&request.v4, &request.v6].into_iter().flatten().flatten().filter(is_real);
    body.insert("subnets".to_owned(), subnets().map(|subnet| json!(subnet.pool)).collect());
    let reserved = subnets().flat_map(|subnet| &subnet.reserved);
    let reserved: BTreeMap<_, _> = reserved.map(|(name, net)| (name, net.addr())).collect();
    if !reserved.is_empty() {
        body.insert("reserved".to_owned(), json!(reserved));
    }
    let gateways: Vec<_> = subnets().filter_map(|subnet| Some(subnet.gateway?.addr())).collect();
    set_gateways(&mut body, &gateways);
    Ok(Network::from_keys(body)?)
}

/// The user's `--opt` options.
pub(super) fn given(request: &CreateNetwork) -> impl Iterator<Item = (&String, &Value)> {
    request.options.get(GENERIC).and_then(Value::as_object).into_iter().flatten()
}

/// Whether containers are to have veths on it. `default` applies without the option.
pub(super) fn has_veths(request: &CreateNetwork, default: bool) -> Result<bool, OptionError> {
    let port = given(request).find(|(option, _)| *option == PORT);
    match port.map(|(_, port)| port.as_str()) {
        None => Ok(default),
        Some(Some("tap")) => Ok(false),
        Some(Some("veth")) => Ok(true),
        Some(_) => Err(OptionError::Port),
    }
}

/// Whether `--internal` was given.
pub(super) fn is_internal(request: &CreateNetwork) -> bool {
    request.options.get(INTERNAL) == Some(&Value::Bool(true))
}

/// Parses options into keys of `[[network]]`.
pub(super) fn read_all<'o>(
    options: impl Iterator<Item = (&'o String, &'o Value)>,
) -> Result<Keys, OptionError> {
    let read_one = |(key, value): (&'o String, &'o Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let key = if key == MTU { "mtu" } else { key };
        Ok((key.to_owned(), read(key, &text)?))
    };
    options.map(read_one).collect()
}

/// A container's cluster-wide DNS aliases. Docker does not pass on the names that it knows.
pub(super) fn aliases(others: &BTreeMap<String, Value>) -> Result<Vec<&str>, OptionError> {
    let mut given = others.iter().filter(|(key, _)| !key.starts_with(DOCKER_PREFIX));
    if let Some((key, _)) = given.find(|(key, _)| *key != ALIASES) {
        return Err(OptionError::UnknownForContainer(key.clone()));
    }
    let names = others.get(ALIASES).and_then(Value::as_str);
    Ok(names.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect())
}

/// Docker sends 0.0.0.0/0 for a network without IPAM.
fn is_real(subnet: &&Subnet) -> bool {
    subnet.pool.prefix_len() > 0
}

fn read(key: &str, text: &str) -> Result<Value, OptionError> {
    let Some((_, kind)) = OPTIONS.iter().find(|(known, _)| *known == key) else {
        return Err(OptionError::Unknown(key.to_owned()));
    };
    let wrong =
        |expected| OptionError::Invalid { key: key.to_owned(), expected, found: text.to_owned() };
    match kind {
        Kind::Text => Ok(text.into()),
        Kind::Number => text.parse::<u32>().map(Value::from).map_err(|_| wrong("a number")),
        // `-o encrypted` comes without a value.
        Kind::Flag if text.is_empty() => Ok(true.into()),
        Kind::Flag => text.parse::<bool>().map(Value::from).map_err(|_| wrong("true or false")),
        Kind::List => Ok(text.split(',').map(str::trim).collect()),
        Kind::Table => {
            let pairs = text.split(',').map(|pair| pair.trim().split_once('='));
            pairs.collect::<Option<_>>().ok_or_else(|| wrong("a list of NAME=ADDRESS"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(options: &Value) -> Result<Value, String> {
        let request = json!({
            "NetworkID": "c0ffee0123456789",
            "Options": { GENERIC: options, "com.docker.network.enable_ipv6": true, INTERNAL: true },
            "IPv4Data": [{
                "AddressSpace": "LocalDefault",
                "Pool": "10.66.0.0/24",
                "Gateway": "10.66.0.254/24",
                "AuxAddresses": { "printer": "10.66.0.9/24" },
            }],
            "IPv6Data": [{ "Pool": "fd00:66::/64", "Gateway": "fd00:66::1/64" }],
        });
        let network = network(&serde_json::from_value(request).unwrap());
        network.map(|network| network.keys.into()).map_err(|error| error.to_string())
    }

    #[test]
    fn options_become_network_keys() {
        let body =
            asked(&json!({ MTU: "1400", "encrypted": "", "driver": "overlay", "vni": "67" }));
        let expected = json!({
            "name": "docker-c0ffee012345",
            "driver": "overlay",
            "subnets": ["10.66.0.0/24", "fd00:66::/64"],
            "gateway": ["10.66.0.254"],
            "gateway6": ["fd00:66::1"],
            "reserved": { "printer": "10.66.0.9" },
            "internal": true,
            "encrypted": true,
            "mtu": 1400,
            "vni": 67,
        });
        assert_eq!(body, Ok(expected));
    }

    #[test]
    fn gateways_are_reserved_with_a_parent() {
        let body = asked(&json!({ "driver": "vlan", "parent": "eth1", "vlan": "10" })).unwrap();
        assert_eq!((&body["gateway"], &body["gateway6"]), (&Value::Null, &Value::Null));
        let reserved =
            json!({ "printer": "10.66.0.9", "router": "10.66.0.254", "router6": "fd00:66::1" });
        assert_eq!(body["reserved"], reserved);
    }

    #[test]
    fn errors_name_the_option() {
        let error = asked(&json!({ "colour": "red" })).unwrap_err();
        assert!(error.contains("`colour`") && error.contains("encrypted"), "{error}");
        let error = asked(&json!({ "vni": "many" })).unwrap_err();
        assert!(error.contains("`vni` must be a number, not `many`"), "{error}");
    }

    #[test]
    fn aliases_are_the_only_container_option() {
        let said = |key: &str| {
            BTreeMap::from([
                (key.to_owned(), json!("db, sql")),
                (format!("{DOCKER_PREFIX}x"), json!([])),
            ])
        };
        assert_eq!(aliases(&said("aliases")), Ok(vec!["db", "sql"]));
        assert_eq!(aliases(&said("com.docker.network.endpoint.sysctls")), Ok(vec![]));
        assert!(aliases(&said("alias")).unwrap_err().to_string().contains("`alias`"));
    }
}
