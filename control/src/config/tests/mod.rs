//! Tests of configuration parsing, defaults and the output of `heddle check`.

mod cluster;
mod dns;
mod encryption;
mod outside;
mod overlay;
mod published;
mod refused;
mod robust;
mod service;
mod way_out;

use std::path::Path as FilePath;

use super::*;

/// Every key of this version.
const FULL: &str = r#"
[host]
name    = "host-a"
workers = [2, 3]
state   = "/tmp/heddle-a"
api     = "/tmp/heddle-a/api.sock"
metrics = "off"
memory  = "256MiB"

[[network]]
name       = "web"
driver     = "bridge"
subnets    = ["10.0.9.0/24", "fd00:9::/64"]
gateway    = "10.0.9.254"
gateway6   = "fd00:9::ff"
ip_range   = ["10.0.9.64/26"]
reserved   = { router = "10.0.9.9" }
internal   = true
isolated   = true
anti_spoof = false
mtu        = 9000
ageing     = "2m"
mac_limit  = 7
multicast_snooping = false

[[network]]
name   = "plain"
driver = "bridge"

[[network]]
name     = "lan10"
driver   = "vlan"
parent   = "eth1"
vlan     = 10
io       = "af_packet"
subnets  = ["192.168.10.0/24"]
reserved = { router = "192.168.10.1" }

[[network]]
name   = "all"
driver = "vlan"
parent = "eth1"
trunk  = [20, 10]
native = 1

[[network]]
name     = "house"
driver   = "bridge"
parent   = "eth2"
subnets  = ["192.168.57.0/24", "fd00:57::/64"]
gateway  = "192.168.57.11"
ip_range = "192.168.57.64/28"
reserved = { router = "192.168.57.1", router6 = "fd00:57::1" }

[[port]]
network = "web"
name    = "web-1"
kind    = "tap"
netns   = "web-1"
device  = "net0"
address = ["10.0.9.65/24", "fd00:9::65"]
reuse   = true
mac     = "02:42:0a:00:09:41"
aliases = ["db", "db.local"]
acl     = ["deny tcp to any port 25", "allow any"]
dscp    = "af41"
mirror_to = { port = "probe", filter = "tcp l4 port 80", snaplen = "128B" }
limits  = { storm = "1000pps", rate = ["1Gbps", "100kpps"], ingress = { rate = "2Gbps", burst = "1MiB" } }

[[port]]
network = "plain"
name    = "probe"
kind    = "memory"

[[port]]
network = "lan10"
name    = "db"
kind    = "veth"
netns   = "db"
io      = "af_xdp"

[[port]]
network = "all"
name    = "vm"
kind    = "device"
device  = "vm0"

[[port]]
network = "all"
name    = "router"
kind    = "device"
netns   = "/run/netns/router"
device  = "wan"
io      = "af_packet"

[underlay]
device       = "eth0"
address      = "192.0.2.11"
advertise    = "198.51.100.7"
io           = "udp"
vxlan_port   = 8472
mtu          = 1400
udp_checksum = true

[encryption]
port      = 7000
cipher    = "aes-256-gcm"
rotate    = { time = "1h30m", packets = 1000000, bytes = "1TiB" }
udp_encap = "always"

[cluster]
listen = "192.0.2.11:7000"
join   = ["192.0.2.10", "manager.example:7000"]

[[peer]]
name        = "host-b"
address     = "192.0.2.12"
fingerprint = "sha256:000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f"

[[network]]
name             = "far"
driver           = "overlay"
subnets          = ["10.0.20.0/24", "fd00:20::/64"]
vni              = 5000
unknown_neighbor = "drop"
encrypted        = false
mtu              = 1350

[[remote]]
network = "far"
peer    = "host-b"
name    = "far-2"
address = ["10.0.20.70/24", "fd00:20::70"]
mac     = "02:42:0a:00:14:46"

[[remote]]
network = "far"
peer    = "host-b"
address = "10.0.20.71"
"#;

pub(super) fn parse(text: &str) -> Result<Config, Report> {
    Config::parse(text, "heddle.toml")
}

#[test]
fn every_key_is_read() {
    let config = parse(FULL).unwrap();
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
    let tap = Device::Tap { netns: Netns::Name("web-1".into()), name: "net0".into() };
    assert_eq!(port.device, tap);
    assert_eq!(port.addresses[0].to_string(), "10.0.9.65/24");
    assert_eq!(port.addresses[1].to_string(), "fd00:9::65");
    assert_eq!(port.mac.unwrap().to_string(), "02:42:0a:00:09:41");
    assert_eq!(port.aliases, ["db", "db.local"]);
    assert_eq!(port.acl.as_ref().map(Vec::len), Some(2));
    assert_eq!(port.dscp.unwrap().to_string(), "af41");
    assert_eq!(port.limits.storm, Some(units::PacketRate(1000)));
    let packets = Some(units::PacketRate(100_000));
    let egress = Rates { bits: Some(units::BitRate(1_000_000_000)), packets, burst: None };
    assert_eq!(port.limits.egress, egress);
    let (bits, burst) = (Some(units::BitRate(2_000_000_000)), Some(units::Size(1 << 20)));
    assert_eq!(port.limits.ingress, Rates { bits, packets, burst });
}

