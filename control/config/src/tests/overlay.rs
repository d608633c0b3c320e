//! Tests of overlay networks, the underlay, peers, remotes and static SAs.

use super::*;

/// A valid overlay configuration of 25 lines. The arguments are extra keys for `[underlay]` (the
/// first table), the network `web` and the remote endpoint (the last table). Without keys, the
/// network gets its `vni`.
fn overlay(underlay: &str, network: &str, remote: &str) -> String {
    let network = if network.is_empty() { "vni = 5000" } else { network };
    format!(
        "[underlay]\ndevice = \"eth0\"\n{underlay}\n\
         [[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"\n\
         [[peer]]\nname = \"c\"\naddress = \"192.0.2.13\"\n\
         [[network]]\nname = \"web\"\ndriver = \"overlay\"\n\
         subnets = [\"10.0.9.0/24\", \"fd00:9::/64\"]\nreserved = {{ r = \"10.0.9.9\" }}\n{network}\n\
         [[port]]\nname = \"p\"\nnetwork = \"web\"\nkind = \"memory\"\n\
         address = \"10.0.9.2\"\nmac = \"02:00:00:00:00:02\"\n\
         [[remote]]\nnetwork = \"web\"\npeer = \"b\"\n{remote}"
    )
}

const REMOTE: &str = "address = \"10.0.9.70\"";

fn overlay_with(tables: &str) -> String {
    overlay("", "", &format!("{REMOTE}\n{tables}"))
}

#[track_caller]
fn conflict_message(text: &str, line: usize, column: usize, key: &str) -> String {
    assert_rejected(text, line, column, key, Kind::Conflict).expected
}

#[test]
fn parses_underlay_peer_overlay_and_remote_endpoint_settings() {
    let config = parse(FULL_CONFIG).unwrap();
    let underlay = config.underlay.unwrap();
    assert_eq!(underlay.address, Some("192.0.2.11".parse().unwrap()));
    assert_eq!(underlay.advertise, Some("198.51.100.7".parse().unwrap()));
    assert_eq!((underlay.io, underlay.vxlan_port), (Transport::Udp, 8472));
    assert_eq!((underlay.mtu, underlay.udp_checksum), (dataplane::ids::Mtu::new(1400), true));
    let peer = &config.peers[0];
    assert_eq!((&*peer.name, peer.address.ip()), ("host-b", "192.0.2.12".parse().ok()));
    assert_eq!(peer.fingerprint.unwrap().0[31], 31);
    let overlay = config.networks[5].overlay.unwrap();
    assert_eq!(overlay.vni, dataplane::ids::Vni::new(5000));
    assert_eq!((overlay.unknown_neighbor, overlay.derives_mtu), (UnknownNeighbor::Drop, false));
    let [named_remote, unnamed_remote] = &config.remotes[..] else { panic!("two remotes") };
    assert_eq!(named_remote.to_string(), "`far-2` on `host-b`");
    assert_eq!(unnamed_remote.to_string(), "10.0.20.71 on `host-b`");
    assert_eq!(named_remote.addresses.len(), 2);
    assert_eq!(unnamed_remote.mac_in(&config.networks[5]).to_string(), "02:42:0a:00:14:47");
}

#[test]
fn absent_underlay_and_overlay_keys_get_their_defaults() {
    let text = overlay("", "# no keys", REMOTE);
    let config = parse(&text[..text.find("[[remote]]").unwrap()]).unwrap();
    let underlay = config.underlay.unwrap();
    assert_eq!((underlay.address, underlay.mtu, underlay.io), (None, None, Transport::Auto));
    assert_eq!((underlay.vxlan_port, underlay.udp_checksum), (4789, false));
    let web = &config.networks[0];
    let unknown_neighbor = UnknownNeighbor::Flood;
    let overlay = Overlay { vni: None, unknown_neighbor, encrypted: false, derives_mtu: true };
    assert_eq!(web.overlay, Some(overlay));
    // In an overlay, unlike on a physical LAN, the gateway takes the subnet's first address on
    // every host.
    assert_eq!(web.subnets[0].gateway, Some("10.0.9.1".parse().unwrap()));
    assert_eq!(web.to_json()["mtu"], "auto");
}

