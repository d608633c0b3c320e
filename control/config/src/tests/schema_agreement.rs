//! Tests that the JSON schema and the readers accept the same keys and values.

use std::fs;
use std::sync::LazyLock;

use jsonschema::Validator;
use proptest::prelude::*;

use super::robust::mutated_config;
use super::*;
use crate::document::Node;
use crate::file::{ROOT, read_config};
use crate::schema::KeySpec;
use crate::schema::shape::Shape;

/// A configuration with the keys that the example [`FULL_CONFIG`] lacks.
const EXTRA_KEYS_CONFIG: &str = r#"
[host]
docker = "/run/docker/plugins/heddle.sock"
swarm  = "/run/docker.sock"
swarm_setup = true
reject_outgoing = false
answer_any_address = true
keepalive = "20s"
learn_guest_addresses = true
dedicated_cores = false
cluster_dns = true
route_swarm_subnets = false
last_drop_is_policy = true
probe_addresses = false
busy_poll = false
crypto = "aws-lc"
offload = "off"
big_tcp = true
netns  = "heddle-2"
viewers = ["prometheus"]
metrics = "127.0.0.1:9478"

[cluster]
port = 7950

[outside]
masquerade = true
device     = "out"
subnets    = ["169.254.104.0/30"]
firewall   = "own"
forward_other = true

[underlay]
device        = "eth0"
address       = ["192.0.2.11", "2001:db8::11"]
io            = "af_xdp"
direct_return = true

[[peer]]
name    = "host-b"
address = ["192.0.2.12", "2001:db8::12"]

[[peer]]
name         = "office"
address      = "192.0.2.13"
link_address = "10.99.0.2"
subnets      = ["192.168.2.0/24"]

[[network]]
name   = "link"
driver = "overlay"
hub    = true

[[port]]
name    = "link"
network = "link"
kind    = "host"
address = "10.99.0.1/24"
subnets = ["192.168.1.0/24"]

[[sa]]
peer      = "host-b"
direction = "out"
spi       = "0x1001"
cipher    = "aes-128-gcm"
key_file  = "/etc/heddle/out.sa"
mode      = "tunnel"
esn       = true
window    = 1024
udp_encap = false

[[network]]
name    = "web"
driver  = "bridge"
subnets = ["10.0.9.0/24"]
dns     = { upstreams = ["192.0.2.53", "[2001:db8::53]:5353"], loopback = false }
acl     = ["deny any from bare to web-1", "allow any"]
acl_scope  = "endpoint"
acl_audit  = true
dns_filter = false

[[network]]
name    = "bare"
driver  = "bridge"
subnets = []

[[network]]
name   = "cloud"
driver = "bridge"
parent = "eth1"
ipvlan = true

[[network]]
name   = "named"
driver = "bridge"
bridge = "brnet"

[[network]]
name    = "far"
driver  = "overlay"
subnets = ["10.0.20.0/24"]
gateway_mode  = "routed"
gateway_mode6 = "nat-unprotected"
masquerade    = false
snat          = ["192.0.2.7"]
swarm = "x5bq7"
swarm_subnet = true
no_gateway      = []
direct_routing  = true
trusted_devices = ["eth7"]
accept_mark     = "0x2/0x3"
docker_ports    = false
manage_devices  = false
anti_spoof = false
learning   = true
fragment   = false
host_member = true
peers      = ["host-b"]

[[remote]]
network = "far"
peer    = "host-b"
aliases = ["db"]
address = "10.0.20.71"

[[port]]
acl_scope  = "container"
acl_audit  = false
dns_filter = true
network = "web"
name    = "web-1"
kind    = "handover"
device  = "web-1"
allocate = false
limits  = { rate = "1Gbps", burst = "1MiB", egress = { rate = "67kpps", burst = "64KiB" } }

[[port]]
network = "bare"
name    = "card"
kind    = "device"
device  = "eth2"
lan     = false
route_lan = false

[[port]]
network = "web"
name    = "vm"
kind    = "guest"
address = "10.0.9.99"
user    = "qemu"
group   = "kvm"
queues  = 2
movable = true
standby = false

[[port]]
network = "web"
name    = "vm2"
kind    = "guest"
vhost_user  = "server"
socket      = "/run/vm2.sock"
dhcp_server = true
anti_spoof  = false

[[service]]
name       = "front"
network    = "web"
mode       = "vip"
vip        = "10.0.9.2"
ports      = [{ target = 80, protocol = "udp", published = 8080, mode = "host" }]
backends   = [{ endpoint = "web-1", weight = 2, state = "down" }, { address = "10.0.9.66:8000" }]
drain      = "10s"
health     = { check = "http", interval = "3s", timeout = "2s", rise = 1, fall = 2, path = "/up", port = 81 }
balance    = "local_first"
affinity   = "client_ip 3h"
idle       = { tcp = "12h", udp = "1m" }
masquerade = true

