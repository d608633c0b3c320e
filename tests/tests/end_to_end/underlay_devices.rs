//! Underlays that are not one plain device: a bridge, a peer behind another device, and a peer that
//! leaves checksums and segmentation to a device that does neither. Bonds, VLAN devices and
//! hardware are tested in `tests/vm`.

use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::{DEVICE, Underlay};
use tests::echo::{bulk_echo, connect, read_greeting, serve};
use tests::{Family, Namespace, Overlay, Testbed, eventually, published_service, wait_until};

const PUBLISHED_PORT: u16 = 8080;
const TARGET_PORT: u16 = 8000;

#[test]
fn tcp_from_a_kernel_peer_with_all_offloads_arrives_in_every_mode() {
    for (family, io) in
        [(Family::V4, "udp"), (Family::V6, "udp"), (Family::V4, "af_xdp"), (Family::V6, "af_xdp")]
    {
        let underlay = Underlay { family, plain: true, ..Underlay::default() };
        let mut plan = Plan::pair("", underlay, [HostKind::Heddle, HostKind::Kernel]);
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let bed = Testbed::start(plan);
        Family::BOTH.into_iter().for_each(|inner| bed.transfer(inner));
        for reason in ["outer_checksum", "too_big", "bad_offload"] {
            assert_eq!(bed.on(0).drops(reason), 0, "{family:?}, {io}: {reason}");
        }
    }
}

#[test]
fn af_xdp_attaches_to_the_only_port_of_a_bridge_underlay() {
    let (mut bed, plan) = start();
    let address = format!("{}/24", plan.host_address(0));
    for command in [
        "ip link add br0 type bridge",
        &format!("ip address del {address} dev {DEVICE}"),
        &format!("ip link set {DEVICE} master br0"),
        &format!("ip address add {address} dev br0"),
        "ip link set br0 up",
    ] {
        bed.host(0).exec(command);
    }
    let on_bridge =
        |text: String| text.replace(&format!("device = \"{DEVICE}\""), "device = \"br0\"");
    bed.reconfigure(0, |text| on_bridge(text) + &service(&plan));
    let on_port = format!("af_xdp on {DEVICE}, driver mode, copy; af_packet to transmit");
    wait_for_mode(&bed, &on_port);
    check_published(&bed, &plan);
    assert_eq!(bed.upgrade(0)["anew"], serde_json::json!([]));
    check_published(&bed, &plan);

    bed.host(0).exec("ip link add second master br0 type veth");
    wait_for_mode(&bed, "direct return unavailable: `br0` is a bridge with 2 ports");
    check_published(&bed, &plan);

    bed.host(0).exec("ip link del second");
    wait_for_mode(&bed, &on_port);
    check_published(&bed, &plan);
}

#[test]
fn a_service_does_not_cut_off_a_peer_behind_another_device() {
    let (mut bed, plan) = start();
    // The kernel routes to the peer through a macvlan, which AF_XDP on the underlay device cannot use.
    let route = format!("{} dev side", plan.host_address(1));
    bed.host(0).exec(&format!("ip link add side link {DEVICE} up type macvlan"));
    bed.host(0).exec(&format!("ip route add {route}"));
    check_overlay(&bed);
    bed.reconfigure(0, |text| text + &service(&plan));
    wait_for_mode(&bed, "the route uses another device, side");
    check_overlay(&bed);

    bed.host(0).exec(&format!("ip route del {route}"));
    wait_for_mode(&bed, "af_xdp, driver mode");
    check_published(&bed, &plan);

    bed.host(0).exec(&format!("ip route add {route}"));
    wait_for_mode(&bed, "direct return unavailable: AF_XDP would not reach peer");
    check_overlay(&bed);
}

/// heddle with a server in its container, and a kernel peer that is also the client outside.
fn start() -> (Testbed<Overlay>, Plan) {
    let mut plan = Plan::pair("", Underlay::default(), [HostKind::Heddle, HostKind::Kernel]);
    // With this, a published port makes `auto` choose AF_XDP.
    plan.settings.underlay = "direct_return = true\n".to_owned();
    let bed = Testbed::start(plan.clone());
    serve(bed.container(0).netns(), TARGET_PORT, 0);
    (bed, plan)
}

fn service(plan: &Plan) -> String {
    published_service(plan.addresses(0)[0], TARGET_PORT, PUBLISHED_PORT)
}

fn wait_for_mode(bed: &Testbed<Overlay>, text: &str) {
    wait_until(text, || bed.on(0).show("ports").to_string().contains(text));
}

fn check_overlay(bed: &Testbed<Overlay>) {
    bed.wait_for_ping([0, 1]);
    bed.transfer(Family::V4);
}

fn check_published(bed: &Testbed<Overlay>, plan: &Plan) {
    check_overlay(bed);
    let client = bed.host(1).reopen();
    let host_ip = plan.host_address(0).to_string();
    let mut stream = eventually("the published port responds", || {
        connect(&client, (&host_ip, PUBLISHED_PORT)).ok()
    });
    assert_eq!(read_greeting(&mut stream).1, plan.host_address(1), "the backend sees the client");
    bulk_echo(&client, (&host_ip, PUBLISHED_PORT));
}
