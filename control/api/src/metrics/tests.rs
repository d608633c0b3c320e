//! Tests of the metrics page and of the exporter's HTTP server.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::ipam::allocator::Usage;
use daemon::Kind;
use daemon::testing::TestDaemon;
use serde_json::{Value, json};

use super::snapshot::{Collector, MetricsSnapshot, Network};
use super::{families, ports};
use crate::show::counters::{AfXdp, Counts, Xdp};
use crate::show::peers::Peer;

/// A snapshot with one object of each kind.
fn full_snapshot() -> MetricsSnapshot {
    let drops = BTreeMap::from([("runt".to_owned(), 67)]);
    let counts = Counts {
        rx_packets: 257,
        drops: drops.clone(),
        xdp: Some(Xdp::default()),
        af_xdp: Some(AfXdp::default()),
        ..Counts::default()
    };
    let path = json!({
        "mtu": 1500, "state": "complete", "confirmed_ms": 1, "round_trip_us": 1500, "sent": 1,
        "answered": 1, "lost": 0, "too_big": 0, "unbelieved": 0, "unreachable": 0,
    });
    let peer = Peer { name: "host-b".to_owned(), path: from_json(path), ..Peer::default() };
    let (port, network) = ("web-1".to_owned(), "web".to_owned());
    let port = ports::Row { port, network: network.clone(), ports_up: 1, counts: counts.clone() };
    let usage = Usage { of: "subnets /24 of 10.0.0.0/8".to_owned(), taken: 1, all: 65_536 };
    let listeners = [80, 81].map(|port| {
        json!({
            "network": "web", "service": "front", "origin": "file", "protocol": "tcp",
            "address": format!("10.0.9.2:{port}"),
            "backends": [{ "backend": "web-1", "weight": 1, "state": "active", "connections": 3 }],
        })
    });
    let free_addresses = vec![("10.0.9.0/24".to_owned(), 251)];
    MetricsSnapshot {
        collect_time: Duration::from_micros(257),
        ports: vec![port],
        peers: vec![(peer, counts)],
        networks: vec![Network { name: network, free_addresses, drops, ..Network::default() }],
        workers: from_json(json!([{
            "worker": 0, "core": null, "batches": 1, "packets": 67, "packets_per_batch": 67.0,
            "sleeps": 1, "asleep_share": 0.5, "asleep_seconds": 1.5, "tracing": false,
            "capturing": false,
        }])),
        sas: from_json(json!([{
            "peer": "host-b", "direction": "in", "spi": "0x1", "cipher": "aes-128-gcm",
            "udp_encap": null, "packets": 1, "bytes": 67, "sequence_number": 1,
        }])),
        keys: from_json(json!([{
            "name": "host-b", "cipher": null, "age": 67, "renewal": null, "left": 257, "failure": null,
        }])),
        services: from_json(json!({ "services": listeners })),
        omitted_counts: BTreeMap::from([("peers", 0)]),
        connections: BTreeMap::from([(("tcp", "open"), 67)]),
        cluster: from_json(json!({ "host": 1, "refused": 0, "members": [{
            "host": 1, "name": "host-a", "role": "manager", "decides": true, "leads": true,
            "state": "alive", "state_for": null, "address": "192.0.2.1:7946", "underlay": [],
            "fingerprint": format!("sha256:{}", "0f".repeat(32)), "version": 1,
        }]})),
        pool_usage: vec![usage],
        ..MetricsSnapshot::default()
    }
}

fn from_json<T: serde::de::DeserializeOwned>(body: Value) -> T {
    serde_json::from_value(body).unwrap()
}

/// Returns the metric names in Prometheus text, and asserts that each has HELP and TYPE before its
/// samples and that none is repeated.
fn checked_family_names(page: &str) -> BTreeSet<&str> {
    let (mut families, mut samples) = (BTreeSet::new(), BTreeSet::new());
    let mut lines = page.lines();
    let mut family = "";
    while let Some(line) = lines.next() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            let (name, text) = help.split_once(' ').unwrap();
            assert!(text.ends_with('.'), "{line}");
            let kind = lines.next().and_then(|line| line.strip_prefix("# TYPE ")).unwrap();
            let kind = kind.strip_prefix(name).unwrap().trim();
            assert_eq!(kind == "counter", name.ends_with("_total"), "{name} is a {kind}");
            assert!(families.insert(name), "{name} is there twice");
            family = name;
        } else {
            let (sample, value) = line.rsplit_once(' ').unwrap();
            assert_eq!(sample.split('{').next(), Some(family));
            assert!(value.parse::<f64>().unwrap().is_finite(), "{line}");
            assert!(samples.insert(sample), "{sample} is there twice");
        }
    }
    families
}

