//! What the generator does not compare: rates, anti-spoofing, and the remains of earlier
//! configurations.

use tests::prelude::*;

use super::host::{CniHost, Conflist, HOST_IP, ROUTER_IP};
use crate::cni::merge_json;

fn list(name: &str, subnet: &str, keys: Value, followers: &[Value]) -> Conflist {
    let ipam =
        json!({ "type": "host-local", "subnet": subnet, "routes": [{ "dst": "0.0.0.0/0" }] });
    let main = merge_json(json!({ "ipam": ipam }), keys);
    Conflist { name: name.to_owned(), version: "1.0.0", plugins: [&[main], followers].concat() }
}

fn port_mapping() -> Value {
    json!({ "runtimeConfig": { "portMappings": [{ "hostPort": 8080, "containerPort": 80, "protocol": "tcp" }] } })
}

fn only_endpoint(host: &CniHost) -> Value {
    serde_json::from_str(
        &host.run("heddle endpoint inspect $(heddle show ports | grep -o '^cni-\\S*')"),
    )
    .unwrap()
}

#[test]
fn an_endpoint_gets_the_limits_of_bandwidth_and_only_the_mac_address_of_tuning() {
    let mut host = CniHost::with_heddle();
    let bandwidth = json!({ "type": "bandwidth", "ingressRate": 8_000_000, "ingressBurst": u32::MAX, "egressRate": 16_000_000, "egressBurst": 1 << 23 });
    let tuning = json!({ "type": "tuning", "mac": "02:67:00:00:00:01" });
    host.add("pod", &list("pods", "10.70.0.0/24", json!({}), &[bandwidth, tuning]));
    host.assert_reaches("pod", (ROUTER_IP, 80));
    let limits = json!({ "ingress": { "rate": ["8Mbps"] }, "egress": { "rate": ["16Mbps"], "burst": "1MiB" } });
    wait_until("the limits apply", || only_endpoint(&host)["limits"] == limits);

    // A restart makes heddle check the attachment again.
    host.run("ip -n pod link set eth0 address 02:67:00:00:00:02");
    host.restart_heddle();
    assert!(!host.netns("pod").can_ping(ROUTER_IP.parse().unwrap()));
    assert_eq!(only_endpoint(&host)["mac"], "02:67:00:00:00:01");
}

#[test]
fn published_ports_work_after_a_leftover_bridge_and_in_networks_that_are_made_again() {
    let mut host = CniHost::with_heddle();
    host.run("ip link add cni0 up type bridge && ip address add 10.70.0.1/24 dev cni0");
    host.run("ip link add cni1 up type bridge");
    let portmap = [merge_json(json!({ "type": "portmap" }), port_mapping())];
    for (name, subnet, keys) in [
        ("first", "10.70.0.0/24", json!({})),
        ("renamed", "10.70.0.0/24", json!({})),
        ("renamed", "10.70.0.0/20", json!({ "bridge": "cni1", "isGateway": true })),
        ("third", "10.70.0.0/24", json!({ "bridge": "cni1", "isGateway": true })),
        (&"long".repeat(20), "10.70.1.0/24", json!({})),
    ] {
        let list = list(name, subnet, keys, &portmap);
        host.add("pod", &list);
        host.assert_reaches("router", (HOST_IP, 8080));
        host.call("DEL", "pod", &list).unwrap();
    }
}

#[test]
fn a_container_that_has_ended_without_del_blocks_nothing() {
    let mut host = CniHost::with_heddle();
    let ipam = json!({ "ipam": { "type": "static", "addresses": [{ "address": "10.70.0.2/24", "gateway": "10.70.0.1" }] } });
    let list = list("pods", "", merge_json(ipam, port_mapping()), &[]);
    for pod in ["old", "old", "new"] {
        host.create_pod(pod);
        host.machine().retry("! heddle show ports | grep '^cni-.* up\\b'");
        host.add(pod, &list);
        host.assert_reaches("router", (HOST_IP, 8080));
        host.run(&format!("ip netns delete {pod}"));
    }
    host.reboot();
    host.create_pod("new");
    host.start_heddle();
    assert_eq!(
        host.run("{ heddle show ports; heddle show services; } | grep -c cni- || true"),
        "0"
    );
}

#[test]
fn pods_without_ipam_keep_their_own_addresses_through_a_restart() {
    let mut host = CniHost::with_heddle();
    for number in [1, 2] {
        host.add(&format!("pod{number}"), &list("plain", "", json!({ "ipam": {} }), &[]));
        host.run(&format!("ip -n pod{number} address add 10.79.0.{number}/24 dev eth0"));
    }
    host.restart_heddle();
    host.assert_reaches("pod1", ("10.79.0.2", 80));
}

#[test]
fn gc_spares_the_pods_of_another_network_on_the_same_parent() {
    let mut host = CniHost::with_heddle();
    let on_lan = |number: usize| {
        let keys = json!({ "parent": "eth0", "subnets": [format!("10.80.{number}.0/24")], "ip_range": format!("10.80.{number}.64/26"), "cni.dev/valid-attachments": [] });
        Conflist { name: format!("lan{number}"), version: "1.1.0", plugins: vec![keys] }
    };
    for (collected, kept) in [(0, 1), (1, 0)] {
        let results = [0, 1].map(|number| host.add(&format!("pod{number}"), &on_lan(number)));
        host.call("GC", "", &on_lan(collected)).unwrap();
        assert!(host.netns(&format!("pod{collected}")).link("eth0").is_none());
        assert_eq!(results[kept]["ips"].as_array().unwrap().len(), 1);
        host.assert_reaches(&format!("pod{kept}"), (&format!("10.80.{kept}.1"), 80));
        host.call("DEL", &format!("pod{kept}"), &on_lan(kept)).unwrap();
    }
}
