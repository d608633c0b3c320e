//! Tests of invalid configurations: the location and wording of each error.

use std::io::Write;
use std::os::fd::AsRawFd;
use std::thread;
use std::time::Duration;

use super::*;
use crate::file::read_text;

/// An otherwise valid configuration with `lines` in its first network, starting at line 4.
fn network(lines: &str) -> String {
    bridge_toml("web", lines) + &bridge_toml("other", "subnets = [\"10.7.0.0/24\"]")
}

/// An otherwise valid configuration with `lines` in a port, starting at line 9.
fn port_toml(lines: &str) -> String {
    format!(
        "[[network]]\nname = \"web\"\ndriver = \"bridge\"\n\
         subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\nreserved = {{ r = \"10.0.9.9\" }}\n\
         [[port]]\nname = \"p\"\nnetwork = \"web\"\n{lines}"
    )
}

/// An otherwise valid configuration with `lines` in an in-memory port, starting at line 10.
pub(super) fn memory_port(lines: &str) -> String {
    port_toml(&format!("kind = \"memory\"\n{lines}"))
}

#[test]
fn errors_are_formatted_like_compiler_diagnostics() {
    let toml = network("subnets = [\"10.0.9.0/24\", \"10.0.9.3/24\"]\nmtu_ = 1500");
    assert_eq!(
        parse(&toml).unwrap_err().to_string(),
        "\
error: network[0].subnets[1]: bad value
  --> heddle.toml:4:27
  |
4 | subnets = [\"10.0.9.0/24\", \"10.0.9.3/24\"]
  |                           ^^^^^^^^^^^^^
  = found: \"10.0.9.3/24\"
  = expected: a prefix without host bits
  = help: write \"10.0.9.0/24\"

error: network[0].mtu_: unknown key
  --> heddle.toml:5:1
  |
5 | mtu_ = 1500
  | ^^^^
  = found: \"mtu_\"
  = expected: a key of [[network]]
  = help: did you mean `mtu`?

2 errors in heddle.toml"
    );
}

#[test]
fn keys_reserved_for_later_versions_are_reported_as_unsupported() {
    let problem = assert_rejected("[dns]\nttl = \"5s\"", 1, 2, "dns", Kind::NotSupported);
    assert!(problem.to_string().contains("not supported by this version"));
}

#[test]
fn wrong_types_units_and_ranges_are_rejected() {
    let assert_invalid = |line: &str, column, key: &str, kind| {
        assert_rejected(&network(line), 4, column, &format!("network[0].{key}"), kind)
    };
    assert_invalid("internal = \"yes\"", 12, "internal", Kind::WrongType);
    assert_invalid("subnets = [1]", 12, "subnets[0]", Kind::WrongType);
    assert_invalid("subnets = [\"10.0.9.0\"]", 12, "subnets[0]", Kind::BadValue);
    assert_invalid("subnets = [\"224.0.0.0/4\"]", 12, "subnets[0]", Kind::BadValue);
    assert_invalid("subnets = [\"0.0.0.0/0\"]", 12, "subnets[0]", Kind::BadValue);
    assert_invalid("subnets = [\"fe80::/64\"]", 11, "subnets", Kind::Conflict);
    assert_invalid("mtu = 67", 7, "mtu", Kind::BadValue);
    assert_invalid("mtu = 65536", 7, "mtu", Kind::BadValue);
    assert_invalid("mtu = 99999999999999999999999", 7, "mtu", Kind::BadValue);
    assert_invalid("mtu = -1", 7, "mtu", Kind::BadValue);
    assert_invalid("mtu = \"big\"", 7, "mtu", Kind::WrongType);
    assert_invalid("ageing = \"0s\"", 10, "ageing", Kind::BadValue);
    assert_invalid("mac_limit = 0", 13, "mac_limit", Kind::BadValue);
    assert_invalid("multicast_snooping = 1", 22, "multicast_snooping", Kind::WrongType);
    let toml = bridge_toml("n", "parent = \"eth1\"\nmulticast_snooping = true");
    assert_rejected(&toml, 5, 22, "network[0].multicast_snooping", Kind::Conflict);
    assert_invalid("reserved = [\"10.0.0.1\"]", 12, "reserved", Kind::WrongType);
    let problem = assert_invalid("ageing = \"300\"", 10, "ageing", Kind::BadValue);
    assert!(problem.advice.contains("has no unit"));
    assert_rejected("[host]\nmemory = \"63MiB\"", 2, 10, "host.memory", Kind::BadValue);
    assert_rejected("[host]\nstate = \"var\"", 2, 9, "host.state", Kind::BadValue);
    assert_rejected("[host]\nmetrics = \"127.0.0.1\"", 2, 11, "host.metrics", Kind::BadValue);
    assert_rejected("[host]\nmetrics = \"[::1]:0\"", 2, 11, "host.metrics", Kind::BadValue);
    assert_rejected("[host]\nmetrics = 9477", 2, 11, "host.metrics", Kind::WrongType);
    assert_rejected("[host]\nworkers = [1, 1]", 2, 11, "host.workers", Kind::BadValue);
    assert_rejected("[host]\nname = \"a b\"", 2, 8, "host.name", Kind::BadValue);
    assert_rejected("host = 1", 1, 8, "host", Kind::WrongType);
    assert_rejected("[network]\nname = \"n\"", 1, 1, "network", Kind::WrongType);
    assert_rejected("network = [1]", 1, 12, "network[0]", Kind::WrongType);
}

#[test]
fn gateways_ranges_and_reservations_must_fit_the_subnets() {
    let reject = |lines: &str, line, column, key: &str| {
        assert_rejected(&network(lines), line, column, &format!("network[0].{key}"), Kind::Conflict)
    };
    reject("subnets = [\"10.0.0.0/16\", \"10.0.9.0/24\"]", 4, 27, "subnets[1]");
    let with_subnets = |line: &str| format!("subnets = [\"10.0.9.0/24\", \"fd00::/64\"]\n{line}");
    reject(&with_subnets("gateway = \"10.0.8.1\""), 5, 11, "gateway");
    reject(&with_subnets("gateway = \"10.0.9.0\""), 5, 11, "gateway");
    reject(&with_subnets("gateway = \"10.0.9.255\""), 5, 11, "gateway");
    reject(&with_subnets("gateway = \"fd00::1\""), 5, 11, "gateway");
    reject(&with_subnets("gateway = [\"10.0.9.1\", \"10.0.9.2\"]"), 5, 24, "gateway[1]");
    reject(&with_subnets("gateway6 = \"fd00::\""), 5, 12, "gateway6");
    reject(&with_subnets("ip_range = \"10.0.8.0/26\""), 5, 12, "ip_range");
    reject(&with_subnets("ip_range = \"10.0.0.0/16\""), 5, 12, "ip_range");
    reject(&with_subnets("reserved = { a = \"10.0.9.1\" }"), 5, 18, "reserved.a");
    reject(&with_subnets("reserved = { a = \"10.0.8.1\" }"), 5, 18, "reserved.a");
    reject(&with_subnets("reserved = { a = \"10.0.9.3\", b = \"10.0.9.3\" }"), 5, 34, "reserved.b");
    reject(&with_subnets("mtu = 1279"), 5, 7, "mtu");
}

#[test]
fn invalid_port_values_are_rejected() {
    let assert_invalid = |line: &str, column, key: &str, kind| {
        assert_rejected(&memory_port(line), 10, column, &format!("port[0].{key}"), kind)
    };
    let bad_ipv4s =
        ["10.0.8.1", "10.0.9.1/24", "10.0.9.0", "10.0.9.255", "10.0.9.9", "10.0.9.7/25"];
    for value in bad_ipv4s.into_iter().chain(["fd00:9::", "fd00:9::1/64", "fd00:8::2"]) {
        assert_invalid(&format!("address = \"{value}\""), 11, "address", Kind::Conflict);
    }
    assert_invalid("address = \"10.0.9\"", 11, "address", Kind::BadValue);
    let duplicate_ips = "address = [\"10.0.9.2\", \"10.0.9.2/24\"]";
    assert_invalid(duplicate_ips, 24, "address[1]", Kind::Conflict);
    assert_invalid("mac = \"01:00:00:00:00:00\"", 7, "mac", Kind::BadValue);
    assert_invalid("mac = \"00:00:00:00:00:00\"", 7, "mac", Kind::BadValue);
    assert_invalid("netns = \"x\"", 1, "netns", Kind::Conflict);
    assert_invalid("acl = [\"allow any\", \"deny tpc\"]", 21, "acl[1]", Kind::BadValue);
    assert_invalid("acl = \"deny from a to b\"", 7, "acl", Kind::Conflict);
    assert_invalid("dscp = 64", 8, "dscp", Kind::BadValue);
    assert_invalid("mirror_to = 67", 13, "mirror_to", Kind::WrongType);
    let bad_filter = "mirror_to = { port = \"a\", filter = \"prot 80\" }";
    assert_invalid(bad_filter, 36, "mirror_to.filter", Kind::BadValue);
    assert_invalid("limits = { storm = \"0pps\" }", 20, "limits.storm", Kind::BadValue);
    assert_invalid("limits = { rate = \"7999bps\" }", 19, "limits.rate", Kind::BadValue);
    assert_invalid("limits = { rate = \"1GiB\" }", 19, "limits.rate", Kind::BadValue);
    let without_unit = "limits = { egress = { burst = 67 } }";
    assert_invalid(without_unit, 31, "limits.egress.burst", Kind::WrongType);
    let two_bit_rates = "limits = { rate = [\"1Gbps\", \"67kpps\", \"2Gbps\"] }";
    assert_invalid(two_bit_rates, 39, "limits.rate[2]", Kind::Conflict);
    let problem =
        assert_rejected(&port_toml("kind = \"tap\""), 6, 1, "port[0].netns", Kind::MissingKey);
    assert!(problem.advice.contains("add `netns`"));
    for device in ["", "sixteen-bytes-xx", "a/b", "..", "a b"] {
        let toml = port_toml(&format!("kind = \"tap\"\nnetns = \"n\"\ndevice = \"{device}\""));
        assert_rejected(&toml, 11, 10, "port[0].device", Kind::BadValue);
    }
}

#[test]
fn duplicate_names_addresses_and_devices_are_rejected() {
    let problems_of_two = |first_keys: &str, second_keys: &str| {
        let second_port = format!("\n[[port]]\nnetwork = \"web\"\n{second_keys}");
        error_positions(&(port_toml(first_keys) + &second_port))
    };
    let tap_keys =
        "kind = \"tap\"\nnetns = \"n\"\naddress = \"10.0.9.2\"\nmac = \"02:00:00:00:00:01\"";
    let errors = problems_of_two(tap_keys, &format!("name = \"p\"\n{tap_keys}"));
    let keys: Vec<&str> = errors.iter().map(|(_, _, key, _)| &**key).collect();
    // Without a `device` key, the error points at the port's table.
    assert_eq!(keys, ["port[1].device", "port[1].name", "port[1].address", "port[1].mac"]);
    assert!(errors.iter().all(|(.., kind)| *kind == Kind::Conflict));
    assert_rejected(&WEB_TOML.repeat(2), 6, 8, "network[1].name", Kind::Conflict);
}

#[test]
fn unknown_network_name_gets_a_suggestion() {
    let toml = port_toml("kind = \"memory\"").replace("network = \"web\"", "network = \"wed\"");
    let problem = assert_rejected(&toml, 8, 11, "port[0].network", Kind::Conflict);
    assert_eq!(problem.advice, "did you mean `web`?");
    // An invalid network causes no follow-up errors in the ports that refer to it.
    let toml = port_toml("kind = \"memory\"").replace("[\"10.0.9.0/24\"", "[\"10.0.9.0/33\"");
    assert!(error_positions(&toml).iter().all(|(_, _, key, _)| key.starts_with("network[0]")));
}

#[test]
fn toml_syntax_errors_have_positions() {
    let errors = error_positions("[host]\nname = \"a\nmemory = 1 1\n[host]\n");
    assert!(errors.iter().all(|(.., kind)| *kind == Kind::Syntax), "{errors:?}");
    assert!(errors.len() >= 2 && errors[0].0 == 2, "{errors:?}");
    assert_rejected("[host]\nname = \"a\"\nname = \"b\"", 3, 1, "", Kind::Syntax);
}

#[test]
fn error_count_and_file_size_are_bounded() {
    let networks_toml = "[[network]]\nname = \"n\"\n".repeat(257);
    let report = parse(&networks_toml).unwrap_err();
    assert_eq!((report.problems.len(), report.omitted), (50, 207));
    assert!(report.to_string().ends_with("are not shown"));
    let toml = format!("[host]\n{}", (0..100_003).map(|n| format!("k{n}=1\n")).collect::<String>());
    assert!(parse(&toml).unwrap_err().to_string().ends_with("are not shown"));
    let toml = format!("[[network]]\nsubnets = [{}]", "1,".repeat(100_003));
    assert!(parse(&toml).unwrap_err().to_string().contains("at least 1000 errors"));
    let oversized = " ".repeat(MAX_FILE_BYTES + 1);
    assert!(parse(&oversized).unwrap_err().to_string().contains("16 MiB"));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("long.toml");
    std::fs::write(&path, oversized).unwrap();
    assert!(crate::Configuration::load(&path).unwrap_err().to_string().contains("16 MiB"));
    std::fs::write(&path, b"# \xff").unwrap();
    assert!(crate::Configuration::load(&path).unwrap_err().to_string().contains("offset 2"));
}

#[test]
fn config_file_is_read_only_after_writes_to_it_have_stopped() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("heddle.toml");
    let mut file = std::fs::File::create(&path).unwrap();
    assert!(crate::Configuration::load(&path).unwrap_err().to_string().contains("an empty file"));
    let text = thread::scope(|scope| {
        let reader = scope.spawn(|| read_text(&path, Duration::from_millis(500)));
        for line in 1..=7 {
            thread::sleep(Duration::from_millis(3));
            writeln!(file, "# {line}").unwrap();
        }
        reader.join().unwrap().unwrap()
    });
    assert_eq!(text.lines().count(), 7);
}

#[test]
fn configuration_can_be_read_from_a_pipe() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    writer.write_all(b"[[network]]\nname = \"web\"\ndriver = \"bridge\"\n").unwrap();
    drop(writer);
    let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
    assert_eq!(crate::Configuration::load(path.as_ref()).unwrap().networks.len(), 1);
}

#[test]
fn number_of_networks_is_limited() {
    let body = json!({ "name": "n", "driver": "bridge" });
    let template = NetworkConfig::from_json(body).unwrap();
    let mut validator = ObjectValidator::default();
    for number in 0..MAX_OBJECTS {
        validator
            .add_network(&NetworkConfig { name: number.to_string(), ..template.clone() })
            .unwrap();
    }
    let problems = validator.add_network(&template).unwrap_err();
    assert!(problems[0].to_string().contains("at most 65000 networks"));
}
