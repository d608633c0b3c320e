//! Tests of the CLI against a running heddle: creating objects at run time, `heddle show` and
//! `heddle stop`.

use tests::prelude::*;

#[test]
fn objects_created_at_run_time_carry_traffic_and_survive_a_crash() {
    let mut testbed = Testbed::start(Plan::pair(""));
    let container = testbed.add_namespace("late");
    testbed.run("network create more --subnet 10.201.0.0/24");
    let netns = container.netns_name();
    let endpoint = testbed.run_json(&format!("endpoint create late --network web --netns {netns}"));
    container.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    let address = ip(endpoint["address"][0].as_str().unwrap());
    assert!(testbed.netns("a").can_ping(address));
    testbed.restart(Exit::Killed);
    container.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    testbed.netns("a").wait_for_ping(address);
    assert!(testbed.row("networks", "name", "more").is_some());
    testbed.run("endpoint rm late");
    assert_eq!(container.link(DEVICE), None);
    testbed.run("network rm more");
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
}

/// Without `promote_secondaries`, the kernel deletes a subnet's secondary addresses with its
/// primary one.
#[test]
fn an_endpoint_stays_reachable_and_keeps_its_default_route_after_an_address_change() {
    let testbed = Testbed::start(Plan::pair(""));
    let container = testbed.add_namespace("late");
    container.set_sysctl("ipv4/conf/all/promote_secondaries", "0");
    testbed.run(&format!("endpoint create late --network web --netns {}", container.netns_name()));
    container.wait_until_running(DEVICE, TIMEOUT, testbed.cancel()).unwrap();
    for address in ["10.200.1.101", "10.200.1.102", "10.200.1.103"] {
        testbed.run(&["endpoint", "update", "late", "--address", address]);

        assert!(testbed.netns("a").can_ping(ip(address)));
        let gateway = testbed.plan().gateway(1, V4);
        let lookup = |netlink: &mut Netlink| netlink.route([192, 0, 2, 67].into(), None);
        assert_eq!(container.netlink(lookup).unwrap().unwrap().hops[0].gateway, Some(gateway));
    }
}

#[test]
fn an_endpoint_from_the_config_file_cannot_be_removed() {
    let testbed = Testbed::start(Plan::pair(""));
    let error = testbed.error_of("endpoint rm a");
    assert!(error.contains("`a`") && error.contains("file"), "{error}");
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
}

#[test]
fn stopping_with_detach_removes_the_devices() {
    let testbed = Testbed::start(Plan::pair(""));
    testbed.run("stop --detach");
    for port in ["a", "b"] {
        let links = testbed.netns(port).with_netlink(Netlink::links);
        assert_eq!(links.len(), 1, "only lo is left in {port}: {links:?}");
    }
    let host_device_count = || testbed.host().with_netlink(Netlink::links).len();
    wait_until("the egress device is removed", || host_device_count() == 1);
}

#[test]
fn show_ports_reports_packet_and_byte_counters() {
    let testbed = Testbed::start(Plan::pair(""));
    assert_eq!(testbed.ping("a", "b", V4).lost(), 0);
    for port in testbed.ports() {
        assert_eq!(port.state, State::Serving);
        if port.name != "_outside" && port.name != "_host.web" {
            assert!(port.rx_packets >= 3 && port.tx_bytes >= 3 * (56 + 42), "{port:?}");
        }
    }
}
