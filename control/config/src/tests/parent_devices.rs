//! Tests of port kinds and of networks with a parent device.

use dataplane::wire::vlan::Vid;

use super::refused::{memory, problems, refused};
use super::*;

/// A network `name` with the parent `eth1` and these further lines.
fn plugged(name: &str, driver: &str, lines: &str) -> String {
    format!("[[network]]\nname = \"{name}\"\ndriver = \"{driver}\"\nparent = \"eth1\"\n{lines}\n")
}

fn vids(numbers: &[u16]) -> Vec<Vid> {
    numbers.iter().filter_map(|&number| Vid::new(number)).collect()
}

/// What is expected in the place of the only thing that is wrong.
#[track_caller]
fn expected(text: &str, key: &str) -> String {
    let report = parse(text).expect_err("must be refused");
    let [problem] = &report.problems[..] else { panic!("{report}") };
    assert_eq!(
        (problem.key.to_string(), problem.kind),
        (key.to_owned(), Kind::Conflict),
        "{report}"
    );
    problem.expected.clone()
}

#[test]
fn kinds_of_ports_are_read() {
    let config = parse(FULL).unwrap();
    let veth = Device::Veth {
        netns: Netns::Name("db".to_owned()),
        name: "eth0".to_owned(),
        io: Io::AfXdp,
    };
    assert_eq!(config.ports[2].device, veth);
    let device = Device::Existing { netns: None, name: "vm0".to_owned(), io: Io::Auto };
    assert_eq!(config.ports[3].device, device);
    let elsewhere = &config.ports[4].device;
    assert_eq!(elsewhere.netns(), Some(&Netns::Path("/run/netns/router".into())));
    assert_eq!((elsewhere.name(), elsewhere.io()), (Some("wan"), Some(Io::AfPacket)));
    let kinds: Vec<&str> = config.ports.iter().map(|port| port.device.kind()).collect();
    assert_eq!(kinds, ["tap", "memory", "veth", "device", "device"]);
}

#[test]
fn parents_are_read() {
    let config = parse(FULL).unwrap();
    let [_, _, lan10, all, house, _] = &config.networks[..] else { panic!("six networks") };
    let parent = |device: &str, io, lan| {
        Some(Parent {
            device: device.to_owned(),
            io,
            prefer_offload: false,
            lan,
            kind: Default::default(),
        })
    };
    let vid = Vid::new(10).unwrap();
    assert_eq!(lan10.parent, parent("eth1", Io::AfPacket, Lan::Vlan(vid)));
    let trunk = Trunk { tagged: vids(&[10, 20]), native: Vid::new(1) };
    assert_eq!(all.parent, parent("eth1", Io::Auto, Lan::Trunk(trunk)));
    let prefers = |parent| Parent { prefer_offload: true, ..parent };
    assert_eq!(house.parent, parent("eth2", Io::Auto, Lan::Untagged).map(prefers));
    // What is behind a trunk has addresses of its own.
    assert!(lan10.anti_spoof && !all.anti_spoof && house.anti_spoof);
    // Nobody's first address is claimed.
    assert_eq!(lan10.subnets[0].gateway, None);
    assert_eq!(house.subnets[0].gateway, Some("192.168.57.11".parse().unwrap()));
    assert_eq!(house.subnets[1].gateway, None);
}

#[test]
fn default_routes_go_to_routers_before_gateways() {
    let config = parse(FULL).unwrap();
    let next_hops = |network: usize| -> Vec<String> {
        config.networks[network].next_hops().map(|address| address.to_string()).collect()
    };
    // Internal.
    assert_eq!(next_hops(0), [""; 0]);
    assert_eq!(next_hops(2), ["192.168.10.1"]);
    assert_eq!(next_hops(4), ["192.168.57.1", "fd00:57::1", "192.168.57.11"]);
    let alone = "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nsubnets = \"10.0.9.0/24\"\n";
    let router = |reserved: &str| {
        let config = parse(&format!("{alone}reserved = {{ {reserved} }}")).unwrap();
        config.networks[0].next_hops().next().unwrap().to_string()
    };
    assert_eq!(router("r = \"10.0.9.9\""), "10.0.9.1");
    assert_eq!(router("router = \"10.0.9.9\""), "10.0.9.9");
    let text = format!("{alone}reserved = {{ router6 = \"10.0.9.9\" }}");
    assert!(expected(&text, "network[0].reserved.router6").starts_with("an IPv6 address"));
}

