//! Translates the options of `docker network create` into the keys of `[[network]]`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;

use client::objects::{Keys, Network};
use netdev::netlink::Netlink;
use serde_json::{Value, json};
use thiserror::Error;

use super::builtin_options::{
    ENGINE_OPTIONS, HOST_IP_OPTION, INHIBIT_OPTION, IP_VERSION_OPTIONS, PREFIX_OPTION, flag,
    translate_option,
};
use super::error::DriverError;
use super::message::{CreateNetwork, GatewayCheck, Subnet};
use super::state::{Entry, LanPart};
use crate::network::set_gateways;

#[derive(Debug, PartialEq, Error)]
pub(super) enum OptionError {
    #[error("heddle has no option `{0}`; valid options: {all}", all = NETWORK_OPTIONS.map(|(key, _)| key).join(", "))]
    Unknown(String),
    #[error(
        "heddle has no option `{0}` for a container; there are `acl`, `acl_audit`, `dns_filter` and `aliases`"
    )]
    UnknownForContainer(String),
    #[error(transparent)]
    Misspelt(#[from] crate::acl::Misspelt),
    #[error("option `{key}` must be {expected}, not `{found}`")]
    Invalid { key: String, expected: &'static str, found: String },
    #[error("option `port` must be tap or veth")]
    Port,
    #[error("Docker allocates this network's addresses: use {flag} instead of option `{key}`")]
    Addressing { key: &'static str, flag: &'static str },
    #[error("heddle does not support `{key}={value}`: {reason}")]
    Unsupported { key: String, value: String, reason: &'static str },
    #[error("options `{0}` and `{1}` contradict each other")]
    Contradiction(String, String),
}

impl OptionError {
    pub(super) fn invalid(key: &str, expected: &'static str, found: &str) -> Self {
        Self::Invalid { key: key.to_owned(), expected, found: found.to_owned() }
    }
}

/// The key under which Docker passes `--opt` options.
pub(super) const GENERIC_OPTIONS_KEY: &str = "com.docker.network.generic";
const INTERNAL_OPTION: &str = "com.docker.network.internal";
/// For each IP version: (the `--aux-address` name that sets the default gateway, its name in
/// heddle's `reserved` table, the setting for heddle's own gateway address).
const DEFAULT_GATEWAYS: [(&str, &str, &str); 2] =
    [("DefaultGatewayIPv4", "router", "gateway"), ("DefaultGatewayIPv6", "router6", "gateway6")];

/// Network options that require heddle's IPAM driver, each with the `docker network create` flag to
/// use instead with Docker's IPAM.
const IPAM_OPTIONS: [(&str, &str); 5] = [
    ("subnets", "--subnet"),
    ("gateway", "--gateway"),
    ("gateway6", "--gateway"),
    ("ip_range", "--ip-range"),
    ("reserved", "--aux-address"),
];
/// The option that selects the containers' device type. It is not a key of `[[network]]`.
const PORT_OPTION: &str = "port";
/// The option for the key `dns.upstreams`. Its value `none` is the empty list.
const UPSTREAMS_OPTION: &str = "dns_upstreams";
pub(super) const MTU_KEY: &str = "com.docker.network.driver.mtu";
pub(super) const ALIASES_OPTION: &str = "aliases";
const DHCP_SERVER_OPTION: &str = "dhcp_server";
const DOCKER_PREFIX: &str = "com.docker.";

#[derive(Clone, Copy)]
enum ValueType {
    Text,
    Number,
    Flag,
    /// A comma-separated list of values.
    List,
    /// A list of devices, separated by colons or commas.
    Devices,
    /// A list of `NAME=VALUE`.
    Table,
}

/// The network options, named as in `[[network]]`.
const NETWORK_OPTIONS: [(&str, ValueType); 33] = [
    ("name", ValueType::Text),
    ("driver", ValueType::Text),
    ("parent", ValueType::Text),
    ("ipvlan", ValueType::Flag),
    ("bridge", ValueType::Text),
    ("vlan", ValueType::Number),
    ("vni", ValueType::Number),
    ("mtu", ValueType::Number),
    ("encrypted", ValueType::Flag),
    ("isolated", ValueType::Flag),
    ("internal", ValueType::Flag),
    ("anti_spoof", ValueType::Flag),
    ("multicast_snooping", ValueType::Flag),
    ("gateway_mode", ValueType::Text),
    ("gateway_mode6", ValueType::Text),
    ("direct_routing", ValueType::Flag),
    ("trusted_devices", ValueType::Devices),
    ("docker_ports", ValueType::Flag),
    ("masquerade", ValueType::Flag),
    ("snat", ValueType::List),
    ("io", ValueType::Text),
    ("prefer_offload", ValueType::Flag),
    ("subnets", ValueType::List),
    ("gateway", ValueType::List),
    ("gateway6", ValueType::List),
    ("ip_range", ValueType::List),
    ("reserved", ValueType::Table),
    ("acl", ValueType::Text),
    ("acl_scope", ValueType::Text),
    ("acl_audit", ValueType::Flag),
    ("dns_filter", ValueType::Flag),
    (UPSTREAMS_OPTION, ValueType::List),
    (PORT_OPTION, ValueType::Text),
];

/// Builds the heddle network that a `CreateNetwork` request describes. Its default name derives
/// from the Docker network ID.
pub(super) fn parse_network(request: &CreateNetwork) -> Result<Network, DriverError> {
    let mut settings = parse_options(network_options(request))?;
    settings.entry("name").or_insert_with(|| super::driver::object_name(&request.network).into());
    infer_driver(&mut settings, "bridge");
    if let Some(&(key, flag)) = IPAM_OPTIONS.iter().find(|(key, _)| settings.contains_key(*key)) {
        return Err(OptionError::Addressing { key, flag }.into());
    }
    if is_internal(request) {
        settings.insert("internal".to_owned(), true.into());
    }
    let subnets = || subnets(request);
    settings.insert("subnets".to_owned(), subnets().map(|subnet| json!(subnet.pool)).collect());
    let reserved = subnets().flat_map(|subnet| &subnet.reserved);
    let mut reserved: BTreeMap<_, _> = reserved.map(|(name, net)| (&**name, net.addr())).collect();
    let gateways: Vec<_> = subnets().filter_map(|subnet| Some(subnet.gateway?.addr())).collect();
    let without_gateway = subnets_without_gateway(request);
    if !without_gateway.is_empty() && !settings.contains_key("parent") {
        settings.insert("no_gateway".to_owned(), json!(without_gateway));
    }
    for (name, router, key) in DEFAULT_GATEWAYS {
        if let Some(address) = reserved.remove(name) {
            reserved.insert(router, address);
            // With an explicit default gateway, `--gateway` is heddle's own address, even in a
            // network with a parent device.
            let family_gateways =
                gateways.iter().filter(|gateway| gateway.is_ipv4() == address.is_ipv4());
            let family_gateways = family_gateways
                .filter(|gateway| !without_gateway.iter().any(|net| net.contains(*gateway)));
            settings.insert(key.to_owned(), json!(family_gateways.collect::<Vec<_>>()));
        }
    }
    if !reserved.is_empty() {
        settings.insert("reserved".to_owned(), json!(reserved));
    }
    set_gateways(&mut settings, &gateways);
    Ok(Network::from_keys(settings)?)
}

/// The subnets in which heddle takes no address.
fn subnets_without_gateway(request: &CreateNetwork) -> Vec<ipnet::IpNet> {
    let skipped = skipped_gateways(&GatewayCheck { options: request.options.clone() });
    let has_no_gateway = |subnet: &&Subnet| {
        let is_v4 = subnet.pool.addr().is_ipv4();
        subnet.gateway.is_none() && skipped[usize::from(!is_v4)]
            || is_v4 && inhibits_ipv4(&request.options)
            || config::Subnet::shared(subnet.pool).is_link_local()
    };
    subnets(request).filter(has_no_gateway).map(|subnet| subnet.pool).collect()
}

/// For IPv4 and IPv6: whether Docker's own options ask it to allocate no gateway address, as with
/// the bridge driver.
pub(super) fn skipped_gateways(GatewayCheck { options }: &GatewayCheck) -> [bool; 2] {
    let is_isolated = |version| {
        let mode =
            generic_option(options, &format!("com.docker.network.bridge.gateway_mode_{version}"));
        mode.is_some_and(|mode| mode == "isolated")
    };
    let is_internal = options.get(INTERNAL_OPTION) == Some(&Value::Bool(true));
    [is_isolated("ipv4") || is_internal && inhibits_ipv4(options), is_isolated("ipv6")]
}

fn inhibits_ipv4(options: &BTreeMap<String, Value>) -> bool {
    generic_option(options, INHIBIT_OPTION)
        .is_some_and(|text| flag(INHIBIT_OPTION, &text) == Ok(true))
}

fn generic_option<'o>(options: &'o BTreeMap<String, Value>, key: &str) -> Option<Cow<'o, str>> {
    options.get(GENERIC_OPTIONS_KEY)?.get(key).map(value_text)
}

