//! Tests of configuration parsing and defaults.

mod flaws;
mod listener;
mod manual;
mod overlay;
mod parent_devices;
mod rejected;
mod robust;
mod schema_agreement;
mod service;
mod settings;
mod stored_json;

use serde_json::{Value, json};

use super::*;

/// A configuration with most keys.
pub(crate) const FULL_CONFIG: &str = include_str!("full.toml");

pub(crate) fn parse(text: &str) -> Result<Configuration, Report> {
    Configuration::parse(text, "heddle.toml")
}

/// The JSON API body of a bridge network, extended with `keys`.
pub(crate) fn network_body(keys: Value) -> Value {
    let mut body = json!({ "name": "web", "driver": "bridge", "subnets": ["10.0.9.0/24"] });
    body.as_object_mut().unwrap().append(&mut serde_json::from_value(keys).unwrap());
    body
}

/// The TOML of a bridge network (three lines), followed by `lines`.
fn bridge_toml(name: &str, lines: &str) -> String {
    format!("[[network]]\nname = \"{name}\"\ndriver = \"bridge\"\n{lines}\n")
}

/// The TOML of the bridge network `web` (four lines).
const WEB_TOML: &str =
    "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n";

/// The line, column, key and kind of each error in a configuration.
fn error_positions(text: &str) -> Vec<(usize, usize, String, Kind)> {
    let report = parse(text).expect_err("must be refused");
    let summarise = |problem: &Problem| {
        let place = problem.place.as_ref().unwrap();
        (place.line, place.column, problem.key.to_string(), problem.kind)
    };
    report.problems.iter().map(summarise).collect()
}

/// Asserts the position, key and kind of the configuration's only error, and returns it.
#[track_caller]
fn assert_rejected(text: &str, line: usize, column: usize, key: &str, kind: Kind) -> Problem {
    assert_eq!(error_positions(text), [(line, column, key.to_owned(), kind)], "{text}");
    parse(text).unwrap_err().problems.remove(0)
}

/// The key, kind and "expected" text of the configuration's only error.
#[track_caller]
fn only_problem(text: &str) -> (String, Kind, String) {
    let report = parse(text).expect_err("must be refused");
    let [problem] = &report.problems[..] else { panic!("{report}") };
    (problem.key.to_string(), problem.kind, problem.expected.clone())
}

#[track_caller]
fn assert_reported(text: &str, expected: &str) {
    let report = parse(text).expect_err("must be refused").to_string();
    assert!(report.contains(expected), "{report}");
}

#[test]
fn parses_host_network_and_port_keys() {
    let config = parse(FULL_CONFIG).unwrap();
    assert_eq!(config.host.workers, Workers::Cores(vec![2, 3]));
    assert_eq!(config.host.memory.bytes(), 256 << 20);
    assert_eq!(config.host.metrics, None);
    let web = &config.networks[0];
    assert_eq!(web.subnets[0].gateway.unwrap().to_string(), "10.0.9.254");
    assert_eq!(web.subnets[0].range.to_string(), "10.0.9.64/26");
    assert_eq!(web.subnets[1].gateway.unwrap().to_string(), "fd00:9::ff");
    assert_eq!(web.subnets[1].range, web.subnets[1].prefix);
    assert_eq!(web.reserved[0].name, "router");
    assert!(web.internal && web.isolated && !web.anti_spoof && !web.multicast_snooping);
    assert_eq!((web.mtu.bytes(), web.mac_limit), (9000, 7));
    assert_eq!(web.ageing, units::Interval::from_secs(120));
    let port = &config.ports[0];
    let tap = PortDevice::Tap { netns: Netns::Name("web-1".into()), name: "net0".into() };
    assert_eq!(port.device, tap);
    assert_eq!(port.addresses[0].to_string(), "10.0.9.65/24");
    assert_eq!(port.addresses[1].to_string(), "fd00:9::65");
    assert_eq!(port.mac.unwrap().to_string(), "02:42:0a:00:09:41");
    assert_eq!(port.aliases, ["db", "db.local"]);
    assert_eq!(port.policy.rules.as_ref().map(Vec::len), Some(2));
    assert_eq!(port.dscp.unwrap().to_string(), "af41");
    assert_eq!(port.limits.storm, Some(units::PacketRate(1000)));
    let packets = Some(units::PacketRate(100_000));
    let egress = Rates { bits: Some(units::BitRate(1_000_000_000)), packets, burst: None };
    assert_eq!(port.limits.egress, egress);
    let (bits, burst) = (Some(units::BitRate(2_000_000_000)), Some(units::Size(1 << 20)));
    assert_eq!(port.limits.ingress, Rates { bits, packets, burst });
}

