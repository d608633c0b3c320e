//! Planned moves of a VIP: drains, stops, failbacks and edits of the list of hosts.

use std::convert::identity;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

use super::failover::Pair;
use super::*;

const KEEPALIVED: &str = "keepalived = \"web\"";

fn open_streams(client: &Container, count: usize) -> Vec<TcpStream> {
    let vips = vips().into_iter().cycle().take(count);
    vips.map(|vip| open(client, (vip, TCP_PORT))).collect()
}

/// Runs `work` while a client opens one connection after the other, each of which must work. Returns
/// the longest time for one.
fn under_load(client: &Container, work: impl FnOnce()) -> Duration {
    struct Done<'a>(&'a AtomicBool);
    impl Drop for Done<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    let time_one = |vip| {
        thread::sleep(Duration::from_millis(5));
        let start = Instant::now();
        round_trip(&mut open(client, (vip, TCP_PORT)));
        start.elapsed()
    };
    let vips = vips().into_iter().cycle().take_while(|_| !is_done.load(Ordering::Relaxed));
    thread::scope(|scope| {
        let load = scope.spawn(|| vips.map(time_one).max().unwrap_or_default());
        let done = Done(&is_done);
        work();
        drop(done);
        load.join().unwrap()
    })
}

test_cases! {
    a_rolling_reboot_breaks_no_masqueraded_connection: reboot_in_turn(Mode::Masquerade),
    a_rolling_reboot_breaks_no_connection_of_a_gateway: reboot_in_turn(Mode::Gateway),
    a_rolling_reboot_breaks_no_directly_routed_connection: reboot_in_turn(Mode::Direct),
}

fn reboot_in_turn(mode: Mode) {
    let pair = Pair::with_mode(mode, &format!("{HOSTS}\nbalance = \"round_robin\""));
    pair.wait_for_holder(Some(0));
    let Pair { mut balancers, lan, testbed } = pair;
    let count = short_or_full(40, 500);
    let holds = |balancer: &Balancer| balancer.service()["holds_vips"] == true;
    let longest = under_load(&lan.far, || {
        // The first host holds the VIPs when it is drained. The second has given them back to it.
        let mut old_streams = open_streams(&lan.far, count);
        for (index, other) in [(0, 1), (1, 0)] {
            let mut command = balancers[index].client.command("drain --timeout 10m");
            let mut drain = KillOnDrop(command.stdout(Stdio::null()).spawn().unwrap());
            wait_until("the other host holds the VIPs", || {
                holds(&balancers[other]) && !holds(&balancers[index])
            });
            assert_connected(&mut old_streams);
            assert_eq!(drain.0.try_wait().unwrap(), None, "it has not waited for the connections");
            old_streams = open_streams(&lan.far, count);
            wait_for_eq("the open connections", &Vec::new(), || {
                let mut rows = balancers[index].client.rows("connections");
                rows.retain(|row| row["state"] != "closing");
                rows.retain(|_| drain.0.try_wait().unwrap().is_none());
                rows
            });
            wait_until("the drain ends", || drain.0.try_wait().unwrap().is_some());
            assert!(drain.0.wait().unwrap().success());

            balancers[index].switch.take().unwrap().stop().unwrap();
            balancers[index].launch(&testbed);
            balancers[index].wait_for_ready(6);
            assert_contains(&balancers[index].client.run("status"), "; drained");
            assert!(!holds(&balancers[index]));
            balancers[index].client.run("activate");
            wait_until("the first host holds the VIPs", || holds(&balancers[0]));
            assert_connected(&mut old_streams);
        }
    });
    println!("figure: {mode:?}: the slowest new connection takes {longest:.1?}");
}

test_cases! {
    masqueraded_udp_flows_keep_their_backends: move_udp_flows(Mode::Masquerade),
    udp_flows_of_a_gateway_keep_their_backends: move_udp_flows(Mode::Gateway),
    directly_routed_udp_flows_keep_their_backends: move_udp_flows(Mode::Direct),
}