pub(super) fn lan_part(request: &CreateNetwork) -> LanPart {
    let gateways = subnets(request).filter_map(|subnet| Some(subnet.gateway?.addr()));
    LanPart {
        subnets: subnets(request).map(|subnet| subnet.pool).collect(),
        routers: default_gateways(request).chain(gateways).collect(),
    }
}

/// Whether the engine publishes the ports of a network's containers. It publishes none in an
/// internal network or with a parent.
pub(super) fn has_docker_ports(network: &Network) -> bool {
    network.keys.get("docker_ports") == Some(&Value::Bool(true))
        && !network.internal
        && network.parent.is_none()
}

/// Sets `driver`, unless it is given: to the driver that the other keys require (such as overlay
/// for `encrypted`), or else to `default`.
pub(super) fn infer_driver(keys: &mut Keys, default: &str) {
    let driver =
        if keys.get("encrypted").is_some_and(|value| *value == true) || keys.contains_key("vni") {
            "overlay"
        } else if keys.contains_key("vlan") {
            "vlan"
        } else if keys.contains_key("parent") || keys.contains_key("bridge") {
            "bridge"
        } else {
            default
        };
    keys.entry("driver").or_insert_with(|| driver.into());
}

/// The addresses that `--aux-address` makes default gateways.
pub(super) fn default_gateways(request: &CreateNetwork) -> impl Iterator<Item = IpAddr> {
    let gateways_of =
        |subnet: &Subnet| DEFAULT_GATEWAYS.map(|(name, ..)| subnet.reserved.get(name).copied());
    subnets(request).flat_map(gateways_of).flatten().map(|net| net.addr())
}

