//! Tests of the API: requests to a daemon, their responses and authorization.

use std::path::PathBuf;

use daemon::ShutdownMode;
use daemon::testing::TestDaemon;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::{Method, StatusCode};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::LocalSet;
use tokio::time::timeout;

use super::*;
use crate::show::Topic;

pub(crate) const CONFIG: &str = "[[network]]\nname = \"web\"\ndriver = \"bridge\"\nsubnets = [\"10.0.9.0/24\"]\n\
    [[port]]\nnetwork = \"web\"\nname = \"web-1\"\nkind = \"memory\"\n";

/// Starts a daemon and its API server with the configuration text `file`, runs `client`, and stops
/// them.
pub(crate) fn with_server<F: Future<Output = ()>>(
    file: &str,
    client: impl FnOnce(Client, Rc<RefCell<Daemon>>) -> F,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let TestDaemon { daemon, directory } = {
        // Creating the daemon needs a tokio context, in which it registers its cluster sockets.
        let _entered = runtime.enter();
        TestDaemon::new(file)
    };
    let path = directory.path().join("heddle.sock");
    LocalSet::new().block_on(&runtime, async {
        let (daemon, end) = (Rc::new(RefCell::new(daemon)), Rc::new(Notify::new()));
        let socket = Socket::bind(&path, None).unwrap();
        let api = Api::new(Rc::clone(&daemon));
        let server = tokio::task::spawn_local(api.serve(socket, Rc::clone(&end)));
        client(Client(path.clone()), daemon).await;
        end.notify_one();
        drop(server.await.unwrap());
        assert!(!path.exists());
    });
}

pub(crate) struct Client(PathBuf);

impl Client {
    async fn connect_and_send(&self, bytes: &[u8]) -> UnixStream {
        let mut stream = UnixStream::connect(&self.0).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream
    }

    /// Sends raw bytes, and returns the response's status and body.
    async fn send(&self, bytes: &[u8]) -> (u16, Value) {
        let mut response = Vec::new();
        self.connect_and_send(bytes).await.read_to_end(&mut response).await.unwrap();
        // A capture's body is not UTF-8.
        let response = String::from_utf8_lossy(&response);
        let status = response.split(' ').nth(1).and_then(|code| code.parse().ok()).unwrap_or(0);
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        (status, serde_json::from_str(body).unwrap_or(Value::Null))
    }

    /// Sends a request such as `GET /v1/ports`.
    pub(crate) async fn call(&self, request: &str, body: &str) -> (u16, Value) {
        let head = format!("{request} HTTP/1.1\r\nhost: heddle\r\ncontent-length: {}", body.len());
        self.send(format!("{head}\r\n\r\n{body}").as_bytes()).await
    }

    /// Starts a trace or a capture, and returns the connection and the status.
    async fn open_stream(&self, path: &str) -> (UnixStream, u16) {
        let request = format!("GET {path} HTTP/1.1\r\nhost: heddle\r\n\r\n");
        let (mut stream, mut status) = (self.connect_and_send(request.as_bytes()).await, [0; 12]);
        stream.read_exact(&mut status).await.unwrap();
        (stream, String::from_utf8_lossy(&status[9..]).parse().unwrap())
    }

    async fn is_capturing(&self) -> bool {
        let (_, workers) = self.call("GET /v1/workers", "").await;
        workers["workers"].as_array().unwrap().iter().all(|worker| worker["capturing"] == true)
    }
}

#[test]
fn every_show_topic_is_served_and_can_be_formatted() {
    with_server(CONFIG, async |client, _| {
        for topic in Topic::ALL {
            let (status, body) = client.call(&format!("GET /v1/{}", topic.name()), "").await;
            assert_eq!(status, 200, "{body}");
            assert!(!topic.shown(body).unwrap().to_string().is_empty());
        }
        let (_, ports) = client.call("GET /v1/ports", "").await;
        assert_eq!(ports["ports"][0]["addresses"], json!(["10.0.9.2/24"]));
        let (_, fdb) = client.call("GET /v1/fdb?limit=0", "").await;
        assert_eq!((&fdb["fdb"], &fdb["omitted"]), (&json!([]), &json!(1)));
    });
}

#[test]
fn endpoints_can_be_created_updated_and_deleted() {
    with_server(CONFIG, async |client, _| {
        let endpoint = r#"{"network": "web", "name": "x", "kind": "memory"}"#;
        let (status, created_body) = client.call("POST /v1/endpoints", endpoint).await;
        assert_eq!((status, &created_body["origin"]), (201, &json!("api")));
        assert_eq!(client.call("POST /v1/endpoints", endpoint).await.0, 409);
        let patch = r#"{"aliases": ["db"]}"#;
        let (status, patched_body) = client.call("PATCH /v1/endpoints/x", patch).await;
        assert_eq!((status, &patched_body["aliases"]), (200, &json!(["db"])));
        assert_eq!(client.call("GET /v1/endpoints/x", "").await.1, patched_body);
        assert_eq!(client.call("DELETE /v1/endpoints/x", "").await.0, 200);
        assert_eq!(client.call("GET /v1/endpoints/x", "").await.0, 404);
        assert_eq!(client.call("DELETE /v1/endpoints/web-1", "").await.0, 409);
        assert_eq!(client.call("POST /v1/reload", "").await.0, 200);
    });
}

