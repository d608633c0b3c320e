//! Settings that heddle cannot enforce as they are written. Every way in refuses them, and a host
//! that already has one serves its other objects.

use tests::prelude::*;

const DENY_TIMEOUT: Duration = Duration::from_millis(300);
const MISSPELT_DENY: &str = "acl = ['deny tcp to 10.0.9.066 port 80', 'allow any']";
const TWO_WAY_ALLOW: &str = "acl = 'allow tcp from any port 80'";

fn plan(network_keys: &str, port_keys: &str) -> Plan {
    let plan = Plan::new().network("web", "").port("a", port_keys).port("b", "");
    plan.network("shop", network_keys).port("c", "").port("d", "acl = 'allow any'")
}

/// The details of the problems that `status` names, and their fixes.
fn problems(client: &Client) -> String {
    client.run_json("status --json")["problems"].to_string()
}

fn reaches(testbed: &Testbed, from: &str, to: &str, port: u16) -> bool {
    testbed.netns(from).can_connect((testbed.address(to, V4), port), DENY_TIMEOUT)
}

fn assert_reaches(testbed: &Testbed, from: &str, to: &str, port: u16) {
    connect(testbed.netns(from), (testbed.address(to, V4), port)).unwrap();
}

#[test]
fn a_file_with_invalid_rules_is_refused_and_a_restart_closes_only_those() {
    let mut testbed = Testbed::start(plan("", ""));
    for (port, number) in [("a", 80), ("b", 80), ("b", 81), ("c", 80), ("d", 80)] {
        serve(testbed.netns(port), number, 0);
    }
    testbed.set_plan(plan(TWO_WAY_ALLOW, MISSPELT_DENY));
    let text = testbed.configuration();
    testbed.switch().configure(&text).unwrap();
    let line_of = |keys| 1 + text.lines().position(|line| line == keys).unwrap();
    for error in [testbed.error_of("reload"), testbed.upgrade(&[]).unwrap_err()] {
        assert_contains_all(&error, &["without leading zeroes", "`allow in tcp from any port 80`"]);
        for keys in [TWO_WAY_ALLOW, MISSPELT_DENY] {
            assert_contains(&error, &format!(".toml:{}:", line_of(keys)));
        }
    }
    assert_reaches(&testbed, "c", "d", 80);

    testbed.restart(Exit::Killed);
    testbed.wait_until_running();
    for (from, to, port) in [("b", "a", 80), ("a", "b", 81), ("d", "c", 80)] {
        assert_reaches(&testbed, from, to, port);
    }
    assert!(!reaches(&testbed, "a", "b", 80), "the misspelt `deny` is open");
    assert!(!reaches(&testbed, "c", "d", 80), "the network's `allow` opens the way out");
    assert_contains_all(&problems(&testbed), &["10.0.9.066", "allow in tcp from any port 80"]);
    assert_eq!(
        testbed.row("rules", "endpoint", "a").unwrap()["enforced_as"],
        "deny tcp to any port 80"
    );

    testbed.reload(plan("", ""));
    assert_reaches(&testbed, "a", "b", 80);
    assert!(!problems(&testbed).contains("in its place"));
}

#[test]
fn a_stored_rule_that_has_become_invalid_fails_closed_until_it_is_corrected() {
    let mut testbed = Testbed::start(plan("", ""));
    serve(testbed.netns("b"), 80, 0);
    let acl = json!(["deny any to db.prod", "allow any"]);
    let body = json!({ "name": "early", "network": "web", "kind": "memory", "acl": acl });
    assert_contains(&testbed.create("endpoints", &body).unwrap_err(), "`domain:db.prod`");
    testbed.run("endpoint create db.prod --network web --kind memory");
    let client = testbed.add_endpoint("web", "client", json!({ "kind": "veth", "acl": acl }));
    let server = (testbed.address("b", V4), 80);
    connect(&client, server).unwrap();

    testbed.run("endpoint rm db.prod");
    assert!(!client.can_connect(server, DENY_TIMEOUT));
    let notes = testbed.upgrade(&[]).unwrap()["anew"].to_string();
    for report in [notes, problems(&testbed)] {
        assert_contains_all(&report, &["client", "`deny any to any` is enforced in its place"]);
    }
    assert!(!client.can_connect(server, DENY_TIMEOUT));
    testbed.update("endpoints", "client", &json!({ "dscp": "af41" })).unwrap();
    let update =
        |rule| testbed.update("endpoints", "client", &json!({ "acl": [rule, "allow any"] }));
    assert_contains(&update("deny any to private").unwrap_err(), "`@private`");
    update("deny any to container:db.prod").unwrap();
    connect(&client, server).unwrap();
}

