//! Tests of the CLI against a running heddle: creating objects at run time, `heddle show` and `heddle stop`.

use tests::prelude::*;

#[test]
fn objects_created_at_run_time_carry_traffic_and_survive_a_crash() {
    let mut bed = Testbed::start(Plan::pair(""));
    let container = bed.add_namespace("late");
    bed.run("network create more --subnet 10.201.0.0/24");
    let netns = container.netns_name();
    let endpoint = bed.run_json(&format!("endpoint create late --network web --netns {netns}"));
    container.wait_until_running(DEVICE, TIMEOUT, bed.cancel()).unwrap();
    let address = ip(endpoint["address"][0].as_str().unwrap());
    assert!(bed.netns("a").can_ping(address));
    bed.restart(Exit::Killed);
    container.wait_until_running(DEVICE, TIMEOUT, bed.cancel()).unwrap();
    bed.netns("a").wait_for_ping(address);
    assert!(bed.row("networks", "name", "more").is_some());
    bed.run("endpoint rm late");
    assert_eq!(container.link(DEVICE), None);
    bed.run("network rm more");
    assert_eq!(bed.ping("a", "b", V4).lost(), 0);
}

/// Without `promote_secondaries`, the kernel deletes a subnet's secondary addresses with its primary one.
#[test]
fn an_endpoint_stays_reachable_and_keeps_its_default_route_after_an_address_change() {
    let bed = Testbed::start(Plan::pair(""));
    let container = bed.add_namespace("late");
    container.set_sysctl("ipv4/conf/all/promote_secondaries", "0");
    bed.run(&format!("endpoint create late --network web --netns {}", container.netns_name()));
    container.wait_until_running(DEVICE, TIMEOUT, bed.cancel()).unwrap();
    for address in ["10.200.1.101", "10.200.1.102", "10.200.1.103"] {
        bed.run(&["endpoint", "update", "late", "--address", address]);

        assert!(bed.netns("a").can_ping(ip(address)));
        let gateway = bed.plan().gateway(1, V4);
        let lookup = |netlink: &mut Netlink| netlink.route([192, 0, 2, 67].into(), None);
        assert_eq!(container.netlink(lookup).unwrap().unwrap().hops[0].gateway, Some(gateway));
    }
}

#[test]
fn an_endpoint_from_the_config_file_cannot_be_removed() {
    let bed = Testbed::start(Plan::pair(""));
    let error = bed.error_of("endpoint rm a");
    assert!(error.contains("`a`") && error.contains("file"), "{error}");
    assert_eq!(bed.ping("a", "b", V4).lost(), 0);
}

#[test]
fn stopping_with_detach_removes_the_devices() {
    let bed = Testbed::start(Plan::pair(""));
    bed.run("stop --detach");
    for port in ["a", "b"] {
        let links = bed.netns(port).with_netlink(Netlink::links);
        assert_eq!(links.len(), 1, "only lo is left in {port}: {links:?}");
    }
    let host_device_count = || bed.host().with_netlink(Netlink::links).len();
    wait_until("the egress device is removed", || host_device_count() == 1);
}

#[test]
fn show_ports_reports_packet_and_byte_counters() {
    let bed = Testbed::start(Plan::pair(""));
    assert_eq!(bed.ping("a", "b", V4).lost(), 0);
    for port in bed.ports() {
        assert_eq!(port.state, State::Serving);
        if port.name != "_outside" && port.name != "_host.web" {
            assert!(port.rx_packets >= 3 && port.tx_bytes >= 3 * (56 + 42), "{port:?}");
        }
    }
}
