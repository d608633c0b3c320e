//! What a network of the engine's is to be, as a body that heddle's API takes.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::message::{CreateNetwork, Subnet};
use crate::objects::set_gateways;

/// Where the engine puts what people have said with `--opt`.
pub(super) const GENERIC: &str = "com.docker.network.generic";
const INTERNAL: &str = "com.docker.network.internal";
/// By which engines know the MTU of any driver's network.
const MTU: &str = "com.docker.network.driver.mtu";

/// Options for heddle's own IPAM driver, and what people say instead where the engine gives the addresses.
const OF_ADDRESSES: [(&str, &str); 5] = [
    ("subnets", "--subnet"),
    ("gateway", "--gateway"),
    ("gateway6", "--gateway"),
    ("ip_range", "--ip-range"),
    ("reserved", "--aux-address"),
];
/// What containers have on the network. heddle's own networks know nothing of it.
pub(super) const PORT: &str = "port";
/// The one option of a container.
const ALIASES: &str = "aliases";
/// Begins the keys that are the engine's own.
const ENGINES: &str = "com.docker.";

/// How the text of an option is meant.
#[derive(Clone, Copy)]
enum Kind {
    Text,
    Number,
    Flag,
    /// With commas between.
    List,
    /// A list of `NAME=VALUE`.
    Table,
}

/// The options that people give, which are called as in `[[network]]`.
const OPTIONS: [(&str, Kind); 18] = [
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
    ("subnets", Kind::List),
    ("gateway", Kind::List),
    ("gateway6", Kind::List),
    ("ip_range", Kind::List),
    ("reserved", Kind::Table),
    (PORT, Kind::Text),
];

/// What heddle is to make. Without a name it is called by the engine's identifier.
pub(super) fn network(request: &CreateNetwork) -> Result<Value, String> {
    let mut body = Map::new();
    body.insert("name".to_owned(), super::driver::called(&request.network).into());
    body.insert("driver".to_owned(), "bridge".into());
    body.extend(read_all(given(request))?);
    body.remove(PORT);
    if let Some((key, flag)) = OF_ADDRESSES.iter().find(|(key, _)| body.contains_key(*key)) {
        return Err(format!("the engine gives the addresses: say {flag}, and no option `{key}`"));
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
    Ok(Value::Object(body))
}

/// What people have said with `--opt`.
pub(super) fn given(request: &CreateNetwork) -> impl Iterator<Item = (&String, &Value)> {
    request.options.get(GENERIC).and_then(Value::as_object).into_iter().flatten()
}

/// Whether containers are to have veths on it.
pub(super) fn has_veths(request: &CreateNetwork) -> Result<bool, String> {
    let port = given(request).find(|(option, _)| *option == PORT);
    match port.map(|(_, port)| port.as_str()) {
        None | Some(Some("tap")) => Ok(false),
        Some(Some("veth")) => Ok(true),
        Some(_) => Err(format!("the option `{PORT}` is tap or veth")),
    }
}

/// Whether they have said `--internal`.
pub(super) fn is_internal(request: &CreateNetwork) -> bool {
    request.options.get(INTERNAL) == Some(&Value::Bool(true))
}

/// What people have said, by keys of `[[network]]`.
pub(super) fn read_all<'o>(
    options: impl Iterator<Item = (&'o String, &'o Value)>,
) -> Result<Map<String, Value>, String> {
    let read_one = |(key, value): (&'o String, &'o Value)| {
        let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let key = if key == MTU { "mtu" } else { key };
        Ok((key.to_owned(), read(key, &text)?))
    };
    options.map(read_one).collect()
}

/// By which names people want a container to be known on all hosts: the engine does not tell those that it knows itself.
pub(super) fn aliases(others: &BTreeMap<String, Value>) -> Result<Vec<&str>, String> {
    let mut given = others.iter().filter(|(key, _)| !key.starts_with(ENGINES));
    if let Some((key, _)) = given.find(|(key, _)| *key != ALIASES) {
        return Err(format!("heddle has no option `{key}` for a container; it has {ALIASES}"));
    }
    let names = others.get(ALIASES).and_then(Value::as_str);
    Ok(names.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect())
}

/// The engine says 0.0.0.0/0 where nobody manages addresses.
fn is_real(subnet: &&Subnet) -> bool {
    subnet.pool.prefix_len() > 0
}

fn read(key: &str, text: &str) -> Result<Value, String> {
    let Some((_, kind)) = OPTIONS.iter().find(|(known, _)| *known == key) else {
        let known: Vec<_> = OPTIONS.iter().map(|(key, _)| *key).collect();
        return Err(format!("heddle has no option `{key}`; it has {}", known.join(", ")));
    };
    let wrong = |expected| format!("the option `{key}` is {expected}, not `{text}`");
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
        network(&serde_json::from_value(request).unwrap())
    }

    #[test]
    fn a_network_is_what_people_have_said() {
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
    fn a_gateway_beside_a_parent_is_somebody_elses() {
        let body = asked(&json!({ "driver": "vlan", "parent": "eth1", "vlan": "10" })).unwrap();
        assert_eq!((&body["gateway"], &body["gateway6"]), (&Value::Null, &Value::Null));
        let reserved =
            json!({ "printer": "10.66.0.9", "router": "10.66.0.254", "router6": "fd00:66::1" });
        assert_eq!(body["reserved"], reserved);
    }

    #[test]
    fn what_is_not_known_is_named() {
        let why = asked(&json!({ "colour": "red" })).unwrap_err();
        assert!(why.contains("`colour`") && why.contains("encrypted"), "{why}");
        let why = asked(&json!({ "vni": "many" })).unwrap_err();
        assert!(why.contains("`vni` is a number, not `many`"), "{why}");
    }

    #[test]
    fn a_container_has_names_beside_what_the_engine_says() {
        let said = |key: &str| {
            BTreeMap::from([(key.to_owned(), json!("db, sql")), (format!("{ENGINES}x"), json!([]))])
        };
        assert_eq!(aliases(&said("aliases")), Ok(vec!["db", "sql"]));
        assert_eq!(aliases(&said("com.docker.network.endpoint.sysctls")), Ok(vec![]));
        assert!(aliases(&said("alias")).unwrap_err().contains("`alias`"));
    }
}
