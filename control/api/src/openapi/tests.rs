//! Makes every API call and validates the response against the OpenAPI document.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::super::tests::{CONFIG, Client, with_server};
use super::document;
use crate::show::Topic;

/// An overlay and a cluster port, in addition to `CONFIG`.
const OVERLAY: &str = "[underlay]\ndevice = \"lo\"\naddress = \"127.0.0.67\"\nio = \"udp\"\nvxlan_port = 46767\n\
                    [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.7.0.0/24\"]\n\
                    [cluster]\nlisten = \"127.0.0.67:46768\"\n";

/// Calls that create, read and update an object of each kind. Each is `METHOD PATH [BODY]`, with
/// the path relative to `/v1/` and object names in braces.
const SETUP_CALLS: &[&str] = &[
    r#"post networks {"name": "n", "driver": "bridge", "subnets": "10.8.0.0/24"}"#,
    "get networks/{n}",
    r#"patch networks/{n} {"isolated": false, "mtu": null}"#,
    r#"put networks/{n}/records/{table}/{key} {"value": "v"}"#,
    "get networks/{n}/records/{table}",
    "delete networks/{n}/records/{table}/{key}",
    r#"post endpoints {"name": "e", "network": "n", "kind": "memory"}"#,
    "get endpoints/{e}",
    r#"patch endpoints/{e} {"aliases": ["db"], "selectors": ["web.app._label"]}"#,
    r#"post peers {"name": "p", "address": "127.0.0.68"}"#,
    "get peers/{p}",
    r#"patch peers/{p} {"address": "127.0.0.69"}"#,
    r#"post remotes {"name": "r", "network": "far", "peer": "p", "address": "10.7.0.9"}"#,
    "get remotes/{r}",
    r#"patch remotes/{r} {"aliases": "db"}"#,
    r#"post services {"name": "s", "network": "n", "ports": [{"target": 80}], "backends": [{"endpoint": "e"}]}"#,
    "get services/{s}",
    r#"patch services/{s} {"backends": {"e": {"weight": 2}}}"#,
];

/// The remaining API calls, except those of the `show` topics, in an order in which all succeed.
const SUCCESSFUL_CALLS: &[&str] = &[
    "get endpoints",
    "get remotes?limit=7",
    "get service-names",
    "get secrets",
    "get export",
    "get status",
    r#"put names {"networks": {"docker-0123456789ab": "web"}}"#,
    "get names",
    r#"put unenforced-rules {"gaps": [{"container": "a", "problem": "b", "fix": "c"}]}"#,
    r#"put swarm/plugin {"error": "no space"}"#,
    "get doctor",
    "post doctor",
    r#"post explain {"packet": {"flow": {"protocol": "tcp", "source": "e:67", "destination": "10.8.0.1:80"}}}"#,
    "post networks/{n}/check-addresses",
    "delete services/{s}",
    "delete remotes/{r}",
    "delete peers/{p}",
    "delete endpoints/{e}",
    "delete networks/{n}",
    "get trace?count=0",
    "get observe?seconds=0",
    "get observe/summary",
    "get capture?port=all&count=0",
    "post reload",
    "get reload/preview",
    r#"post reload/trial {"confirm_seconds": 600}"#,
    "post reload/confirm",
    r#"put drain {"drained": false}"#,
    "get drain",
    "post cluster/init",
    "get cluster",
    r#"post cluster/token {"role": "worker", "rotate": true}"#,
    "get cluster/pools",
    r#"post cluster/pools {"pools": [{"base": "10.64.0.0/10", "length": 24}]}"#,
    "post cluster/rotate-keys",
    "get cluster/health",
    "post cluster/rotate-ca",
    "post cluster/backup",
    r#"put swarm/nodes {"host": 1, "node": {"swarm": "s", "id": "n"}}"#,
    r#"put swarm/address {"address": null}"#,
    r#"put swarm/data-path {"address": null, "bound": null}"#,
    r#"put swarm/drained {"nodes": []}"#,
    r#"put swarm/leaving {"leaving": false}"#,
    r#"put swarm/managers {"addresses": []}"#,
    r#"put swarm/network {"name": "far"}"#,
    "get swarm",
    "get swarm/services",
    r#"put swarm/problems {"problems": [{"subject": "service a", "cause": "b", "fix": "c"}]}"#,
    r#"put swarm/services {"swarm": "s", "revision": 0, "services": {"a": null}}"#,
    r#"put swarm/tasks {"tasks": [{"endpoint": "e", "service": "a", "state": "ready"}]}"#,
    r#"post cluster/leave {"force": true}"#,
    r#"post stop {"detach": false}"#,
];

