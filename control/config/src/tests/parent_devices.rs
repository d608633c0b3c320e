//! Tests of port kinds and of networks with a parent device.

use dataplane::wire::vlan::Vid;

use super::rejected::memory_port;
use super::*;

fn parent_toml(name: &str, driver: &str, lines: &str) -> String {
    format!("[[network]]\nname = \"{name}\"\ndriver = \"{driver}\"\nparent = \"eth1\"\n{lines}\n")
}

fn vids(numbers: &[u16]) -> Vec<Vid> {
    numbers.iter().filter_map(|&number| Vid::new(number)).collect()
}

/// The "expected" text of the configuration's only error, which must be a conflict at `key`.
#[track_caller]
fn conflict_message(text: &str, key: &str) -> String {
    let (found_key, kind, expected) = only_problem(text);
    assert_eq!((&*found_key, kind), (key, Kind::Conflict), "{expected}");
    expected
}

#[test]
fn parses_the_device_of_each_kind_of_port() {
    let config = parse(FULL_CONFIG).unwrap();
    let (netns, name) = (Netns::Name("db".to_owned()), "eth0".to_owned());
    assert_eq!(config.ports[2].device, PortDevice::Veth { netns, name, io: Io::AfXdp });
    let device = PortDevice::Existing { netns: None, name: "vm0".to_owned(), io: Io::Auto };
    assert_eq!(config.ports[3].device, device);
    let netns_device = &config.ports[4].device;
    assert_eq!(netns_device.netns(), Some(&Netns::Path("/run/netns/router".into())));
    assert_eq!((netns_device.name(), netns_device.io()), (Some("wan"), Some(Io::AfPacket)));
    let kinds: Vec<&str> = config.ports.iter().map(|port| port.device.kind()).collect();
    assert_eq!(kinds, ["tap", "memory", "veth", "device", "device"]);
}

#[test]
fn parses_untagged_vlan_and_trunk_parents() {
    let config = parse(FULL_CONFIG).unwrap();
    let [_, _, lan10, trunked, untagged, _] = &config.networks[..] else { panic!("six networks") };
    let parent = |device: &str, io, lan| {
        let (device, kind) = (device.to_owned(), ParentKind::Macvlan);
        Some(Parent { device, io, prefer_offload: false, lan, kind })
    };
    let vid = Vid::new(10).unwrap();
    assert_eq!(lan10.parent, parent("eth1", Io::AfPacket, Lan::Vlan(vid)));
    let trunk = Trunk { tagged: vids(&[10, 20]), native: Vid::new(1) };
    assert_eq!(trunked.parent, parent("eth1", Io::Auto, Lan::Trunk(trunk)));
    let with_offload = |parent| Parent { prefer_offload: true, ..parent };
    assert_eq!(untagged.parent, parent("eth2", Io::Auto, Lan::Untagged).map(with_offload));
    // Anti-spoofing is off on a trunk, because the hosts behind it use their own addresses.
    assert!(lan10.anti_spoof && !trunked.anti_spoof && untagged.anti_spoof);
    // With a parent device, the gateway does not default to the subnet's first address.
    assert_eq!(lan10.subnets[0].gateway, None);
    assert_eq!(untagged.subnets[0].gateway, Some("192.168.57.11".parse().unwrap()));
    assert_eq!(untagged.subnets[1].gateway, None);
}

#[test]
fn default_route_uses_the_address_reserved_as_router_before_the_gateway() {
    let config = parse(FULL_CONFIG).unwrap();
    let next_hops = |network: usize| -> Vec<String> {
        config.networks[network].next_hops().map(|address| address.to_string()).collect()
    };
    // An internal network has no next hops.
    assert_eq!(next_hops(0), [""; 0]);
    assert_eq!(next_hops(2), ["192.168.10.1"]);
    assert_eq!(next_hops(4), ["192.168.57.1", "fd00:57::1", "192.168.57.11"]);
    let first_next_hop = |reserved: &str| {
        let config = parse(&format!("{WEB_TOML}reserved = {{ {reserved} }}")).unwrap();
        config.networks[0].next_hops().next().unwrap().to_string()
    };
    assert_eq!(first_next_hop("r = \"10.0.9.9\""), "10.0.9.1");
    assert_eq!(first_next_hop("router = \"10.0.9.9\""), "10.0.9.9");
    let toml = format!("{WEB_TOML}reserved = {{ router6 = \"10.0.9.9\" }}");
    assert!(conflict_message(&toml, "network[0].reserved.router6").starts_with("an IPv6 address"));
}

