//! Makes every API call and validates the response against the OpenAPI document.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::super::tests::{Client, with_server};
use super::document;

const FILE: &str = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n\
                    [[port]]\nnetwork = \"web\"\nname = \"web-1\"\nkind = \"memory\"\n\
                    [underlay]\ndevice = \"lo\"\naddress = \"127.0.0.67\"\nio = \"udp\"\nvxlan_port = 46767\n\
                    [[network]]\nname = \"far\"\ndriver = \"overlay\"\nsubnets = [\"10.7.0.0/24\"]\n\
                    [cluster]\nlisten = \"127.0.0.67:46768\"\n";

/// Every call, in an order in which all succeed: the method, the documented path, the object's name
/// or the query, and the body.
const SUCCESSFUL_CALLS: &[(&str, &str, &str, &str)] = &[
    ("post", "/v1/networks", "", r#"{"name": "n", "driver": "bridge", "subnets": "10.8.0.0/24"}"#),
    ("get", "/v1/networks/{name}", "n", ""),
    ("patch", "/v1/networks/{name}", "n", r#"{"isolated": false, "mtu": null}"#),
    ("put", "/v1/networks/{name}/records/{table}/{key}", "n", r#"{"value": "v"}"#),
    ("get", "/v1/networks/{name}/records/{table}", "n", ""),
    ("delete", "/v1/networks/{name}/records/{table}/{key}", "n", ""),
    ("post", "/v1/endpoints", "", r#"{"name": "e", "network": "n", "kind": "memory"}"#),
    ("get", "/v1/endpoints/{name}", "e", ""),
    ("patch", "/v1/endpoints/{name}", "e", r#"{"aliases": ["db"]}"#),
    ("post", "/v1/peers", "", r#"{"name": "p", "address": "127.0.0.68"}"#),
    ("get", "/v1/peers/{name}", "p", ""),
    ("patch", "/v1/peers/{name}", "p", r#"{"address": "127.0.0.69"}"#),
    (
        "post",
        "/v1/remotes",
        "",
        r#"{"name": "r", "network": "far", "peer": "p", "address": "10.7.0.9"}"#,
    ),
    ("get", "/v1/remotes/{name}", "r", ""),
    ("patch", "/v1/remotes/{name}", "r", r#"{"aliases": "db"}"#),
    (
        "post",
        "/v1/services",
        "",
        r#"{"name": "s", "network": "n", "ports": [{"target": 80}], "backends": [{"endpoint": "e"}]}"#,
    ),
    ("get", "/v1/services/{name}", "s", ""),
    ("patch", "/v1/services/{name}", "s", r#"{"backends": {"e": {"weight": 2}}}"#),
    ("get", "/v1/ports", "", ""),
    ("get", "/v1/networks", "", ""),
    ("get", "/v1/endpoints", "", ""),
    ("get", "/v1/remotes", "?limit=7", ""),
    ("get", "/v1/fdb", "?limit=1", ""),
    ("get", "/v1/neighbors", "", ""),
    ("get", "/v1/groups", "", ""),
    ("get", "/v1/rules", "", ""),
    ("get", "/v1/peers", "", ""),
    ("get", "/v1/sas", "", ""),
    ("get", "/v1/keys", "", ""),
    ("get", "/v1/services", "", ""),
    ("get", "/v1/connections", "", ""),
    ("get", "/v1/duplicates", "", ""),
    ("get", "/v1/dns", "", ""),
    ("get", "/v1/flows", "?limit=7", ""),
    ("get", "/v1/drops", "", ""),
    ("get", "/v1/counters", "", ""),
    ("get", "/v1/workers", "", ""),
    ("get", "/v1/secrets", "", ""),
    ("get", "/v1/doctor", "", ""),
    ("post", "/v1/doctor", "", ""),
    (
        "post",
        "/v1/explain",
        "",
        r#"{"packet": {"flow": {"protocol": "tcp", "source": "e:67", "destination": "10.8.0.1:80"}}}"#,
    ),
    ("delete", "/v1/services/{name}", "s", ""),
    ("delete", "/v1/remotes/{name}", "r", ""),
    ("delete", "/v1/peers/{name}", "p", ""),
    ("delete", "/v1/endpoints/{name}", "e", ""),
    ("delete", "/v1/networks/{name}", "n", ""),
    ("get", "/v1/trace", "?count=0", ""),
    ("get", "/v1/capture", "?port=all&count=0", ""),
    ("post", "/v1/reload", "", ""),
    ("post", "/v1/cluster/init", "", ""),
    ("get", "/v1/cluster", "", ""),
    ("post", "/v1/cluster/token", "", r#"{"role": "worker", "rotate": true}"#),
    ("get", "/v1/cluster/pools", "", ""),
    ("post", "/v1/cluster/pools", "", r#"{"pools": [{"base": "10.64.0.0/10", "length": 24}]}"#),
    ("post", "/v1/cluster/rotate-keys", "", ""),
    ("get", "/v1/cluster/health", "", ""),
    ("post", "/v1/cluster/rotate-ca", "", ""),
    ("post", "/v1/cluster/backup", "", ""),
    ("put", "/v1/swarm/nodes", "", r#"{"host": 1, "node": {"swarm": "s", "id": "n"}}"#),
    ("put", "/v1/swarm/address", "", r#"{"address": null}"#),
    ("put", "/v1/swarm/network", "", r#"{"name": "far"}"#),
    ("get", "/v1/swarm", "", ""),
    ("put", "/v1/swarm/services", "", r#"{"swarm": "s", "revision": 0, "services": {"a": null}}"#),
    (
        "put",
        "/v1/swarm/tasks",
        "",
        r#"{"tasks": [{"endpoint": "e", "service": "a", "state": "ready"}]}"#,
    ),
    ("post", "/v1/cluster/leave", "", r#"{"force": true}"#),
    ("post", "/v1/stop", "", r#"{"detach": false}"#),
];

/// Calls that need another host or a running capture to succeed, with their expected error
/// statuses.
const FAILING_CALLS: &[(&str, &str, &str, u16)] = &[
    ("post", "/v1/cluster/join", r#"{"token": "heddle", "manager": "127.0.0.68"}"#, 400),
    ("post", "/v1/cluster/appoint", r#"{"host": "x", "role": "worker"}"#, 409),
    ("post", "/v1/cluster/dismiss", r#"{"host": "x"}"#, 409),
    ("post", "/v1/cluster/recover", "{}", 409),
    ("delete", "/v1/capture", "", 404),
    ("post", "/v1/upgrade", "{}", 409),
];

#[test]
fn every_route_matches_the_openapi_document() {
    let document = document();
    let mut tested = BTreeSet::new();
    with_server(FILE, async |client, _| {
        for &(method, path, name_or_query, body) in SUCCESSFUL_CALLS {
            let status = call(&document, &client, method, path, name_or_query, body).await;
            assert!((200..300).contains(&status), "{method} {path}: {status}");
            tested.insert((path, method));
        }
        for &(method, path, body, expected) in FAILING_CALLS {
            let status = call(&document, &client, method, path, "", body).await;
            assert_eq!(status, expected, "{method} {path}");
            tested.insert((path, method));
        }
        let documented = document["paths"].as_object().unwrap().iter();
        let documented = documented.flat_map(|(path, item)| {
            item.as_object().unwrap().keys().map(|method| (path.as_str(), method.as_str()))
        });
        assert_eq!(documented.collect::<BTreeSet<_>>(), tested);
        for &(path, _) in &tested {
            for method in ["get", "post", "patch", "delete", "put"] {
                if !tested.contains(&(path, method)) {
                    let path = path.replace(['{', '}'], "");
                    let (status, body) =
                        client.call(&format!("{} {path}", method.to_uppercase()), "").await;
                    assert_eq!(status, 405, "{method} {path} is not described: {body}");
                }
            }
        }
    });
}

/// Makes a call, and validates its request and response against the document.
async fn call(
    document: &Value,
    client: &Client,
    method: &str,
    path: &str,
    name_or_query: &str,
    body: &str,
) -> u16 {
    let operation = &document["paths"][path][method];
    if !body.is_empty() {
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        assert_valid(document, schema, &serde_json::from_str(body).unwrap(), path);
    }
    let target = match path.contains("{name}") {
        true => path.replace("{name}", name_or_query).replace(['{', '}'], ""),
        false => format!("{path}{name_or_query}"),
    };
    let (status, response_body) =
        client.call(&format!("{} {target}", method.to_uppercase()), body).await;
    let response = &operation["responses"][status.to_string()];
    assert!(response.is_object(), "{method} {path}: {status} {response_body}");
    let schema = match response.get("$ref") {
        Some(_) => &document["components"]["schemas"]["Refusal"],
        None => &response["content"]["application/json"]["schema"],
    };
    // Streamed responses have no JSON schema.
    if !schema.is_null() {
        assert_valid(document, schema, &response_body, path);
    }
    status
}

fn assert_valid(document: &Value, schema: &Value, value: &Value, path: &str) {
    assert!(schema.is_object(), "{path}: no schema for {value}");
    // The schema may refer to shared components.
    let schema = json!({ "allOf": [schema], "components": document["components"] });
    let validator = jsonschema::draft202012::new(&schema).unwrap();
    let errors: Vec<String> =
        validator.iter_errors(value).map(|e| format!("{}: {e}", e.instance_path())).collect();
    assert!(errors.is_empty(), "{path}: {errors:?}\n{value:#}");
}
