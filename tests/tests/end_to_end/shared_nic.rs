//! A NIC that heddle shares with the host, modelled by a veth to an outside namespace. The host's
//! own traffic continues across heddle's starts and stops, while containers use the same link.

use tests::prelude::*;

const HOST_LAST_OCTET: u8 = 201;
const OUTSIDE_LAST_OCTET: u8 = 202;
/// The last octets of extra addresses whose neighbour entries the test flushes. A flush can lose a
/// packet, so the long-lived TCP session uses other addresses.
const FLUSHED_LAST_OCTETS: [u8; 2] = [203, 204];

test_cases! {
    the_host_keeps_its_connectivity_on_a_nic_shared_by_af_packet:
        check_shared_nic(Kind::Tap, "af_packet", "af_packet"),
    the_host_keeps_its_connectivity_on_a_nic_shared_by_af_xdp:
        check_shared_nic(Kind::default(), "af_xdp", "af_xdp, driver mode, copy"),
}

#[test]
fn auto_selects_af_packet_for_a_veth_parent() {
    let io_mode = "af_packet (auto: only sockets receive GSO packets from a veth unsegmented)";
    check_shared_nic(Kind::default(), "auto", io_mode);
}

/// The XDP program counts the frames that it redirects to heddle (`taken`) and those that it passes
/// to the host.
#[test]
fn xdp_counts_redirected_and_passed_frames() {
    const PING_COUNT: u16 = 67;
    let settings = format!("parent = \"{NIC}\"\nio = \"af_xdp\"");
    let mut testbed = Testbed::prepare(Plan::new().network("lan", &settings).port("a", ""));
    let outside = connect_lan(&testbed);
    testbed.launch_and_wait();
    check_host(&testbed, &outside);
    let ping_and_count = |to| {
        let old_counts = xdp_counters(&testbed);
        assert_eq!(outside.ping(to, PING_COUNT, 56).lost(), 0, "{to}");
        let new_counts = xdp_counters(&testbed);
        [new_counts[0] - old_counts[0], new_counts[1] - old_counts[1]]
    };
    let container_ip = testbed.address("a", V4);
    wait_until("a first reply", || outside.ping(container_ip, PING_COUNT, 56).lost() == 0);
    // ARP adds a few frames to the counts.
    let pings = u64::from(PING_COUNT);
    let [taken, passed] = ping_and_count(address(V4, HOST_LAST_OCTET));
    assert!(passed >= pings && taken < pings / 2, "the host's: {taken} taken, {passed} passed");
    let [taken, passed] = ping_and_count(container_ip);
    assert!(taken >= pings && passed < pings / 2, "heddle's: {taken} taken, {passed} passed");
    let [taken, passed] = ["taken", "passed"].map(|name| format!("port.{NIC}.xdp.{name} "));
    let description = "  Frames that the XDP program passed to the kernel";
    assert_contains_all(&testbed.run("show counters --all"), &[&taken, &passed, description]);
    for defect in ["tx_invalid", "foreign", "quarantined"] {
        assert_eq!(testbed.show("counters")["ports"][NIC]["af_xdp"][defect], 0, "{defect}");
    }
}

fn xdp_counters(testbed: &Testbed) -> [u64; 2] {
    let counters = testbed.show("counters");
    let xdp = &counters["ports"][NIC]["xdp"];
    ["taken", "passed"].map(|name| xdp[name].as_u64().unwrap_or_else(|| panic!("{counters:#}")))
}

fn check_shared_nic(kind: Kind, io: &str, mode: &str) {
    let lan_plan = |ports: &[&str]| {
        let plan = Plan::new().network("lan", &format!("parent = \"{NIC}\"\nio = \"{io}\""));
        plan.with_ports(ports).with_all_ports_as(kind)
    };
    let mut testbed = Testbed::prepare(lan_plan(&["a", "b"]));
    let outside = connect_lan(&testbed);
    let outside_ip = address(V4, OUTSIDE_LAST_OCTET);
    let session = Session::start(testbed.host().netns(), outside.netns(), outside_ip);
    let mut launch = || {
        testbed.launch();
        eventually("the parent uses the expected I/O mode", || {
            testbed.port_of_kind("uplink")?.io.filter(|io| io == mode)
        });
        testbed.wait_until_running();
    };
    // Flow offload adds a `clsact` qdisc to the parent, and the kernel drops outgoing packets while
    // it does so.
    if kind == Kind::VethPacket && mode.starts_with("af_packet") {
        session.while_paused(launch);
    } else {
        launch();
    }
    check_containers(&testbed, &outside);
    check_host(&testbed, &outside);

    testbed.reload(lan_plan(&["a", "b", "c"]));
    check_containers(&testbed, &outside);
    check_host(&testbed, &outside);

    testbed.stop(Exit::Killed);
    check_host(&testbed, &outside);
    testbed.launch_and_wait();
    check_containers(&testbed, &outside);
    check_host(&testbed, &outside);

    testbed.stop(Exit::Stopped);
    check_host(&testbed, &outside);
    session.stop_and_check();
}

/// Connects the host to the outside namespace, and gives both ends addresses in the network's
/// subnets.
fn connect_lan(testbed: &Testbed) -> Container {
    let addresses = |numbers: [u8; 2]| numbers.map(|number| Plan::addresses_of(1, number)).concat();
    let outside = testbed.add_lan(1500, &addresses([OUTSIDE_LAST_OCTET, FLUSHED_LAST_OCTETS[1]]));
    add_addresses(testbed.host(), NIC, &addresses([HOST_LAST_OCTET, FLUSHED_LAST_OCTETS[0]]));
    outside
}

fn address(family: Family, number: u8) -> IpAddr {
    Plan::address_of(1, number, family)
}

/// Checks verified TCP between a container and the outside in both directions, and between two
/// containers.
fn check_containers(testbed: &Testbed, outside: &Container) {
    for family in Family::BOTH {
        let container_ip = testbed.address("a", family);
        let pairs = [
            (testbed.netns("a"), outside.netns(), address(family, OUTSIDE_LAST_OCTET)),
            (outside.netns(), testbed.netns("a"), container_ip),
            (testbed.netns("a"), testbed.netns("b"), testbed.address("b", family)),
        ];
        for (client, server, address) in pairs {
            let pair = Pair { client, server, address };
            wait_for_tcp(&pair);
            transfer(&pair, 2, 1 << 20, Direction::ClientSends);
        }
    }
}

/// Checks that the host and the outside resolve each other again, and that the host receives
/// broadcasts, as DHCP needs.
fn check_host(testbed: &Testbed, outside: &Container) {
    for family in Family::BOTH {
        let [host, lan_end] = FLUSHED_LAST_OCTETS.map(|number| address(family, number));
        for (container, to) in [(testbed.host(), lan_end), (outside, host)] {
            container.exec(&format!("ip neigh flush {to}"));
            container.assert_pings(to, 67);
        }
    }
    let client = testbed.host().udp_receiver(("0.0.0.0", 68), TIMEOUT);
    let server = outside.bind_udp((address(V4, OUTSIDE_LAST_OCTET), 67));
    server.set_broadcast(true).unwrap();
    server.send_to(b"DHCPOFFER", ("255.255.255.255", 68)).unwrap();
    let mut offer = [0; 67];
    let (length, from) = client.recv_from(&mut offer).expect("the host receives broadcasts");
    assert_eq!(&offer[..length], b"DHCPOFFER");
    assert_eq!(from.ip(), address(V4, OUTSIDE_LAST_OCTET));
}