#[test]
fn remote_endpoint_mac_defaults_to_one_derived_from_its_ip_address() {
    let mac_of = |remote: &str| {
        let config = parse(&overlay("", "", remote)).unwrap();
        config.remotes[0].mac_in(&config.networks[0]).to_string()
    };
    assert_eq!(mac_of(REMOTE), "02:42:0a:00:09:46");
    assert_eq!(mac_of("address = [\"fd00:9::7\", \"10.0.9.7\"]"), "02:42:0a:00:09:07");
    assert_eq!(mac_of("mac = \"02:00:00:00:00:03\""), "02:00:00:00:00:03");
    // The MAC address does not depend on the endpoint's name, because names may repeat across
    // hosts.
    let mac_with_name = |name: &str| mac_of(&format!("address = \"fd00:9::7\"\nname = \"{name}\""));
    assert_eq!(mac_with_name("x"), mac_with_name("y"));
}

#[test]
fn invalid_underlay_and_overlay_values_are_rejected() {
    let reject = |line: &str, column, key: &str, kind| {
        assert_rejected(&overlay(line, "", REMOTE), 3, column, &format!("underlay.{key}"), kind)
    };
    reject("vxlan_port = 0", 14, "vxlan_port", Kind::BadValue);
    reject("vxlan_port = 65536", 14, "vxlan_port", Kind::BadValue);
    reject("io = \"af_packet\"", 6, "io", Kind::BadValue);
    reject("mtu = 67", 7, "mtu", Kind::BadValue);
    for value in
        ["0.0.0.0", "255.255.255.255", "224.0.0.1", "fe80::1", "::", "::ffff:192.0.2.1", "x"]
    {
        reject(&format!("address = \"{value}\""), 11, "address", Kind::BadValue);
    }
    reject("addres = \"192.0.2.1\"", 1, "addres", Kind::UnknownKey);
    let reject_web = |line: &str, column, key: &str, kind| {
        assert_rejected(&overlay("", line, REMOTE), 15, column, &format!("network[0].{key}"), kind)
    };
    for value in ["0", "16777216", "-1"] {
        reject_web(&format!("vni = {value}"), 7, "vni", Kind::BadValue);
    }
    reject_web("unknown_neighbor = \"ask\"", 20, "unknown_neighbor", Kind::BadValue);
    reject_web("mtu = 67", 7, "mtu", Kind::BadValue);
    reject_web("encrypted = \"yes\"", 13, "encrypted", Kind::WrongType);
    assert_eq!(parse("[underlay]\nmtu = 1500").unwrap().underlay.unwrap().named_device(), None);
    assert_rejected("[underlay]\ndevice = \"\"", 2, 10, "underlay.device", Kind::BadValue);
    let peer_toml = "[[peer]]\nname = \"d\"\naddress = \"192.0.2.14\"\nfingerprint = \"sha256:00\"";
    assert_rejected(&overlay_with(peer_toml), 29, 15, "peer[2].fingerprint", Kind::BadValue);
}

/// A valid configuration of 26 lines with an encrypted network, and one `[[sa]]` for each of `sas`.
fn encrypted_toml(io: &str, sas: &[&str]) -> String {
    let sas = sas.iter().map(|lines| format!("\n[[sa]]\nkey_file = \"/k\"\n{lines}"));
    let io_line = format!("io = \"{io}\"");
    overlay(
        &io_line,
        "encrypted = true\nvni = 5000",
        &format!("{REMOTE}{}", sas.collect::<String>()),
    )
}

const OUTBOUND_SA: &str = "peer = \"b\"\ndirection = \"out\"\nspi = \"0x1001\"";
const INBOUND_SA: &str = "peer = \"b\"\ndirection = \"in\"\nspi = 4098";

