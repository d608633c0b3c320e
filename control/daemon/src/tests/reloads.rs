//! Tests of a reload's preview, its refusals and its rollback.

use std::time::Duration;

use super::*;
use crate::reload::{Action, CostKind, FileState, ObjectKind};

const HOUR: Option<Duration> = Some(Duration::from_secs(3600));
const PEER_TOML: &str = "[[peer]]\nname = \"p\"\naddress = \"192.0.2.12\"\n";

fn service_toml(name: &str, ports: &str, backends: &[&str]) -> String {
    let backends = Vec::from_iter(backends.iter().map(|it| format!("{{ endpoint = \"{it}\" }}")));
    format!(
        "[[service]]\nname = \"{name}\"\nnetwork = \"web\"\nports = [{ports}]\nbackends = [{}]\n",
        backends.join(", ")
    )
}

/// Each change of a reload to `objects` as `ACTION KIND NAME [KEYS] [COSTS]`. It checks that the
/// preview changes nothing, and equals the reload.
#[track_caller]
fn reload_to(node: &mut TestDaemon, objects: &str) -> Vec<String> {
    node.configure(objects);
    reload(node)
}

#[track_caller]
fn reload(node: &mut TestDaemon) -> Vec<String> {
    let before = (node.objects_json(), node.stored_state());
    let preview = node.daemon.preview_reload().unwrap();
    assert_eq!((node.objects_json(), node.stored_state()), before);
    let state = if preview.changes.is_empty() { FileState::Applied } else { FileState::Differs };
    assert_eq!(node.daemon.file_status().state, state);
    assert_eq!(node.daemon.reload().unwrap().changes, preview.changes);
    assert_eq!(node.daemon.preview_reload().unwrap().changes, []);
    let describe = |change: &crate::reload::ObjectChange| {
        let keys = Vec::from_iter(change.keys.iter().map(|it| &*it.key)).join(" ");
        let costs = Vec::from_iter(change.costs.iter().map(|it| it.kind));
        format!("{:?} {} {} [{keys}] {costs:?}", change.action, change.kind, change.name)
    };
    preview.changes.iter().map(describe).collect()
}

/// Applies `objects` for no time at all, and rolls them back.
fn try_and_roll_back(
    node: &mut TestDaemon,
    objects: &str,
    meanwhile: impl FnOnce(&mut TestDaemon),
) {
    node.configure(objects);
    node.daemon.reload_with(Some(Duration::ZERO)).unwrap();
    meanwhile(node);
    node.daemon.roll_back().unwrap();
    assert_eq!(node.daemon.next_rollback(), None);
}

#[test]
fn a_preview_names_the_keys_and_costs_of_ports_and_networks() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}", port_toml("a")));
    let file =
        |network: &str, port: &str| format!("{WEB_TOML}{network}\n{}{port}\n", port_toml("a"));
    assert_eq!(reload_to(&mut node, &file("# a comment", "")), [""; 0]);
    assert_eq!(
        reload_to(&mut node, &file("ageing = '1min'", "")),
        ["Change network web [ageing] []"]
    );
    let changes = reload_to(&mut node, &file("ageing = '60s'", "address = '10.0.9.2'"));
    assert_eq!(changes, ["Change port a [address] []"], "the address that it had");
    let changes =
        reload_to(&mut node, &file("ageing = '60s'\nisolated = true", "address = '10.0.9.9'"));
    let moved = "Change port a [address mac] [AddressMoved, AddressMoved]";
    assert_eq!(changes, ["Change network web [isolated] [TrafficAffected]", moved]);
    let changes = reload_to(&mut node, &format!("{WEB_TOML}{}", port_toml("b")));
    let [_, removed, added] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!(removed, "Remove port a [address kind mac network] [ConnectionsEnded]");
    assert_eq!(added, "Add port b [address kind mac network] []");
}

