//! Underlays that are not one plain device: a bridge, a peer behind another device, and a peer that
//! leaves checksums and segmentation to a device that does neither. Bonds, VLAN devices and
//! hardware are tested in `tests/vm`.

use dataplane::device::netns::Netns;
use perf::lab::overlay::{HostKind, Plan};
use perf::lab::underlay::{DEVICE, Family, Underlay};
use tests::greeter::{carry, connect, greeted, serve};
use tests::{PATIENCE, Sites, eventually};

const PUBLISHED: u16 = 8080;
const TARGET: u16 = 8000;

#[test]
fn tcp_from_a_kernel_peer_with_all_offloads_arrives_in_every_mode() {
    for (family, io) in
        [(Family::V4, "udp"), (Family::V6, "udp"), (Family::V4, "af_xdp"), (Family::V6, "af_xdp")]
    {
        let underlay = Underlay { family, plain: true, ..Underlay::default() };
        let mut plan = Plan::pair("", underlay, [HostKind::Heddle, HostKind::Kernel]);
        plan.settings.underlay = format!("io = \"{io}\"\n");
        let sites = Sites::start(plan);
        Family::BOTH.into_iter().for_each(|inner| sites.transfer(inner));
        for reason in ["outer_checksum", "too_big", "bad_offload"] {
            assert_eq!(sites.drops(0, reason), 0, "{family:?}, {io}: {reason}");
        }
    }
}

#[test]
fn a_bridge_is_served_on_its_port_while_it_has_only_one() {
    let (mut sites, plan) = start();
    let address = format!("{}/24", plan.host_address(0));
    for command in [
        "ip link add br0 type bridge",
        &format!("ip address del {address} dev {DEVICE}"),
        &format!("ip link set {DEVICE} master br0"),
        &format!("ip address add {address} dev br0"),
        "ip link set br0 up",
    ] {
        sites.run(0, command);
    }
    let on_bridge =
        |text: String| text.replace(&format!("device = \"{DEVICE}\""), "device = \"br0\"");
    sites.reconfigure(0, |text| on_bridge(text) + &service(&plan));
    let on_port = format!("af_xdp on {DEVICE}, driver mode, copy; af_packet to transmit");
    wait_for_mode(&sites, &on_port);
    check_published(&sites, &plan);
    assert_eq!(sites.hand_over(0)["anew"], serde_json::json!([]));
    check_published(&sites, &plan);

    sites.run(0, "ip link add second master br0 type veth");
    wait_for_mode(&sites, "direct return unavailable: `br0` is a bridge with 2 ports");
    check_published(&sites, &plan);

    sites.run(0, "ip link del second");
    wait_for_mode(&sites, &on_port);
    check_published(&sites, &plan);
}

#[test]
fn a_service_does_not_cut_off_a_peer_behind_another_device() {
    let (mut sites, plan) = start();
    // The kernel's route to the peer leaves by a macvlan, which AF_XDP on the underlay knows nothing of.
    let route = format!("{} dev side", plan.host_address(1));
    sites.run(0, &format!("ip link add side link {DEVICE} up type macvlan"));
    sites.run(0, &format!("ip route add {route}"));
    check_overlay(&sites);
    sites.reconfigure(0, |text| text + &service(&plan));
    wait_for_mode(&sites, "the route uses another device, side");
    check_overlay(&sites);

    sites.run(0, &format!("ip route del {route}"));
    wait_for_mode(&sites, "af_xdp, driver mode");
    check_published(&sites, &plan);

    sites.run(0, &format!("ip route add {route}"));
    wait_for_mode(&sites, "direct return unavailable: AF_XDP would not reach peer");
    check_overlay(&sites);
}

/// heddle with a server in its container, and a kernel peer that is also the client outside.
fn start() -> (Sites, Plan) {
    let mut plan = Plan::pair("", Underlay::default(), [HostKind::Heddle, HostKind::Kernel]);
    // With this, a published port makes `auto` choose AF_XDP.
    plan.settings.underlay = "direct_return = true\n".to_owned();
    let sites = Sites::start(plan.clone());
    serve(sites.container(0).netns(), TARGET, 0);
    (sites, plan)
}

fn service(plan: &Plan) -> String {
    format!(
        "\n[[service]]\nname = \"web\"\nnetwork = \"web\"\nvip = \"10.200.1.200\"\n\
         ports = [{{ target = {TARGET}, published = {PUBLISHED} }}]\n\
         backends = [{{ address = \"{}\" }}]\n",
        plan.addresses(0)[0]
    )
}

fn wait_for_mode(sites: &Sites, text: &str) {
    eventually(text, PATIENCE, || sites.show(0, "ports").to_string().contains(text).then_some(()));
}

fn check_overlay(sites: &Sites) {
    eventually("the peer answers", PATIENCE, || {
        (sites.lost([0, 1], Family::V4, 56) == 0).then_some(())
    });
    sites.transfer(Family::V4);
}

fn check_published(sites: &Sites, plan: &Plan) {
    check_overlay(sites);
    let client = Netns::open(sites.topology().host(1).netns().path()).unwrap();
    let entry = plan.host_address(0).to_string();
    let mut stream =
        eventually("the port answers", PATIENCE, || connect(&client, (&entry, PUBLISHED)).ok());
    assert_eq!(greeted(&mut stream).1, plan.host_address(1), "the backend sees the client");
    carry(&client, (&entry, PUBLISHED));
}