#[test]
fn static_sas_are_validated_and_required_in_both_directions() {
    let config = parse(&encrypted_toml("udp", &[OUTBOUND_SA, INBOUND_SA])).unwrap();
    assert!(config.networks[0].is_encrypted());
    let [outbound, inbound] = &config.sas[..] else { panic!("two associations") };
    assert_eq!((outbound.spi.to_u32(), inbound.spi.to_u32()), (4097, 4098));
    assert_eq!((outbound.direction, outbound.esn, outbound.window), (Direction::Out, true, 1024));
    assert_eq!(outbound.cipher.to_string(), "aes-128-gcm");
    let message = conflict_message(&encrypted_toml("udp", &[OUTBOUND_SA]), 25, 8, "remote[0].peer");
    assert!(message.contains("for both directions"), "{message}");

    let assert_invalid = |lines: &str, line, column, key: &str, kind| {
        let toml = encrypted_toml("udp", &[OUTBOUND_SA, INBOUND_SA, lines]);
        assert_rejected(&toml, line, column, &format!("sa[2].{key}"), kind)
    };
    for (lines, line, column, key) in [
        ("peer = \"d\"\ndirection = \"in\"\nspi = 4099", 39, 8, "peer"),
        ("peer = \"b\"\ndirection = \"out\"\nspi = 4097", 41, 7, "spi"),
        ("peer = \"c\"\ndirection = \"in\"\nspi = 4098", 41, 7, "spi"),
        ("peer = \"b\"\ndirection = \"in\"\nspi = \"0xc0000000\"", 41, 7, "spi"),
        ("peer = \"c\"\ndirection = \"in\"\nspi = 257\nudp_encap = false", 42, 13, "udp_encap"),
        ("peer = \"c\"\ndirection = \"in\"\nspi = 257\nwindow = 0", 42, 10, "window"),
    ] {
        assert_invalid(lines, line, column, key, Kind::Conflict);
    }
    for spi in ["255", "-1", "\"4097\"", "\"0x+fff\"", "\"0x100000000\""] {
        let lines = format!("peer = \"b\"\ndirection = \"in\"\nspi = {spi}");
        assert_invalid(&lines, 41, 7, "spi", Kind::BadValue);
    }
    let base_keys = "peer = \"c\"\ndirection = \"in\"\nspi = 257\n";
    assert_invalid(&format!("{base_keys}window = 31"), 42, 10, "window", Kind::BadValue);
    assert_invalid(&format!("{base_keys}mode = \"beet\""), 42, 8, "mode", Kind::BadValue);
    let valid_keys = format!("{base_keys}window = 0\nesn = false\nudp_encap = false");
    assert!(parse(&encrypted_toml("af_xdp", &[OUTBOUND_SA, INBOUND_SA, &valid_keys])).is_ok());
}

#[test]
fn parent_in_an_overlay_is_refused_with_the_port_to_write() {
    let report = parse(&overlay("", "parent = \"eth1\"", REMOTE)).unwrap_err();
    assert!(report.problems[0].advice.contains("`lan = true`"), "{report}");
}

#[test]
fn driver_specific_keys_are_rejected_with_other_drivers() {
    for line in ["parent = \"eth1\"", "vlan = 10", "trunk = [1]", "native = 1", "io = \"af_xdp\""] {
        let key = format!("network[0].{}", line.split(' ').next().unwrap());
        conflict_message(&overlay("", line, REMOTE), 15, 1, &key);
    }
    for line in ["vni = 1", "encrypted = true", "unknown_neighbor = \"drop\""] {
        let toml = bridge_toml("n", line);
        conflict_message(&toml, 4, 1, &format!("network[0].{}", line.split(' ').next().unwrap()));
    }
    let toml = "[[network]]\nname = \"n\"\ndriver = \"overlay\"";
    assert_eq!(conflict_message(toml, 3, 10, "network[0].driver"), "an [underlay] for it");
    // An invalid `[underlay]` gives one error, and no second one that says it is missing.
    let bad_underlay =
        format!("[underlay]\ndevice = 1\n{toml}\n[[peer]]\nname = \"b\"\naddress = \"10.0.0.1\"");
    assert_rejected(&bad_underlay, 2, 10, "underlay.device", Kind::WrongType);
}

#[test]
fn duplicate_vni_is_rejected() {
    let toml = overlay("", "vni = 7", REMOTE)
        + "\n[[network]]\nname = \"x\"\ndriver = \"overlay\"\nvni = 7";
    assert_eq!(conflict_message(&toml, 29, 7, "network[1].vni"), "a VNI not used by network `web`");
}

#[test]
fn explicit_overlay_mtu_must_fit_the_underlay_mtu() {
    let mtu_toml =
        |underlay: &str, mtu| overlay(underlay, &format!("mtu = {mtu}\nvni = 5000"), REMOTE);
    assert!(parse(&mtu_toml("mtu = 1400", 1350)).is_ok());
    let message = conflict_message(&mtu_toml("mtu = 1400", 1351), 15, 7, "network[0].mtu");
    assert!(message.contains("1350") && message.contains("1400"), "{message}");
    assert!(parse(&mtu_toml("", 9000)).is_ok());
    let ipv6_config = |mtu| {
        mtu_toml("address = \"2001:db8::1\"\nmtu = 1400", mtu).replace("192.0.2.", "2001:db8::")
    };
    assert!(parse(&ipv6_config(1330)).is_ok());
    conflict_message(&ipv6_config(1331), 16, 7, "network[0].mtu");
}

