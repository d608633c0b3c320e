//! The host's cards: BPDUs, loops, and the host's own traffic to guests.

use tests::raw::test_frame;

use super::*;

const BRIDGE_GROUP: [u8; 6] = [0x01, 0x80, 0xc2, 0, 0, 0];

/// Gives a host a second card in the network `vms`, with a cable to a bridge in the LAN's
/// namespace. That end is named like the host.
fn add_card(hosts: &Hosts<'_>, host: usize, bridge: &str) {
    let (name, netns) = (hosts.hosts[host].name(), hosts.hosts[host].netns_name());
    hosts.lan.exec(&format!(
        "ip link add {name} up master {bridge} type veth peer name eth1 netns {netns}"
    ));
    hosts.hosts[host].exec("ip link set eth1 up");
    hosts
        .on(host)
        .run("endpoint create second --network vms --kind device --device eth1 --allocate=false");
}

fn start(testbed: &Testbed<()>, count: usize) -> (Hosts<'_>, StandIn) {
    let hosts =
        Hosts::with_network(testbed, Fabric::Lan, count, &format!("{SUBNET} --anti-spoof=false"));
    add_addresses(&hosts.lan, "br0", &[address(1)]);
    let guest = hosts.add_guest(0, 11);
    (hosts, guest)
}

/// Waits until a broadcast from the LAN reaches the guest exactly once.
fn wait_until_free_of_loops(hosts: &Hosts<'_>, guest: &Container) {
    let (sender, mut receiver) = (Raw::open(&hosts.lan, "br0"), Raw::open(guest, "eth0"));
    wait_within("a broadcast arrives once", CONVERGENCE_TIMEOUT, || {
        sender.send(&test_frame([BROADCAST, mac(99).0], 0, &[]), Offload::default());
        thread::sleep(Duration::from_millis(300));
        receiver.take_queued(&mac(99).0).len() == 1
    });
    guest.wait_for_pings(address(1));
}

#[test]
fn switch_with_stp_blocks_one_of_two_cards_and_gets_no_bpdu_from_a_guest() {
    let testbed = Testbed::empty();
    let (hosts, guest) = start(&testbed, 1);
    let mut in_guest = Raw::open(&*guest, "eth0");
    hosts.lan.exec("ip link set br0 type bridge forward_delay 400 hello_time 100 stp_state 1");
    add_card(&hosts, 0, "br0");
    wait_until("STP blocks a port", || hosts.lan.exec("bridge link").contains("state blocking"));
    wait_until_free_of_loops(&hosts, &guest);
    assert!(!hosts.doctor(0).contains("forms a loop"));
    assert!(in_guest.take_queued(&[]).iter().all(|(frame, _)| !frame.starts_with(&BRIDGE_GROUP)));

    let mut on_lan = Raw::open(&hosts.lan, "port0");
    let [bpdu, broadcast] = [BRIDGE_GROUP, BROADCAST].map(|to| test_frame([to, mac(11).0], 0, &[]));
    in_guest.send(&bpdu, Offload::default());
    in_guest.send(&broadcast, Offload::default());
    assert_eq!(on_lan.receive(&mac(11).0, 1), [broadcast]);
}

#[test]
fn loop_without_stp_is_blocked_and_named_until_it_is_gone() {
    let testbed = Testbed::empty();
    let (hosts, guest) = start(&testbed, 1);
    add_card(&hosts, 0, "br0");
    wait_until("doctor names the loop", || hosts.doctor(0).contains("forms a loop"));
    wait_until_free_of_loops(&hosts, &guest);
    hosts.lan.exec("ip link set port0 down");
    wait_until("the port opens", || !hosts.doctor(0).contains("forms a loop"));
    wait_until_free_of_loops(&hosts, &guest);
}

#[test]
fn loop_through_two_hosts_is_blocked_by_one() {
    let testbed = Testbed::empty();
    let (hosts, guest) = start(&testbed, 2);
    hosts.lan.exec("ip link add br1 up type bridge");
    (0..2).for_each(|host| add_card(&hosts, host, "br1"));
    let blocking_hosts =
        || (0..2).filter(|host| hosts.doctor(*host).contains("forms a loop")).count();
    wait_for_eq("one host blocks a port", &1, blocking_hosts);
    wait_until_free_of_loops(&hosts, &guest);
    assert_eq!(blocking_hosts(), 1);
}

#[test]
fn host_with_one_card_reaches_its_guest_and_not_a_container() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, SUBNET);
    let (host, guest) = (&hosts.hosts[0], hosts.add_guest(0, 11));
    let container = testbed.add_namespace("web");
    let netns = container.netns_name();
    hosts
        .on(0)
        .run(&format!("endpoint create web --network vms --netns {netns} --address 10.0.9.20"));
    add_addresses(host, "eth0", &[address(2)]);
    serve(host, ECHO_PORT, 0);
    host.wait_for_pings(address(11));
    bulk_echo(host, (address(11), ECHO_PORT));
    guest.exec("ip neighbour flush all");
    bulk_echo(&*guest, (address(2), ECHO_PORT));
    container.wait_for_ping(address(11));
    assert!(!host.can_ping(address(20)) && !container.can_ping(address(2)));
}

#[test]
fn frames_that_isolated_keeps_from_the_host_are_counted() {
    let testbed = Testbed::empty();
    let hosts = Hosts::with_network(&testbed, Fabric::Lan, 1, &format!("{SUBNET} --isolated"));
    let (host, client, guest) = (&hosts.hosts[0], hosts.on(0), hosts.add_guest(0, 11));
    let container = hosts.add_container(0, 20, "--network vms");
    add_addresses(&hosts.lan, "br0", &[address(1)]);
    add_addresses(host, "eth0", &[address(2)]);
    host.exec("ip link add shim link eth0 up type macvlan mode bridge");
    add_addresses(host, "shim", &[address(3)]);
    host.exec("ip route add 10.0.9.20 dev shim");
    let assert_counted = |sender: &Container, receiver: u8| {
        let drops = client.drops("isolated");
        wait_until("the drop is counted", || {
            assert!(!sender.can_ping(address(receiver)));
            client.drops("isolated") > drops
        });
        sender.exec("ip neighbour flush all");
    };
    assert_counted(&guest, 2);
    assert_counted(&container, 3);
    let verdict =
        |flow: &str| client.run_json(&format!("explain --json icmp {flow}"))["drops"].take();
    assert_eq!(verdict("vm11 10.0.9.2")[0]["reason"], "isolated");
    assert_eq!(verdict("c20 10.0.9.3")[0]["reason"], "isolated");
    // A container would not reach the card's own address without `isolated` either.
    assert_eq!(verdict("c20 10.0.9.2"), json!([]));
    guest.wait_for_pings(address(1));

    client.run("network update vms --unset isolated");
    guest.wait_for_pings(address(2));
    container.wait_for_pings(address(3));
}

#[test]
fn doctor_says_that_devices_on_a_named_bridge_bypass_the_acl() {
    let testbed = Testbed::empty();
    let hosts = Hosts::single(&testbed, &format!("{SUBNET} --bridge brnet"));
    assert!(!hosts.doctor(0).contains("the acl of"));
    hosts.on(0).run(&["network", "update", "vms", "--acl", "deny tcp from any"]);
    assert_contains_all(&hosts.doctor(0), &["brnet", "the acl of"]);
}
