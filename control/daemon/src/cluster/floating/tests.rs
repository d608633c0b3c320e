//! Tests of the limit of floating addresses, at each way in.

use serde_json::{from_value, json};

use super::*;
use crate::cluster::testing::OVERLAY_TOML;
use crate::testing::TestDaemon;
use crate::tests::assert_refused;

const LIMIT: &str = "the limit of 256";
/// It is lower than all addresses in use.
const NEW: &str = "10.8.1.1";

/// The 16 addresses of one of the 16 services that reach the limit.
fn addresses(number: u8) -> Vec<String> {
    (0..16).map(|own| format!("10.8.2.{}", number * 16 + own)).collect()
}

fn service_toml(number: u8, floating: &[String]) -> String {
    format!(
        "[[service]]\nname = \"s{number}\"\nnetwork = \"far\"\nports = [\"80{number:02}:80\"]\n\
         vip = \"10.9.0.1{number:02}\"\nfloating = {floating:?}\n"
    )
}

fn file_with(count: u8) -> String {
    (0..count).fold(OVERLAY_TOML.to_owned(), |file, it| file + &service_toml(it, &addresses(it)))
}

fn body(name: &str, floating: &[impl AsRef<str>]) -> Value {
    let floating = Vec::from_iter(floating.iter().map(AsRef::as_ref));
    json!({
        "name": name, "network": "far", "vip": "10.9.0.200", "ports": ["9000:80"],
        "floating": floating,
    })
}

/// A host with 15 services in its file, and the service `last` from the API.
fn host_at_limit() -> TestDaemon {
    let mut node = TestDaemon::new(&file_with(15));
    node.daemon.cluster.state.shared.catalog.floating.ranges = vec!["10.8.0.0/16".parse().unwrap()];
    node.add(Kind::Service, body("last", &addresses(15)));
    node
}

#[test]
fn api_refuses_an_address_beyond_the_limit_but_not_a_shared_or_exchanged_one() {
    let node = host_at_limit();
    assert_refused(node.daemon.prepare_floating(&mut body("new", &[NEW])), LIMIT);
    node.daemon.prepare_floating(&mut body("new", &["10.8.2.67"])).unwrap();
    node.daemon.prepare_floating(&mut body("last", &[NEW])).unwrap();
}

#[test]
fn file_with_an_address_beyond_the_limit_is_refused_unless_the_host_has_run() {
    let one_more = service_toml(67, &[NEW.to_owned()]);
    let mut node = host_at_limit();
    node.configure(&(file_with(15) + &one_more));
    assert_refused(node.daemon.reload(), LIMIT);
    node.configure(&(file_with(14) + &one_more));
    node.daemon.reload().unwrap();

    let too_many = file_with(16) + &one_more;
    let first_start = TestDaemon::start(tempfile::tempdir().unwrap(), &too_many);
    assert_refused(first_start.map(drop), LIMIT);
    node.after_crash(&too_many).unwrap();
}

#[test]
fn swarm_service_loses_only_its_addresses_beyond_the_limit() {
    let node = host_at_limit();
    let mut spec = body("app", &[NEW, "10.8.2.67"]);
    spec["ports"] = json!([format!("{NEW}:443:443"), "10.8.2.67:444:444"]);
    let services = json!({ "app": { "id": "a1", "spec": spec } });
    let submission = json!({ "swarm": "swarm", "revision": 0, "services": services });
    let mut plan = SwarmPlan::new(
        node.daemon.cluster.shared(),
        node.model(),
        &from_value(submission).unwrap(),
    );
    let mut service = ServiceConfig::from_json(spec).unwrap();
    let cause = plan.place(&mut service, "a1").unwrap();
    assert!(cause.contains(NEW) && cause.contains(LIMIT), "{cause}");
    let sockets = service.floating_ports().map(|it| format!("{}:{}", it.address, it.ports.start()));
    assert_eq!(Vec::from_iter(sockets), ["10.8.2.67:444"]);
    assert_eq!(ServiceConfig::from_json(service.to_json()).unwrap(), service);
}