/// The `--opt` options that configure the network itself, without those that only affect how this
/// Docker Engine attaches containers.
pub(super) fn network_options(request: &CreateNetwork) -> impl Iterator<Item = (&String, &Value)> {
    let is_per_engine = |key: &str| {
        [PORT_OPTION, HOST_IP_OPTION, PREFIX_OPTION].contains(&key) || ENGINE_OPTIONS.contains(&key)
    };
    let options =
        request.options.get(GENERIC_OPTIONS_KEY).and_then(Value::as_object).into_iter().flatten();
    options
        .filter(move |(key, _)| !is_per_engine(key) && !IP_VERSION_OPTIONS.contains(&key.as_str()))
}

/// Builds the state file entry for a Docker network on heddle's `network`, with the options that
/// apply only to this Docker Engine.
pub(super) fn entry(request: &CreateNetwork, network: &Network) -> Result<Entry, OptionError> {
    let get_option = |key: &str| generic_option(&request.options, key);
    for (key, is_v4) in IP_VERSION_OPTIONS.into_iter().zip([true, false]) {
        let has_subnet = subnets(request).any(|subnet| subnet.pool.addr().is_ipv4() == is_v4);
        if let Some(value) = get_option(key)
            && flag(key, &value)? != has_subnet
        {
            let reason = "this engine chooses the IP versions by --ipv6 and --subnet";
            return Err(OptionError::Unsupported { key: key.into(), value: value.into(), reason });
        }
    }
    let parse_address = |text: Cow<'_, str>| {
        text.parse::<IpAddr>()
            .map_err(|_| OptionError::invalid(HOST_IP_OPTION, "an address", &text))
    };
    let device_prefix = get_option(PREFIX_OPTION).map(Cow::into_owned);
    if let Some(prefix) =
        device_prefix.as_ref().filter(|prefix| !config::is_device(&format!("{prefix}0")))
    {
        return Err(OptionError::invalid(PREFIX_OPTION, "the start of a device name", prefix));
    }
    let host_address = get_option(HOST_IP_OPTION).map(parse_address).transpose()?;
    if host_address.is_some() && has_docker_ports(network) {
        return Err(OptionError::Contradiction(
            "docker_ports".to_owned(),
            HOST_IP_OPTION.to_owned(),
        ));
    }
    Ok(Entry {
        opens_routed_ports: true,
        name: network.name.clone(),
        has_veths: has_veths(request, network.has_offload())?,
        // Docker treats 0.0.0.0 in `host_binding_ipv4` as unset, which means all IPv4 and IPv6
        // addresses.
        host_address: host_address
            .filter(|address| !(address.is_ipv4() && address.is_unspecified())),
        device_prefix: device_prefix.filter(|prefix| !prefix.is_empty()),
        ..Entry::default()
    })
}