#[test]
fn peer_names_and_addresses_must_not_conflict() {
    let without_underlay = "[[peer]]\nname = \"b\"\naddress = \"192.0.2.12\"";
    let message = conflict_message(without_underlay, 2, 8, "peer[0].name");
    assert_eq!(message, "an [underlay] to reach it through");
    let peer_toml = |name: &str, address: &str| {
        let peer_table = format!("[[peer]]\nname = \"{name}\"\naddress = \"{address}\"");
        overlay("address = \"192.0.2.11\"", "", &format!("{REMOTE}\n{peer_table}"))
    };
    let name_error =
        |name: &str| conflict_message(&peer_toml(name, "192.0.2.14"), 27, 8, "peer[2].name");
    assert_eq!(name_error("b"), "a name that no other peer has");
    assert!(name_error("eth0").contains("the underlay's device"));
    let address_error =
        |address: &str| conflict_message(&peer_toml("d", address), 28, 11, "peer[2].address");
    assert_eq!(address_error("192.0.2.12"), "an address not used by peer `b`");
    assert!(address_error("192.0.2.11").contains("this host's own"));
    assert_eq!(address_error("2001:db8::1"), "an IPv4 address, to match [underlay]");
    let mixed_families = overlay_with("[[peer]]\nname = \"d\"\naddress = \"2001:db8::1\"");
    let message = conflict_message(&mixed_families, 28, 11, "peer[2].address");
    assert_eq!(message, "an IPv4 address, to match peer `b`");
    let ipv6_toml = |lines: &str| {
        overlay(&format!("address = \"2001:db8::1\"\n{lines}"), "", REMOTE)
            .replace("192.0.2.", "2001:db8::")
    };
    conflict_message(&ipv6_toml("udp_checksum = false"), 4, 16, "underlay.udp_checksum");
    conflict_message(&ipv6_toml("advertise = \"198.51.100.1\""), 4, 13, "underlay.advertise");
}

#[test]
fn ports_and_parent_devices_must_not_reuse_the_name_of_a_peer_or_the_underlay() {
    let port = |name: &str, rest: &str| {
        overlay_with(&format!("[[port]]\nname = \"{name}\"\nnetwork = \"web\"\n{rest}"))
    };
    let message = conflict_message(&port("b", "kind = \"memory\""), 27, 8, "port[1].name");
    assert!(message.contains("a peer"), "{message}");
    conflict_message(&port("eth0", "kind = \"memory\""), 27, 8, "port[1].name");
    conflict_message(&port("x", "kind = \"device\"\ndevice = \"eth0\""), 30, 10, "port[1].device");
    let with_bridge = |lines| overlay_with(&bridge_toml("x", lines));
    conflict_message(&with_bridge("parent = \"b\""), 29, 10, "network[1].parent");
    assert!(parse(&with_bridge("parent = \"eth0\"")).is_ok());
    conflict_message(&with_bridge("parent = \"eth0\"\nio = \"af_xdp\""), 30, 6, "network[1].io");
}

#[test]
fn remote_addresses_must_be_free_and_in_a_subnet() {
    let assert_invalid = |lines: &str, column, key: &str| {
        conflict_message(&overlay("", "", lines), 25, column, &format!("remote[0].{key}"))
    };
    let address_error =
        |address: &str| assert_invalid(&format!("address = \"{address}\""), 11, "address");
    assert!(address_error("10.0.8.70").contains("an address in a subnet of `web`"));
    assert!(address_error("10.0.9.1").contains("the gateway's"));
    assert!(address_error("10.0.9.9").contains("reserved"));
    assert_eq!(address_error("10.0.9.2"), "an address not used by port `p`");
    address_error("10.0.9.255");
    address_error("10.0.9.70/25");
    let mac_conflict = |mac: &str| assert_invalid(&format!("mac = \"{mac}\""), 7, "mac");
    assert_eq!(mac_conflict("02:00:00:00:00:02"), "a MAC address not used by port `p`");
    assert!(mac_conflict("02:42:0a:00:09:01").contains("the gateway's"));
    let message = assert_invalid("address = [\"10.0.9.7\", \"10.0.9.7\"]", 24, "address[1]");
    assert_eq!(message, "each address of this remote listed once");
    assert_rejected(&overlay("", "", ""), 22, 1, "remote[0].address", Kind::MissingKey);
    let with_second_remote = |lines: &str| {
        overlay_with(&format!("[[remote]]\nnetwork = \"web\"\npeer = \"c\"\n{lines}"))
    };
    let message = conflict_message(&with_second_remote(REMOTE), 29, 11, "remote[1].address");
    assert_eq!(message, "an address not used by remote 10.0.9.70 on `b`");
    // This MAC address collides with the one that the first remote derives from its IP address.
    conflict_message(&with_second_remote("mac = \"02:42:0a:00:09:46\""), 29, 7, "remote[1].mac");
    let colliding_macs = "address = \"10.0.9.3\"\n[[remote]]\nnetwork = \"web\"\npeer = \"b\"\n\
                   mac = \"02:42:0a:00:09:03\"";
    conflict_message(&with_second_remote(colliding_macs), 33, 7, "remote[2].mac");
}

