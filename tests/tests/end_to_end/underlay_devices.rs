//! Underlays that are not one plain device: a bridge, a peer behind another device, and a peer that
//! leaves checksums and segmentation to a device that does neither. Bonds, VLAN devices and
//! hardware are tested in `tests/vm`.

use perf::lab::underlay::DEVICE;
use tests::prelude::*;

const TARGET_PORT: u16 = 8000;

#[test]
fn tcp_from_a_kernel_peer_with_all_offloads_arrives_in_every_mode() {
    for (io, family) in underlay_modes() {
        let mut plan = overlay_pair(family, io);
        (plan.hosts[1], plan.underlay.plain) = (HostKind::Kernel, true);
        let testbed = Testbed::start(plan);
        Family::BOTH.into_iter().for_each(|inner| testbed.check_tcp(inner));
        testbed.on(0).assert_no_drops(&["outer_checksum", "too_big", "bad_offload"]);
    }
}

#[test]
fn af_xdp_attaches_to_the_only_port_of_a_bridge_underlay() {
    let mut testbed = start();
    let address = format!("{}/24", testbed.host_address(0));
    testbed.host(0).sh(&format!(
        "ip link add br0 type bridge; ip address del {address} dev {DEVICE}
         ip link set {DEVICE} master br0; ip address add {address} dev br0; ip link set br0 up"
    ));
    let use_bridge =
        |text: String| text.replace(&format!("device = \"{DEVICE}\""), "device = \"br0\"");
    testbed.reconfigure(0, |text| use_bridge(text) + &published_toml());
    let expected_mode = format!("af_xdp on {DEVICE}, driver mode, copy; af_packet to transmit");
    testbed.on(0).wait_for_text("ports", &expected_mode);
    check_published(&testbed);
    assert_eq!(testbed.upgrade(0)["anew"], json!([]));
    check_published(&testbed);

    testbed.host(0).exec("ip link add second master br0 type veth");
    testbed
        .on(0)
        .wait_for_text("ports", "direct return unavailable: `br0` is a bridge with 2 ports");
    check_published(&testbed);

    testbed.host(0).exec("ip link del second");
    testbed.on(0).wait_for_text("ports", &expected_mode);
    check_published(&testbed);
}

#[test]
fn direct_return_avoids_af_xdp_while_a_peer_is_routed_through_another_device() {
    let mut testbed = start();
    // The kernel routes to the peer through a macvlan, which AF_XDP on the underlay device cannot
    // use.
    let route = format!("{} dev side", testbed.host_address(1));
    testbed.host(0).exec(&format!("ip link add side link {DEVICE} up type macvlan"));
    testbed.host(0).exec(&format!("ip route add {route}"));
    check_overlay(&testbed);
    testbed.reconfigure(0, |text| text + &published_toml());
    testbed.on(0).wait_for_text("ports", "the route uses another device, side");
    check_overlay(&testbed);

    testbed.host(0).exec(&format!("ip route del {route}"));
    testbed.on(0).wait_for_text("ports", "af_xdp, driver mode");
    check_published(&testbed);

    testbed.host(0).exec(&format!("ip route add {route}"));
    testbed.on(0).wait_for_text("ports", "direct return unavailable: AF_XDP would not reach peer");
    check_overlay(&testbed);
}

/// Starts a heddle host with an echo server in its container, and a kernel VXLAN peer that also
/// acts as the external client.
fn start() -> Testbed<Overlay> {
    // With `direct_return`, publishing a port makes the I/O mode `auto` choose AF_XDP.
    let plan = overlay_hosts(&[1]).with_kernel_host(1).with_underlay("direct_return = true\n");
    let testbed = Testbed::start(plan);
    serve(testbed.container(0), TARGET_PORT, 0);
    testbed
}

fn published_toml() -> String {
    published_service(overlay_hosts(&[1]).addresses(0)[0], TARGET_PORT, PUBLISHED_PORT)
}

fn check_overlay(testbed: &Testbed<Overlay>) {
    testbed.wait_for_ping([0, 1]);
    testbed.check_tcp(V4);
}

fn check_published(testbed: &Testbed<Overlay>) {
    check_overlay(testbed);
    let server = (testbed.host_address(0), PUBLISHED_PORT);
    let mut stream = wait_for_server(testbed.host(1), server);
    assert_eq!(read_banner(&mut stream).1, testbed.host_address(1), "the backend sees the client");
    bulk_echo(testbed.host(1), server);
}
