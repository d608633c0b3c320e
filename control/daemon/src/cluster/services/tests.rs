//! Tests of services that span hosts. The test copies records between the daemons in place of the
//! cluster transport.

use std::net::IpAddr;
use std::time::Instant;

use cluster::raft::view::View;
use cluster::records::{Item, Records};
use cluster::{ClusterEvent, Liveness};
use dataplane::alloc::allocations;
use model::objects::Model;
use pipelines::tables::Tables;
use pipelines::tables::services::Backend;
use proptest::prelude::*;
use switch::compile::compile_all;
use switch::compile::testing::{SEED, format_tables};

use super::*;
use crate::cluster::hosts::{GRACE_PERIOD, SUSPICION_DELAY};
use crate::cluster::local_records::PublishedRecords;
use crate::cluster::testing::{OVERLAY_TOML, endpoint};
use crate::testing::TestDaemon;
use crate::tests::{assert_refused, endpoint_at, memory_endpoint};

/// The configuration of a host with an endpoint `web-NUMBER` at 10.9.0.NUMBER0.
fn host_config(number: u8) -> String {
    let port_keys =
        format!("name = \"web-{number}\"\nkind = \"memory\"\naddress = \"10.9.0.{number}0/24\"");
    OVERLAY_TOML.replace("name = \"own\"\nkind = \"memory\"\naddress = \"10.9.0.9/24\"", &port_keys)
}

fn start_host(number: u8) -> TestDaemon {
    start_member(number, &host_config(number))
}

/// Starts host `number` of a cluster of four.
fn start_member(number: u8, file: &str) -> TestDaemon {
    let mut node = TestDaemon::new(file);
    let mut view = node.view(&[number, 1, 2, 3, 4]);
    // Host 1 gets a different underlay address, because every test daemon uses its default one, and
    // a peer must not have the local address.
    view.members.get_mut(&HostId(1)).unwrap().underlay = vec![[192, 0, 2, 11].into()];
    node.set_view(view);
    node
}

/// Delivers all records that `origin` publishes to `node`, as coming from host ID `number`.
fn replicate(node: &mut TestDaemon, number: u64, origin: &TestDaemon) {
    node.set_records(number, published_records(origin).iter().cloned());
}

/// Returns the records that a host publishes, after asserting that they equal a fresh computation
/// from its model.
fn published_records(node: &TestDaemon) -> &Records {
    let mut from_scratch = PublishedRecords::default();
    from_scratch.update(node.model(), &Default::default(), Default::default());
    from_scratch.update_identities(node.model(), node.daemon.cluster.state.hosts.records.values());
    let snapshot = &node.daemon.cluster.state.published.as_ref().unwrap().snapshot;
    assert_eq!(*snapshot, from_scratch.snapshot);
    &snapshot.records
}

/// A cluster event with a host's records. They share memory with `records`, as replicated records
/// do in production.
fn records_event(host: u64, records: &Records) -> ClusterEvent {
    let update = records::RemoteRecords { records: records.clone(), ..Default::default() };
    ClusterEvent::Said(HostId(host), update)
}

/// Replaces the records of host `number` by these services in the network with `vni`.
fn advertise_in(node: &mut TestDaemon, vni: u32, number: u64, bodies: &[Value]) {
    let services = bodies.iter().map(|body| records::Service { vni, body: body.clone() });
    node.set_records(number, services.map(Item::Service));
}

fn advertise(node: &mut TestDaemon, number: u64, bodies: &[Value]) {
    advertise_in(node, 5000, number, bodies);
}

fn body(name: &str, vip: u8, port: u16) -> Value {
    json!({
        "name": name, "network": "elsewhere", "vip": format!("10.9.0.{vip}"),
        "ports": [{ "target": 80, "published": port }], "backends": [{ "endpoint": "web-1" }],
    })
}

/// Each applied service with its host and first VIP.
fn service_rows(node: &TestDaemon) -> Vec<String> {
    let host = |service: &Service| service.spec.host.clone().unwrap_or("here".to_owned());
    let describe =
        |service: &Service| format!("{} {} {}", service.spec.name, host(service), service.vips[0]);
    node.model().services.values().map(|service| describe(service)).collect()
}

/// The weight and address of each backend of a host's only service.
fn backend_rows(node: &TestDaemon) -> Vec<String> {
    let describe =
        |backend: &Backend| format!("{} {}", backend.weight, IpAddr::from(backend.socket.address));
    node.table_backends().iter().map(describe).collect()
}

