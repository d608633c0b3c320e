//! Tests of the tables `[cluster]`, `[outside]` and `[encryption]`, and of a network's `dns`.

use std::time::Duration;

use dataplane::aead::Cipher;

use super::*;

#[test]
fn parses_every_cluster_setting() {
    let Cluster { listen, join, .. } = parse(FULL_CONFIG).unwrap().cluster;
    assert_eq!(listen, Some(([192, 0, 2, 11], 7000).into()));
    let join: Vec<_> = join.iter().map(ToString::to_string).collect();
    assert_eq!(join, ["192.0.2.10:7946", "manager.example:7000"]);
    for text in ["", "[cluster]", "[cluster]\njoin = []"] {
        assert_eq!(parse(text).unwrap().cluster, Cluster::default(), "{text}");
    }
    let toml = "[cluster]\nlisten = \"2001:db8::11\"\njoin = \"manager\"";
    let Cluster { listen, join, .. } = parse(toml).unwrap().cluster;
    assert_eq!(listen.unwrap().to_string(), "[2001:db8::11]:7946");
    assert_eq!(join, ["manager".parse().unwrap()]);
    let custom_port = parse("[cluster]\nport = 7950\njoin = [\"a\", \"b:7000\"]").unwrap().cluster;
    assert_eq!(custom_port.address([192, 0, 2, 11].into()).to_string(), "192.0.2.11:7950");
    assert_eq!(custom_port.join, ["a:7950", "a:7946", "b:7000"].map(|seed| seed.parse().unwrap()));
}

#[test]
fn invalid_cluster_values_are_rejected() {
    for (line, column, key, kind) in [
        ("listen = 7946", 10, "listen", Kind::WrongType),
        ("listen = \"host-a\"", 10, "listen", Kind::BadValue),
        ("listen = \"0.0.0.0\"", 10, "listen", Kind::BadValue),
        ("listen = \"fe80::1\"", 10, "listen", Kind::BadValue),
        ("listen = \"192.0.2.11:0\"", 10, "listen", Kind::BadValue),
        ("join = 1", 8, "join", Kind::WrongType),
        ("join = [\"host-a\", \"host b\"]", 19, "join[1]", Kind::BadValue),
        ("join = [\"192.0.2.256\"]", 9, "join[0]", Kind::BadValue),
        ("joins = []", 1, "joins", Kind::UnknownKey),
    ] {
        assert_rejected(&format!("[cluster]\n{line}"), 2, column, &format!("cluster.{key}"), kind);
    }
}

#[test]
fn parses_the_egress_nat_settings() {
    assert_eq!(parse("").unwrap().outside, Outside::default());
    let toml = "[outside]\nmasquerade = false\ndevice = \"out\"\nsubnets = [\"10.0.0.0/31\"]\n";
    let outside = parse(toml).unwrap().outside;
    assert_eq!((outside.masquerade, &*outside.device), (false, "out"));
    assert_eq!(outside.subnets, ["10.0.0.0/31".parse().unwrap()]);
}

#[test]
fn egress_link_subnets_need_two_addresses_and_distinct_ip_versions() {
    for subnets in ["[\"10.0.0.0/32\"]", "[\"10.0.0.0/30\", \"10.0.1.0/30\"]", "[\"fd00::1/128\"]"]
    {
        let toml = format!("[outside]\nsubnets = {subnets}\n");
        assert!(parse(&toml).is_err(), "{toml}");
    }
}

#[test]
fn parses_every_encryption_setting() {
    let time = Duration::from_secs(5400);
    let (cipher, udp_encap) = (Cipher::Aes256Gcm, Some(true));
    let policy = KeyPolicy { cipher, udp_encap, time, packets: 1_000_000, bytes: 1 << 40 };
    let expected = Encryption { port: 7000, policy };
    assert_eq!(parse(FULL_CONFIG).unwrap().encryption, expected);
}

#[test]
fn absent_encryption_settings_get_their_defaults() {
    let default = Encryption { port: 7947, policy: KeyPolicy::default() };
    let auto_limits = "[encryption]\nrotate = { packets = \"auto\", bytes = \"auto\" }";
    for text in ["", "[encryption]", "[encryption]\nrotate = {}", auto_limits] {
        assert_eq!(parse(text).unwrap().encryption, default, "{text}");
    }
}