#[test]
fn invalid_requests_get_specific_http_statuses_and_error_details() {
    with_server(CONFIG, async |client, _| {
        let (status, body) = client.call("POST /v1/networks", r#"{"nane": "db"}"#).await;
        assert_eq!(status, 422);
        let problem = &body["problems"][0];
        assert_eq!((&problem["key"], &problem["kind"]), (&json!("nane"), &json!("unknown_key")));
        assert_eq!(problem["advice"], "did you mean `name`?");
        assert_eq!(client.call("POST /v1/networks", "{").await.0, 400);
        assert_eq!(client.call("POST /v1/ports", "").await.0, 405);
        assert_eq!(client.call("GET /v1/nothing", "").await.0, 404);
        assert_eq!(client.call("GET /v1/fdb?limit=all", "").await.0, 400);
        assert_eq!(client.call("POST /v1/stop", r#"{"dettach": true}"#).await.0, 400);
        let oversized_body = " ".repeat(body::MAX_BODY_BYTES + 1);
        assert_eq!(client.call("POST /v1/networks", &oversized_body).await.0, 413);
    });
}

#[test]
fn slow_clients_do_not_block_other_requests() {
    with_server(CONFIG, async |client, _| {
        let head = b"POST /v1/networks HTTP/1.1\r\nhost: heddle\r\ncontent-length: 99\r\n\r\n{";
        let mut slow_clients = Vec::new();
        for _ in 0..67 {
            slow_clients.push(client.connect_and_send(head).await);
        }
        assert_eq!(client.call("GET /v1/ports", "").await.0, 200);
    });
}

#[test]
fn malformed_http_gets_400_and_the_server_continues() {
    with_server(CONFIG, async |client, _| {
        for garbage in [&b"\0\xff\xfe\r\n\r\n"[..], b"GET\r\n\r\n", b"GET / HTTP/9.9\r\n\r\n"] {
            assert_eq!(client.send(garbage).await.0, 400);
        }
        assert_eq!(client.call("GET /v1/workers", "").await.0, 200);
    });
}

#[test]
fn stop_request_triggers_shutdown() {
    with_server(CONFIG, async |client, daemon| {
        let shutdown = daemon.borrow().shutdown_signal();
        let (status, body) = client.call("POST /v1/stop", r#"{"detach": true}"#).await;
        assert_eq!((status, body), (202, json!({ "detach": true })));
        assert_eq!(shutdown.requested().await, ShutdownMode::Detach);
    });
}

#[test]
fn only_one_trace_runs_at_a_time() {
    with_server(CONFIG, async |client, _| {
        let (stream, status) = client.open_stream("/v1/trace?filter=tcp").await;
        assert_eq!(status, 200);
        assert_eq!(client.call("GET /v1/trace", "").await.0, 409);
        assert_eq!(client.call("GET /v1/trace?filter=nonsense", "").await.0, 400);
        assert_eq!(client.call("GET /v1/ports", "").await.0, 200);
        drop(stream);
        let wait_for_slot =
            async { while client.open_stream("/v1/trace?filter=tcp").await.1 != 200 {} };
        timeout(CLIENT_TIMEOUT, wait_for_slot).await.expect("the trace slot was not released");
    });
}

#[test]
fn only_one_capture_runs_at_a_time_and_it_stops_on_disconnect() {
    with_server(CONFIG, async |client, _| {
        assert_eq!(client.call("DELETE /v1/capture", "").await.0, 404);
        for (query, expected) in [
            ("port=web-9", "web-9"),
            ("", "``"),
            ("port=all&filter=nonsense", "nonsense"),
            ("port=all&count=x", "count"),
            ("port=all&snaplen=-1", "snaplen"),
            ("port=all&buffer=4096", "131072"),
        ] {
            let (status, body) = client.call(&format!("GET /v1/capture?{query}"), "").await;
            assert_eq!(status, 400, "{query}: {body}");
            assert!(body["error"].as_str().unwrap().contains(expected), "{query}: {body}");
        }
        assert!(!client.is_capturing().await);
        let (stream, status) = client.open_stream("/v1/capture?port=web-1&buffer=131072").await;
        assert_eq!(status, 200);
        assert_eq!(client.open_stream("/v1/capture?port=all").await.1, 409);
        assert!(client.is_capturing().await);
        drop(stream);
        let wait_for_stop = async { while client.is_capturing().await {} };
        timeout(CLIENT_TIMEOUT, wait_for_stop).await.expect("the capture outlived its client");
        let (mut stream, status) = client.open_stream("/v1/capture?port=all&buffer=131072").await;
        assert_eq!(status, 200);
        assert_eq!(client.call("DELETE /v1/capture", "").await.0, 200);
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        let contains = |text: &str| bytes.windows(text.len()).any(|bytes| bytes == text.as_bytes());
        assert!(["application/x-pcapng", "web-1", "gateway of web"].into_iter().all(contains));
        assert!(bytes.ends_with(b"0\r\n\r\n"), "the chunked body is not terminated");
        assert!(!client.is_capturing().await);
    });
}

#[test]
fn removing_a_port_ends_its_capture() {
    with_server(CONFIG, async |client, _| {
        let endpoint = r#"{"network": "web", "name": "x", "kind": "memory"}"#;
        assert_eq!(client.call("POST /v1/endpoints", endpoint).await.0, 201);
        let (mut stream, status) = client.open_stream("/v1/capture?port=x&buffer=131072").await;
        assert_eq!(status, 200);
        assert_eq!(client.call("DELETE /v1/endpoints/x", "").await.0, 200);
        assert_eq!(client.call("POST /v1/endpoints", endpoint).await.0, 201);
        let mut response = Vec::new();
        let read_all = stream.read_to_end(&mut response);
        let result = timeout(CLIENT_TIMEOUT, read_all).await;
        result.expect("the capture continued on the new port").unwrap();
    });
}

/// Arbitrary JSON, with both known and unknown keys.
fn arb_json() -> impl Strategy<Value = Value> {
    let values = ["web", "web-1", "x", "memory", "tap", "bridge", "10.0.9.0/24", "10.0.9.7", "5s"];
    let keys = ["name", "network", "kind", "driver", "subnets", "address", "mtu", "limits", "mac"];
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        any::<i64>().prop_map(Value::from),
        any::<f64>().prop_map(Value::from),
        ".{0,9}".prop_map(Value::from),
        prop::sample::select(values.to_vec()).prop_map(Value::from),
    ];
    leaf.prop_recursive(4, 67, 9, move |inner| {
        let key = prop_oneof![4 => prop::sample::select(keys.to_vec()).prop_map(str::to_owned), 1 => ".{0,9}"];
        prop_oneof![
            1 => prop::collection::vec(inner.clone(), 0..5).prop_map(Value::from),
            3 => prop::collection::hash_map(key, inner, 0..9)
                .prop_map(|members| members.into_iter().collect()),
        ]
    })
}

/// Returns a function that passes a request with a given role straight to the handler, without a
/// socket, and returns the HTTP status.
fn status_handler() -> impl Fn(&Method, &str, String, Role) -> StatusCode {
    let TestDaemon { daemon, directory } = TestDaemon::new(CONFIG);
    let api = Api::new(Rc::new(RefCell::new(daemon)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    move |method, path, body, role| {
        let _state = &directory;
        let request = Request::builder().method(method).uri(format!("/v1/{path}"));
        let request = request.body(Full::new(Bytes::from(body))).unwrap();
        LocalSet::new().block_on(&runtime, api.handle(request, role)).into_response().status()
    }
}

#[test]
fn arbitrary_request_bodies_cause_no_server_error() {
    let status_of = status_handler();
    let methods = [Method::GET, Method::POST, Method::PATCH, Method::DELETE, Method::PUT];
    let paths = ["networks", "endpoints", "networks/x", "endpoints/x", "networks/web", "stop"];
    let requests =
        (prop::sample::select(methods.to_vec()), prop::sample::select(paths.to_vec()), arb_json());
    let mut runner = TestRunner::new(Config::with_cases(257));
    let result = runner.run(&requests, |(method, path, body)| {
        let status = status_of(&method, path, body.to_string(), Role::Root);
        prop_assert_ne!(status, StatusCode::INTERNAL_SERVER_ERROR);
        Ok(())
    });
    result.unwrap();
}

#[test]
fn each_route_requires_its_minimum_role() {
    let status_of = status_handler();
    for (method, path, minimum_role) in [
        (Method::GET, "ports", Role::Viewer),
        (Method::GET, "cluster", Role::Viewer),
        (Method::GET, "endpoints/web-1", Role::Viewer),
        (Method::GET, "nothing", Role::Viewer),
        (Method::GET, "trace?count=0", Role::Admin),
        (Method::GET, "capture?port=all&count=0", Role::Admin),
        (Method::DELETE, "capture", Role::Admin),
        (Method::POST, "networks", Role::Admin),
        (Method::PATCH, "endpoints/web-1", Role::Admin),
        (Method::DELETE, "endpoints/web-1", Role::Admin),
        (Method::POST, "cluster/token", Role::Admin),
        (Method::POST, "reload", Role::Admin),
        (Method::GET, "reload/preview", Role::Admin),
        (Method::POST, "reload/trial", Role::Admin),
        (Method::POST, "reload/confirm", Role::Admin),
        (Method::GET, "export", Role::Admin),
        (Method::GET, "secrets", Role::Root),
        (Method::POST, "cluster/backup", Role::Root),
        (Method::POST, "cluster/recover", Role::Root),
        (Method::POST, "cluster/rotate-ca", Role::Root),
    ] {
        for role in [Role::Stranger, Role::Viewer, Role::Admin, Role::Root] {
            let status = status_of(&method, path, String::new(), role);
            assert_eq!(status == 403, role < minimum_role, "{method} {path}: {role:?}");
        }
    }
}

#[test]
fn no_route_shows_a_selector_to_a_viewer() {
    let overlay = "[underlay]\ndevice = \"nowhere\"\naddress = \"192.0.2.11\"\n\
        [[network]]\nname = \"far\"\ndriver = \"overlay\"\nvni = 4096\nsubnets = [\"10.9.0.0/24\"]\n\
        [[peer]]\nname = \"p\"\naddress = \"192.0.2.12\"\n";
    let TestDaemon { mut daemon, directory: _state } = TestDaemon::new(overlay);
    let aliases = ["db", "secret-1.key._label"];
    let endpoint = json!({
        "name": "x", "network": "far", "kind": "memory", "aliases": aliases,
        "selectors": ["secret-2.key._label"],
    });
    let remote = json!({
        "name": "x", "network": "far", "peer": "p", "address": "10.9.0.67", "aliases": aliases,
    });
    let service = json!({
        "name": "x", "network": "far", "vip": "10.9.0.200", "ports": [{ "target": 80 }],
        "backends": [{ "endpoint": "secret-2.key._label" }, { "endpoint": "secret-3.key._label" }],
    });
    daemon.create(daemon::Kind::Endpoint, endpoint).unwrap();
    daemon.create(daemon::Kind::Remote, remote).unwrap();
    daemon.create(daemon::Kind::Service, service).unwrap();
    let api = Api::new(Rc::new(RefCell::new(daemon)));
    assert_hidden(&api, "secret-", &["endpoints/x", "remotes/x", "services/x", "services"]);
    let endpoint = get_as(&api, "endpoints/x", Role::Viewer);
    assert_eq!(endpoint["aliases"], json!(["db"]));
    assert_eq!(endpoint.get("selectors"), None);
}

#[test]
fn no_route_shows_the_secrets_of_a_health_check_to_a_viewer() {
    let network = "[[network]]\nname = \"far\"\ndriver = \"bridge\"\nsubnets = [\"10.9.0.0/24\"]\n";
    let TestDaemon { mut daemon, directory: _state } = TestDaemon::new(network);
    for (name, health) in [
        ("text", json!({ "check": "tcp", "send": "AUTH 5ec2e767", "expect": "5ec2e767" })),
        ("hex", json!({ "check": "udp", "send_hex": "5ec2e767", "expect_hex": "5ec2e767" })),
        ("url", json!({ "check": "https", "path": "/ready?token=5ec2e767" })),
    ] {
        let service = json!({ "name": name, "network": "far", "ports": [80], "backends": ["10.9.0.67"], "health": health });
        daemon.create(daemon::Kind::Service, service).unwrap();
    }
    let api = Api::new(Rc::new(RefCell::new(daemon)));
    assert_hidden(&api, "5ec2e767", &["services/text", "services/hex", "services/url"]);
    assert_eq!(get_as(&api, "services/hex", Role::Viewer)["health"]["send"], "hidden");
}

/// Asserts that administrators see `secret` at these paths, and that viewers see it nowhere.
fn assert_hidden(api: &Api, secret: &str, paths: &[&str]) {
    for path in paths {
        assert!(get_as(api, path, Role::Admin).to_string().contains(secret), "{path}");
    }
    let other_paths = ["networks/far", "doctor", "status", "names", "swarm", "swarm/services"];
    for path in Topic::ALL.map(Topic::name).iter().chain(&other_paths).chain(paths) {
        let body = get_as(api, path, Role::Viewer).to_string();
        assert!(!body.contains(secret), "{path}: {body}");
    }
}

fn get_as(api: &Api, path: &str, role: Role) -> Value {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let request = Request::get(format!("/v1/{path}")).body(Full::new(Bytes::new())).unwrap();
    let mut response = LocalSet::new().block_on(&runtime, api.handle(request, role));
    let body = response.json_mut().unwrap().clone();
    assert_eq!(response.into_response().status(), StatusCode::OK, "{path}: {body}");
    body
}