#[test]
fn keys_that_do_not_apply_to_the_driver_or_port_kind_are_rejected() {
    let assert_rejected =
        |text: &str, line, key: &str, kind| assert_rejected(text, line, 1, key, kind);
    for key in ["vlan = 10", "trunk = [10]", "native = 1"] {
        let key_name = key.split(' ').next().unwrap();
        let toml = parent_toml("n", "bridge", key);
        assert_rejected(&toml, 5, &format!("network[0].{key_name}"), Kind::Conflict);
    }
    assert_rejected(&parent_toml("n", "vlan", ""), 1, "network[0].vlan", Kind::MissingKey);
    let vlan_and_trunk = parent_toml("n", "vlan", "vlan = 10\ntrunk = [20]");
    assert_rejected(&vlan_and_trunk, 6, "network[0].trunk", Kind::Conflict);
    let vlan_and_native = parent_toml("n", "vlan", "vlan = 10\nnative = 1");
    assert_rejected(&vlan_and_native, 6, "network[0].native", Kind::Conflict);
    assert_rejected(&bridge_toml("n", "io = \"auto\""), 4, "network[0].io", Kind::Conflict);
    let without_parent = "[[network]]\nname = \"n\"\ndriver = \"vlan\"\nvlan = 10\nio = \"auto\"";
    assert_rejected(without_parent, 5, "network[0].io", Kind::Conflict);
    assert_rejected(&memory_port("io = \"auto\""), 10, "port[0].io", Kind::Conflict);
    let tap_toml = memory_port("netns = \"n\"\nio = \"af_xdp\"").replace("\"memory\"", "\"tap\"");
    let problem = assert_rejected(&tap_toml, 11, "port[0].io", Kind::Conflict);
    assert_eq!(problem.expected, "`io` only for kind = \"veth\" or \"device\"");
    let veth_toml = memory_port("").replace("\"memory\"", "\"veth\"");
    assert_rejected(&veth_toml, 6, "port[0].netns", Kind::MissingKey);
    let device_toml = memory_port("").replace("\"memory\"", "\"device\"");
    assert_rejected(&device_toml, 6, "port[0].device", Kind::MissingKey);
}

#[test]
fn invalid_vlan_ids_and_trunks_are_rejected() {
    let assert_invalid = |lines: &str, column, key: &str, kind| {
        let toml = parent_toml("n", "vlan", lines);
        assert_rejected(&toml, 5, column, &format!("network[0].{key}"), kind)
    };
    for vid in ["0", "4095", "-1", "65546"] {
        let problem = assert_invalid(&format!("vlan = {vid}"), 8, "vlan", Kind::BadValue);
        assert_eq!(problem.expected, "an integer from 1 to 4094");
    }
    assert_invalid("vlan = \"10\"", 8, "vlan", Kind::WrongType);
    assert_invalid("trunk = []", 9, "trunk", Kind::BadValue);
    assert_invalid("trunk = [10, 4095]", 14, "trunk[1]", Kind::BadValue);
    assert_invalid("trunk = [10, 10]", 14, "trunk[1]", Kind::Conflict);
    assert_invalid("trunk = [1, 10]\nnative = 1", 10, "trunk[0]", Kind::Conflict);
    assert_invalid("subnets = [\"10.0.0.0/24\"]\ntrunk = [10]", 11, "subnets", Kind::Conflict);
    assert_invalid("anti_spoof = true\ntrunk = [10]", 14, "anti_spoof", Kind::Conflict);
    let ids: Vec<String> = (1..=4094).map(|vid| vid.to_string()).collect();
    let config = parse(&parent_toml("n", "vlan", &format!("trunk = [{}]", ids.join(",")))).unwrap();
    assert_eq!(
        NetworkConfig::from_json(config.networks[0].to_json()).as_ref(),
        Ok(&config.networks[0])
    );
}