/// Whether the network's containers get veth pairs instead of TAP devices; `default` if the option
/// `port` is not given.
pub(super) fn has_veths(request: &CreateNetwork, default: bool) -> Result<bool, OptionError> {
    let options = request.options.get(GENERIC_OPTIONS_KEY);
    match options.and_then(|options| options.get(PORT_OPTION)).map(Value::as_str) {
        None => Ok(default),
        Some(Some("tap")) => Ok(false),
        Some(Some("veth")) => Ok(true),
        Some(_) => Err(OptionError::Port),
    }
}

pub(super) fn is_internal(request: &CreateNetwork) -> bool {
    request.options.get(INTERNAL_OPTION) == Some(&Value::Bool(true))
}

pub(super) fn parse_options<'o>(
    options: impl Iterator<Item = (&'o String, &'o Value)>,
) -> Result<Keys, OptionError> {
    let mut parsed_keys = BTreeMap::<&str, (&String, Value)>::new();
    let options: Vec<_> = options.map(|(option, value)| (option, value_text(value))).collect();
    let has_own_mtu = options.iter().any(|(option, _)| *option == "mtu");
    for (option, text) in &options {
        if has_own_mtu && *option == MTU_KEY {
            tracing::warn!("ignoring {MTU_KEY}={text}: the option `mtu` takes precedence");
            continue;
        }
        let Some((key, text)) = translate_option(option, text)? else { continue };
        let mut value = parse_value(key, text)?;
        // Docker has separate IPv4 and IPv6 options for `snat`, so their address lists are merged.
        if let (Some((_, Value::Array(earlier))), Value::Array(addresses)) =
            (parsed_keys.get_mut("snat").filter(|_| key == "snat"), &mut value)
        {
            earlier.append(addresses);
            continue;
        }
        if let Some((earlier, previous)) = parsed_keys.insert(key, (option, value.clone()))
            && previous != value
        {
            return Err(OptionError::Contradiction(earlier.clone(), (*option).clone()));
        }
    }
    let mut keys: Keys =
        parsed_keys.into_iter().map(|(key, (_, value))| (key.to_owned(), value)).collect();
    if options.iter().any(|(option, _)| *option == "ipvlan_flag") {
        keys.entry("ipvlan").or_insert(true.into());
    }
    if keys.contains_key("acl") {
        keys.entry("acl_scope").or_insert("container".into());
    }
    if let Some(servers) = keys.remove(UPSTREAMS_OPTION) {
        let servers = if servers == json!(["none"]) { json!([]) } else { servers };
        keys.insert("dns".to_owned(), json!({ "upstreams": servers }));
    }
    split_vlan(&mut keys, has_device);
    Ok(keys)
}

/// Splits `parent=eth0.10` into the parent eth0 and VLAN 10, unless a device has that name or other
/// keys conflict with the split.
fn split_vlan(keys: &mut Keys, has_device: impl Fn(&str) -> bool) {
    let may_split =
        !keys.contains_key("vlan") && keys.get("driver").is_none_or(|driver| driver == "vlan");
    let parent = keys.get("parent").and_then(Value::as_str).filter(|_| may_split);
    let device_and_vlan = parent.and_then(|parent| {
        let (device, vlan) = parent.rsplit_once('.')?;
        Some((device.to_owned(), vlan.parse::<u32>().ok().filter(|_| !has_device(parent))?))
    });
    if let Some((device, vlan)) = device_and_vlan {
        keys.extend([("parent".to_owned(), device.into()), ("vlan".to_owned(), vlan.into())]);
    }
}

fn has_device(name: &str) -> bool {
    Netlink::open().and_then(|mut netlink| netlink.link(name)).is_ok_and(|link| link.is_some())
}

pub(super) fn value_text(value: &Value) -> Cow<'_, str> {
    value.as_str().map_or_else(|| value.to_string().into(), Cow::from)
}

