//! The services of overlays have every feature, between static peers and in a cluster.

use tests::prelude::*;

use crate::cluster::{form_cluster, without_peers};

const VIP: &str = "10.200.1.250";
/// Host 0 has the client and a backend, and host 1 two backends.
const CLIENT: usize = 0;
const NEAR: usize = 1;
const FAR: usize = 2;
const SPARE: usize = 3;

fn address(testbed: &Testbed<Overlay>, container: usize) -> IpAddr {
    testbed.plan().addresses(container)[0]
}

fn service(testbed: &Testbed<Overlay>, name: &str, keys: &str) -> String {
    let [near, far, spare] = [NEAR, FAR, SPARE].map(|container| address(testbed, container));
    format!(
        "\n[[service]]\nname = '{name}'\nnetwork = 'web'\nvip = '{VIP}'\nbalance = 'round_robin'\n{keys}\n\
         backends = ['{near}', '{far}', {{ address = '{spare}', backup = true }}]\n\
         health = {{ check = 'tcp', interval = '300ms', rise = 1, fall = 3 }}\n"
    )
}

/// Waits until every connection to a port succeeds, and they reach exactly these backends.
fn wait_for_backends(testbed: &Testbed<Overlay>, port: u16, backends: &[usize]) {
    let expected = BTreeSet::from_iter(backends.iter().copied().map(Some));
    wait_for_eq(&format!("the backends at port {port}"), &expected, || {
        let backend = || Some(try_greeting(testbed.container(CLIENT), (VIP, port))?.0);
        (0..8).map(|_| backend()).collect()
    });
}

/// Port 80 is open everywhere, port 443 only on the client's host, and port 25 only at the backup.
fn check_each_port(testbed: &Testbed<Overlay>) {
    for (container, port) in [(NEAR, 80), (FAR, 80), (SPARE, 80), (NEAR, 443), (SPARE, 25)] {
        serve(testbed.container(container), port, container);
    }
    wait_for_backends(testbed, 80, &[NEAR, FAR]);
    wait_for_backends(testbed, 443, &[NEAR]);
    wait_for_backends(testbed, 25, &[SPARE]);
    serve(testbed.container(FAR), 443, FAR);
    wait_for_backends(testbed, 443, &[NEAR, FAR]);
}

#[test]
fn a_static_peer_reports_the_health_of_its_backends_until_it_dies() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 2]));
    let services =
        service(&testbed, "site", "ports = [80, 443]") + &service(&testbed, "mail", "ports = [25]");
    testbed.reconfigure(0, |text| text + &services);
    let is_reported = |testbed: &Testbed<Overlay>| {
        testbed.on(0).run_json("status --json")["problems"].to_string().contains("count as up")
    };
    wait_until("status names the peer without the service", || is_reported(&testbed));
    testbed.reconfigure(1, |text| text + &services);
    check_each_port(&testbed);
    assert!(!is_reported(&testbed));

    testbed.host(1).sh(&format!("ip link set {} down", perf::lab::underlay::DEVICE));
    wait_until("the silent peer's backends are down", || {
        testbed.on(0).run("show services").matches("reported by").count() >= 5
    });
    wait_for_backends(&testbed, 80, &[NEAR]);
}

#[test]
fn a_drained_static_peer_keeps_its_connections_and_gets_no_new_ones() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 2]));
    let [near, far] = [NEAR, FAR].map(|container| address(&testbed, container));
    let service = format!(
        "\n[[service]]\nname = 'site'\nnetwork = 'web'\nvip = '{VIP}'\nports = [80]\n\
         balance = 'round_robin'\nbackends = ['{near}', '{far}']\n"
    );
    testbed.reconfigure(0, |text| text + &service);
    [NEAR, FAR]
        .into_iter()
        .for_each(|container| serve(testbed.container(container), 80, container));
    wait_for_backends(&testbed, 80, &[NEAR, FAR]);
    let mut streams = [0; 2].map(|_| open(testbed.container(CLIENT), (VIP, 80)));
    testbed.on(1).run("drain");
    wait_for_backends(&testbed, 80, &[NEAR]);
    streams.iter_mut().for_each(round_trip);
    testbed.on(1).run("activate");
    wait_for_backends(&testbed, 80, &[NEAR, FAR]);

    testbed.stop(1, Exit::Stopped);
    wait_for_backends(&testbed, 80, &[NEAR]);
    // Version 0.6.0 ignores the notices that begin with `{"dr`.
    testbed.host(1).drop_packets("input", "udp dport 4789 @th,240,32 0x7b226472");
    testbed.launch(1);
    wait_for_backends(&testbed, 80, &[NEAR, FAR]);
}

#[test]
fn services_of_two_members_share_a_vip_and_the_results_of_each_port() {
    let mut testbed = Testbed::start(overlay_hosts(&[2, 2]));
    testbed.reconfigure_all(without_peers);
    form_cluster(&testbed);
    testbed.on(0).run("cluster promote host-2");
    wait_until("both hosts are managers", || {
        testbed.on(1).run("cluster status --json").matches("\"manager\"").count() >= 2
    });
    let [near, far, spare] = [NEAR, FAR, SPARE].map(|container| address(&testbed, container));
    let create = |name: &str, ports: &str| {
        format!(
            "service create {name} --network web --vip {VIP} {ports} --balance round_robin --backend {near} \
             --backend {far} --backend {spare},backup=true --health tcp,interval=300ms,rise=1,fall=3"
        )
    };
    testbed.on(0).run(&create("site", "--port 80 --port 443"));
    wait_until("the other host has the service", || !testbed.on(1).rows("services").is_empty());
    assert_contains(&testbed.on(1).error_of(&create("twin", "--port 443")), "service `site`");
    testbed.on(1).run(&create("mail", "--port 25"));
    check_each_port(&testbed);
    testbed.on(0).run("service rm site");
    wait_until("the service is gone", || !testbed.on(1).run("show services").contains("site"));
    wait_for_backends(&testbed, 25, &[SPARE]);
}