/// Why a service of another host is not applied.
fn exclusion_reason(node: &TestDaemon, service: &str, host: u8) -> String {
    node.daemon.cluster.services.exclusions[&format!("service `{service}` of host `host-{host}`")]
        .clone()
}

#[test]
fn service_is_replicated_to_all_hosts_and_owned_by_one() {
    let [mut first, mut second] = [1, 2].map(start_host);
    let service = json!({
        "name": "frontend", "network": "far", "ports": [{ "target": 80, "published": 8080 }],
        "backends": [{ "endpoint": "web-1" }, { "endpoint": "web-2", "weight": 2 }],
        "health": { "check": "tcp" },
    });
    first.add(Kind::Service, service.clone());
    let vip = first.model().services["frontend"].vips[0];
    first.report_health("frontend", "web-1", true);
    replicate(&mut second, 1, &first);
    second.report_health("frontend", "web-2", true);
    replicate(&mut first, 2, &second);
    assert_eq!(service_rows(&second), [format!("frontend host-1 {vip}")]);
    assert_eq!([backend_rows(&first), backend_rows(&second)], [["1 10.9.0.10", "2 10.9.0.20"]; 2]);
    let inspected = second.daemon.inspect(Kind::Service, "frontend").unwrap();
    assert_eq!((&inspected["origin"], &inspected["host"]), (&json!("cluster"), &json!("host-1")));

    // The service is read-only on the other hosts, and they do not persist it.
    let (daemon, reason) = (&mut second.daemon, "belongs to host `host-1`");
    assert_refused(daemon.create(Kind::Service, service), reason);
    assert_refused(daemon.update(Kind::Service, "frontend", json!({ "drain": "5s" })), reason);
    assert_refused(daemon.remove(Kind::Service, "frontend"), reason);
    let result = daemon.create(Kind::Endpoint, endpoint_at("far", "x", vip));
    assert_refused(result, "service `frontend` of host `host-1`");
    let drain_patch = json!({ "backends": { "web-1": { "state": "draining" } } });
    first.patch(Kind::Service, "frontend", drain_patch);
    replicate(&mut second, 1, &first);
    assert_eq!(backend_rows(&second), ["0 10.9.0.10", "2 10.9.0.20"]);
    let stored = second.stored_state();
    assert!(stored.drains.is_empty());
    assert!(stored.objects.iter().all(|object| object.name() != "frontend"));
    assert!(stored.leases.iter().all(|lease| lease.address != vip), "{:?}", stored.leases);

    // A reload keeps the service, and its owner can remove it.
    second.daemon.reload().unwrap();
    assert_eq!(service_rows(&second).len(), 1);
    first.daemon.remove(Kind::Service, "frontend").unwrap();
    replicate(&mut second, 1, &first);
    assert!(service_rows(&second).is_empty());
}

#[test]
fn hot_restart_keeps_remote_services_unless_the_config_file_conflicts() {
    let [mut first, mut second] = [1, 2].map(start_host);
    let ports = json!([{ "target": 80, "published": 8080 }]);
    first.add(Kind::Service, json!({ "name": "frontend", "network": "far", "ports": ports }));
    replicate(&mut second, 1, &first);
    let remotes = |node: &TestDaemon| node.model().remotes.len();
    let mut restarted = second.after_hot_restart(&host_config(2));
    for _ in 0..2 {
        assert_eq!((service_rows(&restarted), remotes(&restarted)), (service_rows(&second), 1));
        restarted.resync();
    }
    let file_service = "[[service]]\nname = \"frontend\"\nnetwork = \"far\"\nvip = \"10.9.0.77\"\n\
               ports = [{ target = 80 }]\n";
    let mut restarted = second.after_hot_restart(&(host_config(2) + file_service));
    for _ in 0..3 {
        assert_eq!(service_rows(&restarted), ["frontend here 10.9.0.77"]);
        assert_eq!(remotes(&restarted), 1);
        restarted.resync();
    }
}

#[test]
fn container_label_is_replicated_only_while_a_service_selects_it() {
    let aliases = "aliases = [\"db\", \"web.app._label\", \"x.secret._label\"]";
    let (mut first, mut second) = (start_host(1), start_member(2, &(host_config(2) + aliases)));
    let published_aliases =
        |node: &TestDaemon| published_records(node).endpoints().next().unwrap().aliases.clone();
    assert_eq!(published_aliases(&second), ["db"]);
    let service = json!({
        "name": "frontend", "network": "far", "ports": [{ "target": 80 }], "vip": "10.9.0.200",
        "backends": [{ "endpoint": "web.app._label" }],
    });
    first.add(Kind::Service, service);
    replicate(&mut second, 1, &first);
    assert_eq!(published_aliases(&second), ["db", "web.app._label"]);
    replicate(&mut first, 2, &second);
    assert_eq!([backend_rows(&first), backend_rows(&second)], [["1 10.9.0.20"]; 2]);
    first.daemon.remove(Kind::Service, "frontend").unwrap();
    replicate(&mut second, 1, &first);
    assert_eq!(published_aliases(&second), ["db"]);
}

