//! Tests of the requests that the managers refuse, from a worker that does not check them itself.

use serde_json::{Value, json};

use super::*;
use crate::ipam::catalog::{CatalogChange, ClusterSettings, ServiceDefinition};
use crate::state::permissions::Denial;
use crate::state::version::VERSION;
use crate::testing::create_network_in;

/// A manager and a worker with the encrypted networks `web` and `stack`.
fn start_cluster(cluster: u8) -> [Host; 2] {
    let [mut manager, worker] = form_cluster(cluster);
    for (name, subnet) in [("web", "10.0.1.0/24"), ("stack", "10.0.2.0/24")] {
        let settings = json!({ "encrypted": true }).to_string();
        manager.allocate(create_network_in(name, subnet, settings)).unwrap();
    }
    manager.wait_for_view("both networks", |view| view.networks.len() == 2);
    assert_eq!(manager.view.members[&HostId(2)].version, VERSION);
    [manager, worker]
}

fn service(name: &str, network: &str, mode: &str) -> ServiceDefinition {
    let ports = json!([{ "target": 80, "published": 2222, "mode": mode }]);
    let body = json!({ "name": name, "network": network, "ports": ports }).to_string();
    ServiceDefinition { name: name.into(), network: network.into(), body, ..Default::default() }
}

fn swarm_service(name: &str, network: &str) -> ServiceDefinition {
    let swarm = Some(SwarmObject::new("swarm".to_owned(), name.to_owned()));
    ServiceDefinition { swarm, ..service(name, network, "ingress") }
}

fn put(service: ServiceDefinition, expected: Option<u64>) -> AllocRequest {
    CatalogChange::PutService { service, expected }.into_request()
}

fn remove_service(name: &str, expected: u64) -> AllocRequest {
    CatalogChange::RemoveService { name: name.to_owned(), expected }.into_request()
}

fn update_network(name: &str, settings: &Value) -> AllocRequest {
    let settings = settings.to_string();
    CatalogChange::UpdateNetwork { name: name.to_owned(), settings, expected: None }.into_request()
}

fn remove_network(name: &str) -> AllocRequest {
    AllocRequest::RemoveNetwork { name: name.to_owned() }
}

fn set_managers_only(managers_only: bool) -> AllocRequest {
    CatalogChange::Configure(ClusterSettings { managers_only }).into_request()
}

fn find_revision(view: &View, name: &str) -> Option<u64> {
    view.networks.iter().find_map(|entry| match CatalogEntry::of(entry)? {
        CatalogEntry::Service(service) if service.name == name => Some(service.revision),
        _ => None,
    })
}

fn revision_of(host: &mut Host, name: &str) -> u64 {
    host.wait_for_view("the service", |view| find_revision(view, name).is_some());
    find_revision(&host.view, name).unwrap()
}

#[track_caller]
fn assert_denied(host: &Host, request: AllocRequest, denial: &Denial) {
    assert_eq!(host.allocate(request).unwrap_err().to_string(), denial.to_string());
}

#[test]
fn worker_cannot_change_a_swarms_service_or_one_that_takes_ports() {
    let [mut manager, worker] = start_cluster(201);
    let cases = [
        (swarm_service("front", "stack"), Denial::SwarmService("front".to_owned())),
        (service("ssh", "web", "swarm"), Denial::SwarmPort("ssh".to_owned())),
    ];
    for (definition, denial) in cases {
        let ServiceDefinition { name, network, .. } = definition.clone();
        assert_denied(&worker, put(definition.clone(), None), &denial);
        manager.allocate(put(definition, None)).unwrap();
        let revision = revision_of(&mut manager, &name);
        assert_denied(&worker, put(service(&name, &network, "ingress"), Some(revision)), &denial);
        assert_denied(&worker, remove_service(&name, revision), &denial);
    }
    let invalid = ServiceDefinition { body: "{".to_owned(), ..service("own", "web", "ingress") };
    assert_denied(&worker, put(invalid, None), &Denial::InvalidService("own".to_owned()));
    assert_fails_with(worker.allocate(remove_service("next", 1 << 20)), "does not exist yet");

    worker.allocate(put(service("own", "stack", "ingress"), None)).unwrap();
    worker.allocate(remove_service("own", revision_of(&mut manager, "own"))).unwrap();
}