/// Calls that need another host, a cluster view or a running capture to succeed, with their
/// expected error statuses.
const FAILING_CALLS: &[(&str, u16)] = &[
    (r#"post cluster/join {"token": "heddle", "manager": "127.0.0.68"}"#, 400),
    (r#"post cluster/appoint {"host": "x", "role": "worker"}"#, 409),
    (r#"post cluster/dismiss {"host": "x"}"#, 409),
    ("post cluster/recover {}", 409),
    (r#"post cluster/settings {"managers_only": true}"#, 409),
    ("get cluster/settings", 409),
    ("delete capture", 404),
    ("post upgrade {}", 409),
];

#[test]
fn every_route_matches_the_openapi_document() {
    netdev::require_root!();
    let document = document();
    let mut tested_routes = BTreeSet::new();
    with_server(&[CONFIG, OVERLAY].concat(), async |client, _| {
        let topics =
            Topic::ALL.map(|topic| format!("get {}?limit=1&names=containers", topic.name()));
        let topics = topics.each_ref().map(String::as_str);
        for line in [SETUP_CALLS, &topics, SUCCESSFUL_CALLS].concat() {
            let status = validated_call(&document, &client, line, &mut tested_routes).await;
            assert!((200..300).contains(&status), "{line}: {status}");
        }
        for &(line, expected) in FAILING_CALLS {
            let status = validated_call(&document, &client, line, &mut tested_routes).await;
            assert_eq!(status, expected, "{line}");
        }
        let routes = document["paths"].as_object().unwrap().iter();
        let routes = routes.flat_map(|(path, item)| {
            item.as_object().unwrap().keys().map(|method| (path.clone(), method.clone()))
        });
        assert_eq!(routes.collect::<BTreeSet<_>>(), tested_routes);
        for (path, _) in &tested_routes {
            for method in ["get", "post", "patch", "delete", "put"] {
                if !tested_routes.contains(&(path.clone(), method.to_owned())) {
                    let path = path.replace(['{', '}'], "");
                    let (status, body) =
                        client.call(&format!("{} {path}", method.to_uppercase()), "").await;
                    assert_eq!(status, 405, "{method} {path} is not described: {body}");
                }
            }
        }
    });
}

/// Makes a call, validates its request and response against the document, and records its route.
async fn validated_call(
    document: &Value,
    client: &Client,
    line: &str,
    tested_routes: &mut BTreeSet<(String, String)>,
) -> u16 {
    let mut words = line.splitn(3, ' ');
    let [method, target, body] = [(); 3].map(|()| words.next().unwrap_or_default());
    // Replace the object's name, which is in the first pair of braces, with `{name}` to get the
    // OpenAPI path.
    let path = &match target.split_once('{').zip(target.split_once('}')) {
        Some(((before, _), (_, after))) => format!("/v1/{before}{{name}}{after}"),
        None => format!("/v1/{}", target.split('?').next().unwrap()),
    };
    tested_routes.insert((path.clone(), method.to_owned()));
    let operation = &document["paths"][path][method];
    if !body.is_empty() {
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        assert_valid(document, schema, &serde_json::from_str(body).unwrap(), path);
    }
    let target = format!("/v1/{}", target.replace(['{', '}'], ""));
    let (status, output) = client.call(&format!("{} {target}", method.to_uppercase()), body).await;
    let response = &operation["responses"][status.to_string()];
    assert!(response.is_object(), "{method} {path}: {status} {output}");
    let schema = match response.get("$ref") {
        Some(_) => &document["components"]["schemas"]["Refusal"],
        None => &response["content"]["application/json"]["schema"],
    };
    // Streamed responses have no JSON schema.
    if !schema.is_null() {
        assert_valid(document, schema, &output, path);
    }
    status
}

fn assert_valid(document: &Value, schema: &Value, value: &Value, path: &str) {
    assert!(schema.is_object(), "{path}: no schema for {value}");
    // Include the document's components, so that `$ref`s in the schema resolve.
    let schema = json!({ "allOf": [schema], "components": document["components"] });
    let validator = jsonschema::draft202012::new(&schema).unwrap();
    let errors: Vec<String> =
        validator.iter_errors(value).map(|e| format!("{}: {e}", e.instance_path())).collect();
    assert!(errors.is_empty(), "{path}: {errors:?}\n{value:#}");
}