#[test]
fn keys_belong_to_their_drivers_and_kinds() {
    let refused = |text: &str, line, key: &str, kind| refused(text, line, 1, key, kind);
    for key in ["vlan = 10", "trunk = [10]", "native = 1"] {
        let name = key.split(' ').next().unwrap();
        let text = plugged("n", "bridge", key);
        refused(&text, 5, &format!("network[0].{name}"), Kind::Conflict);
    }
    refused(&plugged("n", "vlan", ""), 1, "network[0].vlan", Kind::MissingKey);
    let both = plugged("n", "vlan", "vlan = 10\ntrunk = [20]");
    refused(&both, 6, "network[0].trunk", Kind::Conflict);
    let native = plugged("n", "vlan", "vlan = 10\nnative = 1");
    refused(&native, 6, "network[0].native", Kind::Conflict);
    let alone = "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nio = \"auto\"";
    refused(alone, 4, "network[0].io", Kind::Conflict);
    let nowhere = "[[network]]\nname = \"n\"\ndriver = \"vlan\"\nvlan = 10";
    refused(nowhere, 1, "network[0].parent", Kind::MissingKey);
    refused(&memory("io = \"auto\""), 10, "port[0].io", Kind::Conflict);
    let tap = memory("netns = \"n\"\nio = \"af_xdp\"").replace("\"memory\"", "\"tap\"");
    let problem = refused(&tap, 11, "port[0].io", Kind::Conflict);
    assert_eq!(problem.expected, "`io` only for kind = \"veth\" or \"device\"");
    let veth = memory("").replace("\"memory\"", "\"veth\"");
    refused(&veth, 6, "port[0].netns", Kind::MissingKey);
    let device = memory("").replace("\"memory\"", "\"device\"");
    refused(&device, 6, "port[0].device", Kind::MissingKey);
}

#[test]
fn vlans_have_numbers() {
    let wrong = |lines: &str, column, key: &str, kind| {
        let text = plugged("n", "vlan", lines);
        refused(&text, 5, column, &format!("network[0].{key}"), kind)
    };
    for vid in ["0", "4095", "-1", "65546"] {
        let problem = wrong(&format!("vlan = {vid}"), 8, "vlan", Kind::BadValue);
        assert_eq!(problem.expected, "an integer from 1 to 4094");
    }
    wrong("vlan = \"10\"", 8, "vlan", Kind::WrongType);
    wrong("trunk = []", 9, "trunk", Kind::BadValue);
    wrong("trunk = [10, 4095]", 14, "trunk[1]", Kind::BadValue);
    wrong("trunk = [10, 10]", 14, "trunk[1]", Kind::Conflict);
    wrong("trunk = [1, 10]\nnative = 1", 10, "trunk[0]", Kind::Conflict);
    wrong("subnets = [\"10.0.0.0/24\"]\ntrunk = [10]", 11, "subnets", Kind::Conflict);
    wrong("anti_spoof = true\ntrunk = [10]", 14, "anti_spoof", Kind::Conflict);
    let all: Vec<String> = (1..=4094).map(|vid| vid.to_string()).collect();
    let config = parse(&plugged("n", "vlan", &format!("trunk = [{}]", all.join(",")))).unwrap();
    assert_eq!(Network::from_json(config.networks[0].to_json()).as_ref(), Ok(&config.networks[0]));
}