#[test]
fn worker_cannot_change_a_swarms_network() {
    let [manager, worker] = start_cluster(202);
    let mark = |name| update_network(name, &json!({ "encrypted": true, "swarm": "s1" }));
    let encrypted = json!({ "encrypted": true }).to_string();
    worker.allocate(create_network_in("own", "10.0.3.0/24", encrypted)).unwrap();
    assert_denied(&worker, mark("own"), &Denial::Administration);
    manager.allocate(mark("web")).unwrap();
    manager.allocate(put(swarm_service("front", "stack"), None)).unwrap();
    let settings = json!({ "encrypted": true, "isolated": true });
    for name in ["web", "stack"] {
        let denial = Denial::SwarmNetwork(name.to_owned());
        assert_denied(&worker, update_network(name, &settings), &denial);
        assert_denied(&worker, remove_network(name), &denial);
    }

    manager.allocate(update_network("stack", &settings)).unwrap();
    manager.allocate(remove_network("web")).unwrap();
    worker.allocate(create("web")).unwrap();
    worker.allocate(remove_network("web")).unwrap();
}

#[test]
fn no_member_can_change_a_fixed_key_of_a_network() {
    let hosts = start_cluster(203);
    let denial = Denial::FixedKey("web".to_owned());
    for host in &hosts {
        assert_denied(host, update_network("web", &json!({ "encrypted": false })), &denial);
    }
    for (key, value) in [
        ("gateway", json!("10.0.1.67")),
        ("ip_range", json!("10.0.1.64/26")),
        ("reserved", json!({ "router": "10.0.1.67" })),
        ("mtu", json!("invalid")),
    ] {
        let settings = json!({ "encrypted": true, key: value });
        assert_denied(&hosts[1], update_network("web", &settings), &denial);
    }
    let settings = json!({ "encrypted": true, "isolated": true });
    hosts[0].allocate(update_network("web", &settings)).unwrap();
}

#[test]
fn worker_changes_only_what_it_has_created_and_no_manager_has_changed() {
    let [mut manager, worker] = start_cluster(205);
    let settings = json!({ "encrypted": true, "isolated": true });
    let assert_network_is_managers = |name: &str| {
        let denial = Denial::OthersNetwork(name.to_owned());
        assert_denied(&worker, update_network(name, &settings), &denial);
        assert_denied(&worker, remove_network(name), &denial);
    };
    assert_network_is_managers("web");
    for (name, subnet) in [("own", "10.0.3.0/24"), ("ceded", "10.0.4.0/24")] {
        worker.allocate(create_network_in(name, subnet, settings.to_string())).unwrap();
    }
    worker.allocate(update_network("own", &settings)).unwrap();
    worker.allocate(remove_network("own")).unwrap();
    manager.allocate(update_network("ceded", &settings)).unwrap();
    assert_network_is_managers("ceded");

    let update = |revision| put(service("front", "web", "ingress"), revision);
    let mut next_revision = |host: Option<&Host>, old: Option<u64>| {
        host.unwrap_or(&manager).allocate(update(old)).unwrap();
        manager.wait_for_view("the change", |view| find_revision(view, "front") > old);
        find_revision(&manager.view, "front")
    };
    let created = next_revision(Some(&worker), None);
    let updated = next_revision(Some(&worker), created);
    let ceded = next_revision(None, updated);
    let denial = Denial::OthersService("front".to_owned());
    assert_denied(&worker, update(ceded), &denial);
    assert_denied(&worker, remove_service("front", ceded.unwrap()), &denial);
}

#[test]
fn with_managers_only_a_worker_gets_addresses_and_changes_nothing() {
    let [mut manager, worker] = start_cluster(204);
    worker.allocate(put(service("own", "web", "ingress"), None)).unwrap();
    manager.allocate(set_managers_only(true)).unwrap();
    assert_denied(&worker, set_managers_only(false), &Denial::Administration);
    for request in [
        create("new"),
        remove_network("stack"),
        update_network("web", &json!({ "encrypted": true, "isolated": true })),
        put(service("new", "web", "ingress"), None),
        remove_service("own", revision_of(&mut manager, "own")),
        publish(Some(8080), "new", "web"),
    ] {
        assert_denied(&worker, request, &Denial::ManagersOnly);
    }
    worker.allocate(AllocRequest::Lease { network: "web".to_owned(), v6: false }).unwrap();

    manager.allocate(set_managers_only(false)).unwrap();
    worker.allocate(create("new")).unwrap();
}