#[test]
fn a_preview_names_the_connections_that_a_service_loses() {
    let ports = format!("{WEB_TOML}{}{}", port_toml("a"), port_toml("b"));
    let mut node = TestDaemon::new(&(ports.clone() + &service_toml("s", "80", &["a"])));
    let mut change = |listeners, backends: &[&str]| {
        reload_to(&mut node, &(ports.clone() + &service_toml("s", listeners, backends))).concat()
    };
    assert_eq!(change("80, 81", &["a", "b"]), "Change service s [backends ports] []");
    assert_eq!(change("80, 81", &["b"]), "Change service s [backends] [ConnectionsEnded]");
    assert_eq!(
        change("81", &["b"]),
        "Change service s [ports] [ConnectionsEnded, TrafficAffected]"
    );
}

#[test]
fn a_preview_names_settings_peers_and_remotes() {
    let remote = "[[remote]]\nnetwork = 'far'\npeer = 'p'\naddress = '10.9.0.7'\n";
    let mut node = TestDaemon::new(&format!("{OVERLAY_CONFIG}{PEER_TOML}{remote}"));
    let file = format!("{OVERLAY_CONFIG}{PEER_TOML}[encryption]\nrotate.time = '1h'\n");
    let expected = [
        "Change encryption  [rotate] []",
        "Change peer p [networks] [TrafficAffected]",
        "Remove remote 10.9.0.7 [address mac network peer] [ConnectionsEnded]",
    ];
    assert_eq!(reload_to(&mut node, &file), expected);

    let path = node.directory.path().join("heddle.toml");
    let text = fs::read_to_string(&path).unwrap();
    fs::write(&path, text.replace("\"64MiB\"", "\"65MiB\"\nbusy_poll = false")).unwrap();
    let preview = node.daemon.preview_reload().unwrap();
    let [host] = &preview.changes[..] else { panic!("{preview:?}") };
    assert_eq!((host.action, host.kind), (Action::Change, ObjectKind::Host));
    let keys = json!([
        { "key": "busy_poll", "old": true, "new": false },
        { "key": "memory", "old": "64MiB", "new": "65MiB" },
    ]);
    assert_eq!(json!(host.keys), keys);
    std::assert_matches!(&host.costs[..], [cost] if cost.kind == CostKind::RestartNeeded);
    reload(&mut node);
    assert_eq!(node.daemon.file_status().needs_restart, ["host.memory"]);
}

#[test]
fn a_reload_that_would_disconnect_a_run_time_object_is_refused() {
    let file = format!("{OVERLAY_CONFIG}{PEER_TOML}{WEB_TOML}");
    let service = json!({ "name": "x", "network": "web", "ports": [{ "target": 80 }] });
    let remote = json!({ "name": "x", "network": "far", "peer": "p", "address": "10.9.0.7" });
    let renamed = file.replace("\"web\"", "\"www\"");
    let cases = [
        (
            Kind::Endpoint,
            memory_endpoint("web", "x"),
            renamed.clone(),
            "`web` is in use (endpoint `x`)",
        ),
        (Kind::Service, service, renamed, "`web` is in use (service `x`)"),
        (Kind::Remote, remote, file.replace(PEER_TOML, ""), "`p` is in use (remote `x`)"),
        (
            Kind::Endpoint,
            endpoint_at("web", "x", "10.0.9.7"),
            file.replace("10.0.9.0", "10.0.8.0"),
            "would disconnect the endpoint `x`",
        ),
    ];
    for (kind, body, edited, message) in cases {
        let mut node = TestDaemon::new(&file);
        node.add(kind, body);
        let objects = node.objects_json();
        node.configure(&edited);
        assert_refused(node.daemon.preview_reload(), message);
        assert_refused(node.daemon.reload_with(HOUR), message);
        assert_refused(node.daemon.refuse_disconnecting_edit(), message);
        assert_eq!(node.daemon.file_status().state, FileState::Refused);
        assert_eq!((node.objects_json(), node.daemon.next_rollback()), (objects, None));
        node.daemon.remove(kind, "x").unwrap();
        node.daemon.reload().unwrap();
    }
}