#[test]
fn services_and_records_follow_the_selectors_of_an_endpoint() {
    let mut node = start_host(1);
    let service = json!({
        "name": "frontend", "network": "far", "ports": [{ "target": 80 }], "vip": "10.9.0.200",
        "backends": [{ "endpoint": "web.app._label" }, { "endpoint": "blue" }],
    });
    let endpoint =
        json!({ "name": "x", "network": "far", "kind": "memory", "selectors": "x.secret._label" });
    node.add(Kind::Endpoint, endpoint);
    node.add(Kind::Service, service);
    let mut published = PublishedRecords::default();
    let selected = json!(["x.secret._label", "web.app._label"]);
    for (patch, backend_count, aliases) in [
        (json!({ "selectors": ["y.secret._label"] }), 0, &[][..]),
        (json!({ "selectors": selected }), 1, &["web.app._label"]),
        (json!({ "selectors": null }), 0, &[]),
        (json!({ "aliases": "blue" }), 1, &["blue"]),
        (json!({ "selectors": selected }), 1, &["blue", "web.app._label"]),
        (json!({ "selectors": ["z.secret._label"] }), 1, &["blue"]),
    ] {
        node.daemon.update(Kind::Endpoint, "x", patch.clone()).unwrap();
        let model = node.daemon.local.model();
        assert_eq!(model.selectors_of("x"), config::Selectors::from_json(&patch).as_slice());
        assert_eq!(model.services["frontend"].spec.backends.len(), 2 + backend_count, "{patch}");
        published.update(model, &Default::default(), Default::default());
        let record = published.snapshot.records.endpoints_called("x").next().unwrap();
        assert_eq!(record.aliases, aliases, "{patch}");
    }
    let restarted = node.after_crash(&host_config(1)).unwrap();
    assert_eq!(restarted.daemon.local.model().selectors_of("x"), ["z.secret._label"]);
    assert!(node.daemon.update(Kind::Endpoint, "x", json!({ "selectors": "db" })).is_err());
    node.daemon.remove(Kind::Endpoint, "x").unwrap();
    assert!(node.daemon.local.model().selectors().is_empty());
}

#[test]
fn vip_is_shared_only_at_protocol_6_and_with_no_other_worker() {
    let [mut first, mut second] = [1, 2].map(start_host);
    let service = |name: &str, port: u16| json!({ "name": name, "network": "far", "ports": [port], "vip": "10.9.0.200" });
    first.add(Kind::Service, service("site", 80));
    let round_robin = json!({ "balance": "round_robin" });
    assert_refused(
        first.daemon.update(Kind::Service, "site", round_robin.clone()),
        "an upgrade of all hosts",
    );
    assert_refused(
        first.daemon.create(Kind::Service, service("mail", 25)),
        "an upgrade of all hosts",
    );
    for node in [&mut first, &mut second] {
        node.edit_view(|view| view.members.values_mut().for_each(|member| member.version = 6));
    }
    first.patch(Kind::Service, "site", round_robin);
    first.add(Kind::Service, service("mail", 25));
    replicate(&mut second, 1, &first);
    let shared = ["mail host-1 10.9.0.200", "site host-1 10.9.0.200"];
    assert_eq!(service_rows(&second), shared);

    assert_refused(second.daemon.create(Kind::Service, service("rogue", 443)), "its own services");
    second.set_records(
        3,
        [Item::Service(records::Service { vni: 5000, body: service("rogue", 443) })],
    );
    assert_eq!(service_rows(&second), shared);
    assert_eq!(second.daemon.cluster.services.exclusions().len(), 1);
}

#[test]
fn checked_backend_serves_once_its_record_arrives_after_the_service() {
    let mut node = start_host(1);
    let service = json!({
        "name": "frontend", "network": "far", "ports": [{ "target": 80 }], "vip": "10.9.0.200",
        "backends": [{ "endpoint": "web-2" }], "health": { "check": "tcp" },
    });
    node.add(Kind::Service, service);
    assert!(node.model().services["frontend"].backend_statuses[0].is_failing);
    replicate(&mut node, 2, &start_host(2));
    assert_eq!(backend_rows(&node), ["1 10.9.0.20"]);
}