#[test]
fn remote_endpoints_must_refer_to_an_existing_peer_and_overlay() {
    let remote_toml = |network: &str, peer: &str| {
        overlay_with(&format!(
            "[[remote]]\nnetwork = \"{network}\"\npeer = \"{peer}\"\naddress = \"10.0.9.71\""
        ))
    };
    assert!(parse(&remote_toml("web", "c")).is_ok());
    let problem =
        assert_rejected(&remote_toml("wbe", "c"), 27, 11, "remote[1].network", Kind::Conflict);
    assert_eq!(problem.advice, "did you mean `web`?");
    let problem =
        assert_rejected(&remote_toml("web", "x"), 28, 8, "remote[1].peer", Kind::Conflict);
    assert_eq!((&*problem.expected, &*problem.advice), ("the name of a peer", "did you mean `b`?"));
    let bridge_remote = remote_toml("lan", "c") + "\n" + &bridge_toml("lan", "");
    assert_eq!(conflict_message(&bridge_remote, 27, 11, "remote[1].network"), "an overlay network");
    // An invalid peer gives one error, and no second one from the remote that refers to it.
    let toml = remote_toml("web", "c").replace("192.0.2.13", "192.0.2.12");
    assert_eq!(error_positions(&toml).len(), 1);
}

#[test]
fn a_peer_has_an_address_a_host_name_or_only_a_fingerprint() {
    use crate::{PeerAddress, PeerConfig};
    let fingerprint = format!("sha256:{}", "0f".repeat(32));
    let read = |address: serde_json::Value| {
        let mut body =
            serde_json::json!({ "name": "b", "fingerprint": fingerprint, "address": address });
        body.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let peer = PeerConfig::from_json(body.clone()).ok()?;
        assert_eq!(peer.to_json(), body);
        Some(peer.address)
    };
    assert_eq!(read("192.0.2.12".into()), Some(PeerAddress::Ip([192, 0, 2, 12].into())));
    assert_eq!(read("b.example".into()), Some(PeerAddress::Name("b.example".to_owned())));
    assert_eq!(read(serde_json::Value::Null), Some(PeerAddress::Any));
    for invalid in ["", "192.0.2", "192.0.2.256", "0.0.0.0", "b.example:4500", "b example"] {
        assert_eq!(read(invalid.into()), None, "{invalid}");
    }
    for invalid in [&[][..], &["b.example", "2001:db8::12"], &["192.0.2.12", "b.example"]] {
        assert_eq!(read(invalid.into()), None, "{invalid:?}");
    }
    let problems = PeerConfig::from_json(serde_json::json!({ "name": "b" })).unwrap_err();
    assert_eq!(problems[0].kind, Kind::MissingKey);
}

#[test]
fn fragmentation_allows_a_larger_mtu_and_needs_udp_sockets() {
    let parse = |underlay: &str| {
        let text = overlay(underlay, "mtu = 1500\nfragment = true\nvni = 5000", REMOTE);
        crate::Configuration::parse(&text, "test").map_err(|report| report.to_string())
    };
    assert!(parse("mtu = 1500").unwrap().networks[0].fragment);
    for underlay in ["io = \"af_xdp\"", "direct_return = true"] {
        assert!(parse(underlay).unwrap_err().contains("only UDP sockets fragment"), "{underlay}");
    }
}
