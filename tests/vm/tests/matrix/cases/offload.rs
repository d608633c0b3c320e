//! Flow offload between containers on veths, through a service, and to and from the host, a VLAN
//! and a peer.

use std::net::IpAddr;

use vm::echo;

use super::variants::set_up_vlan;
use crate::rig::{Family, Guest, HANDSHAKES, Heddle, Lan};

const CONFIGURATION: &str = r#"
    network = [{ name = "net", driver = "bridge", subnets = ["10.0.9.0/24", "fd00:9::/64"] }]
    port = [
        { network = "net", name = "server", kind = "veth", netns = "container", address = ["10.0.9.2", "fd00:9::2"] },
        { network = "net", name = "client", kind = "veth", netns = "client", address = ["10.0.9.3", "fd00:9::3"] },
    ]

    [[service]]
    name = "echo"
    network = "net"
    vip = ["10.0.9.200", "fd00:9::200"]
    ports = [{ target = 7, published = 8080 }]
    backends = [{ endpoint = "server" }]"#;

pub(crate) fn offload(guest: &Guest) {
    let (lan, client) = (Lan::new(guest).bring_up(), guest.namespace("client"));
    guest.host().run("ip netns add client");
    let heddle = Heddle::start(guest, CONFIGURATION);
    let [server, vip, vip_v6, gateway] = ["10.0.9.2", "10.0.9.200", "fd00:9::200", "10.0.9.1"]
        .map(|address| address.parse::<IpAddr>().unwrap());
    client.wait_for_ping(server, 1500);
    client.wait_for_ping("fd00:9::2".parse().unwrap(), 1500);
    let paths = [vip, vip_v6, gateway].map(|address| (client, address, echo::PORT));
    for (shell, address, port) in paths.into_iter().chain([(lan.peer, lan.host_address(), 8080)]) {
        heddle.wait_for_offload(20 + HANDSHAKES, || shell.check_tcp(address, port));
    }
    client.check_tcp(server, echo::PORT);
    heddle.stop();
}

/// The BPF verifier must accept the conntrack programs, and new connections to a service must then
/// bypass the workers, with and without an ACL.
pub(crate) fn service_flows(guest: &Guest) {
    let (_lan, client) = (Lan::new(guest).bring_up(), guest.namespace("client"));
    guest.host().run("ip netns add client");
    for port in [r#""veth""#, r#""veth", acl = ["allow any"]"#] {
        let heddle = Heddle::start(guest, &CONFIGURATION.replace(r#""veth""#, port));
        client.wait_for_ping("fd00:9::2".parse().unwrap(), 1500);
        // More concurrent connections would overflow the server's listen queue of 128.
        for _ in 0..42 {
            client.run(&format!("vm-agent exchange 10.0.9.200:{} 100 1", echo::PORT));
        }
        for vip in ["10.0.9.200", "fd00:9::200"] {
            heddle.wait_for_offload(20, || client.check_tcp(vip.parse().unwrap(), echo::PORT));
        }
        heddle.stop();
    }
}

pub(crate) fn parent_offload(guest: &Guest) {
    let lan = Lan::with_peer_in_guest(guest).bring_up();
    let configuration = set_up_vlan(&lan).replace(r#""tap""#, r#""veth""#);
    let heddle = Heddle::start(guest, &configuration);
    heddle.wait_for_offload(100, || lan.check_parent());
    heddle.stop();
}

pub(crate) fn ipvlan(guest: &Guest) {
    let lan = Lan::with_peer_in_guest(guest).bring_up();
    let configuration = set_up_vlan(&lan).replace("vlan = 100", "vlan = 100, ipvlan = true");
    let heddle = Heddle::start(guest, &configuration);
    lan.check_parent();
    let mac = guest.host().run("cat /sys/class/net/eth0/address");
    let neighbour =
        lan.peer.run(&format!("ip neighbour show {} dev tagged", lan.container_address()));
    assert!(neighbour.contains(mac.trim()), "{neighbour}");
    heddle.stop();
}

cases! { |guest|
    overlay_offload: run_overlay(&Lan::new(guest).bring_up()),
    ipv6_overlay_offload: run_overlay(&Lan { family: Family::V6, ..Lan::new(guest) }.bring_up()),
}

fn run_overlay(lan: &Lan) {
    // Tests with and without an ACL. With one, flows to a peer are offloaded only if the tc
    // programs can validate partial checksums.
    let cases = [(r#""veth""#, 0), (r#""veth", acl = ["allow any"]"#, 2 * HANDSHAKES)];
    for (port, handshakes) in cases {
        let heddle = Heddle::start(lan.guest, &lan.overlay_toml().replace(r#""tap""#, port));
        lan.check_offloaded_overlay(&heddle, handshakes);
        heddle.stop();
    }
}
