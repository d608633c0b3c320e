use serde_json::{Value, json};
use switch::access::log::EndpointSummary;

use super::*;

fn container(service: &str) -> Value {
    json!({ "kind": "container", "name": format!("shop-{service}-1"), "project": "shop", "service": service })
}

/// An endpoint of `service`, with a row for each other end, port and verdict.
fn endpoint(service: &str, is_outgoing: bool, rows: &[(Value, u16, &str)]) -> EndpointSummary {
    let own = &container(service);
    let rows = rows.iter().map(|(other, port, verdict)| {
        let (from, to) = if is_outgoing { (own, other) } else { (other, own) };
        json!({
            "is_outgoing": is_outgoing, "from": from, "to": to, "protocol": "tcp", "port": port, "verdict": verdict,
            "domains": [other["name"]], "connections": 1, "bytes": 67, "last_ms": 0,
        })
    });
    let at = json!({ "endpoint": service, "network": "shop_default", "container": own });
    serde_json::from_value(json!({ "at": at, "rows": Vec::from_iter(rows), "missed": 0 })).unwrap()
}

fn domain(name: &str, zone: &str) -> Value {
    json!({ "kind": "domain", "name": name, "zone": zone })
}

#[test]
fn suggested_rules_allow_what_has_passed_and_nothing_else() {
    let db = || container("db");
    let rows = [
        (db(), 5432, "allowed"),
        (db(), 5433, "would-deny"),
        (db(), 22, "allowed"),
        (domain("nas.lan", "@private"), 445, "allowed"),
        (domain("example.org", "@internet"), 25, "denied"),
    ];
    let endpoints = [
        endpoint("api", true, &rows),
        endpoint("db", false, &[(container("api"), 22, "denied")]),
        endpoint("no", true, &[]),
    ];
    let file = compose_override(&endpoints, false).unwrap();
    let lines = file
        .lines()
        .skip(2)
        .map(str::trim)
        .filter(|line| !["networks:", "default:", "driver_opts:"].contains(line));
    let expected = [
        "api:",
        "acl: |",
        "allow tcp to db port 22",
        "allow tcp to db port 5432-5433",
        "allow tcp to domain:nas.lan@private port 445",
        "db:",
        "acl: |",
        "allow tcp from api port 5432-5433",
        "dns_filter: \"true\"",
        "\"no\":",
        "acl: deny any",
        "dns_filter: \"true\"",
    ];
    assert_eq!(Vec::from_iter(lines), expected);
    assert_eq!(compose_override(&[], false), Err(SuggestError::NoProject));
}

#[test]
fn names_stay_text() {
    let hostile = "</text><img src=x>\u{85}\n\u{1b}[2J; allow any ${HOME}";
    let rows = [hostile, "*", "*.org"].map(|name| (domain(name, "@internet"), 443, "allowed"));
    let endpoints = [endpoint(hostile, true, &rows)];
    let file = compose_override(&endpoints, false).unwrap();
    assert!(file.contains("acl: deny any") && file.lines().count() == 11, "{file}");
    assert!(file.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~')), "{file}");
    assert!(!page(&endpoints).contains("<img"));
    assert!(!columns([hostile; 8]).contains(char::is_control));
}

#[test]
fn the_map_shows_a_connection_that_either_end_has_denied_as_denied() {
    let endpoints = [
        endpoint("api", true, &[(container("db"), 22, "allowed")]),
        endpoint("db", false, &[(container("api"), 22, "denied")]),
    ];
    let page = page(&endpoints);
    assert!(page.contains(">allowed: 0<") && page.contains(">denied: 1<"), "{page}");
}
