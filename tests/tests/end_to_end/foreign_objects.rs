//! Other programs' devices, routes and connections neither stop heddle nor are changed by it.

use perf::lab::server::{add_foreign_connections, add_foreign_routes};
use tests::prelude::*;

const HOST_IPS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
const LAN_IPS: [&str; 2] = ["192.0.2.2", "2001:db8::2"];

fn prepare() -> (Testbed, Container) {
    let testbed = Testbed::prepare(Plan::pair(""));
    let lan = testbed.add_lan(1500, &LAN_IPS.map(ip));
    add_addresses(testbed.host(), NIC, &HOST_IPS.map(ip));
    serve(&lan, ECHO_PORT, 0);
    (testbed, lan)
}

#[test]
fn names_that_are_not_utf_8_hide_nothing() {
    let (mut testbed, _lan) = prepare();
    testbed.host().sh(&format!(
        r#"name=$(printf 'B\374ro') && ip link set {NIC} alias $name &&
           ip link property add dev {NIC} altname $name-2 && ip link add $name up type veth peer name other &&
           ip address add 10.67.0.67/32 dev $name && ip rule add iif $name table 67 &&
           mkdir {0}/$name && mount -t tmpfs tmpfs {0}/$name"#,
        testbed.directory().display()
    ));
    testbed.launch_and_wait();
    assert_eq!(tcp_banner(testbed.netns("a"), (LAN_IPS[0], ECHO_PORT)).1, ip(HOST_IPS[0]));
    assert!(!testbed.log().contains("cannot"), "{}", testbed.log());
    testbed.run("network create late --driver bridge --subnet 10.67.0.0/24");
    testbed.wait_for_log("it overlaps the host's route to 10.67.0.67/32");
    testbed.host().sh(&format!("umount {}/B*ro", testbed.directory().display()));
}

#[test]
fn a_conflict_is_found_among_many_routes_and_ends_with_its_route() {
    let (mut testbed, _lan) = prepare();
    add_foreign_routes(testbed.host(), 10_000).unwrap();
    testbed.launch_and_wait();
    let host = testbed.host();
    let has_route = |subnet: &str| host.sh(&format!("ip route show {subnet}")).contains("br-hd-");
    host.sh(&format!(
        "ip route add 10.67.0.0/24 dev {NIC} && ip route add 10.68.0.0/24 dev {NIC} table 67"
    ));
    for number in [67, 68] {
        testbed
            .run(&format!("network create n{number} --driver bridge --subnet 10.{number}.0.0/24"));
    }
    assert_eq!(["10.67.0.0/24", "10.68.0.0/24"].map(has_route), [false, true]);
    // The kernel deletes the route without an event.
    host.sh(&format!("ip link set {NIC} down"));
    wait_until("the subnet has its route", || has_route("10.67.0.0/24"));
}

#[test]
fn exactly_the_stale_entries_are_deleted_from_a_large_conntrack_table() {
    // Enough for dumps that the kernel filters.
    const FOREIGN_ENTRIES: u32 = 13_000;
    let (mut testbed, lan) = prepare();
    testbed.launch_and_wait();
    add_foreign_connections(testbed.host(), FOREIGN_ENTRIES).unwrap();
    let addresses = Plan::addresses_of(1, 0x67);
    let keys = json!({ "kind": "veth", "address": addresses });
    let old = testbed.add_endpoint("web", "old", keys);
    serve(&old, ECHO_PORT, 1);
    serve(testbed.netns("b"), ECHO_PORT, 2);
    testbed.run(&format!("service create s --network web --port 8067:{ECHO_PORT}/udp --backend b"));
    let mut streams = Vec::new();
    for version in 0..2 {
        streams.push(open(testbed.netns("a"), (LAN_IPS[version], ECHO_PORT)));
        streams.push(open(&old, (LAN_IPS[version], ECHO_PORT)));
        streams.push(open(testbed.host(), (addresses[version], ECHO_PORT)));
        udp_banner(&lan, (ip(HOST_IPS[version]), 8067));
    }
    let counts = || {
        let table = testbed.host().proc_net("nf_conntrack");
        ["=10.200.1.103 ", ":0067 ", " dport=8067 ", "src=10.200.1.2 ", "dst=127.1."]
            .map(|text| table.lines().filter(|line| line.contains(text)).count())
    };
    assert_eq!(counts()[..4], [2, 2, 2, 1]);
    testbed.run("endpoint rm old");
    let container = testbed.add_namespace("new");
    let options = format!(
        "--netns {} --address {} --address {}",
        container.netns_name(),
        addresses[0],
        addresses[1]
    );
    testbed.run(&format!("endpoint create old --network web {options}"));
    testbed.run("service rm s");
    assert_eq!(counts()[..4], [0, 0, 0, 1]);
    wait_for_eq("the foreign entries", &(FOREIGN_ENTRIES as usize), || counts()[4]);
}

#[test]
fn a_fallback_tunnel_device_does_not_keep_heddles_namespace() {
    let testbed = Testbed::start(Plan::pair(""));
    let name = testbed.host().own_netns();
    // A bridge stands in for the device, since the kernel may lack the module `ipip`.
    Netns::open(&name).unwrap().sh("ip link show tunl0 || ip link add tunl0 type bridge");
    testbed.run("stop --detach");
    wait_until("the namespace is removed", || Netns::open(&name).is_err());
}
