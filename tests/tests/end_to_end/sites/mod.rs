//! Links between sites: a peer behind NAT, tunnels that work one way, and fragmented outer packets.
//! `heddle perf deadlines` bounds the times.

mod default_route;
mod ends;
mod explained;
mod features;
mod generated;
mod hub;
mod interference;
mod internet;
mod leaks;
mod listed;
mod new_key;
mod one_card;
mod routed;
mod second_hub;

use std::net::SocketAddrV4;

use perf::lab::overlay::Plan;
use tests::prelude::*;

const OFFICE: usize = 0;
const SERVER: usize = 1;
/// The office's line in the plan's configuration of the server.
const PRIVATE_ADDRESS: &str = "address = \"192.0.2.11\"\n";

type Edit = fn(&str) -> String;

const WITH_PUBLIC_ADDRESS: Edit =
    |toml| toml.replace(PRIVATE_ADDRESS, "address = \"198.51.100.101\"\n");
const WITHOUT_ADDRESS: Edit = |toml| toml.replace(PRIVATE_ADDRESS, "");

fn set_nat(testbed: &Testbed<Overlay>, host: u8, port: u16) {
    testbed.wire().set_nat(OFFICE, SocketAddrV4::new([198, 51, 100, host].into(), port)).unwrap();
}

/// Starts two hosts, the first of which is behind NAT at 198.51.100.101.
fn start_behind_nat(plan: Plan, server_config: Edit) -> Testbed<Overlay> {
    let mut testbed = Testbed::start(plan.routed().encrypted());
    testbed.stop(OFFICE, Exit::Stopped);
    testbed.stop(SERVER, Exit::Stopped);
    set_nat(&testbed, 101, 20_000);
    testbed.launch_edited(SERVER, server_config);
    // Only a keepalive shows the new mapping of an idle office, and the default outlasts a wait.
    testbed.launch_edited(OFFICE, |toml| toml.replace("[host]\n", "[host]\nkeepalive = \"2s\"\n"));
    testbed.wait_for_ping([SERVER, OFFICE]);
    testbed
}

/// What `status` reports about peers, keys and tunnels.
fn problems(testbed: &Testbed<Overlay>, host: usize) -> String {
    let status = testbed.on(host).show("status");
    let problems = status["problems"].as_array().unwrap().iter();
    let is_of_link =
        |problem: &&Value| ["peer", "keys", "tunnel"].map(Value::from).contains(&problem["check"]);
    problems.filter(is_of_link).map(Value::to_string).collect()
}

fn wait_for_problem(testbed: &Testbed<Overlay>, host: usize, text: &str) {
    wait_until(text, || problems(testbed, host).contains(text));
}

fn wait_until_healthy(testbed: &Testbed<Overlay>) {
    wait_until("status has no problem", || (0..2).all(|host| problems(testbed, host).is_empty()));
}

fn outbound_sa(testbed: &Testbed<Overlay>, host: usize) -> Value {
    eventually("an outbound SA", || testbed.on(host).row("sas", "direction", "out"))
}

/// The office sends nothing but keepalives, because the server's pings do not reach it.
#[test]
fn the_link_follows_a_new_port_and_address() {
    for io in ["udp", "af_xdp"] {
        let testbed = start_behind_nat(overlay_pair(V4, io), WITH_PUBLIC_ADDRESS);
        testbed.check_tcp(V4);
        assert_eq!(outbound_sa(&testbed, SERVER)["udp_encap"], true, "{io}");
        for (host, port) in [(101, 20_001), (102, 20_002)] {
            set_nat(&testbed, host, port);
            testbed.wait_for_ping([SERVER, OFFICE]);
            assert_eq!(
                testbed.on(SERVER).rows("peers")[0]["address"],
                format!("198.51.100.{host}")
            );
        }
        wait_until_healthy(&testbed);
    }
}

#[test]
fn the_host_behind_nat_renews_the_keys_after_either_host_restarts() {
    let mut testbed = start_behind_nat(overlay_pair(V4, "udp"), WITHOUT_ADDRESS);
    testbed.stop(SERVER, Exit::Killed);
    set_nat(&testbed, 102, 20_001);
    testbed.launch_edited(SERVER, WITHOUT_ADDRESS);
    testbed.wait_for_ping([SERVER, OFFICE]);
    testbed.restart(OFFICE, Exit::Killed);
    testbed.wait_for_ping([SERVER, OFFICE]);
    wait_until_healthy(&testbed);

    testbed.stop(OFFICE, Exit::Stopped);
    testbed.stop(SERVER, Exit::Stopped);
    testbed.launch_edited(SERVER, WITHOUT_ADDRESS);
    assert_contains(&problems(&testbed, SERVER), "has not connected");
}

/// The office has moved, so the server must accept the exchange from an address that it has only
/// followed.
#[test]
fn the_reachable_host_asks_for_keys_and_never_connects() {
    let mut testbed = start_behind_nat(overlay_pair(V4, "udp"), WITH_PUBLIC_ADDRESS);
    set_nat(&testbed, 102, 20_001);
    testbed.wait_for_ping([SERVER, OFFICE]);
    let connections = testbed.host(SERVER).snmp_counter("Tcp:", "ActiveOpens");
    let flows = testbed.paced_both_ways(Duration::from_millis(1));
    let cipher = "\n[encryption]\ncipher = \"chacha20-poly1305\"\n";
    testbed.reconfigure(SERVER, |toml| WITH_PUBLIC_ADDRESS(&toml) + cipher);
    wait_until("the cipher changes", || {
        outbound_sa(&testbed, SERVER)["cipher"] == "chacha20-poly1305"
    });
    testbed.assert_pings_both_ways();
    flows.map(Paced::stop).iter().for_each(Arrivals::assert_no_loss);
    assert_eq!(testbed.host(SERVER).snmp_counter("Tcp:", "ActiveOpens"), connections);
}