#[test]
fn invalid_encryption_values_are_rejected() {
    for (line, column, key, kind) in [
        ("port = 0", 8, "port", Kind::BadValue),
        ("port = \"7947\"", 8, "port", Kind::WrongType),
        ("cipher = \"aes-128-cbc\"", 10, "cipher", Kind::BadValue),
        ("rotate = \"12h\"", 10, "rotate", Kind::WrongType),
        ("rotate = { time = \"999ms\" }", 19, "rotate.time", Kind::BadValue),
        ("rotate = { time = \"31d\" }", 19, "rotate.time", Kind::BadValue),
        ("rotate = { packets = 0 }", 22, "rotate.packets", Kind::BadValue),
        ("rotate = { packets = 1099511627777 }", 22, "rotate.packets", Kind::BadValue),
        ("rotate = { bytes = \"257TiB\" }", 20, "rotate.bytes", Kind::BadValue),
        ("rotate = { bytes = 1 }", 20, "rotate.bytes", Kind::WrongType),
        ("rotate = { hours = 1 }", 12, "rotate.hours", Kind::UnknownKey),
        ("udp_encap = true", 13, "udp_encap", Kind::WrongType),
    ] {
        let (text, key) = (format!("[encryption]\n{line}"), format!("encryption.{key}"));
        assert_rejected(&text, 2, column, &key, kind);
    }
}

#[test]
fn raw_esp_requires_an_af_xdp_underlay() {
    let toml_with_io = |io| {
        format!("[underlay]\ndevice = \"eth0\"\nio = \"{io}\"\n[encryption]\nudp_encap = \"never\"")
    };
    assert_eq!(parse(&toml_with_io("af_xdp")).unwrap().encryption.policy.udp_encap, Some(false));
    assert_rejected(&toml_with_io("udp"), 5, 13, "encryption.udp_encap", Kind::Conflict);
}

/// Fingerprints must be unique, because only the fingerprint identifies a connecting peer.
#[test]
fn duplicate_peer_fingerprint_is_rejected() {
    let fingerprint = format!("fingerprint = \"sha256:{}\"\n", "ab".repeat(32));
    let peer_toml = |name, address| {
        format!("[[peer]]\nname = \"{name}\"\naddress = \"{address}\"\n{fingerprint}")
    };
    let text = [
        "[underlay]\ndevice = \"eth0\"\n",
        &peer_toml("b", "192.0.2.1"),
        &peer_toml("c", "192.0.2.2"),
    ];
    let problem = assert_rejected(&text.concat(), 10, 15, "peer[1].fingerprint", Kind::Conflict);
    assert_eq!(problem.expected, "a fingerprint not used by peer `b`");
}

#[test]
fn dns_upstreams_parse_and_round_trip_through_json() {
    for (keys, upstreams, loopback) in [
        ("", json!("system"), true),
        ("upstreams = \"system\", loopback = false", json!("system"), false),
        ("upstreams = \"192.0.2.53\"", json!(["192.0.2.53:53"]), true),
        (
            "upstreams = [\"192.0.2.53:5353\", \"2001:db8::53\", \"[2001:db8::53]:54\"]",
            json!(["192.0.2.53:5353", "[2001:db8::53]:53", "[2001:db8::53]:54"]),
            true,
        ),
        ("upstreams = []", json!([]), true),
    ] {
        let dns_line = if keys.is_empty() { String::new() } else { format!("dns = {{ {keys} }}") };
        let config = parse(&bridge_toml("web", &dns_line)).unwrap();
        let expected = json!({ "upstreams": upstreams, "loopback": loopback });
        assert_eq!(config.networks[0].dns.to_json(), expected, "{dns_line}");
        let reparsed = NetworkConfig::from_json(config.networks[0].to_json()).unwrap();
        assert_eq!(reparsed, config.networks[0], "{dns_line}");
    }
}

#[test]
fn invalid_dns_upstreams_are_rejected() {
    let key = "network[0].dns.upstreams";
    for (upstreams, column, key, kind) in [
        ("[\"here\"]", 22, "network[0].dns.upstreams[0]", Kind::BadValue),
        ("\"0.0.0.0\"", 21, key, Kind::BadValue),
        ("\"192.0.2.53:0\"", 21, key, Kind::BadValue),
        ("53", 21, key, Kind::WrongType),
    ] {
        let toml = bridge_toml("web", &format!("dns = {{ upstreams = {upstreams} }}"));
        assert_rejected(&toml, 4, column, key, kind);
    }
    let addresses = ["\"192.0.2.53\""; 9].join(", ");
    let toml = bridge_toml("web", &format!("dns = {{ upstreams = [{addresses}] }}"));
    assert_rejected(&toml, 4, 21, key, Kind::BadValue);
    let toml = bridge_toml("web", "internal = true\ndns = { upstreams = \"192.0.2.53\" }");
    assert_rejected(&toml, 5, 9, key, Kind::Conflict);
}
