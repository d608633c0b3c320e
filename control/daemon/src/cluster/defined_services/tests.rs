//! Tests of cluster-owned services. Cluster views and records are injected directly into one
//! daemon.

use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use cluster::Liveness;
use cluster::records::{DataRecord, Item};
use cluster::state::catalog::{CatalogEntry, SwarmObject};
use serde_json::{from_value, json};

use super::*;
use crate::cluster::hosts::GRACE_PERIOD;
use crate::cluster::testing::{OVERLAY_TOML, endpoint, network_definition};
use crate::reconcile::records::TASK_TABLE;
use crate::testing::TestDaemon;

/// Makes the daemon the first host of a two-host cluster whose catalog has these services.
fn apply_view(node: &mut TestDaemon, services: &[ServiceDefinition]) {
    let mut view = node.view(&[1, 2]);
    view.members.values_mut().for_each(|member| member.version = 2);
    let entries =
        services.iter().map(|spec| CatalogEntry::Service(spec.clone()).to_pseudo_network());
    view.networks = entries.chain([network_definition(&("far", 5000, "10.9.0.0/24"))]).collect();
    node.set_view(view);
}

fn service_body(backends: &[(u8, &str)]) -> Value {
    let backend = |(last_octet, state): &(u8, &str)| json!({ "address": format!("10.9.0.{last_octet}"), "state": state });
    let backends: Vec<_> = backends.iter().map(backend).collect();
    json!({ "name": "web", "network": "far", "vip": "10.9.0.2", "ports": [{ "target": 80 }], "backends": backends })
}

fn swarm_service(revision: u64, backends: &[(u8, &str)]) -> ServiceDefinition {
    let body = service_body(backends);
    let mut service = to_definition(&parse_service(&body).unwrap(), &body);
    service.revision = revision;
    service.swarm = Some(SwarmObject::new("swarm".to_owned(), "s1".to_owned()));
    service
}

/// A pseudo-state for a swarm task whose endpoint still exists but whose host no longer announces
/// it.
const TASK_EXITED: &str = "exited";

/// Injects swarm task announcements from the second host: the last address octet, service ID and
/// state of each task.
fn announce_tasks(node: &mut TestDaemon, tasks: &[(u8, &str, &str)]) {
    let records = tasks.iter().flat_map(|(last_octet, service, state)| {
        let (vni, name, address) =
            (5000, format!("task-{last_octet}"), format!("10.9.0.{last_octet}"));
        let value = json!({ "service": service, "address": address, "state": state }).to_string();
        let (table, value) = (TASK_TABLE.to_owned(), BASE64_STANDARD.encode(value));
        let endpoint = endpoint(vni, &name, [0, *last_octet], 24);
        let announcement = Item::Data(DataRecord { vni, table, key: name, value });
        (*state != TASK_EXITED).then_some(announcement).into_iter().chain([endpoint])
    });
    node.set_records(2, records);
}

fn backend_states(node: &TestDaemon) -> Vec<String> {
    let backends = node.model().services["web"].spec.backends.iter();
    backends.map(|backend| format!("{} {}", backend.target, backend.state.name())).collect()
}

#[test]
fn swarm_backends_combine_task_readiness_with_the_managers_drain_state() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    let listed_backends = [(20, "draining"), (21, "active"), (22, "active"), (23, "active")];
    apply_view(&mut node, &[swarm_service(1, &listed_backends)]);
    let tasks = [
        (20, "s1", "ready"),
        (21, "s1", "stopping"),
        (22, "other", "ready"),
        (24, "s1", "ready"),
        (25, "s1", "starting"),
    ];
    announce_tasks(&mut node, &tasks);
    let local_tasks = json!([{ "endpoint": "own", "service": "s1", "state": "ready" }]);
    node.daemon.announce_tasks(from_value(local_tasks).unwrap()).unwrap();
    let expected = ["9 active", "20 draining", "21 draining", "23 active", "24 active"];
    assert_eq!(backend_states(&node), expected.map(|rest| format!("10.9.0.{rest}")));
}

#[test]
fn outdated_service_definition_does_not_make_an_exited_task_a_backend() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    apply_view(&mut node, &[swarm_service(1, &[(20, "active")])]);
    announce_tasks(&mut node, &[(20, "s1", "stopping"), (21, "s1", "ready")]);
    assert_eq!(backend_states(&node), ["10.9.0.20 draining", "10.9.0.21 active"]);
    // Docker Engine removes a container's endpoint only some time after the container has exited.
    announce_tasks(&mut node, &[(20, "s1", TASK_EXITED), (21, "s1", "ready")]);
    assert_eq!(backend_states(&node), ["10.9.0.21 active"]);
}