#[test]
fn backend_that_fails_its_health_check_is_removed_on_all_hosts() {
    let [mut first, mut second] = [1, 2].map(start_host);
    let service = json!({
        "name": "frontend", "network": "far", "ports": [{ "target": 80 }], "vip": "10.9.0.200",
        "backends": [{ "endpoint": "web-1" }, { "endpoint": "web-2" }], "health": { "check": "tcp" },
    });
    first.add(Kind::Service, service);
    replicate(&mut second, 1, &first);
    first.report_health("frontend", "web-1", true);
    replicate(&mut second, 1, &first);
    replicate(&mut first, 2, &second);
    assert_eq!(backend_rows(&first), ["1 10.9.0.10"], "the other has not passed a check");
    let report_health = |node: &mut TestDaemon, backend: &str, is_up: bool| {
        node.report_health("frontend", backend, is_up);
        published_records(node).failing().count()
    };
    assert_eq!(report_health(&mut second, "web-2", false), 1, "it is published at once");
    replicate(&mut first, 2, &second);
    assert_eq!([backend_rows(&first), backend_rows(&second)], [["1 10.9.0.10"]; 2]);
    let (service, web_2) =
        (&first.model().services["frontend"], config::service::BackendTarget::named("web-2"));
    let (services, status) = (&first.daemon.switch().services, service.backend_statuses[1]);
    let (health, _) = services.health_at(first.model(), service, &web_2, status, None).unwrap();
    assert_eq!(health.to_string(), "down (reported by host-2)");
    // An unrelated update keeps the health check result.
    first.patch(Kind::Service, "frontend", json!({ "drain": "5s" }));
    assert_eq!(backend_rows(&first).len(), 1);
    // A host's report about another host's backend is ignored.
    let forged_report =
        FailingBackend { vni: 5000, service: "frontend".to_owned(), backend: "web-1".to_owned() };
    first.set_records(3, [Item::Failing(forged_report)]);
    assert_eq!(backend_rows(&first), ["1 10.9.0.10"]);
    assert_eq!(report_health(&mut second, "web-2", true), 0);
    replicate(&mut first, 2, &second);
    assert_eq!(backend_rows(&first).len(), 2);
    // Removing the service withdraws its failure records.
    assert_eq!(report_health(&mut second, "web-2", false), 1);
    first.daemon.remove(Kind::Service, "frontend").unwrap();
    replicate(&mut second, 1, &first);
    assert_eq!(published_records(&second).failing().count(), 0);
}

/// Starts hosts 1 and 2. The configuration file of host 1 defines a service with a backend on each.
fn hosts_with_configured_service() -> [TestDaemon; 2] {
    let service_toml = "[[service]]\nname = \"web\"\nnetwork = \"far\"\nvip = \"10.9.0.200\"\nports = [80]\n\
                   backends = [{ endpoint = \"web-1\" }, { endpoint = \"web-2\" }]";
    let [mut first, mut second] =
        [start_member(1, &format!("{}\n{service_toml}", host_config(1))), start_host(2)];
    replicate(&mut second, 1, &first);
    replicate(&mut first, 2, &second);
    [first, second]
}

#[test]
fn configured_service_keeps_backends_of_a_dead_host_for_the_grace_period() {
    let [mut first, mut second] = hosts_with_configured_service();
    let advertised = published_records(&first).clone();
    first.set_liveness(2, Liveness::Dead);
    first.daemon.local.replan(&mut first.daemon.cluster.state).unwrap();
    assert_eq!(backend_rows(&first), ["1 10.9.0.10", "0 10.9.0.20"]);
    assert_eq!(*published_records(&first), advertised, "other hosts may reach it");
    first.set_liveness(2, Liveness::Alive);
    assert_eq!(backend_rows(&first), ["1 10.9.0.10", "1 10.9.0.20"]);

    second.set_liveness(1, Liveness::Dead);
    assert_eq!(backend_rows(&second), ["0 10.9.0.10", "1 10.9.0.20"]);
    second.daemon.cluster.expire_grace(&second.daemon.local, Instant::now() + GRACE_PERIOD);
    second.daemon.cluster.apply_records(&mut second.daemon.local);
    assert_eq!(backend_rows(&second), ["1 10.9.0.20"]);
}

