//! heddle follows the underlay device: it may appear late, lose and regain its address, or change
//! its MTU.

use api::show::ports::{Port, State};
use perf::lab::underlay::DEVICE;
use tests::prelude::*;

test_cases! {
    the_underlay_waits_for_its_device_with_udp_sockets: check_late_device("udp", V4),
    the_underlay_waits_for_its_device_with_af_xdp: check_late_device("af_xdp", V4),
    the_underlay_waits_for_its_device_over_ipv6: check_late_device("udp", V6),
}

fn check_late_device(io: &str, family: Family) {
    let mut testbed = start(io, family, true);
    testbed.stop(0, Exit::Stopped);
    run_ip(&testbed, &format!("link set {DEVICE} down"));
    run_ip(&testbed, &format!("link set {DEVICE} name away"));
    run_ip(&testbed, "address flush dev away");
    testbed.launch(0);
    assert_contains(&problem_text(&testbed, "ports"), "there is no device");
    assert_contains(&problem_text(&testbed, "peers"), "there is no device");
    run_ip(&testbed, &format!("link set away name {DEVICE}"));
    run_ip(&testbed, &format!("link set {DEVICE} up"));
    wait_until("the device is found", || {
        problem_text(&testbed, "ports").contains("has no address yet")
    });
    assert!(
        problem_text(&testbed, "peers").contains("underlay not ready: its device has no address")
    );
    add_address(&testbed, 0);
    testbed.wait_for_ping([0, 1]);
    let port = underlay_port(&testbed);
    assert_eq!(port.state, State::Serving, "{port:?}");
    assert_eq!(port.addresses[0], testbed.plan().underlay.address(0).to_string());
}

test_cases! {
    traffic_resumes_after_an_address_renewal_with_udp_sockets:
        check_address_renewal("udp", V4, true),
    traffic_resumes_after_an_address_renewal_with_af_xdp: check_address_renewal("af_xdp", V4, true),
}

#[test]
fn traffic_resumes_after_renewal_of_a_configured_address() {
    check_address_renewal("udp", V4, false);
    check_address_renewal("af_xdp", V6, false);
}

/// Removes and restores the address, as a DHCP renewal can: first at once, and then after heddle
/// has detected the loss.
fn check_address_renewal(io: &str, family: Family, finds_address: bool) {
    let testbed = start(io, family, finds_address);
    for waits_for_loss in [false, true] {
        let flow = Paced::start(&testbed.pair(0, 1, V4), Duration::from_millis(1));
        run_ip(&testbed, &format!("address flush dev {DEVICE}"));
        if waits_for_loss {
            let message = format!("no address {}", testbed.plan().underlay.address(0));
            wait_until("the loss is detected", || {
                problem_text(&testbed, "ports").contains(&message)
            });
        }
        add_address(&testbed, 0);
        testbed.wait_for_ping([0, 1]);
        flow.wait_for_arrival();
    }
}

/// The device gets a different address, which heddle adopts and the peer is configured with.
#[test]
fn the_underlay_adopts_a_new_device_address() {
    for io in ["udp", "af_xdp"] {
        let mut testbed = start(io, V4, true);
        run_ip(&testbed, &format!("address flush dev {DEVICE}"));
        add_address(&testbed, 6);
        let [old, new] = [0, 6].map(|host| testbed.host_address(host).to_string());
        wait_until("the underlay has the new address", || {
            underlay_port(&testbed).addresses[0] == new
        });
        // The other host learns the new address from its configuration.
        testbed.reconfigure(1, |text| text.replace(&format!("{old:?}"), &format!("{new:?}")));
        testbed.wait_for_ping([0, 1]);
    }
}

test_cases! {
    the_peer_mtu_follows_the_device_mtu_with_udp_sockets: check_mtu_change("udp"),
    the_peer_mtu_follows_the_device_mtu_with_af_xdp: check_mtu_change("af_xdp"),
}

/// Checks that the MTU towards peers follows the underlay device's MTU down and up again, while
/// containers keep their MTU.
fn check_mtu_change(io: &str) {
    let testbed = start(io, V4, true);
    let peer_field =
        |key: &str| testbed.on(0).show("peers")["peers"][0][key].as_u64().unwrap_or_default();
    wait_until("the path MTU is known", || peer_field("mtu") == 1450);
    for (mtu, peer_mtu) in [(1400, 1350), (1500, 1450)] {
        run_ip(&testbed, &format!("link set {DEVICE} mtu {mtu}"));
        wait_until("the peer's MTU follows the device's", || peer_field("mtu") == peer_mtu);
        let container_mtu = testbed.container(0).link(tests::DEVICE).unwrap().mtu;
        assert_eq!(container_mtu, 1450, "containers keep their MTU");
        let payload = usize::try_from(peer_mtu - 28).unwrap();
        wait_until("full packets pass", || testbed.pings_lost([0, 1], V4, payload) == 0);
        wait_until("a too small MTU is reported", || {
            let problem = problem_text(&testbed, "ports");
            let has_warning = problem.contains("its MTU is 1400") && problem.contains("need 1500");
            has_warning == (mtu == 1400)
        });
    }
    assert_eq!(testbed.on(0).drops("oversized"), 0);
}

fn start(io: &str, family: Family, finds_address: bool) -> Testbed<Overlay> {
    let plan = overlay_pair(family, io);
    Testbed::start(plan.with(|plan| plan.settings.finds_address = finds_address))
}

/// Gives the first host's underlay device the address that the plan assigns to host number `host`.
fn add_address(testbed: &Testbed<Overlay>, host: usize) {
    let address = testbed.plan().underlay.address(host);
    let prefix = if address.is_ipv4() { "24" } else { "64 nodad" };
    run_ip(testbed, &format!("address add {address}/{prefix} dev {DEVICE}"));
}

fn underlay_port(testbed: &Testbed<Overlay>) -> Port {
    testbed.on(0).port_of_kind("underlay").unwrap()
}

/// The reason that `show ports` gives for the underlay, or `show peers` for the peer.
fn problem_text(testbed: &Testbed<Overlay>, topic: &str) -> String {
    match topic {
        "ports" => underlay_port(testbed).reason.unwrap_or_default(),
        _ => testbed.on(0).rows(topic)[0]["reason"].as_str().unwrap_or_default().to_owned(),
    }
}

fn run_ip(testbed: &Testbed<Overlay>, arguments: &str) {
    testbed.host(0).exec(&format!("ip {arguments}"));
}