[[service]]
name     = "site"
network  = "far"
vip      = "10.0.20.9"
floating = ["192.0.2.50"]
ports    = [{ target = 443, published = "192.0.2.50:443", mesh_port = 61443 }]

[[network]]
name    = "rack"
driver  = "bridge"
parent  = "eth7"
subnets = ["10.0.77.0/24"]
gateway = "10.0.77.2"

[[service]]
name       = "direct"
network    = "rack"
vip        = "10.0.77.100"
ports      = [80]
forwarding = "direct"
keepalived = "web"

[[service]]
name           = "clustered"
network        = "rack"
vip            = "10.0.77.101"
ports          = [80]
failover_hosts = ["host-a", "host-b"]

[[service]]
name            = "routed"
network         = "rack"
vip             = "10.0.77.102"
ports           = [443]
backends        = [{ address = "10.0.77.13", backup = true, check = false }]
backend_network = "rack"
route_table     = 100
health          = { check = "https", host = "example.com", status = [200], each_port = true, on_failure = "drain" }

[[service]]
name    = "text"
network = "rack"
ports   = [6379]
health  = { check = "tcp", send = "PING", expect = "PONG" }

[[service]]
name    = "bytes"
network = "rack"
ports   = ["53/udp"]
health  = { check = "udp", send_hex = "12 34", expect_hex = "12 xx" }
"#;

/// A key, and its JSON pointer in an example.
type KeyLocation = (&'static KeySpec, String);

static VALIDATOR: LazyLock<Validator> = LazyLock::new(|| {
    let schema = json_schema();
    jsonschema::meta::validate(&schema).unwrap();
    jsonschema::draft7::new(&schema).unwrap()
});

fn example_configs() -> [Value; 2] {
    [FULL_CONFIG, EXTRA_KEYS_CONFIG].map(|text| toml::from_str(text).unwrap())
}

/// The key, kind and "expected" text of each error that the reader reports.
fn parser_errors(document: &Value) -> Vec<(String, Kind, String)> {
    let mut problems = Vec::new();
    read_config(&Node::from_json(document.clone()), &mut problems);
    problems.into_iter().map(|p| (p.key.to_string(), p.kind, p.expected)).collect()
}

fn collect_keys(keys: &'static [KeySpec], document: &Value, pointer: &str) -> Vec<KeyLocation> {
    let mut locations = Vec::new();
    for key in keys {
        let Some(value) = document.get(key.name) else { continue };
        let pointer = format!("{pointer}/{}", key.name);
        match key.shape {
            Shape::Table(schema) => locations.extend(collect_keys(schema.keys, value, &pointer)),
            Shape::Tables(schema) => {
                for (index, table) in value.as_array().unwrap().iter().enumerate() {
                    let pointer = format!("{pointer}/{index}");
                    locations.extend(collect_keys(schema.keys, table, &pointer));
                }
            }
            _ => {}
        }
        locations.push((key, pointer));
    }
    locations
}

fn with_value(document: &Value, pointer: &str, value: Value) -> Value {
    let mut document = document.clone();
    *document.pointer_mut(pointer).unwrap() = value;
    document
}

fn without_key(document: &Value, pointer: &str) -> Value {
    let (mut document, (table, key)) = (document.clone(), pointer.rsplit_once('/').unwrap());
    document.pointer_mut(table).unwrap().as_object_mut().unwrap().remove(key);
    document
}

fn all_descriptions(keys: &'static [KeySpec]) -> Vec<*const str> {
    let nested_docs = |key: &'static KeySpec| match key.shape {
        Shape::Table(schema) | Shape::Tables(schema) => all_descriptions(schema.keys),
        _ => Vec::new(),
    };
    keys.iter()
        .flat_map(|key| nested_docs(key).into_iter().chain([key.doc_markdown as *const str]))
        .collect()
}

#[test]
fn example_configurations_cover_every_setting_and_are_valid() {
    let mut missing_keys = all_descriptions(ROOT.keys);
    for example in example_configs() {
        assert_eq!(parser_errors(&example), []);
        let errors: Vec<String> = VALIDATOR.iter_errors(&example).map(|e| e.to_string()).collect();
        assert_eq!(errors, [""; 0]);
        let example_keys = collect_keys(ROOT.keys, &example, "");
        missing_keys.retain(|markdown| {
            !example_keys.iter().any(|(key, _)| std::ptr::eq(key.doc_markdown, *markdown))
        });
    }
    assert_eq!(missing_keys.len(), 0, "keys without an example");
}

