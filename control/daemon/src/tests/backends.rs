//! Tests of `service drain` and `service activate`.

use base::state_files::BACKEND_STATES_1;

use super::*;

const CONTAINERS: [&str; 2] = ["docker-0123456789aa", "docker-0123456789ab"];

/// The service `s`, whose backends are two containers with the alias `web`, and its file.
fn service_with_alias(is_in_file: bool) -> (TestDaemon, String) {
    let service = "[[service]]\nname = \"s\"\nnetwork = \"web\"\nports = [80]\n\
                   backends = [{ endpoint = \"web\", weight = 3 }]\n";
    let file = format!("{WEB_TOML}{}", if is_in_file { service } else { "" });
    let mut node = TestDaemon::new(&file);
    for name in CONTAINERS {
        let mut endpoint = memory_endpoint("web", name);
        endpoint["aliases"] = json!(["web"]);
        node.add(Kind::Endpoint, endpoint);
    }
    if !is_in_file {
        let backends = json!([{ "endpoint": "web", "weight": 3 }]);
        let service = json!({ "name": "s", "network": "web", "ports": [80], "backends": backends });
        node.add(Kind::Service, service);
    }
    (node, file)
}

/// Sets a state as the API does. `web` is also the name of the first container.
fn set_state(node: &mut TestDaemon, backend: &str, state: &str) {
    let mut patch = json!({ "backends": { backend: { "state": state } } });
    let endpoint_of = |name: &str| (name == "web").then(|| CONTAINERS[0].to_owned());
    node.daemon.resolve_backend_names("s", &mut patch, endpoint_of);
    node.patch(Kind::Service, "s", patch);
}

/// The weights of the backends, by their addresses.
fn weights(node: &TestDaemon) -> Vec<u16> {
    let mut backends = node.table_backends();
    backends.sort_by_key(|backend| backend.socket);
    backends.iter().map(|backend| backend.weight).collect()
}

#[test]
fn one_of_the_containers_that_an_alias_selects_drains_alone_also_after_a_restart() {
    for is_in_file in [false, true] {
        let (mut node, file) = service_with_alias(is_in_file);
        set_state(&mut node, "web", "draining");
        assert_eq!(weights(&node), [0, 3]);
        node.daemon.reload().unwrap();
        let mut node = node.after_crash(&file).unwrap();
        assert_eq!(weights(&node), [0, 3]);
        set_state(&mut node, CONTAINERS[1], "draining");
        set_state(&mut node, "web", "active");
        assert_eq!(weights(&node), [3, 0]);
        set_state(&mut node, CONTAINERS[1], "active");
        assert_eq!(weights(&node), [3, 3]);
        node.daemon.remove(Kind::Endpoint, CONTAINERS[1]).unwrap();
        let listed = &node.daemon.inspect(Kind::Service, "s").unwrap()["backends"];
        assert!(!listed.to_string().contains(CONTAINERS[1]), "its entry has stayed: {listed}");
    }
}

#[test]
fn entry_of_a_drained_container_that_is_removed_goes_with_the_next_change() {
    for is_in_file in [false, true] {
        let (mut node, _) = service_with_alias(is_in_file);
        set_state(&mut node, CONTAINERS[0], "draining");
        node.daemon.remove(Kind::Endpoint, CONTAINERS[0]).unwrap();
        assert_eq!(node.daemon.reload().unwrap().waiting, [""; 0]);
        set_state(&mut node, CONTAINERS[1], "draining");
        let service = node.daemon.inspect(Kind::Service, "s").unwrap().to_string();
        assert!(!service.contains(CONTAINERS[0]), "{service}");
    }
}

#[test]
fn states_in_format_1_apply_until_they_are_changed() {
    let (node, file) = service_with_alias(true);
    let entry =
        json!({ "service": "s", "backend": "web", "state": "down", "file_state": "active" });
    BACKEND_STATES_1.store(&node.directory.path().join("state"), &[entry]).unwrap();
    let mut node = node.after_crash(&file).unwrap();
    assert_eq!(weights(&node), [0; 0]);
    set_state(&mut node, CONTAINERS[1], "active");
    assert_eq!(weights(&node.after_crash(&file).unwrap()), [3]);
}