#[test]
fn selector_of_a_service_is_hidden() {
    let mut snapshot = full_snapshot();
    snapshot.services.services[0].backends[0].backend = "hunter2.password._label".to_owned();
    let page = families::render_page(&snapshot);
    assert!(page.contains("backend=\"hidden._label\"") && !page.contains("hunter2"), "{page}");
}

#[test]
fn prometheus_output_is_well_formed_and_has_the_expected_samples() {
    let page = families::render_page(&full_snapshot());
    let families = checked_family_names(&page);
    assert!(families.len() > 80, "{families:?}");
    for line in [
        "heddle_port_received_packets_total{port=\"web-1\",network=\"web\"} 257",
        "heddle_port_dropped_packets_total{port=\"web-1\",network=\"web\",reason=\"runt\"} 67",
        "heddle_peer_answers_probes{peer=\"host-b\"} 1",
        "heddle_peer_round_trip_seconds{peer=\"host-b\"} 0.0015",
        "heddle_service_backend_connections{network=\"web\",service=\"front\",backend=\"web-1\"} 6",
        "heddle_cluster_hosts{role=\"manager\",state=\"alive\"} 1",
        "heddle_network_free_addresses{network=\"web\",range=\"10.0.9.0/24\"} 251",
    ] {
        assert!(page.lines().any(|other| other == line), "{line} is not in\n{page}");
    }
}

fn collect_queries(json: &Value) -> Vec<&str> {
    match json {
        Value::Object(members) => {
            let queries = ["expr", "definition"].iter().filter_map(|key| json[key].as_str());
            queries.chain(members.values().flat_map(collect_queries)).collect()
        }
        Value::Array(values) => values.iter().flat_map(collect_queries).collect(),
        _ => Vec::new(),
    }
}

#[test]
fn grafana_dashboard_uses_only_existing_metrics() {
    let dashboard: Value =
        serde_json::from_str(include_str!("../../../grafana/heddle.json")).unwrap();
    let page = families::render_page(&full_snapshot());
    let families = checked_family_names(&page);
    let queries = collect_queries(&dashboard);
    assert!(queries.len() > 25, "{queries:?}");
    for expression in queries {
        let words = expression.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let names: Vec<_> = words.filter(|word| word.starts_with("heddle_")).collect();
        assert!(!names.is_empty(), "{expression}");
        for name in names {
            assert!(families.contains(name), "{name} of {expression}");
        }
    }
}

#[test]
fn a_container_with_unenforced_rules_has_a_series() {
    let mut fixture = TestDaemon::new(crate::tests::CONFIG);
    let gaps =
        ["a", "b"].map(|problem| json!({ "container": "db", "problem": problem, "fix": "" }));
    fixture.daemon.switch_mut().access.set_unenforced_rules(from_json(json!(gaps)));
    let page = families::render_page(&Collector::new().collect(&fixture.daemon).0);
    assert!(page.contains("heddle_unenforced_rules{container=\"db\"} 2"), "{page}");
}

#[test]
fn metrics_follow_the_creation_of_an_endpoint() {
    let mut fixture = TestDaemon::new(&crate::tests::CONFIG.replace("/24", "/29"));
    let mut collector = Collector::new();
    let mut scrape =
        |fixture: &TestDaemon| families::render_page(&collector.collect(&fixture.daemon).0);
    let old_page = scrape(&fixture);
    checked_family_names(&old_page);
    let free_ips_line = "heddle_network_free_addresses{network=\"web\",range=\"10.0.9.0/29\"} 4";
    assert!(old_page.contains(free_ips_line), "{old_page}");
    assert!(
        old_page.contains("heddle_port_served{port=\"web-1\",network=\"web\"} 1"),
        "{old_page}"
    );
    assert!(!old_page.contains("heddle_cluster"), "{old_page}");
    let endpoint = json!({ "network": "web", "name": "x", "kind": "memory" });
    fixture.daemon.create(Kind::Endpoint, endpoint).unwrap();
    let new_page = scrape(&fixture);
    assert!(new_page.contains("heddle_network_endpoints{network=\"web\"} 2"), "{new_page}");
    assert!(new_page.contains(&free_ips_line.replace("} 4", "} 3")), "{new_page}");
}