/// Both the parser and the JSON schema must reject values of the wrong type, which proves that the
/// parser reads every key. The parser must accept the schema's keywords, range limits and examples.
#[test]
fn config_parser_and_json_schema_accept_the_same_values_for_each_setting() {
    let wrong_type_values = json!([1.5, null, true, -1, "\u{1}", [[]], { "\u{1}": 1.5 }]);
    for example in example_configs() {
        for (key, pointer) in collect_keys(ROOT.keys, &example, "") {
            let mut rejection_count = 0;
            for value in wrong_type_values.as_array().unwrap() {
                let document = with_value(&example, &pointer, value.clone());
                let is_type_error =
                    |kind: &Kind| matches!(kind, Kind::WrongType | Kind::UnknownKey);
                let (problems, case) = (parser_errors(&document), format!("{pointer} = {value}"));
                let parser_rejects = problems.iter().any(|(_, kind, _)| is_type_error(kind));
                match VALIDATOR.is_valid(&document) {
                    true => assert!(!parser_rejects, "only the reader refuses {case}"),
                    false => assert!(!problems.is_empty(), "only the schema refuses {case}"),
                }
                rejection_count += usize::from(parser_rejects);
            }
            assert!(rejection_count > 2, "{pointer} is not read");
            assert_values_agree(&example, key.shape, &pointer);
        }
    }
}

fn assert_values_agree(example: &Value, shape: Shape, pointer: &str) {
    let value_error = |value: Value| {
        let is_value_error = |kind: &Kind| matches!(kind, Kind::BadValue | Kind::WrongType);
        let mut problems = parser_errors(&with_value(example, pointer, value)).into_iter();
        problems.find(|(_, kind, _)| is_value_error(kind)).map(|(_, _, expected)| expected)
    };
    match shape {
        Shape::Keywords(keywords) => {
            for word in keywords {
                assert_eq!(value_error(json!(word)), None, "{word}");
            }
            let expected = value_error(json!("no such word")).unwrap();
            if let Some(listed) = expected.strip_prefix("one of ") {
                assert_eq!(listed, keywords.join(", "), "{pointer}");
            }
        }
        Shape::Integer(first, last) => {
            assert_eq!([first, last].map(|n| value_error(json!(n))), [None, None], "{pointer}");
            assert!(value_error(json!(last + 1)).is_some(), "{pointer}");
            assert!(first == 0 || value_error(json!(first - 1)).is_some(), "{pointer}");
        }
        Shape::Text { example: text, .. } => {
            assert_eq!(value_error(json!(text)), None, "{pointer}")
        }
        Shape::AnyOf(shapes) => {
            shapes.iter().for_each(|shape| assert_values_agree(example, *shape, pointer))
        }
        Shape::OneOrList(item) => assert_values_agree(example, *item, pointer),
        _ => {}
    }
}

/// For each key with a default, omitting the key must equal writing the default in at least one
/// example configuration.
#[test]
fn omitted_keys_equal_their_documented_defaults() {
    let parse_config = |document: &Value| {
        let mut problems = Vec::new();
        let config = read_config(&Node::from_json(document.clone()), &mut problems);
        problems.is_empty().then_some(config)
    };
    let mut mismatches: Vec<&KeySpec> = Vec::new();
    let mut verified_keys = Vec::new();
    for example in example_configs() {
        for (key, pointer) in collect_keys(ROOT.keys, &example, "") {
            let Some(default) = key.default else { continue };
            let with_default = parse_config(&with_value(&example, &pointer, default()));
            let without_value = parse_config(&without_key(&example, &pointer));
            let is_equivalent = with_default.is_some() && with_default == without_value;
            if is_equivalent { verified_keys.push(key) } else { mismatches.push(key) }
        }
    }
    mismatches.retain(|key| !verified_keys.iter().any(|other| std::ptr::eq(*other, *key)));
    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

/// Checks the TOML blocks in the docs and the fuzz corpus. Conflicts between objects are ignored,
/// because many examples are fragments.
#[test]
fn json_schema_accepts_the_examples_in_the_docs_and_fuzz_corpus() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let parts = ["guide", "reference"].map(|part| fs::read_dir(format!("{root}/docs/{part}")));
    let pages = parts.into_iter().flat_map(Result::unwrap).map(|page| page.unwrap().path());
    let all_pages = pages.chain([format!("{root}/README.md").into()]);
    let markdown: String = all_pages.map(|page| fs::read_to_string(page).unwrap()).collect();
    let toml_blocks =
        markdown.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let corpus = fs::read_dir(format!("{root}/fuzz/corpus/config")).unwrap();
    let corpus = corpus.filter_map(|file| fs::read_to_string(file.ok()?.path()).ok());
    let mut valid_count = 0;
    for text in toml_blocks.map(str::to_owned).chain(corpus) {
        let Ok(document) = toml::from_str::<Value>(&text) else { continue };
        let is_refused =
            parser_errors(&document).iter().any(|(_, kind, _)| *kind != Kind::Conflict);
        assert!(is_refused || VALIDATOR.is_valid(&document), "{text}");
        valid_count += usize::from(!is_refused);
    }
    assert!(valid_count > 7, "{valid_count}");
}

proptest! {
    #[test]
    fn schema_accepts_every_configuration_that_parses(text in mutated_config(3)) {
        if parse(&text).is_ok() {
            let document = toml::from_str(&text).unwrap();
            prop_assert!(VALIDATOR.is_valid(&document), "{text}");
        }
    }
}