#[test]
fn networks_on_one_parent_must_use_different_vlans() {
    let untagged = parent_toml("house", "bridge", "");
    let (vlan10, vlan1) =
        (parent_toml("ten", "vlan", "vlan = 10"), parent_toml("one", "vlan", "vlan = 1"));
    let trunk = parent_toml("trunk", "vlan", "trunk = [10, 20]\nnative = 1");
    let subtrunk = parent_toml("same", "vlan", "trunk = [20]\nnative = 1");
    for networks in [[&untagged, &vlan10, &trunk, &subtrunk], [&vlan1, &vlan10, &subtrunk, &trunk]]
    {
        parse(&networks.map(String::as_str).concat()).unwrap();
    }
    let error_for = |networks: &[&String], key: &str| {
        let toml: String = networks.iter().map(|network| network.as_str()).collect();
        conflict_message(&toml, &format!("network[{}].{key}", networks.len() - 1))
    };
    let second_untagged = untagged.replace("house", "again");
    let expected = "a parent other than eth1, whose untagged frames belong to network `house`";
    assert_eq!(error_for(&[&untagged, &second_untagged], "parent"), expected);
    let message = error_for(&[&vlan10, &vlan10.replace("\"ten\"", "\"more\"")], "vlan");
    assert_eq!(message, "a VLAN of eth1 not used by network `ten`");
    let message = error_for(&[&trunk, &subtrunk.replace("native = 1", "native = 2")], "native");
    assert_eq!(message, "1, the native VLAN of eth1 set by network `trunk`");
    // The untagged network and the VLAN 1 network conflict once a trunk makes VLAN 1 native,
    // whichever is defined last.
    let message = error_for(&[&trunk, &vlan1, &untagged], "parent");
    assert!(message.contains("(set by `trunk`) belongs to network `one`"), "{message}");
    let message = error_for(&[&trunk, &untagged, &vlan1], "vlan");
    assert!(message.contains("(set by `trunk`), which belongs to network `house`"), "{message}");
    assert!(
        error_for(&[&untagged, &vlan1, &trunk], "native").contains("`one`, since the untagged")
    );
}

#[test]
fn networks_on_one_parent_must_agree_on_the_io_backend() {
    let vlan_toml = |vid: u16, io: &str| {
        parent_toml(&format!("n{vid}"), "vlan", &format!("vlan = {vid}\nio = \"{io}\""))
    };
    let shared_parent = vlan_toml(1, "auto") + &vlan_toml(2, "af_xdp") + &vlan_toml(3, "auto");
    parse(&(shared_parent.clone() + &vlan_toml(4, "af_xdp"))).unwrap();
    let message = conflict_message(&(shared_parent + &vlan_toml(4, "af_packet")), "network[3].io");
    assert_eq!(message, "`af_xdp`, which network `n2` sets for eth1");
    let toml = vlan_toml(1, "udp");
    assert_rejected(&toml, 6, 6, "network[0].io", Kind::BadValue);
}

#[test]
fn device_cannot_be_used_by_two_ports_or_a_port_and_a_parent() {
    let lan_toml = parent_toml("lan", "bridge", "");
    let port_toml = |name: &str, lines: &str| {
        format!("[[port]]\nnetwork = \"lan\"\nname = \"{name}\"\nkind = \"device\"\n{lines}\n")
    };
    let error_for = |ports: &str, key| conflict_message(&format!("{lan_toml}{ports}"), key);
    let message = error_for(&port_toml("p", "device = \"eth1\""), "port[0].device");
    assert_eq!(message, "a device that is not the parent of network `lan`");
    let message = error_for(&port_toml("eth1", "device = \"eth9\""), "port[0].name");
    assert_eq!(message, "a name not used by the parent of network `lan`");
    // A device of the same name in another namespace does not conflict with the parent.
    parse(&(lan_toml.clone() + &port_toml("p", "device = \"eth1\"\nnetns = \"n\""))).unwrap();
    let same_device = port_toml("p", "device = \"a\"") + &port_toml("q", "device = \"a\"");
    let message = error_for(&same_device, "port[1].device");
    assert_eq!(message, "a device not used by port `p` in heddle's namespace");
    let device_and_veth = port_toml("p", "device = \"a\"\nnetns = \"n\"")
        + &port_toml("q", "device = \"a\"\nnetns = \"n\"").replace("\"device\"", "\"veth\"");
    assert_eq!(error_positions(&(lan_toml.clone() + &device_and_veth)).len(), 1);

    // The conflict is also detected if the network is added after the port, as happens at run time.
    let mut validator = ObjectValidator::default();
    let config = parse(&(lan_toml + &port_toml("p", "device = \"eth2\""))).unwrap();
    validator.add_network(&config.networks[0]).unwrap();
    validator.add_port(&config.ports[0]).unwrap();
    for (device, expected) in
        [("eth2", "a device not used by port `p`"), ("p", "name is not used by port `p`")]
    {
        let body = json!({ "name": "n", "driver": "bridge", "parent": device });
        let problems = validator.add_network(&NetworkConfig::from_json(body).unwrap()).unwrap_err();
        assert!(problems[0].expected.contains(expected), "{problems:?}");
    }
}