#[test]
fn an_unreadable_state_file_stops_a_start_unless_heddle_can_rebuild_it() {
    let mut testbed = Testbed::start(plan("", ""));
    let state = testbed.directory().join("state");
    fs::write(state.join("health-1.json"), "{").unwrap();
    testbed.restart(Exit::Killed);
    testbed.wait_until_running();
    assert_contains(&testbed.switch().log_tail(), "health-1.json");
    fs::write(state.join("guests-1.json"), "{").unwrap();
    assert_contains_all(
        &testbed.upgrade(&[]).unwrap_err(),
        &["guests-1.json", "Restore it from a backup"],
    );
}

#[test]
fn the_api_refuses_keys_that_could_have_no_effect() {
    let testbed = Testbed::start(plan("isolated = true", ""));
    let service = |keys: Value| {
        let mut body = json!({ "name": "s", "network": "web", "ports": [80] });
        body.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        testbed.create("services", &body).unwrap_err()
    };
    assert_contains(&service(json!({ "balnce": "local_first" })), "did you mean `balance`");
    assert_contains(&service(json!({ "backends": ["10.0.9.7:0"] })), "has port 0");
    for (network, cause) in [("shop", "remove `isolated`"), ("web", "default gateway")] {
        let body = json!({ "name": "lan", "network": network, "kind": "device", "device": "eth7", "lan": true });
        assert_contains(&testbed.create("endpoints", &body).unwrap_err(), cause);
    }
}

#[test]
fn show_rules_says_that_an_empty_list_denies_everything() {
    let testbed = Testbed::start(Plan::new().network("web", "").port("a", "acl = []"));
    let text = testbed.run("show rules");
    assert_contains(&text, "port a has an empty `acl`: all is denied");
    assert!(!text.contains("everything is allowed"), "{text}");
}

#[test]
fn an_overlay_without_a_vni_is_refused_and_exchanges_no_frames_after_a_restart() {
    fn with_vni(text: &str, line: &str) -> String {
        let lines = text.lines().map(|old| if old.starts_with("vni = ") { line } else { old });
        lines.flat_map(|line| [line, "\n"]).collect()
    }
    let mut testbed = Testbed::start(overlay_hosts(&[1, 1]));
    // Each host would allocate this number.
    testbed.reconfigure_all(|text| with_vni(text, "vni = 4096"));
    testbed.wait_for_ping([0, 1]);
    testbed.edit_config(0, |text| with_vni(&text, ""));
    assert_contains(&testbed.on(0).error_of("reload"), "set the same `vni` on every host");

    testbed.stop(0, Exit::Killed);
    testbed.launch_edited(0, |text| with_vni(text, ""));
    assert_contains(&problems(&testbed.on(0)), "exchanges no frames with static peers");
    let can_ping = |from, to| {
        let pair = testbed.pair(from, to, V4);
        pair.client.can_ping(pair.address)
    };
    wait_until("the peer's frames are dropped", || {
        assert!(!can_ping(1, 0));
        testbed.on(0).drops("unknown_vni") > 0
    });
    assert!(!can_ping(0, 1));

    testbed.reconfigure(0, |text| with_vni(&text, "vni = 4096"));
    testbed.wait_for_ping([0, 1]);
}

#[test]
fn commands_give_a_static_peer_only_an_overlay_with_a_vni() {
    let testbed = Testbed::start(overlay_hosts(&[1, 1]));
    let host = testbed.on(0);
    host.run("peer create other --address 192.0.2.99");
    host.run("network create far --driver overlay --subnet 10.67.0.0/24");
    let remote = "remote create server --network far --peer other --address 10.67.0.9";
    let listing = json!({ "name": "link", "driver": "overlay", "peers": ["other"] });
    for error in [host.error_of(remote), host.create("networks", &listing).unwrap_err()] {
        assert_contains(&error, "set the same `vni` on every host");
    }
    host.update("networks", "far", &json!({ "vni": 67 })).unwrap();
    host.run(remote);
    assert_contains(&host.update("networks", "far", &json!({ "vni": null })).unwrap_err(), "`vni`");
}
