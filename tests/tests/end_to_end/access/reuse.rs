//! An address is reused while the host with the rules does not know of its release.

use model::ipam::QUARANTINE;
use tests::prelude::*;

use crate::cluster::{start_cluster, wait_for_network, without_objects};

const CLIENT_IP: &str = "10.63.0.10";
const SERVER_IP: &str = "10.63.0.11";

/// `api` on host 0 may reach `db` on host 1.
fn start() -> Testbed<Overlay> {
    let testbed = start_cluster(overlay_hosts(&[1, 1]), without_objects);
    testbed.on(0).run("network create net --driver overlay --subnet 10.63.0.0/24");
    wait_for_network(&testbed, 1, "net");
    create(&testbed, 0, "api", "allow any").unwrap();
    create(&testbed, 1, "db", "allow any from container:api").unwrap();
    serve(testbed.container(1), ECHO_PORT, 1);
    wait_until("api reaches db", || reaches_db(&testbed));
    testbed
}

fn create(testbed: &Testbed<Overlay>, host: usize, name: &str, acl: &str) -> Result<Value, String> {
    let address = [CLIENT_IP, SERVER_IP][host];
    let endpoint = json!({
        "name": name,
        "network": "net",
        "kind": "veth",
        "netns": testbed.container(host).netns_name(),
        "address": address,
        "reuse": true,
        "acl": [acl],
    });
    testbed.on(host).create("endpoints", &endpoint)
}

fn reaches_db(testbed: &Testbed<Overlay>) -> bool {
    testbed.container(0).can_connect((ip(SERVER_IP), ECHO_PORT), Duration::from_millis(500))
}

#[test]
fn an_address_is_not_reused_until_hosts_with_rules_know_of_its_release() {
    let testbed = start();
    testbed.host(1).drop_packets("input", "tcp sport 7946");
    testbed.on(0).run("endpoint rm api");
    let result = create(&testbed, 0, "other", "allow any");
    assert!(!reaches_db(&testbed));
    assert_contains(&result.unwrap_err(), "the address was just released");

    testbed.host(1).stop_dropping();
    eventually("the address is free", || create(&testbed, 0, "other", "allow any").ok());
    assert!(!reaches_db(&testbed));
    testbed.on(0).run("endpoint rm other");
    create(&testbed, 0, "api", "allow any").unwrap();
    wait_until("api reaches db again", || reaches_db(&testbed));
}

#[test]
#[ignore = "waits for a quarantine to end; the step cluster-slow runs it"]
fn a_quarantine_lasts_until_hosts_with_rules_know_of_the_release() {
    let testbed = start();
    testbed.host(1).drop_packets("input", "tcp sport 7946");
    testbed.on(0).run("endpoint rm api");
    thread::sleep(QUARANTINE + Duration::from_secs(5));
    let result = create(&testbed, 0, "other", "allow any");
    assert!(!reaches_db(&testbed));
    assert_contains(&result.unwrap_err(), "the address was just released");

    testbed.host(1).stop_dropping();
    // Without `reuse`, this succeeds only after the quarantine.
    let netns = testbed.container(0).netns_name();
    let endpoint = json!({ "name": "other", "network": "net", "kind": "veth", "netns": netns, "address": CLIENT_IP });
    wait_within("the quarantine ends", QUARANTINE, || {
        testbed.on(0).create("endpoints", &endpoint).is_ok()
    });
    assert!(!reaches_db(&testbed));
}

#[test]
fn a_host_that_has_just_crashed_gives_a_reused_address_no_permission() {
    let mut testbed = start();
    let receiver = testbed.container(1).udp_receiver(("0.0.0.0", 67), Duration::from_millis(200));
    let sender = testbed.container(0).connect_udp((ip(SERVER_IP), 67).into(), TIMEOUT);
    let arrives = || sender.send(b"x").is_ok() && receiver.recv(&mut [0]).is_ok();
    wait_until("the flow is offloaded", || {
        arrives() && testbed.on(1).run("show flows").contains("udp")
    });
    testbed.stop(1, Exit::Killed);
    wait_until("the offloaded flow goes on", arrives);
    testbed.on(0).run("endpoint rm api");
    create(&testbed, 0, "other", "allow any").unwrap();
    while receiver.recv(&mut [0]).is_ok() {}
    assert!(!(0..5).any(|_| arrives()));
}
