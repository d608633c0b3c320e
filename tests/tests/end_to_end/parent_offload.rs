//! Flow offload between containers and the LAN behind a parent.

use tests::daemon_down::{expire_lease, flush_neighbors};
use tests::prelude::*;
use tests::raw::{C_TAG, S_TAG, Tag, tagged};

const ROUND_TRIPS: u64 = 200;

/// The container `a` on the untagged LAN, and `b` in VLAN 10.
fn plan() -> Plan {
    let parent_toml = format!("parent = \"{NIC}\"");
    let plan = Plan::new().network("house", &parent_toml).port("a", "");
    let plan = plan.vlan("lan10", &format!("{parent_toml}\nvlan = 10")).port("b", "");
    plan.with_all_ports_as(Kind::VethPacket)
}

fn start() -> (Testbed, Container) {
    let mut testbed = Testbed::prepare(plan());
    let outside = testbed.add_lan(1500, &Plan::addresses_of(1, 100));
    echo::serve(outside.netns(), ECHO_PORT, 0);
    testbed.launch_with_parent();
    (testbed, outside)
}

/// Opens a connection from `a` to the LAN, and waits until both directions are offloaded.
fn open_offloaded(testbed: &Testbed, family: Family) -> TcpStream {
    let server = (Plan::address_of(1, 100, family), ECHO_PORT);
    testbed.wait_until_offloaded(echo::open(testbed.netns("a"), server))
}

#[test]
fn lan_flows_are_offloaded_and_removing_the_network_restores_the_parent_device() {
    let (mut testbed, _outside) = start();
    for family in Family::BOTH {
        let mut stream = open_offloaded(&testbed, family);
        let old_packets = testbed.column_sum("ports", "rx_packets");
        testbed.worker_packets(&mut stream, ROUND_TRIPS);
        assert!(testbed.column_sum("ports", "rx_packets") - old_packets >= 2 * ROUND_TRIPS);
        echo::bulk_echo(testbed.netns("a"), (Plan::address_of(1, 100, family), ECHO_PORT));
    }
    let nic_state = |testbed: &Testbed| {
        let text = testbed.host().sh(&format!("ip link show {NIC}; tc qdisc show dev {NIC}"));
        ["PROMISC", "clsact"].map(|word| text.contains(word))
    };
    assert_eq!(nic_state(&testbed), [true; 2]);
    testbed.restart(Exit::Killed);
    testbed.reload(Plan::new());
    wait_until("the parent is restored", || nic_state(&testbed) == [false; 2]);
}

#[test]
fn removed_tc_program_of_the_parent_is_attached_again() {
    let (testbed, _outside) = start();
    let stream = open_offloaded(&testbed, V4);
    testbed.host().sh(&format!("tc qdisc delete dev {NIC} clsact"));
    testbed.wait_until_offloaded(stream);
}

#[test]
fn workers_take_over_while_another_filter_has_the_place_of_the_parents_tc_program() {
    let (mut testbed, _outside) = start();
    let mut stream = open_offloaded(&testbed, V4);
    let pid = testbed.switch().pid();
    let host = testbed.host();
    while_stopped(pid, || {
        host.sh(&format!(
            "tc qdisc delete dev {NIC} clsact; tc qdisc add dev {NIC} clsact
             tc filter add dev {NIC} ingress prio 1 u32 match ip dst 198.51.100.67/32"
        ))
    });
    assert!(testbed.worker_packets(&mut stream, ROUND_TRIPS) >= ROUND_TRIPS);
    let is_named = || testbed.run("status").contains("tc filter");
    wait_until("`status` names the filter", is_named);
    host.sh(&format!("tc filter delete dev {NIC} ingress prio 1"));
    testbed.wait_until_offloaded(stream);
    assert!(!is_named());
}