/// The DNS aliases in a container's `aliases` driver option. Options of other programs are ignored,
/// as by Docker's drivers. One that resembles a key of `[[port]]` is an error.
pub(super) fn aliases(others: &BTreeMap<String, Value>) -> Result<Vec<&str>, OptionError> {
    let is_known = |key: &str| {
        [ALIASES_OPTION, DHCP_SERVER_OPTION].contains(&key) || crate::acl::OPTIONS.contains(&key)
    };
    for (key, value) in others.iter().filter(|(key, _)| !is_known(key)) {
        crate::acl::check_spelling(key, value)?;
        if key.starts_with(DOCKER_PREFIX) {
            continue;
        }
        if config::PORT.has(key)
            || key == "alias"
            || config::PORT.nearest(key) == Some(ALIASES_OPTION)
        {
            return Err(OptionError::UnknownForContainer(key.clone()));
        }
        tracing::warn!(option = key, "ignoring a container's driver option");
    }
    let names = others.get(ALIASES_OPTION).and_then(Value::as_str);
    Ok(names.into_iter().flat_map(|names| names.split(',')).map(str::trim).collect())
}

/// The endpoint's key for a container's driver option `dhcp_server`, if it has that.
pub(super) fn dhcp_server_key(
    others: &BTreeMap<String, Value>,
) -> Result<Option<(String, Value)>, OptionError> {
    let Some((key, value)) = others.get_key_value(DHCP_SERVER_OPTION) else { return Ok(None) };
    Ok(Some((key.clone(), flag(key, &value_text(value))?.into())))
}

/// The request's IPv4 and IPv6 subnets, without the placeholder 0.0.0.0/0 that Docker sends for a
/// network without IPAM.
fn subnets(request: &CreateNetwork) -> impl Iterator<Item = &Subnet> {
    let subnets = [&request.v4, &request.v6].into_iter().flatten().flatten();
    subnets.filter(|subnet| subnet.pool.prefix_len() > 0)
}