#[test]
fn af_xdp_parent_device_rejects_trunks_and_networks_without_anti_spoofing() {
    let xdp_network = parent_toml("xdp", "vlan", "vlan = 10\nio = \"af_xdp\"");
    let trunk = parent_toml("trunk", "vlan", "trunk = [20]");
    let no_anti_spoof = parent_toml("open", "bridge", "anti_spoof = false");
    parse(&(xdp_network.clone() + &parent_toml("more", "vlan", "vlan = 11"))).unwrap();
    parse(&(trunk.clone() + &no_anti_spoof)).unwrap();
    parse(&(xdp_network.replace("af_xdp", "af_packet") + &trunk + &no_anti_spoof)).unwrap();
    let needs_known_macs = "known MAC addresses only, since network `xdp` uses af_xdp on eth1";
    let needs_af_packet = "`af_packet` or `auto`, since any MAC address may appear on";
    let cases = [(trunk, "trunk", "trunk"), (no_anti_spoof, "anti_spoof", "open")];
    for (network, key, name) in cases {
        let toml = format!("{xdp_network}{network}");
        assert_eq!(conflict_message(&toml, &format!("network[1].{key}")), needs_known_macs);
        let message = conflict_message(&format!("{network}{xdp_network}"), "network[1].io");
        assert_eq!(message, format!("{needs_af_packet} network `{name}`"));
        let toml = network + "io = \"af_xdp\"\n";
        let message = conflict_message(&toml, "network[0].io");
        assert_eq!(message, format!("{needs_af_packet} this network"));
        let advice = &parse(&toml).unwrap_err().problems[0].advice;
        let advice_suffix =
            "(at most 4096) and leaves the rest to the host; af_packet has no such limit";
        assert!(advice.ends_with(advice_suffix), "{advice}");
    }
}

/// The limit includes each network's gateway MAC address.
#[test]
fn af_xdp_parent_is_limited_to_4096_mac_addresses() {
    let subnet_line = |number: u8| format!("subnets = [\"10.{number}.0.0/16\"]");
    let vlan_toml = |number: u8, lines: &str| {
        let lines = format!("vlan = {number}\n{}\n{lines}", subnet_line(number));
        parent_toml(&format!("n{number}"), "vlan", &lines)
    };
    let ports_toml = |count: usize| -> String {
        let port = |number: usize| {
            format!("[[port]]\nname = \"p{number}\"\nnetwork = \"n1\"\nkind = \"memory\"\n")
        };
        (0..count).map(port).collect()
    };
    let config_with_io = |io: &str, count| {
        vlan_toml(1, &format!("io = \"{io}\"")) + &vlan_toml(2, "") + &ports_toml(count)
    };
    parse(&config_with_io("af_xdp", 4094)).unwrap();
    parse(&config_with_io("af_packet", 4095)).unwrap();
    parse(&config_with_io("auto", 4095)).unwrap();
    let message = conflict_message(&config_with_io("af_xdp", 4095), "port[4094].network");
    assert_eq!(message, "at most 4096 MAC addresses on eth1, which uses af_xdp");
    // The limit also applies if a network is added after the ports, as happens at run time.
    let validator_with = |io: &str, count| {
        let config = parse(&config_with_io(io, count)).unwrap();
        let mut validator = ObjectValidator::default();
        config.networks.iter().for_each(|network| validator.add_network(network).unwrap());
        config.ports.iter().for_each(|port| validator.add_port(port).unwrap());
        validator
    };
    let af_xdp_network = parse(&vlan_toml(3, "io = \"af_xdp\"")).unwrap().networks.remove(0);
    validator_with("auto", 4093).add_network(&af_xdp_network).unwrap();
    let problem = validator_with("auto", 4094).add_network(&af_xdp_network).unwrap_err().remove(0);
    assert_eq!(problem.key.to_string(), "io");
    assert!(problem.expected.ends_with("eth1 has 4097 MAC addresses"), "{problem}");
    let auto_network = parse(&vlan_toml(3, "")).unwrap().networks.remove(0);
    let problem = validator_with("af_xdp", 4094).add_network(&auto_network).unwrap_err().remove(0);
    assert_eq!(problem.key.to_string(), "parent");
    assert_eq!(problem.found, "eth1 has 4097 MAC addresses");
}

#[test]
fn ipvlan_and_named_bridges_reject_incompatible_keys() {
    let ipvlan_toml =
        |driver, lines: &str| parent_toml("n", driver, &format!("ipvlan = true\n{lines}"));
    for (text, key) in [
        (bridge_toml("n", "ipvlan = true"), "ipvlan"),
        (ipvlan_toml("vlan", "trunk = [10]"), "ipvlan"),
        (ipvlan_toml("bridge", "io = \"af_xdp\""), "io"),
        (ipvlan_toml("bridge", "anti_spoof = false"), "anti_spoof"),
        (bridge_toml("n", "bridge = \"brnet\"\nparent = \"eth1\""), "parent"),
        (parent_toml("n", "vlan", "vlan = 10\nbridge = \"brnet\""), "bridge"),
    ] {
        conflict_message(&text, &format!("network[0].{key}"));
    }
}