#[test]
fn omitted_host_network_and_port_keys_get_their_defaults() {
    let toml = "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nsubnets = \"10.1.0.0/16\"\nmtu = \"auto\"\n\
                [[port]]\nnetwork = \"n\"\nname = \"p\"\nkind = \"tap\"\nnetns = \"/run/netns/p\"\n\
                [[port]]\nnetwork = \"n\"\nname = \"q\"\nkind = \"handover\"\ndevice = \"q\"";
    let config = parse(toml).unwrap();
    assert_eq!(config.host, HostConfig::default());
    let network = &config.networks[0];
    assert_eq!(network.subnets[0].gateway.unwrap().to_string(), "10.1.0.1");
    assert!(network.anti_spoof && !network.internal && !network.isolated);
    assert!(network.multicast_snooping);
    assert_eq!((network.mtu.bytes(), network.mac_limit), (1500, 1024));
    let netns = Netns::Path("/run/netns/p".into());
    assert_eq!(config.ports[0].device, PortDevice::Tap { netns, name: "eth0".into() });
    assert_eq!([&config.ports[0], &config.ports[1]].map(|port| port.reuse), [false, true]);
    assert_eq!(parse("").unwrap(), Configuration::default());
}

#[test]
fn changed_host_settings_are_reported_as_needing_a_restart() {
    let config =
        parse("[host]\nmemory = \"1GiB\"\ncrypto = \"aws-lc\"\noffload = \"auto\"").unwrap();
    assert_eq!(
        HostConfig::default().keys_needing_restart(&config.host),
        ["host.memory", "host.crypto"]
    );
}

#[test]
fn different_networks_may_use_the_same_addresses() {
    let network_toml = |name| bridge_toml(name, "subnets = [\"10.0.0.0/24\"]");
    let port_toml = |name: &str, network: &str| {
        format!(
            "[[port]]\nnetwork = \"{network}\"\nname = \"{name}\"\nkind = \"memory\"\n\
             address = \"10.0.0.2\"\nmac = \"02:00:00:00:00:01\"\n"
        )
    };
    let toml =
        [network_toml("a"), network_toml("b"), port_toml("p", "a"), port_toml("q", "b")].concat();
    assert_eq!(parse(&toml).unwrap().ports.len(), 2);
}

#[test]
fn api_bodies_are_validated_like_the_configuration_file() {
    let body = json!({ "name": "n", "driver": "bridge", "subnet": ["10.0.0.0/24"], "mtu": 1.5 });
    let problems = NetworkConfig::from_json(body).unwrap_err();
    let messages: Vec<String> = problems.iter().map(Problem::to_string).collect();
    assert_eq!(messages[0], "there is no key `subnet`; did you mean `subnets`?");
    assert!(messages[1].starts_with("`mtu` cannot be float 1.5"), "{messages:?}");
    assert!(NetworkConfig::from_json(json!([])).is_err());
    assert!(PortConfig::from_json(json!({})).unwrap_err().len() == 3);
}

#[test]
fn default_memory_is_a_quarter_of_a_small_limit() {
    for (limit_mib, memory_mib) in [(0, 64), (460, 128), (512, 128), (1950, 512), (1 << 40, 512)] {
        let mut host = HostConfig::default();
        host.fit_default_memory(limit_mib << 20);
        assert_eq!(host.memory.bytes(), memory_mib << 20, "{limit_mib} MiB");
    }
}