#[test]
fn backends_on_a_persistently_suspect_host_are_avoided_while_others_exist() {
    let [mut first, _] = hosts_with_configured_service();
    let backends_after_suspicion = |node: &mut TestDaemon| {
        node.set_liveness(2, Liveness::Suspect);
        node.avoid_unreachable(SUSPICION_DELAY);
        backend_rows(node)
    };
    let if_never_alive = backends_after_suspicion(&mut first);
    assert_eq!(if_never_alive, ["1 10.9.0.10", "1 10.9.0.20"], "the host was never alive");
    first.set_liveness(2, Liveness::Alive);
    assert_eq!(backends_after_suspicion(&mut first), ["1 10.9.0.10", "0 10.9.0.20"]);

    let mut third = start_host(3);
    replicate(&mut third, 2, &start_host(2));
    let mut service = body("only", 201, 8080);
    service["backends"] = json!([{ "endpoint": "web-2" }, { "endpoint": "missing" }]);
    advertise(&mut third, 4, &[service]);
    third.set_liveness(2, Liveness::Alive);
    assert_eq!(backends_after_suspicion(&mut third), ["1 10.9.0.20"]);
}

/// The underlay device does not exist in this test, so every tunnel probe is lost.
#[test]
fn backends_behind_a_blocked_tunnel_are_avoided() {
    let [mut first, _] = hosts_with_configured_service();
    assert_eq!(backend_rows(&first), ["1 10.9.0.10", "1 10.9.0.20"]);
    (0..4).for_each(|_| first.daemon.switch_mut().maintain().unwrap());
    first.daemon.maintain_cluster();
    assert_eq!(backend_rows(&first), ["1 10.9.0.10", "0 10.9.0.20"]);
}

#[test]
fn service_conflicts_resolve_the_same_in_any_arrival_order() {
    let frontend = |vip| body("frontend", vip, 8080);
    for order in [[2, 3], [3, 2]] {
        let mut node = start_host(1);
        for number in order {
            let vip = u8::try_from(200 + number).unwrap();
            advertise(&mut node, number, &[frontend(vip), body("db", 99, 9000 + u16::from(vip))]);
        }
        assert_eq!(service_rows(&node), ["db host-2 10.9.0.99", "frontend host-2 10.9.0.202"]);
        assert_eq!(node.daemon.cluster.services.exclusions.len(), 2);
        let [_, cause] = ["db", "frontend"].map(|service| exclusion_reason(&node, service, 3));
        assert_eq!(cause, "its name is already used by service `frontend` of host `host-2`");
        // Once host 2 withdraws its service, the conflicting service that was excluded is applied.
        advertise(&mut node, 2, &[]);
        assert_eq!(service_rows(&node), ["db host-3 10.9.0.99", "frontend host-3 10.9.0.203"]);
        assert!(node.daemon.cluster.services.exclusions.is_empty());
    }
    let mut node = start_host(1);
    advertise(&mut node, 2, &[frontend(200), body("db", 201, 8081)]);
    // An identical service on several hosts is no conflict.
    let bodies = [frontend(200), body("a", 201, 1), body("b", 202, 8081), body("c", 10, 2)];
    advertise(&mut node, 3, &bodies);
    assert_eq!(service_rows(&node), ["db host-2 10.9.0.201", "frontend host-2 10.9.0.200"]);
    let reason_for = |name| exclusion_reason(&node, name, 3);
    let used_by_db =
        |resource| format!("its {resource} is already used by service `db` of host `host-2`");
    assert_eq!(reason_for("a"), used_by_db("address 10.9.0.201"));
    assert_eq!(reason_for("b"), used_by_db("published port tcp 8081"));
    assert!(reason_for("c").contains("port `web-1`"), "{}", reason_for("c"));

    // A service in the configuration file overrides the remote one, which is applied again once the
    // file drops it.
    let base_toml = host_config(1);
    let file_service = "[[service]]\nname = \"frontend\"\nnetwork = \"far\"\nvip = \"10.9.0.210\"\nports = [{ target = 81 }]\n";
    node.configure(&format!("{base_toml}{file_service}"));
    assert_eq!(node.daemon.reload().unwrap().left_out, [""; 0]);
    assert_eq!(service_rows(&node), ["db host-2 10.9.0.201", "frontend here 10.9.0.210"]);
    node.daemon.maintain_cluster();
    let cause = exclusion_reason(&node, "frontend", 2);
    assert_eq!(cause, "its name is already used by service `frontend` of host `host-1`");
    node.configure(&base_toml);
    node.daemon.reload().unwrap();
    assert_eq!(service_rows(&node)[1], "frontend host-2 10.9.0.200");
    // Remote services are removed with their hosts.
    node.set_view(View::default());
    assert!(service_rows(&node).is_empty());
}