#[test]
fn upgrades_keep_the_nat_mapping() {
    let mut testbed = start_behind_nat(overlay_pair(V4, "udp"), WITHOUT_ADDRESS);
    let flows = testbed.paced_both_ways(Duration::from_millis(1));
    for host in [SERVER, OFFICE] {
        testbed.upgrade(host);
        testbed.assert_pings_both_ways();
    }
    flows.map(Paced::stop).iter().for_each(Arrivals::assert_no_loss);
    set_nat(&testbed, 102, 20_001);
    testbed.wait_for_ping([SERVER, OFFICE]);
}

#[test]
fn status_reports_a_tunnel_behind_nat_that_works_one_way() {
    let testbed = start_behind_nat(overlay_pair(V4, "udp"), WITHOUT_ADDRESS);
    testbed.host(OFFICE).drop_packets("input", "udp dport 4500");
    wait_for_problem(&testbed, SERVER, "one way only");
    wait_for_problem(&testbed, OFFICE, "nothing arrives");
    testbed.on(OFFICE).wait_for_text("doctor", "nothing arrives");
    testbed.host(OFFICE).stop_dropping();
    wait_until_healthy(&testbed);
    testbed.wait_for_ping([SERVER, OFFICE]);
}

#[test]
fn status_reports_a_tunnel_without_nat_that_works_one_way() {
    let testbed = Testbed::start(overlay_pair(V6, "udp").encrypted());
    let _flow = Paced::start(&testbed.pair(0, 1, V4), Duration::from_millis(20));
    testbed.host(0).drop_packets("input", "udp dport 4500");
    wait_for_problem(&testbed, 0, "nothing arrives");
    wait_for_problem(&testbed, 1, "one way only");
    testbed.host(0).stop_dropping();
    wait_until_healthy(&testbed);
}

/// The path is narrower than the devices, as with PPPoE.
#[test]
fn full_size_packets_cross_a_network_that_fragments() {
    for (family, is_encrypted) in [(V4, true), (V4, false), (V6, true), (V6, false)] {
        let plan = overlay_pair(family, "auto").routed().with_network("fragment = true\n");
        let testbed = Testbed::start(if is_encrypted { plan.encrypted() } else { plan });
        testbed.wait_for_ping([0, 1]);
        assert_eq!(testbed.container(0).link(DEVICE).unwrap().mtu, 1500);
        assert_mixed_datagrams_arrive(&testbed);
        let fragmented = || match family {
            V4 => testbed.host(0).snmp_counter("Ip:", "FragOKs"),
            V6 => fragmented_v6(&testbed.host(0).proc_net("snmp6")),
        };
        let before_tcp = fragmented();
        assert!(before_tcp > 0, "{family:?}, encrypted: {is_encrypted}");
        testbed.check_tcp(V4);
        assert_eq!(fragmented(), before_tcp, "the MSS is clamped");
        for host in [0, 1] {
            testbed.wire().set_path_mtu(host, 1492).unwrap();
        }
        wait_until("the path MTU is found", || {
            testbed.pings_lost([0, 1], V6, 1452) == 0
                && testbed.on(0).rows("peers")[0]["path"]["mtu"] == 1492
        });
        assert_mixed_datagrams_arrive(&testbed);
        testbed.on(0).assert_no_drops(&["too_big", "mtu_exceeded", "port_failed"]);
    }
}

#[test]
fn a_reload_turns_fragmentation_on_behind_nat() {
    let mut testbed = start_behind_nat(overlay_pair(V4, "udp"), WITHOUT_ADDRESS);
    let fragment =
        |toml: String| toml.replace("encrypted = true\n", "encrypted = true\nfragment = true\n");
    testbed.reconfigure(OFFICE, fragment);
    testbed.reconfigure(SERVER, |toml| fragment(WITHOUT_ADDRESS(&toml)));
    wait_until("the MTU is 1500", || {
        (0..2).all(|end| testbed.container(end).link(DEVICE).is_some_and(|link| link.mtu == 1500))
    });
    testbed.wait_for_ping([SERVER, OFFICE]);
    assert_mixed_datagrams_arrive(&testbed);
}

/// Sends bursts of datagrams up to the full size, with DF, from the first container to the second.
fn assert_mixed_datagrams_arrive(testbed: &Testbed<Overlay>) {
    let receiver = testbed.container(1).udp_receiver("0.0.0.0:0", TIMEOUT);
    let sender = testbed.container(0).bind_udp("0.0.0.0:0");
    netdev::sockopt::never_fragment(&sender, true).unwrap();
    sender
        .connect((testbed.pair(0, 1, V4).address, receiver.local_addr().unwrap().port()))
        .unwrap();
    for round in 0..17 {
        let lengths = [67, 1472, 1472, 1472, 1380, 1381, 1422, 1423, 257, 1471];
        for len in lengths {
            sender.send(&vec![round; len]).unwrap();
        }
        let mut buffer = [0; 2000];
        let mut received = lengths.map(|_| {
            let len = receiver.recv(&mut buffer).unwrap();
            assert!(buffer[..len].iter().all(|byte| *byte == round));
            len
        });
        received.sort_unstable();
        assert_eq!(received, [67, 257, 1380, 1381, 1422, 1423, 1471, 1472, 1472, 1472]);
    }
}

fn fragmented_v6(snmp6: &str) -> u64 {
    snmp6.lines().find_map(|line| line.strip_prefix("Ip6FragOKs")).unwrap().trim().parse().unwrap()
}
