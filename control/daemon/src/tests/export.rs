//! Tests of `heddle export`, and of the adoption of its objects.

use std::time::Duration;

use super::*;

/// A daemon with a run-time object of each kind, of which some are in the file's network.
fn with_objects() -> TestDaemon {
    let mut node = TestDaemon::new(WEB_TOML);
    let subnets = ["10.0.7.0/24", "fd00:7::/64"];
    node.add(Kind::Network, json!({ "name": "app", "driver": "bridge", "subnets": subnets }));
    // A new machine would give the next endpoint this one's addresses.
    node.add(Kind::Endpoint, memory_endpoint("app", "gone"));
    node.daemon.remove(Kind::Endpoint, "gone").unwrap();
    let mut limited = memory_endpoint("app", "a");
    (limited["address"], limited["aliases"]) = (json!("fd00:7::67"), json!("www"));
    limited["limits"] = json!({ "egress": { "rate": "10Mbps" } });
    node.add(Kind::Endpoint, limited);
    node.add(Kind::Endpoint, memory_endpoint("web", "b"));
    let (ports, health) =
        (json!([80, { "target": 53 }]), json!({ "check": "http", "path": "/\"" }));
    let service = json!({ "name": "front", "network": "app", "ports": ports, "backends": [{ "endpoint": "a" }], "health": health });
    node.add(Kind::Service, service);
    node
}

fn load(node: &mut TestDaemon, text: &str) -> Reloaded {
    fs::write(node.directory.path().join("heddle.toml"), text).unwrap();
    node.daemon.reload().unwrap()
}

/// The objects with their allocations, and without what adoption changes.
fn objects(node: &TestDaemon) -> Vec<Value> {
    let names = [(Kind::Network, "app"), (Kind::Endpoint, "a"), (Kind::Endpoint, "b")];
    let inspect = |(kind, name)| {
        let mut json = node.daemon.inspect(kind, name).unwrap();
        json["origin"].take();
        json
    };
    names.into_iter().chain([(Kind::Service, "front")]).map(inspect).collect()
}

#[test]
fn an_export_gives_a_new_machine_the_same_objects_and_addresses() {
    let node = with_objects();
    let export = node.daemon.export();
    assert_eq!((export.omitted, &export.problems, &export.secrets), (0, &vec![], &vec![]));
    let tables = &export.toml[export.toml.find("[[network]]").unwrap()..];
    assert_eq!(objects(&TestDaemon::new(tables)), objects(&node), "{tables}");
}

#[test]
fn a_file_adopts_exported_objects_which_then_end_with_their_tables() {
    let mut node = with_objects();
    let (before, text) = (objects(&node), node.daemon.export().toml);
    let reloaded = load(&mut node, &text);
    assert_eq!((reloaded.added, reloaded.removed, &reloaded.left_out), (0, 0, &vec![]));
    assert!(reloaded.changes.iter().all(|change| change.costs.is_empty()), "{reloaded:?}");
    assert_eq!((objects(&node), node.daemon.export().toml), (before, text));
    assert_eq!(node.endpoint_json("a")["origin"], "file");
    let restarted = node.after_crash(WEB_TOML).unwrap();
    assert!(restarted.daemon.inspect(Kind::Endpoint, "b").is_err());
    node.configure(WEB_TOML);
    assert_eq!(node.daemon.reload().unwrap().removed, 4);
}

#[test]
fn objects_are_adopted_only_once_the_reload_is_confirmed() {
    let mut node = with_objects();
    fs::write(node.directory.path().join("heddle.toml"), node.daemon.export().toml).unwrap();
    node.daemon.reload_with(Some(Duration::from_secs(600))).unwrap();
    assert_eq!(node.daemon.local.objects().len(), 4, "a rollback needs them");
    node.daemon.confirm_reload().unwrap();
    assert_eq!((node.daemon.local.objects().len(), node.daemon.skipped_objects()), (0, &[][..]));
}

#[test]
fn peers_and_remotes_are_adopted_too() {
    let mut node = TestDaemon::new(OVERLAY_CONFIG);
    node.add(Kind::Peer, json!({ "name": "p", "address": "192.0.2.12" }));
    let subnets = ["10.0.7.0/24"];
    node.add(
        Kind::Network,
        json!({ "name": "wide", "driver": "overlay", "vni": 7, "subnets": subnets }),
    );
    node.add(
        Kind::Remote,
        json!({ "name": "r", "network": "wide", "peer": "p", "address": "10.0.7.9" }),
    );
    let text = node.daemon.export().toml;
    assert_eq!(load(&mut node, &text).left_out, [""; 0]);
    assert_eq!((node.daemon.local.objects().len(), node.daemon.skipped_objects()), (0, &[][..]));
    assert_eq!(node.daemon.inspect(Kind::Remote, "r").unwrap()["origin"], "file");
}

#[test]
fn comments_list_what_only_an_engine_restores_and_are_not_repeated() {
    let mut node = TestDaemon::new(WEB_TOML);
    let network = "docker-0123456789ab";
    node.add(
        Kind::Network,
        json!({ "name": network, "driver": "bridge", "subnets": ["10.0.7.0/24"] }),
    );
    node.daemon.set_network_names([(network.to_owned(), "shop\n[x]".to_owned())].into());
    let mut container = memory_endpoint("web", "podman-0123456789ab");
    container["aliases"] = json!(["db"]);
    node.add(Kind::Endpoint, container);
    node.add(Kind::Endpoint, memory_endpoint(network, "mine"));
    let mut labelled = memory_endpoint("web", "labelled");
    labelled["selectors"] = json!(["sesame.key._label"]);
    node.add(Kind::Endpoint, labelled);
    let export = node.daemon.export();
    assert_eq!((export.omitted, &export.problems), (4, &vec![]));
    assert!(!export.toml.contains("sesame"), "a label may be a secret");
    for part in [
        "Docker restores these, from its own networks, containers and services:\n#   network shop\\n[x]\n",
        "# The endpoint labelled also has `selectors`, which only the API takes.\n",
        "Podman restores these, when it starts its containers:\n#   endpoint db\n",
        "# The endpoint mine needs the network shop\\n[x]: create it again after that.\n#   [[port]]\n",
    ] {
        assert!(export.toml.contains(part), "{part} is not in {}", export.toml);
    }
    assert!(load(&mut node, &export.toml).changes.is_empty());
    assert_eq!(node.daemon.export(), export);
}
