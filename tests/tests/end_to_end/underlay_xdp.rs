//! An AF_XDP underlay on a device that the host also uses. heddle takes only VXLAN with its own
//! VNIs. All other traffic stays with the host, including that of a kernel VXLAN device on the same
//! UDP port. The peer is another heddle or the kernel.

use dataplane::ids::Vni;
use perf::lab::overlay::{Plan, VNI};
use tests::prelude::*;

const KERNEL_VNI: Vni = Vni::new(67).unwrap();
/// The VNI of a network that is added by a reload.
const ADDED_VNI: Vni = Vni::new(257).unwrap();

/// Two hosts, of which the first runs heddle. Containers have TAPs.
fn start(family: Family, io: &str, peer_kind: HostKind) -> Testbed<Overlay> {
    let plan = Plan { hosts: vec![HostKind::Heddle, peer_kind], ..overlay_pair(family, io) };
    Testbed::start_binary(&heddle(), plan)
}

fn io_mode(testbed: &Testbed<Overlay>) -> String {
    eventually("the underlay is open", || testbed.on(0).port_of_kind("underlay")?.io)
}

fn xdp_counter(testbed: &Testbed<Overlay>, counter: &str) -> u64 {
    let counters = testbed.on(0).show("counters");
    let count = counters["ports"][underlay::DEVICE]["xdp"][counter].as_u64();
    count.unwrap_or_else(|| panic!("{counters:#}"))
}

/// Checks verified TCP and ping between the containers, from either side.
fn check_containers(testbed: &Testbed<Overlay>) {
    for (client, server) in [(0, 1), (1, 0)] {
        for family in Family::BOTH {
            let pair = testbed.pair(client, server, family);
            pair.client.wait_for_ping(pair.address);
            transfer_both_ways(&pair, 2, 1 << 20);
            pair.client.assert_pings(pair.address, 56);
        }
    }
}

/// Gives each host a kernel VXLAN device with another VNI on the same UDP port.
fn add_kernel_vxlan(testbed: &Testbed<Overlay>) {
    for (host, peer) in [(0, 1), (1, 0)] {
        let (local, remote) = (testbed.host_address(host), testbed.host_address(peer));
        testbed.host(host).with_netlink(|netlink| {
            netlink.add_vxlan("beside", KERNEL_VNI, local, testbed.plan().port)?;
            let index = netlink.link("beside")?.expect("the new device").index;
            netlink.add_remote_station(index, None, remote)?;
            netlink.set_up(index)?;
            netlink.add_address(index, (kernel_vxlan_address(host), 24))
        });
    }
}

/// Checks the kernel's VXLAN network, and that the hosts can resolve and reach each other.
fn check_host(testbed: &Testbed<Overlay>, session: &Session) {
    for (from, to) in [(0, 1), (1, 0)] {
        let host = testbed.host(from);
        assert_eq!(host.ping(kernel_vxlan_address(to), 3, 56).received, 3, "the kernel's VXLAN");
        // The session is paused for the flush, because deleting a neighbour entry drops the packets
        // that are queued on it.
        let flush_cmd =
            format!("ip neigh del {} dev {}", testbed.host_address(to), underlay::DEVICE);
        session.while_paused(|| host.exec(&flush_cmd));
        host.assert_pings(testbed.host_address(to), 56);
    }
}

/// Sends one VXLAN packet with this VNI and an inner frame of zeros from the second host.
fn send_vxlan(testbed: &Testbed<Overlay>, vni: Vni, payload: usize) {
    let mut datagram = vec![0; payload];
    datagram[0] = 8;
    datagram[4..8].copy_from_slice(&(vni.to_u32() << 8).to_be_bytes());
    let (source, to) = (testbed.host_address(1), (testbed.host_address(0), testbed.plan().port));
    testbed.host(1).bind_udp((source, 0)).send_to(&datagram, to).unwrap();
}

fn kernel_vxlan_address(host: usize) -> IpAddr {
    Ipv4Addr::new(198, 51, 100, u8::try_from(host).unwrap() + 1).into()
}

const AF_XDP_MODE: &str = "af_xdp, driver mode, copy";

