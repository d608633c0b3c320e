//! The gateway's IP stack: fragments, closed ports and floods.

use tests::prelude::*;

fn two_networks() -> Plan {
    Plan::new().network("web", "").port("a", "").network("db", "").port("d", "")
}

#[test]
fn a_fragmented_echo_is_answered() {
    let testbed = Testbed::start(two_networks());
    let gateway = testbed.plan().gateway(1, V4);
    testbed.netns("a").assert_pings(gateway, 8000);
    testbed.netns("a").assert_pings(gateway, 65_507);
}

#[test]
fn closed_gateway_ports_reset_every_syn_and_reject_udp() {
    let testbed = Testbed::start(two_networks());
    for family in Family::BOTH {
        let gateway = testbed.plan().gateway(1, family);
        // The container's IPv6 address is tentative at first.
        testbed.netns("a").wait_for_ping(gateway);
        assert_every_syn_is_reset(&testbed, "a", gateway);
        let target = SocketAddr::new(gateway, 67);
        let socket = testbed.netns("a").connect_udp(target, TIMEOUT);
        socket.send(b"question").unwrap();
        let error = socket.recv(&mut [0; 64]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{target}: {error}");
    }
}

#[test]
fn flooding_one_gateway_does_not_affect_other_networks() {
    // If the host has a route to the network, its kernel receives the flood; otherwise heddle's own
    // IP stack does. Both cases are tested.
    flood_gateway(&Testbed::start(two_networks()));
    let testbed = Testbed::start(two_networks().host("[outside]\nsubnets = []"));
    flood_gateway(&testbed);
    testbed.wait_for_drops("punt_limit", 1);
}

/// Floods the gateway of one network, and asserts that the other's still answers every SYN.
fn flood_gateway(testbed: &Testbed) {
    let target = SocketAddr::new(testbed.plan().gateway(1, V4), 67);
    let socket = testbed.netns("a").bind_udp("0.0.0.0:0");
    let sent = (0..5000).filter(|_| socket.send_to(b"question", target).is_ok()).count();
    assert!(sent > 2500, "{sent} datagrams sent");
    assert_every_syn_is_reset(testbed, "d", testbed.plan().gateway(2, V4));
}

#[test]
fn a_gateway_is_removed_and_recreated_with_its_network() {
    let mut testbed = Testbed::start(two_networks());
    let gateways = [1, 2].map(|number| testbed.plan().gateway(number, V4));
    for _ in 0..2 {
        assert_refused(&testbed, "d", gateways[1]);
        testbed.reload(Plan::new().network("web", "").port("a", ""));
        assert_refused(&testbed, "a", gateways[0]);
        testbed.reload(two_networks());
    }
    assert_refused(&testbed, "d", gateways[1]);
}

#[track_caller]
fn assert_every_syn_is_reset(testbed: &Testbed, port: &str, gateway: IpAddr) {
    assert_refused(testbed, port, gateway);
    let tcp_stat = |name| testbed.netns(port).snmp_counter("Tcp:", name);
    let every_segment_was_answered =
        || tcp_stat("InSegs") == tcp_stat("OutSegs") + tcp_stat("RetransSegs");
    wait_until("there is a reset for every SYN", every_segment_was_answered);
}

#[track_caller]
fn assert_refused(testbed: &Testbed, port: &str, gateway: IpAddr) {
    let error =
        testbed.netns(port).connect_tcp((gateway, 80), TIMEOUT).expect_err("nothing listens");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{gateway}: {error}");
}