#[test]
fn networks_of_one_parent_share_it_without_contradiction() {
    let house = plugged("house", "bridge", "");
    let (ten, one) = (plugged("ten", "vlan", "vlan = 10"), plugged("one", "vlan", "vlan = 1"));
    let trunk = plugged("trunk", "vlan", "trunk = [10, 20]\nnative = 1");
    let same = plugged("same", "vlan", "trunk = [20]\nnative = 1");
    for good in [[&house, &ten, &trunk, &same], [&one, &ten, &same, &trunk]] {
        parse(&good.map(String::as_str).concat()).unwrap();
    }
    let clash = |networks: &[&String], key: &str| {
        let text: String = networks.iter().map(|network| network.as_str()).collect();
        expected(&text, &format!("network[{}].{key}", networks.len() - 1))
    };
    let again = house.replace("house", "again");
    let words = clash(&[&house, &again], "parent");
    assert_eq!(words, "a parent other than eth1, whose untagged frames belong to network `house`");
    let words = clash(&[&ten, &ten.replace("\"ten\"", "\"more\"")], "vlan");
    assert_eq!(words, "a VLAN of eth1 not used by network `ten`");
    let words = clash(&[&trunk, &same.replace("native = 1", "native = 2")], "native");
    assert_eq!(words, "1, the native VLAN of eth1 set by network `trunk`");
    // Two networks would be the native VLAN, whichever comes last.
    assert!(
        clash(&[&trunk, &one, &house], "parent")
            .contains("(set by `trunk`) belongs to network `one`")
    );
    assert!(
        clash(&[&trunk, &house, &one], "vlan")
            .contains("(set by `trunk`), which belongs to network `house`")
    );
    assert!(clash(&[&house, &one, &trunk], "native").contains("`one`, since the untagged"));
}

#[test]
fn who_says_how_a_parent_is_driven_agrees() {
    let network = |vid: u16, io: &str| {
        plugged(&format!("n{vid}"), "vlan", &format!("vlan = {vid}\nio = \"{io}\""))
    };
    let auto = network(1, "auto") + &network(2, "af_xdp") + &network(3, "auto");
    parse(&(auto.clone() + &network(4, "af_xdp"))).unwrap();
    let words = expected(&(auto + &network(4, "af_packet")), "network[3].io");
    assert_eq!(words, "`af_xdp`, which network `n2` sets for eth1");
    let text = network(1, "udp");
    refused(&text, 6, 6, "network[0].io", Kind::BadValue);
}

#[test]
fn a_device_has_one_use() {
    let lan = plugged("lan", "bridge", "");
    let port = |name: &str, lines: &str| {
        format!("[[port]]\nnetwork = \"lan\"\nname = \"{name}\"\nkind = \"device\"\n{lines}\n")
    };
    let words = expected(&(lan.clone() + &port("p", "device = \"eth1\"")), "port[0].device");
    assert_eq!(words, "a device that is not the parent of network `lan`");
    let words = expected(&(lan.clone() + &port("eth1", "device = \"eth9\"")), "port[0].name");
    assert_eq!(words, "a name not used by the parent of network `lan`");
    // In another namespace it is another device.
    parse(&(lan.clone() + &port("p", "device = \"eth1\"\nnetns = \"n\""))).unwrap();
    let twice = port("p", "device = \"a\"") + &port("q", "device = \"a\"");
    let words = expected(&(lan.clone() + &twice), "port[1].device");
    assert_eq!(words, "a device not used by port `p` in heddle's namespace");
    let mixed = port("p", "device = \"a\"\nnetns = \"n\"")
        + &port("q", "device = \"a\"\nnetns = \"n\"").replace("\"device\"", "\"veth\"");
    assert_eq!(problems(&(lan.clone() + &mixed)).len(), 1);

    // A network made at run time comes after the file's ports.
    let mut census = ObjectValidator::default();
    let config = parse(&(lan + &port("p", "device = \"eth2\""))).unwrap();
    census.add_network(&config.networks[0]).unwrap();
    census.add_port(&config.ports[0]).unwrap();
    for (device, expected) in
        [("eth2", "a device not used by port `p`"), ("p", "name is not used by port `p`")]
    {
        let body = serde_json::json!({ "name": "n", "driver": "bridge", "parent": device });
        let problems = census.add_network(&Network::from_json(body).unwrap()).unwrap_err();
        assert!(problems[0].expected.contains(expected), "{problems:?}");
    }
}