test_cases! {
    an_af_xdp_underlay_reaches_a_heddle_peer_over_ipv4: check_overlay(V4, HostKind::Heddle),
    an_af_xdp_underlay_reaches_a_heddle_peer_over_ipv6: check_overlay(V6, HostKind::Heddle),
    an_af_xdp_underlay_reaches_a_kernel_peer_over_ipv4: check_overlay(V4, HostKind::Kernel),
    an_af_xdp_underlay_reaches_a_kernel_peer_over_ipv6: check_overlay(V6, HostKind::Kernel),
}

fn check_overlay(family: Family, peer_kind: HostKind) {
    let testbed = start(family, "af_xdp", peer_kind);
    assert_eq!(io_mode(&testbed), AF_XDP_MODE);
    check_containers(&testbed);
    for defect in ["tx_invalid", "foreign", "quarantined"] {
        let counters = testbed.on(0).show("counters");
        assert_eq!(counters["ports"][underlay::DEVICE]["af_xdp"][defect], 0, "{defect}");
    }
    testbed.on(0).assert_no_drops(&["outer_checksum", "not_tunneled", "malformed"]);
}

#[test]
fn auto_selects_udp_sockets_for_a_veth_underlay() {
    let testbed = start(V4, "auto", HostKind::Heddle);
    let mode = "udp (auto: only sockets receive GSO packets from a veth unsegmented)";
    assert_eq!(io_mode(&testbed), mode);
    check_containers(&testbed);
}

#[test]
fn xdp_passes_host_traffic_and_foreign_vnis_to_the_kernel() {
    let mut testbed = start(V4, "af_xdp", HostKind::Kernel);
    let [client, server] = [0, 1].map(|host| testbed.host(host).netns());
    let session = Session::start(client, server, testbed.host_address(1));
    add_kernel_vxlan(&testbed);
    check_containers(&testbed);
    check_host(&testbed, &session);

    let unknown_count = xdp_counter(&testbed, "unknown_vni");
    send_vxlan(&testbed, ADDED_VNI, 67);
    wait_until("the unknown VNI is counted", || {
        xdp_counter(&testbed, "unknown_vni") > unknown_count
    });
    let new_network =
        format!("[[network]]\nname = \"later\"\ndriver = \"overlay\"\nvni = {ADDED_VNI}\n");
    let passed_count = xdp_counter(&testbed, "passed");
    testbed.reconfigure(0, |text| text + &new_network);
    wait_until("packets of a new network are taken", || {
        let old_drops = testbed.on(0).drops("unknown_vni");
        send_vxlan(&testbed, ADDED_VNI, 67);
        testbed.on(0).drops("unknown_vni") > old_drops
    });
    assert!(xdp_counter(&testbed, "passed") >= passed_count, "the XDP program was not replaced");
    check_containers(&testbed);
    check_host(&testbed, &session);

    testbed.stop(0, Exit::Killed);
    check_host(&testbed, &session);
    testbed.launch(0);
    check_containers(&testbed);
    check_host(&testbed, &session);

    testbed.stop(0, Exit::Stopped);
    check_host(&testbed, &session);
    session.stop_and_check();
}

/// heddle does not reassemble. It passes fragments to the host, whose traffic they may be.
#[test]
fn outer_fragments_are_left_to_the_host_and_counted() {
    for family in Family::BOTH {
        let testbed = start(family, "af_xdp", HostKind::Heddle);
        check_containers(&testbed);
        let (taken, before) = (xdp_counter(&testbed, "taken"), xdp_counter(&testbed, "fragments"));
        send_vxlan(&testbed, VNI, 2000);
        wait_until("a fragment", || xdp_counter(&testbed, "fragments") > before);
        let fragment_count = xdp_counter(&testbed, "fragments");
        assert_eq!(fragment_count, before + 1, "only the first fragment is counted");
        send_vxlan(&testbed, VNI, 67);
        wait_until("a packet", || xdp_counter(&testbed, "taken") > taken);
    }
}

/// The peer has no next hop while the link has no carrier.
#[test]
fn traffic_resumes_when_a_peers_next_hop_returns() {
    let testbed = start(V4, "af_xdp", HostKind::Kernel);
    check_containers(&testbed);
    testbed.host(1).change_link(underlay::DEVICE, Netlink::set_down);
    let pair = testbed.pair(0, 1, V4);
    wait_until("there is no next hop", || {
        pair.client.can_ping(pair.address);
        testbed.on(0).drops("no_next_hop") > 0
    });
    testbed.host(1).change_link(underlay::DEVICE, Netlink::set_up);
    pair.client.wait_for_ping(pair.address);
}
