//! Tests of services that are created at run time.

use super::*;

#[test]
fn api_request_cannot_set_the_owner_host_of_a_service() {
    let mut node = TestDaemon::new(WEB_TOML);
    let ports = json!([{ "target": 80 }]);
    let body = json!({ "name": "s", "network": "web", "ports": ports, "host": "b" });
    assert_refused(node.daemon.create(Kind::Service, body), "there is no key `host`");
    node.add(Kind::Service, json!({ "name": "s", "network": "web", "ports": ports }));
    assert_refused(
        node.daemon.update(Kind::Service, "s", json!({ "host": "c" })),
        "there is no key `host`",
    );
    assert_eq!(node.daemon.inspect(Kind::Service, "s").unwrap()["origin"], "api");
}

#[test]
fn service_keeps_its_vip_across_update_reload_and_crash() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}", port_toml("a")));
    let ports = json!([{ "target": 80 }]);
    let service = json!({ "name": "s", "network": "web", "ports": ports });
    node.add(Kind::Service, service.clone());
    let service_json = |node: &TestDaemon| node.daemon.inspect(Kind::Service, "s").unwrap();
    let vip = service_json(&node)["vip"].clone();
    assert_eq!(vip, json!(["10.0.9.254"]), "the last of the subnet");
    let backends_patch =
        json!({ "backends": [{ "endpoint": "a", "weight": 2, "state": "draining" }] });
    node.patch(Kind::Service, "s", backends_patch.clone());
    node.daemon.reload().unwrap();
    let mut restarted = node.after_crash(&format!("{WEB_TOML}{}", port_toml("a"))).unwrap();
    assert_eq!(service_json(&restarted)["vip"], vip);
    assert_eq!(service_json(&restarted)["backends"], backends_patch["backends"]);

    let endpoint_at_vip = endpoint_at("web", "x", &vip[0]);
    let result = restarted.daemon.create(Kind::Endpoint, endpoint_at_vip.clone());
    assert_refused(result, "belongs to `service s`");
    let error = restarted.daemon.remove(Kind::Network, "web").unwrap_err();
    assert!(matches!(error, Error::OwnedByFile { .. }), "{error}");
    restarted.daemon.remove(Kind::Service, "s").unwrap();
    assert_refused(restarted.daemon.create(Kind::Endpoint, endpoint_at_vip), "is quarantined");

    // The service in the configuration file overrides the stored service of the same name.
    restarted.add(Kind::Service, service);
    let service_toml = "[[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [{ target = 81 }]\n";
    restarted.configure(&format!("{WEB_TOML}{service_toml}"));
    let left_out = restarted.daemon.reload().unwrap().left_out;
    std::assert_matches!(&left_out[..], [line] if line.contains("the service `s`"));
    assert_eq!(service_json(&restarted)["origin"], "file");
}

#[test]
fn failing_backends_are_removed_from_the_tables() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}{}", port_toml("a"), port_toml("b")));
    let service = json!({
        "name": "s", "network": "web", "ports": [{ "target": 80 }], "health": { "check": "tcp" },
        "backends": [{ "endpoint": "a" }, { "endpoint": "b", "weight": 2 }],
    });
    node.add(Kind::Service, service);
    let weights_of = |node: &TestDaemon| {
        Vec::from_iter(node.table_backends().iter().map(|backend| backend.weight))
    };
    assert!(weights_of(&node).is_empty(), "no backend has passed a check");
    ["a", "b"].into_iter().for_each(|backend| node.report_health("s", backend, true));
    assert_eq!(weights_of(&node), [1, 2]);
    node.report_health("s", "a", false);
    assert_eq!(weights_of(&node), [2]);
    node.patch(Kind::Service, "s", json!({ "drain": "5s" }));
    node.add(Kind::Endpoint, memory_endpoint("web", "c"));
    assert_eq!(weights_of(&node), [2], "it still fails");
    node.report_health("s", "a", true);
    assert_eq!(weights_of(&node), [1, 2]);
    node.report_health("s", "a", false);
    node.patch(Kind::Service, "s", json!({ "health": null }));
    assert_eq!(weights_of(&node), [1, 2], "the health check was removed");
}