fn parse_value(key: &str, text: &str) -> Result<Value, OptionError> {
    let Some((_, kind)) = NETWORK_OPTIONS.iter().find(|(name, _)| *name == key) else {
        return Err(OptionError::Unknown(key.to_owned()));
    };
    let syntax_error = |expected| OptionError::invalid(key, expected, text);
    match kind {
        ValueType::Text => Ok(text.into()),
        ValueType::Number => {
            text.parse::<u32>().map(Value::from).map_err(|_| syntax_error("a number"))
        }
        ValueType::Flag => flag(key, text).map(Value::from),
        ValueType::List => Ok(text.split(',').map(str::trim).collect()),
        ValueType::Devices => Ok(text.split([':', ',']).map(str::trim).collect()),
        ValueType::Table => {
            let pairs = text.split(',').map(|pair| pair.trim().split_once('='));
            pairs.collect::<Option<_>>().ok_or_else(|| syntax_error("a list of NAME=ADDRESS"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_upstreams_are_a_list_or_none() {
        for (text, servers) in
            [("none", json!([])), ("192.0.2.1, ::1", json!(["192.0.2.1", "::1"]))]
        {
            let option = (&UPSTREAMS_OPTION.to_owned(), &json!(text));
            let keys = parse_options([option].into_iter()).unwrap();
            assert_eq!(json!(keys), json!({ "dns": { "upstreams": servers } }));
        }
    }

    fn network_keys(options: &Value) -> Result<Value, String> {
        let request = json!({
            "NetworkID": "c0ffee0123456789",
            "Options": { GENERIC_OPTIONS_KEY: options, "com.docker.network.enable_ipv6": true, INTERNAL_OPTION: true },
            "IPv4Data": [{
                "AddressSpace": "LocalDefault",
                "Pool": "10.66.0.0/24",
                "Gateway": "10.66.0.254/24",
                "AuxAddresses": { "printer": "10.66.0.9/24" },
            }],
            "IPv6Data": [{ "Pool": "fd00:66::/64", "Gateway": "fd00:66::1/64" }],
        });
        let network = parse_network(&serde_json::from_value(request).unwrap());
        network.map(|network| network.keys.into()).map_err(|error| error.to_string())
    }

    #[test]
    fn docker_options_are_converted_to_network_settings() {
        let settings = network_keys(
            &json!({ MTU_KEY: "1400", "encrypted": "", "driver": "overlay", "vni": "67" }),
        );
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
        assert_eq!(settings, Ok(expected));
    }

    #[test]
    fn gateway_addresses_become_reserved_addresses_if_the_network_has_a_parent_device() {
        let settings =
            network_keys(&json!({ "driver": "vlan", "parent": "eth1", "vlan": "10" })).unwrap();
        assert_eq!((&settings["gateway"], &settings["gateway6"]), (&Value::Null, &Value::Null));
        let reserved =
            json!({ "printer": "10.66.0.9", "router": "10.66.0.254", "router6": "fd00:66::1" });
        assert_eq!(settings["reserved"], reserved);
    }

    #[test]
    fn options_of_dockers_builtin_drivers_map_to_heddle_settings() {
        let docker_option = |option: &str| format!("com.docker.network.{option}");
        let vni_option = docker_option("driver.overlay.vxlanid_list");
        let body = network_keys(&json!({ &vni_option: "67", "vni": "67", MTU_KEY: "0" })).unwrap();
        assert_eq!(json!([body["driver"], body["vni"], body["mtu"]]), json!(["overlay", 67, null]));
        let options = json!({
            docker_option("bridge.enable_ip_masquerade"): "False",
            docker_option("bridge.gateway_mode_ipv6"): "routed",
            docker_option("host_ipv4"): "192.0.2.7",
            docker_option("host_ipv6"): "2001:db8::7",
        });
        let settings = network_keys(&options).unwrap();
        let nat_settings =
            json!([settings["masquerade"], settings["gateway_mode6"], settings["snat"]]);
        assert_eq!(nat_settings, json!([false, "routed", ["192.0.2.7", "2001:db8::7"]]));
        assert_eq!(network_keys(&json!({ "macvlan_mode": "private" })).unwrap()["isolated"], true);
    }

    #[test]
    fn mtu_option_overrides_docker_mtu_option() {
        assert_eq!(network_keys(&json!({ MTU_KEY: "1400", "mtu": "1300" })).unwrap()["mtu"], 1300);
    }

    #[test]
    fn dotted_parent_is_a_vlan_unless_the_device_exists() {
        for (input, exists, expected) in [
            (json!({ "parent": "eth0.10" }), false, json!({ "parent": "eth0", "vlan": 10 })),
            (json!({ "parent": "eth0.10" }), true, Value::Null),
            (json!({ "parent": "eth0.10", "vlan": 20 }), false, Value::Null),
            (json!({ "parent": "eth0.10", "driver": "bridge" }), false, Value::Null),
            (json!({ "parent": "eth0.lan" }), false, Value::Null),
        ] {
            let mut keys = input.as_object().unwrap().clone();
            split_vlan(&mut keys, |_| exists);
            assert_eq!(json!(keys), if expected.is_null() { input } else { expected });
        }
    }

    #[test]
    fn invalid_and_unsupported_options_are_rejected_with_the_reason() {
        let docker_option = |option: &str| format!("com.docker.network.{option}");
        let vni_option = docker_option("driver.overlay.vxlanid_list");
        for (options, reason) in [
            (json!({ "colour": "red" }), "`colour`"),
            (json!({ "colour": "red" }), "encrypted"),
            (json!({ "Heddle.acl": "deny any" }), "write `acl`"),
            (json!({ "vni": "many" }), "`vni` must be a number, not `many`"),
            (json!({ &vni_option: "67", "vni": "68" }), "contradict"),
            (json!({ &vni_option: "67,68" }), "one VNI"),
            (json!({ docker_option("bridge.enable_icc"): "no" }), "true or false"),
            (json!({ "ipvlan_mode": "l3" }), "`ipvlan_mode=l3`"),
        ] {
            let error = network_keys(&options).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn container_driver_options_are_rejected_only_if_they_resemble_heddles() {
        let container_options = |key: &str| {
            BTreeMap::from([
                (key.to_owned(), json!("db, sql")),
                (format!("{DOCKER_PREFIX}x"), json!([])),
            ])
        };
        assert_eq!(aliases(&container_options("aliases")), Ok(vec!["db", "sql"]));
        assert_eq!(aliases(&container_options("com.docker.network.endpoint.sysctls")), Ok(vec![]));
        assert_eq!(aliases(&container_options("team")), Ok(vec![]));
        let rules = BTreeMap::from([("com.example.rules".to_owned(), json!("deny any"))]);
        std::assert_matches!(aliases(&rules), Err(OptionError::Misspelt(_)));
        assert!(aliases(&container_options("alias")).unwrap_err().to_string().contains("`alias`"));
    }
}