#[test]
fn offloaded_lan_flows_survive_a_crash_and_an_upgrade() {
    let (mut testbed, outside) = start();
    let mut stream = open_offloaded(&testbed, V4);
    testbed.stop(Exit::Killed);
    echo::round_trip(&mut stream);
    testbed.launch();
    let address = testbed.address("a", V4);
    let pair = Pair { client: outside.netns(), server: testbed.netns("a"), address };
    open_offloaded(&testbed, V4);
    let flow = Paced::start(&pair, Duration::from_millis(2));
    wait_until("the flow is offloaded", || testbed.show("flows").to_string().contains("udp"));
    testbed.upgrade(&[]).unwrap();
    flow.stop().assert_no_loss();
    open_offloaded(&testbed, V6);
}

#[test]
fn both_ends_of_a_lan_flow_resolve_their_neighbors_while_heddle_is_down() {
    let (mut testbed, outside) = start();
    let mut streams = Family::BOTH.map(|family| open_offloaded(&testbed, family));
    testbed.stop(Exit::Killed);
    expire_lease(testbed.host());
    flush_neighbors(testbed.netns("a"));
    flush_neighbors(&outside);
    streams.iter_mut().for_each(echo::round_trip);
}

#[test]
fn offloaded_flows_pop_and_push_vlan_tags() {
    let (testbed, outside) = start();
    let endpoint @ (endpoint_mac, _) = testbed.mac_and_ip("b", V4);
    let lan_host @ (lan_mac, _) = (MacAddr([2, 0, 0, 0, 0, 0x67]), ip("192.0.2.67"));
    let make_frame = |is_inbound: bool, tags: &[Tag]| {
        let (from, to) = if is_inbound { (lan_host, endpoint) } else { (endpoint, lan_host) };
        let mut frame = udp_frame(from, to, [40_000, 40_001], b"padded");
        frame.resize(if is_inbound { 56 } else { frame.len() }, 0);
        tagged(&frame[..12], tags, &frame[12..])
    };
    let mut sockets = [Raw::open(testbed.netns("b"), DEVICE), Raw::open(outside.netns(), NIC_PEER)];
    let mut check = |is_inbound: bool, sent: &[Tag], received: &[Tag]| {
        let (from, source) = if is_inbound { (1, lan_mac.0) } else { (0, endpoint_mac.0) };
        let (expected, before) =
            (make_frame(is_inbound, received), testbed.column_sum("flows", "packets"));
        wait_until("the flow is offloaded", || {
            sockets[from].send(&make_frame(is_inbound, sent), Offload::PLAIN);
            testbed.column_sum("flows", "packets") > before
        });
        while !sockets[1 - from].take_queued(&source).is_empty() {}
        sockets[from].send(&make_frame(is_inbound, sent), Offload::PLAIN);
        let is_marked = |(frame, _): &(Vec<u8>, _)| frame.windows(6).any(|part| part == b"padded");
        let frames =
            sockets[1 - from].receive_until(&source, |queued| queued.iter().any(is_marked));
        assert_eq!(frames.into_iter().rfind(is_marked).map(|(frame, _)| frame), Some(expected));
    };
    check(true, &[(C_TAG, 10)], &[]);
    check(true, &[(S_TAG, 0xe00a)], &[]);
    check(false, &[], &[(C_TAG, 10)]);
    // The same flow in another VLAN must not match the offloaded one.
    sockets[1].send(&make_frame(true, &[(C_TAG, 30)]), Offload::PLAIN);
    wait_until("the frame is dropped", || testbed.drops("unknown_vlan") == 1);
}

#[test]
fn macs_learned_on_a_parent_are_flushed_when_it_is_deleted() {
    let (testbed, outside) = start();
    let lan_mac = outside.link(NIC_PEER).unwrap().mac.to_string();
    let is_learned = || testbed.show("fdb").to_string().contains(&lan_mac);
    drop(open_offloaded(&testbed, V4));
    assert!(is_learned());
    testbed.host().sh(&format!("ip link delete {NIC}"));
    wait_until("the MAC is flushed", || !is_learned());
}