#[test]
fn defaults_are_filled_in() {
    let text = "[[network]]\nname = \"n\"\ndriver = \"bridge\"\nsubnets = \"10.1.0.0/16\"\nmtu = \"auto\"\n\
                [[port]]\nnetwork = \"n\"\nname = \"p\"\nkind = \"tap\"\nnetns = \"/run/netns/p\"\n\
                [[port]]\nnetwork = \"n\"\nname = \"q\"\nkind = \"handover\"\ndevice = \"q\"";
    let config = parse(text).unwrap();
    assert_eq!(config.host, Host::default());
    let network = &config.networks[0];
    assert_eq!(network.subnets[0].gateway.unwrap().to_string(), "10.1.0.1");
    assert!(network.anti_spoof && !network.internal && !network.isolated);
    assert!(network.multicast_snooping);
    assert_eq!((network.mtu.bytes(), network.mac_limit), (1500, 1024));
    let netns = Netns::Path("/run/netns/p".into());
    assert_eq!(config.ports[0].device, Device::Tap { netns, name: "eth0".into() });
    assert_eq!([&config.ports[0], &config.ports[1]].map(|port| port.reuse), [false, true]);
    assert_eq!(parse("").unwrap(), Config::default());
}

#[test]
fn different_networks_may_use_the_same_addresses() {
    let network = |name: &str| {
        format!(
            "[[network]]\nname = \"{name}\"\ndriver = \"bridge\"\nsubnets = [\"10.0.0.0/24\"]\n"
        )
    };
    let port = |name: &str, network: &str| {
        format!(
            "[[port]]\nnetwork = \"{network}\"\nname = \"{name}\"\nkind = \"memory\"\n\
             address = \"10.0.0.2\"\nmac = \"02:00:00:00:00:01\"\n"
        )
    };
    let text = [network("a"), network("b"), port("p", "a"), port("q", "b")].concat();
    assert_eq!(parse(&text).unwrap().ports.len(), 2);
}

#[test]
fn json_bodies_read_back() {
    let config = parse(FULL).unwrap();
    for network in &config.networks {
        assert_eq!(Network::from_json(network.to_json()).as_ref(), Ok(network));
    }
    for port in &config.ports {
        assert_eq!(Port::from_json(port.to_json()).as_ref(), Ok(port));
    }
}

#[test]
fn json_bodies_are_checked_like_the_file() {
    let body = serde_json::json!({ "name": "n", "driver": "bridge", "subnet": ["10.0.0.0/24"], "mtu": 1.5 });
    let problems = Network::from_json(body).unwrap_err();
    let words: Vec<String> = problems.iter().map(Problem::to_string).collect();
    assert!(
        words[0].contains("subnet: unknown key") && words[0].contains("`subnets`"),
        "{words:?}"
    );
    assert!(words[1].starts_with("mtu: wrong type: found float 1.5"), "{words:?}");
    assert!(Network::from_json(serde_json::json!([])).is_err());
    assert!(Port::from_json(serde_json::json!({})).unwrap_err().len() == 3);
}

#[test]
fn check_explains_what_there_would_be() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("heddle.toml");
    std::fs::write(&path, FULL).unwrap();
    let words = check(&path).unwrap().to_string();
    for line in [
        "6 networks, 5 ports",
        "underlay eth0, address 192.0.2.11, mtu 1400, io udp, VXLAN on port 8472",
        "peer     host-b at 192.0.2.12, 2 remotes",
        "network far (overlay), vni 5000; mtu 1350; ARP/ND requests for unknown neighbours are \
         dropped",
        "network web (bridge), mtu 9000; internal: no external access; isolated",
        "subnet   10.0.9.0/24, gateway 10.0.9.254, automatic addresses from 10.0.9.64/26",
        "reserved 10.0.9.9 for router",
        "learns   up to 7 MAC addresses per port, ageing time 2m",
        "port     web-1, tap net0 in web-1, mac 02:42:0a:00:09:41, 10.0.9.65/24, fd00:9::65/64",
        "no subnets",
    ] {
        assert!(words.contains(line), "{line}\nis not in\n{words}");
    }
    for (io, checksums) in [
        ("udp", "\n"),
        ("af_xdp", " without checksums\n"),
        ("auto", ", without checksums when using af_xdp\n"),
    ] {
        let text = FULL.replace("udp_checksum = true", "").replace("\"udp\"", &format!("\"{io}\""));
        std::fs::write(&path, text).unwrap();
        let (words, line) = (check(&path).unwrap().to_string(), format!("port 8472{checksums}"));
        assert!(words.contains(&line), "{io}: {words}");
    }
    std::fs::write(&path, FULL.replace("10.0.9.64/26", "10.0.9.65/32")).unwrap();
    assert!(check(&path).is_ok());
    let automatic = FULL.replace("address = [\"10.0.9.65/24\", \"fd00:9::65\"]", "");
    std::fs::write(&path, automatic.replace("\"10.0.9.64/26\"", "\"10.0.9.9/32\"")).unwrap();
    let report = check(&path).unwrap_err().to_string();
    assert!(report.contains("no address is left in 10.0.9.9/32"), "{report}");
    assert_eq!(
        check(FilePath::new("/nonexistent")).unwrap_err().problems[0].kind,
        Kind::Unreadable
    );
}
