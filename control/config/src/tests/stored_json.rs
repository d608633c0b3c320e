//! The exact JSON of services and remotes. It is a stored format and must not change.

use super::*;

#[test]
fn stored_service_json_round_trips_with_every_key() {
    let body = json!({
        "name": "web", "network": "front", "host": "b", "mode": "vip", "vip": ["10.0.9.2"],
        "ports": [
            { "target": 53, "protocol": "udp" },
            { "target": 80, "protocol": "tcp", "published": 8080, "mode": "ingress" },
            { "target": 81, "protocol": "tcp", "published": "auto", "mode": "host" },
        ],
        "backends": [
            { "endpoint": "web-1", "weight": 1, "state": "active" },
            { "address": "10.0.9.66", "weight": 0, "state": "draining" },
            { "address": "[fd00::1]:8000", "weight": 7, "state": "down" },
        ],
        "health": {
            "check": "http", "path": "/up", "port": 81,
            "interval": "2s", "timeout": "1s", "rise": 2, "fall": 3,
        },
        "drain": "30s", "balance": "least_connections", "affinity": "client_ip 3h",
        "idle": { "tcp": "2h", "udp": "30s" }, "masquerade": true,
    });
    assert_eq!(Service::from_stored(body.clone()).unwrap().to_json(), body);
}

#[test]
fn service_json_omits_unset_keys() {
    let mut body = json!({
        "name": "web", "network": "front", "mode": "dnsrr", "ports": [], "backends": [],
        "drain": "1s", "balance": "maglev", "affinity": "none", "masquerade": false,
    });
    assert_eq!(Service::from_json(body.clone()).unwrap().to_json(), body);
    body["idle"] = json!({ "udp": "4s" });
    body["ports"] = json!([{ "target": 80, "protocol": "tcp" }]);
    body["health"] =
        json!({ "check": "tcp", "interval": "1s", "timeout": "1s", "rise": 2, "fall": 3 });
    assert_eq!(Service::from_json(body.clone()).unwrap().to_json(), body);
}

#[test]
fn remote_endpoint_json_omits_unset_keys() {
    let body = json!({
        "network": "front", "peer": "b", "name": "db", "aliases": ["sql"],
        "address": ["10.0.9.5/24", "fd00::5"], "mac": "02:42:0a:00:09:05",
    });
    let remote = Remote::from_json(body.clone()).unwrap();
    assert_eq!(remote.to_json(), body);
    let minimal =
        Remote { name: None, aliases: Vec::new(), addresses: Vec::new(), mac: None, ..remote };
    assert_eq!(minimal.to_json(), json!({ "network": "front", "peer": "b" }));
}