#[test]
fn invalid_remote_services_are_excluded_and_unknown_keys_ignored() {
    let mut node = start_host(1);
    let mut newer_body = body("newer", 200, 8080);
    newer_body["colour"] = json!("red");
    newer_body["ports"][0]["colour"] = json!("red");
    newer_body["idle"] = json!({ "tcp": "1h", "colour": "red" });
    let body_with_vip = |vip: &str| json!({ "name": "x", "network": "far", "vip": vip, "ports": [{ "target": 80 }] });
    let invalid_bodies = [
        json!(null),
        json!([[1]]),
        json!({ "name": "../x" }),
        body_with_vip("10.8.0.1"),
        body_with_vip("10.9.0.1"),
        body_with_vip("10.9.0.10"),
        json!({ "name": "x", "network": "far", "ports": [{ "target": 80 }] }),
        json!({ "name": "x", "network": "far", "mode": "dnsrr", "ports": [{ "target": 0 }] }),
    ];
    for invalid in invalid_bodies {
        advertise(&mut node, 2, &[invalid, newer_body.clone()]);
        assert_eq!(service_rows(&node), ["newer host-2 10.9.0.200"]);
    }
    let excess_bodies: Vec<_> =
        (0..=MAX_SERVICES_PER_HOST).map(|number| body(&format!("s{number}"), 201, 81)).collect();
    advertise(&mut node, 2, &excess_bodies);
    let excluded = &node.daemon.cluster.services.exclusions;
    assert_eq!(excluded["service `…` of host `host-2`"], "the host has more than 10000 services");
    // Services beyond the limit are not examined.
    assert_eq!((service_rows(&node).len(), excluded.len()), (1, MAX_SERVICES_PER_HOST));
    // Removing a network removes its remote services.
    let network =
        json!({ "name": "db", "driver": "overlay", "vni": 6000, "subnets": ["10.9.0.0/24"] });
    node.add(Kind::Network, network);
    advertise_in(&mut node, 6000, 2, &[body("db", 200, 8080)]);
    assert_eq!(service_rows(&node), ["db host-2 10.9.0.200"]);
    node.daemon.remove(Kind::Network, "db").unwrap();
    assert!(service_rows(&node).is_empty());
}

#[test]
fn remote_service_overlapping_a_published_port_range_is_excluded() {
    let mut node = start_host(1);
    let mut range_body = body("range", 200, 0);
    range_body["ports"] = json!([{ "target": "80-90", "published": "8080-8090" }]);
    advertise(&mut node, 2, &[range_body]);
    // A setting value from a later heddle version excludes only the service that has it.
    let mut newer_body = body("later", 203, 0);
    newer_body["ports"][0]["published"] = json!("eth0:9000");
    advertise(&mut node, 3, &[body("inside", 201, 8090), body("outside", 202, 8091), newer_body]);
    assert_eq!(service_rows(&node), ["outside host-3 10.9.0.202", "range host-2 10.9.0.200"]);
    let cause = "its published port tcp 8090 is already used by service `range` of host `host-2`";
    assert_eq!(exclusion_reason(&node, "inside", 3), cause);
}

#[test]
fn host_mode_port_belongs_to_the_hosts_that_have_a_backend() {
    let container_port = |name: &str, backend: &str| {
        let ports = json!([{ "target": 80, "published": 8080, "mode": "host" }]);
        let backends = json!([{ "endpoint": backend }]);
        json!({ "name": name, "network": "far", "mode": "dnsrr", "ports": ports, "backends": backends })
    };
    let published = |node: &TestDaemon| {
        let services = node.model().services.values().filter(|service| service.spec.is_published());
        Vec::from_iter(services.map(|service| service.spec.name.clone()))
    };
    let mut node = start_host(2);
    let mut balanced = body("balanced", 200, 8080);
    balanced["ports"][0]["mode"] = "host".into();
    balanced["backends"] = json!([{ "endpoint": "web-3" }, { "endpoint": "late" }]);
    advertise(&mut node, 1, &[container_port("first", "web-1")]);
    advertise(&mut node, 3, &[balanced]);
    node.add(Kind::Service, container_port("own", "web-2"));
    node.daemon.cluster.apply_records(&mut node.daemon.local);
    assert_eq!(published(&node), ["own"]);
    assert!(node.model().services.contains_key("balanced"), "its VIP works on every host");
    assert_eq!(node.daemon.ignored_services().count(), 0);

    node.daemon.remove(Kind::Service, "own").unwrap();
    node.add(Kind::Endpoint, memory_endpoint("far", "late"));
    node.daemon.cluster.apply_records(&mut node.daemon.local);
    assert_eq!(published(&node), ["balanced"]);
    node.daemon.remove(Kind::Endpoint, "late").unwrap();
    node.daemon.cluster.apply_records(&mut node.daemon.local);
    assert!(published(&node).is_empty());
}

