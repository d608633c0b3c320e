//! Tests of the output of `heddle check`.

use super::*;
use crate::testing::{WEB_NETWORK, port};

const FULL_CONFIG: &str = include_str!("../../../config/src/tests/full.toml");

fn check_text(text: &str) -> Result<CheckedFile, Report> {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("heddle.toml");
    std::fs::write(&path, text).unwrap();
    check_file(&Configuration::load(&path)?, &path)
}

#[test]
fn check_summarises_networks_ports_and_the_underlay() {
    let summary = check_text(FULL_CONFIG).unwrap().to_string();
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
        assert!(summary.contains(line), "{line}\nis not in\n{summary}");
    }
    for (io, checksums) in [
        ("udp", "\n"),
        ("af_xdp", " without checksums\n"),
        ("auto", ", without checksums when using af_xdp\n"),
    ] {
        let text =
            FULL_CONFIG.replace("udp_checksum = true", "").replace("\"udp\"", &format!("\"{io}\""));
        let (summary, line) =
            (check_text(&text).unwrap().to_string(), format!("port 8472{checksums}"));
        assert!(summary.contains(&line), "{io}: {summary}");
    }
    assert!(check_text(&FULL_CONFIG.replace("10.0.9.64/26", "10.0.9.65/32")).is_ok());
    let without_addresses = FULL_CONFIG.replace("address = [\"10.0.9.65/24\", \"fd00:9::65\"]", "");
    let text = without_addresses.replace("\"10.0.9.64/26\"", "\"10.0.9.9/32\"");
    let report = check_text(&text).unwrap_err().to_string();
    assert!(report.contains("no address is left in 10.0.9.9/32"), "{report}");
    let report = Configuration::load(Path::new("/nonexistent")).unwrap_err();
    assert_eq!(report.problems[0].kind, Kind::Unreadable);
}

#[test]
fn check_shows_vlan_tagging_on_parents() {
    let summary = check_text(FULL_CONFIG).unwrap().to_string();
    for line in [
        "parent eth1, mtu 1500, io af_packet\n  untagged vlan 1, trunk only\n  \
         tagged   vlan 10, lan10\n  tagged   vlan 20, trunk only\n",
        "parent eth2, mtu 1500, io af_packet\n  untagged house\n",
        "network lan10 (vlan 10 of eth1 using af_packet), mtu 1500",
        "subnet   192.168.10.0/24, no gateway",
        "reserved 192.168.10.1 for router (default route)",
        "network all (trunk of eth1: vlans 10, 20, native 1), mtu 1500",
        "network house (bridge, untagged on eth2), mtu 1500",
        "subnet   192.168.57.0/24, gateway 192.168.57.11, automatic addresses from 192.168.57.64/28",
        "port     db, veth eth0 in db using af_xdp, mac 02:42:c0:a8:0a:02, 192.168.10.2/24 (automatic)",
        "port     vm, device vm0, mac 06:",
        "port     router, device wan in /run/netns/router using af_packet, mac 06:",
    ] {
        assert!(summary.contains(line), "{line}\nis not in\n{summary}");
    }
}

#[test]
fn check_reports_the_egress_device_and_nftables_table() {
    let summary_with =
        |extra: &str| check_text(&format!("{WEB_NETWORK}{extra}")).unwrap().to_string();
    assert!(summary_with("").contains("nftables table inet heddle-out"));
    let summary = summary_with("internal = true\n");
    assert!(summary.contains("link to the host") && !summary.contains("forwarding"), "{summary}");
    assert!(!summary_with("[outside]\nmasquerade = false\n").contains("nftables"));
}

#[test]
fn check_shows_a_published_port_range_as_one_entry() {
    let text = "[[service]]\nname = \"a\"\nnetwork = \"web\"\n\
                ports = [{ target = \"80-90\", published = \"[::1]:8080-8090\" }, { target = 91 }]\n";
    let summary = check_text(&[WEB_NETWORK, text].concat()).unwrap().to_string();
    assert!(summary.contains("tcp 80-90 published as [::1]:8080-8090, tcp 91,"), "{summary}");
}

#[test]
fn check_warns_of_unreachable_service_backends() {
    let service = r#"
        [[service]]
        name = "front"
        network = "web"
        vip = "10.0.9.2"
        ports = [80]
        backends = [
            { endpoint = "web-1" }, { endpoint = "wbe-1" }, { address = "10.9.9.9" },
            { endpoint = "www" }, { endpoint = "hunter2.password._label" },
        ]"#;
    let expected = [
        "backend `wbe-1` of service front is no endpoint of its network, and gets no connections yet",
        "backend `10.9.9.9` of service front is outside the network's subnets, and can never be reached",
        "a label of service front selects no endpoint yet",
    ];
    let port_keys = "address = \"10.0.9.65\"\naliases = [\"www\"]";
    let text = [WEB_NETWORK, &port("web", "web-1", port_keys), service].concat();
    assert_eq!(unresolved_references(&check_text(&text).unwrap().model), expected);
    for (address, cause) in [("10.0.9.66:0", "has port 0"), ("10.0.9.2", "is the service's VIP")] {
        let error = check_text(&text.replace("10.9.9.9", address)).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
