//! The host's macvlan devices reach heddle's endpoints on the same parent, as they reach other
//! macvlan devices.

use tests::prelude::*;

const HOST_MACVLAN: &str = "shim";
const HOST_LAST_OCTET: u8 = 201;
const LAN_HOST_LAST_OCTET: u8 = 202;
const PORT: u16 = 6767;

#[test]
fn a_host_macvlan_device_reaches_offloaded_endpoints() {
    let testbed = check_reachability(Kind::VethPacket);
    let flows = testbed.run("show flows");
    assert!(flows.contains(&format!("\n{NIC} ")) && flows.contains("\na "), "{flows}");
}

#[test]
fn a_host_macvlan_device_reaches_endpoints_without_offload() {
    check_reachability(Kind::Tap);
}

#[test]
fn tc_filters_exist_only_while_the_parent_has_a_macvlan_device() {
    let (mut testbed, _lan_host) = start(Kind::Tap, "af_packet");
    wait_for_filters(&testbed, true);
    testbed.host().sh(&format!("ip link delete {HOST_MACVLAN}"));
    wait_for_filters(&testbed, false);
    add_host_macvlan(&testbed);
    wait_for_filters(&testbed, true);
    testbed.stop(Exit::Killed);
    testbed.host().sh(&format!("ip link set {HOST_MACVLAN} type macvlan mode private"));
    testbed.launch();
    wait_for_filters(&testbed, false);
}

#[test]
fn a_parent_with_af_xdp_warns_that_it_has_no_macvlan_filters() {
    let (testbed, _lan_host) = start(Kind::Tap, "af_xdp");
    testbed.wait_for_log("while the parent uses AF_XDP");
    wait_for_filters(&testbed, false);
}

fn check_reachability(kind: Kind) -> Testbed {
    let (testbed, lan_host) = start(kind, "af_packet");
    wait_for_filters(&testbed, true);
    let (host, endpoint) = (testbed.host().netns(), testbed.netns("a"));
    // Enables reverse path filtering; without it the host would also receive the LAN's broadcasts
    // on the NIC itself.
    testbed.host().sh(&format!("echo 1 > /proc/sys/net/ipv4/conf/{NIC}/rp_filter"));
    check_broadcasts(&[host, endpoint, lan_host.netns()]);
    [host, endpoint].into_iter().for_each(|netns| serve(netns, PORT, 0));
    let lan_rx_bytes = || DeviceCounters::of(&lan_host, NIC_PEER).rx_bytes;
    let old_bytes = lan_rx_bytes();
    for family in Family::BOTH {
        let directions = [
            (host, testbed.address("a", family)),
            (endpoint, Plan::address_of(1, HOST_LAST_OCTET, family)),
        ];
        for (client, server) in directions {
            // Flushes the neighbour caches, so that ARP and ND are tested in each direction.
            for side in [testbed.host(), testbed.container("a")] {
                side.sh("ip neighbour flush all");
            }
            wait_for_server(client, (server, PORT));
            bulk_echo(client, (server, PORT));
        }
    }
    assert!(lan_rx_bytes() - old_bytes < 1 << 16, "only multicast leaves the NIC");
    testbed
}

/// Sends a broadcast from each member, and asserts that every member receives it exactly once. The
/// sender's copy comes from its own kernel.
fn check_broadcasts(members: &[&Netns; 3]) {
    let sockets = members.map(|netns| netns.bind_udp(("0.0.0.0", PORT + 1)));
    // By default the kernel drops IP packets with a local source, which would hide a reflected
    // broadcast.
    members.iter().for_each(|netns| netns.set_sysctl("ipv4/conf/all/accept_local", "1"));
    for (number, sender) in (0..).zip(&sockets) {
        sender.set_broadcast(true).unwrap();
        sender.send_to(&[number], ("10.200.1.255", PORT + 1)).unwrap();
    }
    for (member, socket) in sockets.iter().enumerate() {
        let receive = |timeout| {
            let mut sender_id = [0];
            socket.set_read_timeout(Some(timeout)).unwrap();
            socket.recv(&mut sender_id).ok().map(|_| sender_id[0])
        };
        let mut received = [TIMEOUT; 3].map(receive);
        received.sort_unstable();
        assert_eq!(received, [0, 1, 2].map(Some), "member {member}");
        assert_eq!(receive(Duration::from_millis(200)), None, "a duplicate for member {member}");
    }
}

/// A host with an endpoint and a macvlan device on its NIC, and another host on the LAN.
fn start(kind: Kind, io: &str) -> (Testbed, Container) {
    let settings = format!("parent = \"{NIC}\"\nio = \"{io}\"");
    let mut testbed =
        Testbed::prepare(Plan::new().network("lan", &settings).port("a", "").of(kind));
    let lan_host = testbed.add_lan(1500, &Plan::addresses_of(1, LAN_HOST_LAST_OCTET));
    testbed.launch_and_wait();
    add_host_macvlan(&testbed);
    (testbed, lan_host)
}

fn add_host_macvlan(testbed: &Testbed) {
    testbed
        .host()
        .sh(&format!("ip link add {HOST_MACVLAN} link {NIC} up type macvlan mode bridge"));
    add_addresses(testbed.host(), HOST_MACVLAN, &Plan::addresses_of(1, HOST_LAST_OCTET));
}

fn wait_for_filters(testbed: &Testbed, is_expected: bool) {
    wait_until("the tc filters follow the macvlan device", || {
        let has_filter = |(hook, name)| {
            testbed.host().sh(&format!("tc filter show dev {NIC} {hook}")).contains(name)
        };
        let filters = [("egress", "heddle_macvlan"), ("ingress", "heddle_no_echo")].map(has_filter);
        filters == [is_expected; 2]
    });
}