#[test]
fn many_remote_services_are_added_and_removed_at_once() {
    let mut node = start_host(1);
    node.add(Kind::Endpoint, memory_endpoint("far", "x"));
    let allocated = node.model().endpoints["x"].addresses[0].addr();
    let services_with = |extra: Value| {
        let bodies = (0..67)
            .map(|number| body(&format!("s{number}"), 100 + number, 8000 + u16::from(number)));
        bodies.chain([extra]).collect::<Vec<_>>()
    };
    let mut conflicting = body("taken", 0, 9000);
    // One VIP conflicts with a static address, and one with an allocated address.
    for (address, owner) in [
        ("10.9.0.10".to_owned(), "port `web-1`"),
        (allocated.to_string(), "used by `x` on this host"),
    ] {
        conflicting["vip"] = json!(address);
        advertise(&mut node, 2, &services_with(conflicting.clone()));
        assert_eq!(service_rows(&node).len(), 67);
        let reason = exclusion_reason(&node, "taken", 2);
        assert!(reason.contains(owner), "{reason}");
        advertise(&mut node, 2, &[]);
        assert!(service_rows(&node).is_empty());
    }
}

fn host_with_large_subnet() -> TestDaemon {
    start_member(1, &host_config(1).replace("/24", "/16"))
}

/// The forwarding tables as text rows, without multicast snooping state, which does not come from
/// the model.
fn table_rows(tables: &Tables) -> Vec<String> {
    let text = format_tables(tables);
    text.lines().filter(|line| !line.contains("Snooping")).map(str::to_owned).collect()
}

/// A change on a host. Host 1 is the local one.
#[derive(Debug, Clone)]
enum Event {
    /// Sets a service: the host, the service's index, and its VIP and port (`None` removes it).
    Service(u64, u8, Option<(u8, u16)>),
    /// Sets an endpoint: the host, the endpoint's index, and its address (`None` removes it).
    Endpoint(u64, u8, Option<u8>),
}

fn any_event() -> impl Strategy<Value = Event> {
    let (host, name, octet) = (1..4_u64, 0..3_u8, 20..26_u8);
    prop_oneof![
        (host.clone(), name.clone(), prop::option::of((octet.clone(), 8080..8085_u16)))
            .prop_map(|(host, name, octet)| Event::Service(host, name, octet)),
        (host, name, prop::option::of(octet))
            .prop_map(|(host, name, octet)| Event::Endpoint(host, name, octet)),
    ]
}