/// The flows begin before a drain, before the failback and after it.
fn move_udp_flows(mode: Mode) {
    let pair = Pair::with_mode(mode, &format!("{HOSTS}\nbalance = \"round_robin\""));
    pair.wait_for_holder(Some(0));
    // Enough for service flows, which must not take the other host's datagrams for new flows.
    (0..4096).for_each(|_| _ = exchange_datagram(&pair.lan.far, vips()[0], 67));
    let mut flows = Vec::new();
    let mut add_and_check_flows = || {
        for client in [&pair.lan.near, &pair.lan.far].repeat(4) {
            let sockets = vips().map(|vip| client.connect_udp((vip, UDP_PORT).into(), TIMEOUT));
            flows.extend(sockets.map(|socket| (request_banner(&socket).unwrap(), socket)));
        }
        for (greeting, socket) in flows.iter().rev().chain(&flows) {
            assert_eq!(request_banner(socket).unwrap(), *greeting);
        }
    };
    let first = &pair.balancers[0].client;
    add_and_check_flows();
    first.request("PUT", "/v1/drain", r#"{"drained": true}"#).unwrap();
    pair.wait_for_holder(Some(1));
    add_and_check_flows();
    if mode != Mode::Direct {
        assert_ne!(first.request("GET", "/v1/drain", "").unwrap()["connections"], 0);
    }
    first.run("activate");
    pair.wait_for_holder(Some(0));
    add_and_check_flows();
}

#[test]
fn connections_to_containers_outlast_a_drain_on_a_named_bridge() {
    let (testbed, lan) = lan();
    let mut containers = Vec::new();
    let balancers = [("lb-a", 2), ("lb-b", 3)].map(|(name, gateway)| {
        let container = testbed.add_namespace(&format!("web-{gateway}"));
        let addresses @ [v4, v6] = Site::Lan.addresses(30 + gateway);
        let tables = format!(
            "{}[[port]]\nname = 'web'\nnetwork = 'lan'\nkind = 'veth'\nnetns = '{}'\n\
             address = ['{v4}', '{v6}']\n{}",
            balanced_lan::network_toml(gateway, "bridge = 'brnet'"),
            container.netns_name(),
            service(addresses.to_vec(), HOSTS),
        );
        let host = lan.add_host(testbed.lab(), name, None).unwrap();
        let balancer = Balancer::start(&testbed, host, &tables);
        balancer.host.exec("ip link set eth0 master brnet");
        serve_machine(&container, gateway.into(), &addresses);
        containers.push(container);
        balancer
    });
    let pair = Pair { balancers, lan, testbed };
    pair.wait_for_holder(Some(0));
    let mut streams = open_streams(&pair.lan.far, 4);
    pair.balancers[0].client.request("PUT", "/v1/drain", r#"{"drained": true}"#).unwrap();
    pair.wait_for_holder(Some(1));
    assert_eq!(tcp_banner(&pair.lan.far, (vips()[0], TCP_PORT)).0, 3);
    assert_connected(&mut streams);
}

#[test]
fn a_handover_outlasts_upgrades_and_passes_icmp_errors() {
    let mut pair = Pair::with_mode(Mode::Masquerade, HOSTS);
    pair.wait_for_holder(Some(0));
    let mut streams = open_streams(&pair.lan.far, 2);
    let output = pair.balancers[0].client.run("drain --timeout 1s");
    assert_contains(&output, "still serves open connections: 2");
    for index in [0, 1] {
        pair.balancers[index].upgrade(&pair.testbed);
        assert_connected(&mut streams);
    }
    pair.wait_for_holder(Some(1));
    narrow_far_path(&pair.lan);
    for stream in &streams {
        send_verified(stream, stream, 200_000);
    }
}

#[test]
fn the_last_host_keeps_the_vips_and_a_stop_hands_them_over() {
    let mut pair = Pair::with_mode(Mode::Direct, HOSTS);
    pair.wait_for_holder(Some(0));
    assert_eq!(pair.balancers[1].client.show("status")["failover"][0]["holder"], "lb-a");
    // A drain ends only once each host has heard the other as ready.
    pair.balancers[0].client.run("drain");
    pair.balancers[0].client.run("activate");
    pair.wait_for_holder(Some(0));
    pair.balancers[0].switch.take().unwrap().stop().unwrap();
    assert_eq!(pair.balancers[1].service()["holds_vips"], true);
    let error = pair.balancers[1].client.error_of("drain --timeout 1s");
    assert_contains(&error, "no other host has taken 192.0.2.100");
    assert_connected(&mut pair.open_connections());
    assert_eq!(pair.balancers[1].metric(&["heddle_drained"]), 1);
    pair.balancers[0].launch(&pair.testbed);
    pair.wait_for_holder(Some(0));
}

#[test]
fn keepalived_moves_the_vips_of_a_drained_host_with_their_connections() {
    let pair = Pair::with_mode(Mode::Masquerade, KEEPALIVED);
    let _programs = [0, 1].map(|host| pair.start_keepalived(host, identity));
    pair.wait_for_holder(Some(0));
    wait_until("the backup is ready", || {
        pair.balancers[1].client.try_run("service ready web").is_ok()
    });
    let mut streams = pair.open_connections();
    pair.balancers[0].client.request("PUT", "/v1/drain", r#"{"drained": true}"#).unwrap();
    pair.wait_for_holder(Some(1));
    assert_connected(&mut streams);
    pair.balancers[0].client.run("activate");
    streams.extend(pair.open_connections());
    pair.wait_for_holder(Some(0));
    assert_connected(&mut streams);
}

#[test]
fn the_list_of_hosts_is_edited_one_host_after_the_other() {
    let pair = Pair::with_mode(Mode::Masquerade, HOSTS);
    pair.wait_for_holder(Some(0));
    let mut streams = pair.open_connections();
    for (index, holder) in [(1, 0), (0, 1)] {
        let Balancer { host, client, .. } = &pair.balancers[index];
        let file = pair.testbed.directory().join(host.name()).with_extension("toml");
        let edited = "failover_hosts = [\"lb-b\", \"lb-c\", \"lb-a\"]";
        fs::write(&file, fs::read_to_string(&file).unwrap().replace(HOSTS, edited)).unwrap();
        client.run("reload");
        pair.wait_for_holder(Some(holder));
        assert_connected(&mut streams);
        let name = ["lb-a", "lb-b"][holder];
        for balancer in &pair.balancers {
            let holder = || balancer.client.show("status")["failover"][0]["holder"].take();
            wait_for_eq("the holder", &json!(name), holder);
        }
    }
}
