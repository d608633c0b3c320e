//! The exact JSON of objects. It is a stored format and must not change.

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
    assert_eq!(ServiceConfig::from_stored(body.clone()).unwrap().to_json(), body);
}

#[test]
fn service_json_omits_unset_keys() {
    let mut body = json!({
        "name": "web", "network": "front", "mode": "dnsrr", "ports": [], "backends": [],
        "drain": "1s", "balance": "maglev", "affinity": "none", "masquerade": false,
    });
    assert_eq!(ServiceConfig::from_json(body.clone()).unwrap().to_json(), body);
    body["idle"] = json!({ "udp": "4s" });
    body["ports"] = json!([{ "target": 80, "protocol": "tcp" }]);
    body["health"] =
        json!({ "check": "tcp", "interval": "1s", "timeout": "1s", "rise": 2, "fall": 3 });
    assert_eq!(ServiceConfig::from_json(body.clone()).unwrap().to_json(), body);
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

#[test]
fn network_json_omits_the_keys_that_earlier_versions_reject_unless_they_are_set() {
    let mut body = json!({
        "name": "web", "driver": "overlay", "subnets": [], "gateway": [], "gateway6": [],
        "ip_range": [], "reserved": {}, "internal": false, "isolated": false, "anti_spoof": false,
        "mtu": "auto", "ageing": "5m", "mac_limit": 1024, "multicast_snooping": true,
        "unknown_neighbor": "flood", "encrypted": false, "dns": Dns::default().to_json(),
    });
    assert_eq!(NetworkConfig::from_json(body.clone()).unwrap().to_json(), body);
    let later_keys = json!({
        "gateway_mode": "routed", "gateway_mode6": "unfiltered", "masquerade": false,
        "snat": ["192.0.2.7"], "direct_routing": true, "trusted_devices": ["eth1"],
        "accept_mark": "0x2/0x3", "manage_devices": false, "swarm": "s1", "swarm_subnet": true,
        "peers": ["b"], "learning": true, "acl": ["reject any"], "acl_scope": "task",
        "acl_audit": false, "dns_filter": true,
    });
    body.as_object_mut().unwrap().append(&mut serde_json::from_value(later_keys).unwrap());
    assert_eq!(NetworkConfig::from_json(body.clone()).unwrap().to_json(), body);
}

#[test]
fn port_json_has_the_keys_of_its_kind() {
    for keys in [
        json!({ "kind": "memory" }),
        json!({ "kind": "device", "device": "eth1", "io": "auto", "lan": true, "allocate": true }),
        json!({
            "kind": "guest", "device": "tap0", "user": "qemu", "group": "kvm", "queues": 1,
            "movable": false, "standby": false,
        }),
        json!({
            "kind": "memory", "selectors": ["web.app._label"], "cluster_dns": true,
            "engine_address": "fd00:67::2",
            "acl": ["reject any"], "acl_scope": "container", "acl_audit": true, "dns_filter": false,
        }),
    ] {
        let mut body = json!({ "network": "n", "name": "p", "address": [], "aliases": [] });
        body.as_object_mut().unwrap().append(&mut serde_json::from_value(keys).unwrap());
        assert_eq!(PortConfig::from_json(body.clone()).unwrap().to_json(), body);
    }
}