/// By AF_XDP a parent is shared only where its stations are known.
#[test]
fn af_xdp_knows_the_stations_of_its_parent() {
    let xdp = plugged("xdp", "vlan", "vlan = 10\nio = \"af_xdp\"");
    let trunk = plugged("trunk", "vlan", "trunk = [20]");
    let open = plugged("open", "bridge", "anti_spoof = false");
    parse(&(xdp.clone() + &plugged("more", "vlan", "vlan = 11"))).unwrap();
    parse(&(trunk.clone() + &open)).unwrap();
    parse(&(xdp.replace("af_xdp", "af_packet") + &trunk + &open)).unwrap();
    let driven = "known MAC addresses only, since network `xdp` uses af_xdp on eth1";
    assert_eq!(expected(&(xdp.clone() + &trunk), "network[1].trunk"), driven);
    assert_eq!(expected(&(xdp.clone() + &open), "network[1].anti_spoof"), driven);
    let behind = |text: &str, key: &str| {
        let words = expected(text, key);
        words
            .strip_prefix("`af_packet` or `auto`, since any MAC address may appear on ")
            .map(str::to_owned)
    };
    let network = |name: &str| Some(format!("network `{name}`"));
    assert_eq!(behind(&(trunk.clone() + &xdp), "network[1].io"), network("trunk"));
    assert_eq!(behind(&(open.clone() + &xdp), "network[1].io"), network("open"));
    for alone in [trunk, open] {
        let text = alone + "io = \"af_xdp\"\n";
        assert_eq!(behind(&text, "network[0].io").as_deref(), Some("this network"));
        let advice = &parse(&text).unwrap_err().problems[0].advice;
        let end = "(at most 4096) and leaves the rest to the host; af_packet has no such limit";
        assert!(advice.ends_with(end), "{advice}");
    }
}

/// heddle's own station in each network counts as well.
#[test]
fn af_xdp_knows_so_many_stations_and_no_more() {
    let subnet = |number: u8| format!("subnets = [\"10.{number}.0.0/16\"]");
    let network = |number: u8, lines: &str| {
        let lines = format!("vlan = {number}\n{}\n{lines}", subnet(number));
        plugged(&format!("n{number}"), "vlan", &lines)
    };
    let ports = |count: usize| -> String {
        let port = |number: usize| {
            format!("[[port]]\nname = \"p{number}\"\nnetwork = \"n1\"\nkind = \"memory\"\n")
        };
        (0..count).map(port).collect()
    };
    let by =
        |io: &str, count| network(1, &format!("io = \"{io}\"")) + &network(2, "") + &ports(count);
    parse(&by("af_xdp", 4094)).unwrap();
    parse(&by("af_packet", 4095)).unwrap();
    parse(&by("auto", 4095)).unwrap();
    let words = expected(&by("af_xdp", 4095), "port[4094].network");
    assert_eq!(words, "at most 4096 MAC addresses on eth1, which uses af_xdp");
    // Objects that are made at run time come in any order.
    let full = |io: &str, count| {
        let config = parse(&by(io, count)).unwrap();
        let mut census = ObjectValidator::default();
        config.networks.iter().for_each(|network| census.add_network(network).unwrap());
        config.ports.iter().for_each(|port| census.add_port(port).unwrap());
        census
    };
    let late = parse(&network(3, "io = \"af_xdp\"")).unwrap().networks.remove(0);
    full("auto", 4093).add_network(&late).unwrap();
    let problem = full("auto", 4094).add_network(&late).unwrap_err().remove(0);
    assert_eq!(problem.key.to_string(), "io");
    assert!(problem.expected.ends_with("eth1 has 4097 MAC addresses"), "{problem}");
    let quiet = parse(&network(3, "")).unwrap().networks.remove(0);
    let problem = full("af_xdp", 4094).add_network(&quiet).unwrap_err().remove(0);
    assert_eq!(
        (problem.key.to_string(), &*problem.found),
        ("parent".to_owned(), "eth1 has 4097 MAC addresses")
    );
}

#[test]
fn ipvlan_and_named_bridges_refuse_what_they_cannot_do() {
    let plain = |lines: &str| format!("[[network]]\nname = \"n\"\ndriver = \"bridge\"\n{lines}\n");
    let ipvlan = |driver, lines: &str| plugged("n", driver, &format!("ipvlan = true\n{lines}"));
    for (text, key) in [
        (plain("ipvlan = true"), "ipvlan"),
        (ipvlan("vlan", "trunk = [10]"), "ipvlan"),
        (ipvlan("bridge", "io = \"af_xdp\""), "io"),
        (ipvlan("bridge", "anti_spoof = false"), "anti_spoof"),
        (plain("bridge = \"brnet\"\nparent = \"eth1\""), "parent"),
        (plugged("n", "vlan", "vlan = 10\nbridge = \"brnet\""), "bridge"),
    ] {
        expected(&text, &format!("network[0].{key}"));
    }
}