#[test]
fn a_rollback_returns_allocated_addresses_and_drained_backends() {
    let file = |ports: &[&str]| {
        let ports = String::from_iter(ports.iter().map(|name| port_toml(name)));
        format!("{WEB_TOML}{ports}{}", service_toml("s", "80", &["b"]))
    };
    // The addresses differ from those that a first start allocates.
    let mut node = TestDaemon::new(&file(&["gone", "b"]));
    reload_to(&mut node, &file(&["a", "b"]));
    node.patch(Kind::Service, "s", json!({ "backends": { "b": { "state": "draining" } } }));
    let objects = node.objects_json();
    let moved = file(&["b", "a"]).replace("10.0.9.0", "10.0.8.0");
    let taken = format!("{WEB_TOML}{}address = '10.0.9.4'\n", port_toml("c"));
    for trial in ["", WEB_TOML, &moved, &taken] {
        try_and_roll_back(&mut node, trial, |node| assert_ne!(node.objects_json(), objects));
        assert_eq!(node.objects_json(), objects, "{trial}");
        assert_eq!(node.after_crash(&file(&["a", "b"])).unwrap().objects_json(), objects);
        assert_eq!(node.daemon.file_status().state, FileState::RolledBack);
    }
}

#[test]
fn objects_that_were_created_meanwhile_do_not_prevent_a_rollback() {
    let mut node = TestDaemon::new(&format!("{WEB_TOML}{}address = '10.0.9.2'\n", port_toml("a")));
    let port = node.endpoint_json("a");
    let other = WEB_TOML.replace("web", "db").replace("10.0.9", "10.0.8");
    try_and_roll_back(&mut node, &format!("{WEB_TOML}{other}"), |node| {
        node.add(Kind::Endpoint, memory_endpoint("db", "x"));
        let mut squatter = endpoint_at("web", "y", "10.0.9.2");
        squatter["reuse"] = true.into();
        node.add(Kind::Endpoint, squatter);
    });
    assert_eq!(node.endpoint_json("a"), port);
    assert_eq!(node.daemon.skipped_objects().len(), 2);
}

#[test]
fn later_reloads_join_the_timer_and_only_a_timely_confirmation_ends_it() {
    let mut node = TestDaemon::new(WEB_TOML);
    let objects = node.objects_json();
    std::assert_matches!(node.daemon.confirm_reload(), Err(Error::NothingToConfirm));
    node.configure(&format!("{WEB_TOML}{}", port_toml("a")));
    node.daemon.reload_with(HOUR).unwrap();
    node.configure(&format!("{WEB_TOML}{}", port_toml("b")));
    assert!(node.daemon.reload().unwrap().confirm_seconds > Some(0));
    node.daemon.roll_back().unwrap();
    assert_eq!(node.endpoint_json("b")["origin"], "file", "the rollback is not due");
    try_and_roll_back(&mut node, &format!("{WEB_TOML}{}", port_toml("c")), |node| {
        std::assert_matches!(node.daemon.confirm_reload(), Err(Error::LateConfirmation));
    });
    assert_eq!(node.objects_json(), objects);

    node.daemon.reload_with(HOUR).unwrap();
    node.daemon.confirm_reload().unwrap();
    assert_eq!(node.daemon.next_rollback(), None);
    assert!(!node.directory.path().join("state/rollback-1.json").exists());
}

#[test]
fn a_reload_whose_timer_cannot_be_stored_or_found_changes_nothing() {
    let mut node = TestDaemon::new(WEB_TOML);
    let objects = node.objects_json();
    node.configure(&format!("{WEB_TOML}{}", port_toml("a")));
    fs::create_dir(node.directory.path().join("state/rollback-1.json")).unwrap();
    std::assert_matches!(node.daemon.reload_with(HOUR), Err(Error::Store(_)));

    let path = node.directory.path().join("heddle.toml");
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("/state", "/other")).unwrap();
    std::assert_matches!(node.daemon.reload_with(HOUR), Err(Error::UnconfirmableState));
    assert_eq!((node.objects_json(), node.daemon.next_rollback()), (objects, None));
}