#[test]
fn dead_host_backends_have_zero_weight_until_grace_period_ends() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    apply_view(&mut node, &[swarm_service(1, &[])]);
    announce_tasks(&mut node, &[(20, "s1", "ready"), (21, "other", "ready")]);
    let remotes = |node: &TestDaemon| node.model().remotes.len();
    for (liveness, count, weight) in
        [(Liveness::Dead, 1, 0), (Liveness::Alive, 2, 1), (Liveness::Dead, 1, 0)]
    {
        node.set_liveness(2, liveness);
        let model = node.model();
        let (.., actual_weight) = model.weighted_backends(&model.services["web"]).next().unwrap();
        assert_eq!((remotes(&node), actual_weight), (count, weight));
    }
    node.daemon.cluster.expire_grace(&node.daemon.local, Instant::now() + GRACE_PERIOD);
    node.avoid_unreachable(Duration::ZERO);
    let model = node.model();
    let weights = model.weighted_backends(&model.services["web"]).map(|(.., weight)| weight);
    assert_eq!(weights.collect::<Vec<_>>(), [0], "until the remote is removed");
    node.daemon.cluster.apply_records(&mut node.daemon.local);
    assert_eq!((remotes(&node), backend_states(&node).len()), (0, 0));
}

#[test]
fn new_task_does_not_inherit_draining_from_reused_address() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    for (revision, state, expected) in
        [(7, "starting", None), (7, "ready", Some("active")), (8, "ready", Some("draining"))]
    {
        apply_view(&mut node, &[swarm_service(revision, &[(9, "draining")])]);
        let local_tasks = json!([{ "endpoint": "own", "service": "s1", "state": state }]);
        node.daemon.announce_tasks(from_value(local_tasks).unwrap()).unwrap();
        let expected = expected.map(|state| format!("10.9.0.9 {state}"));
        assert_eq!(backend_states(&node), expected.as_slice());
    }
}

#[test]
fn a_task_of_the_last_boot_is_no_backend_although_the_definition_lists_it() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    let local_tasks = json!([{ "endpoint": "own", "service": "s1", "state": "ready" }]);
    node.daemon.announce_tasks(from_value(local_tasks).unwrap()).unwrap();
    crate::cluster::tasks::withdraw_all(&mut node.daemon.local).unwrap();
    apply_view(&mut node, &[swarm_service(1, &[(9, "active"), (20, "active")])]);
    assert_eq!(backend_states(&node), ["10.9.0.20 active"]);
}

#[test]
fn service_stays_applied_and_advertised_when_the_cluster_takes_ownership() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    apply_view(&mut node, &[]);
    node.add(Kind::Service, service_body(&[(9, "active")]));
    let Some(CatalogChange::PutService { service, .. }) = node.daemon.service_handover("web")
    else {
        panic!("the service was not handed over");
    };
    let is_advertised = |node: &TestDaemon| {
        let records = &node.daemon.cluster.state.published.as_ref().unwrap().snapshot.records;
        records.iter().any(|record| matches!(record, Item::Service(_)))
    };
    apply_view(&mut node, &[service]);
    assert_eq!(node.daemon.inspect(Kind::Service, "web").unwrap()["origin"], "cluster");
    assert!(is_advertised(&node), "others may lack the definition");
    apply_view(&mut node, &[]);
    assert!(!is_advertised(&node));
    let restarted = node.after_crash(OVERLAY_TOML).unwrap();
    assert!(restarted.daemon.inspect(Kind::Service, "web").is_err(), "this host has no copy");
}

#[test]
fn swarm_sync_keeps_newer_revisions_and_services_of_other_swarms() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    apply_view(&mut node, &[swarm_service(7, &[])]);
    let submit = |swarm: &str, revision: u64, services: &Value| {
        let submission = json!({ "swarm": swarm, "revision": revision, "services": services });
        let result = node.daemon.swarm_changes(&from_value(submission).unwrap());
        (result.changes.len(), result.is_stale)
    };
    let web_service = |backends| json!({ "web": { "id": "s1", "spec": service_body(backends) } });
    for services in [json!({}), web_service(&[(20, "active")])] {
        assert_eq!(submit("swarm", 6, &services), (0, true));
        assert_eq!(submit("swarm", 7, &services), (1, false));
    }
    assert_eq!(submit("swarm", 7, &web_service(&[])), (0, false));
    assert_eq!(submit("swarm", 7, &json!({ "web": null })), (0, false));
    assert_eq!(submit("other", 7, &json!({})), (0, false));
}

#[test]
fn drain_of_a_swarms_task_is_refused_with_the_swarms_own_command() {
    let mut node = TestDaemon::new(OVERLAY_TOML);
    apply_view(&mut node, &[swarm_service(1, &[(20, "active")])]);
    let patch = json!({ "backends": { "10.9.0.20": { "state": "draining" } } });
    let result = node.daemon.patch_defined_service("web", &patch);
    std::assert_matches!(result, Err(Error::OwnedBySwarm(_)));
}