/// Applies a test event to the daemon. Errors of local changes are ignored.
fn apply_event(node: &mut TestDaemon, remote_records: &mut BTreeMap<u64, Records>, event: Event) {
    let (host, kind, mut body, item, is_present) = match event {
        Event::Service(host, name, address) => {
            let (vip, port) = address.unwrap_or_default();
            let mut body = body(&format!("service-{name}"), vip, port);
            body["backends"] = json!([{ "endpoint": "end-0" }, { "address": "10.9.0.21" }]);
            let item = Item::Service(records::Service { vni: 5000, body: body.clone() });
            (host, Kind::Service, body, item, address.is_some())
        }
        Event::Endpoint(host, name, address) => {
            let (name, low) = (format!("end-{name}"), address.unwrap_or_default());
            let body =
                json!({ "name": name, "kind": "memory", "address": format!("10.9.0.{low}") });
            (host, Kind::Endpoint, body, endpoint(5000, &name, [0, low], 16), address.is_some())
        }
    };
    if host == 1 {
        body["network"] = "far".into();
        let _ = node.daemon.remove(kind, body["name"].as_str().unwrap());
        let _ = is_present.then(|| node.daemon.create(kind, body));
    } else {
        let records = remote_records.entry(host).or_default();
        if is_present { records.put(item) } else { records.remove(&item) }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// The model, the forwarding tables and the published records must be the same after both kinds
    /// of update.
    #[test]
    fn incremental_updates_equal_a_full_resynchronisation(
        batches in prop::collection::vec(prop::collection::vec(any_event(), 1..4), 1..20),
    ) {
        let (mut node, mut remote_records) = (host_with_large_subnet(), BTreeMap::new());
        for events in batches {
            events.into_iter().for_each(|event| apply_event(&mut node, &mut remote_records, event));
            node.daemon.apply_cluster_events(remote_records.iter().map(|(host, records)| records_event(*host, records)));
            // Records are applied again, because removals may have resolved conflicts.
            (0..2).for_each(|_| node.daemon.cluster.apply_records(&mut node.daemon.local));
            published_records(&node);
            let old_model = node.model().clone();
            node.resync();
            prop_assert_eq!(Model::diff(&old_model, node.model()), []);
            let switch = node.daemon.switch();
            let compiled = compile_all(node.model(), switch.peer_paths(), SEED);
            prop_assert_eq!(table_rows(&switch.plane.tables()), table_rows(&compiled));
        }
    }
}

/// Counts the heap allocations of four kinds of change, in a model with `count` remote endpoints
/// and a tenth as many services and local endpoints.
fn allocation_counts(count: u16) -> [u64; 4] {
    let port_toml = |number| {
        format!("[[port]]\nnetwork = \"far\"\nname = \"own-{number}\"\nkind = \"memory\"\n")
    };
    let ports: String = (0..count / 10).map(port_toml).collect();
    let mut node = start_member(1, &(host_config(1).replace("/24", "/16") + &ports));
    let make_service = |number: u16, first: u16| {
        let backends: Vec<_> =
            (first..first + 5).map(|index| json!({ "endpoint": format!("end-{index}") })).collect();
        let body = json!({
            "name": format!("service-{number}"), "network": "far", "vip": format!("10.9.{}.{}", 200 + number / 256, number % 256),
            "ports": [{ "target": 80 }], "backends": backends,
        });
        Item::Service(records::Service { vni: 5000, body })
    };
    let remote_endpoint =
        |number: u16| endpoint(5000, &format!("end-{number}"), (0x1000 + number).to_be_bytes(), 16);
    let services = (0..count / 10).map(|number| make_service(number, 5 * number));
    let mut records: Records = (1..count).map(remote_endpoint).chain(services).collect();
    node.daemon.apply_cluster_events([records_event(2, &records)]);
    node.daemon.cluster.apply_records(&mut node.daemon.local);
    let count_allocations = |work: &mut dyn FnMut()| {
        let baseline = allocations();
        work();
        allocations() - baseline
    };
    let [remote, backend, service] =
        [remote_endpoint(count), remote_endpoint(0), make_service(1, 6)].map(|item| {
            records.put(item);
            let tables = node.daemon.switch().plane.tables();
            let apply_cost = count_allocations(&mut || {
                node.daemon.apply_cluster_events([records_event(2, &records)])
            });
            assert_ne!(format_tables(&node.daemon.switch().plane.tables()), format_tables(&tables));
            apply_cost
        });
    let mut published = PublishedRecords::default();
    published.update(node.model(), &Default::default(), Default::default());
    node.add(Kind::Endpoint, memory_endpoint("far", "new"));
    let publish_cost = count_allocations(&mut || {
        assert!(published.update(node.model(), &Default::default(), Default::default()))
    });
    [remote, backend, service, publish_cost]
}

#[test]
fn heap_allocations_per_change_do_not_grow_with_the_model() {
    let [small, large] = [1_000, 8_000].map(allocation_counts);
    println!(
        "figure: a remote, a backend, a service and an own record take {small:?} allocations, and {large:?} among eight times as many"
    );
    assert!(small.iter().zip(large).all(|(small, large)| 2 * large < 3 * small + 256));
}

#[test]
fn batch_of_remote_endpoints_causes_one_table_update() {
    let mut node = host_with_large_subnet();
    let make_endpoints = |lows: std::ops::Range<u8>| {
        lows.map(|low| endpoint(5000, &format!("end-{low}"), [1, low], 16))
    };
    let backends: Vec<_> =
        (0..12).map(|low| json!({ "address": format!("10.9.1.{low}") })).collect();
    let mut service = body("all", 200, 8080);
    service["backends"] = backends.into();
    advertise(&mut node, 3, &[service]);
    node.set_records(2, make_endpoints(0..5));
    let update_count = |node: &TestDaemon| node.daemon.switch().plane.tables().nat_generation;
    let old_count = update_count(&node);
    node.set_records(2, make_endpoints(5..12));
    assert_eq!((self::backend_rows(&node).len(), update_count(&node)), (7, old_count + 1));
}
