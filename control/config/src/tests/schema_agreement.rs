//! Tests that the JSON schema and the readers accept the same keys and values.

use std::fs;

use jsonschema::Validator;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::robust::{mutate, mutation};
use super::*;
use crate::document::Node;
use crate::file::read;
use crate::schema::ROOT;
use crate::schema::shape::{Key, Shape};

/// The keys that [`FULL`] does not have.
const REST: &str = r#"
[host]
docker = "/run/docker/plugins/heddle.sock"
swarm  = "/run/docker.sock"
swarm_setup = true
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
masquerade    = true
direct_return = true

[[peer]]
name    = "host-b"
address = ["192.0.2.12", "2001:db8::12"]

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

[[remote]]
network = "far"
peer    = "host-b"
aliases = ["db"]
address = "10.0.20.71"

[[port]]
network = "web"
name    = "web-1"
kind    = "handover"
device  = "web-1"
allocate = false
limits  = { rate = "1Gbps", burst = "1MiB", egress = { rate = "67kpps", burst = "64KiB" } }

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
"#;

/// A key in an example, by its JSON pointer.
type Place = (&'static Key, String);

fn validator() -> Validator {
    let schema = json_schema();
    jsonschema::meta::validate(&schema).unwrap();
    jsonschema::draft7::new(&schema).unwrap()
}

fn examples() -> [Value; 2] {
    [FULL, REST].map(|text| toml::from_str(text).unwrap())
}

/// What the reader says of a document: the kind and expectation of each problem, by key.
fn problems(document: &Value) -> Vec<(String, Kind, String)> {
    let mut problems = Vec::new();
    read(&Node::from_json(document.clone()), &mut problems);
    problems.into_iter().map(|p| (p.key.to_string(), p.kind, p.expected)).collect()
}

/// All keys of this version that `document` has.
fn places(keys: &'static [Key], document: &Value, at: &str, found: &mut Vec<Place>) {
    for key in keys {
        let Some(value) = document.get(key.name) else { continue };
        let at = format!("{at}/{}", key.name);
        match key.takes {
            Shape::Table(schema) => places(schema.keys, value, &at, found),
            Shape::Tables(schema) => {
                for (index, table) in value.as_array().unwrap().iter().enumerate() {
                    places(schema.keys, table, &format!("{at}/{index}"), found);
                }
            }
            _ => {}
        }
        found.push((key, at));
    }
}

fn all_places(document: &Value) -> Vec<Place> {
    let mut found = Vec::new();
    places(ROOT.keys, document, "", &mut found);
    found
}

fn with(document: &Value, at: &str, value: Value) -> Value {
    let mut document = document.clone();
    *document.pointer_mut(at).unwrap() = value;
    document
}

fn without(document: &Value, at: &str) -> Value {
    let (mut document, (table, key)) = (document.clone(), at.rsplit_once('/').unwrap());
    document.pointer_mut(table).unwrap().as_object_mut().unwrap().remove(key);
    document
}

fn count(keys: &'static [Key]) -> Vec<*const str> {
    let inner = |key: &'static Key| match key.takes {
        Shape::Table(schema) | Shape::Tables(schema) => count(schema.keys),
        _ => Vec::new(),
    };
    keys.iter().flat_map(|key| inner(key).into_iter().chain([key.meaning as *const str])).collect()
}

#[test]
fn examples_have_every_key_and_are_valid() {
    let validator = validator();
    let mut known = count(ROOT.keys);
    for example in examples() {
        assert_eq!(problems(&example), []);
        let errors: Vec<String> = validator.iter_errors(&example).map(|e| e.to_string()).collect();
        assert_eq!(errors, [""; 0]);
        let places = all_places(&example);
        known.retain(|meaning| !places.iter().any(|(key, _)| std::ptr::eq(key.meaning, *meaning)));
    }
    assert_eq!(known.len(), 0, "keys without an example");
}

/// What is of another type is refused by both, so each key is read; and what the schema says of words and numbers is
/// what the reader takes.
#[test]
fn the_reader_and_the_schema_agree_on_each_key() {
    let validator = validator();
    let types = [
        json!(1.5),
        json!(null),
        json!(true),
        json!(-1),
        json!("\u{1}"),
        json!([[]]),
        json!({ "\u{1}": 1.5 }),
    ];
    for example in examples() {
        for (key, at) in all_places(&example) {
            let mut refused = 0;
            for value in &types {
                let changed = with(&example, &at, value.clone());
                let is_wrong = |kind: &Kind| matches!(kind, Kind::WrongType | Kind::UnknownKey);
                let says = problems(&changed).iter().any(|(_, kind, _)| is_wrong(kind));
                assert!(
                    !says || !validator.is_valid(&changed),
                    "{at} = {value}: only the reader refuses"
                );
                assert!(
                    validator.is_valid(&changed) || !problems(&changed).is_empty(),
                    "{at} = {value}: only the schema refuses"
                );
                refused += usize::from(says);
            }
            assert!(refused > 2, "{at} is not read");
            agree_on_values(&example, key.takes, &at);
        }
    }
}

fn agree_on_values(example: &Value, takes: Shape, at: &str) {
    let bad = |value: Value| {
        let dotted = at.trim_start_matches('/').replace('/', ".");
        let is_bad = |kind: &Kind| matches!(kind, Kind::BadValue | Kind::WrongType);
        let found =
            problems(&with(example, at, value)).into_iter().find(|(_, kind, _)| is_bad(kind));
        found.map(|(_, _, expected)| (dotted, expected))
    };
    match takes {
        Shape::Words(words) => {
            for word in words {
                assert_eq!(bad(json!(word)), None, "{word}");
            }
            let (_, expected) = bad(json!("no such word")).unwrap();
            if let Some(known) = expected.strip_prefix("one of ") {
                assert_eq!(known, words.join(", "), "{at}");
            }
        }
        Shape::Integer(first, last) => {
            assert_eq!((bad(json!(first)), bad(json!(last))), (None, None), "{at}");
            assert!(bad(json!(last + 1)).is_some(), "{at}");
            assert!(first == 0 || bad(json!(first - 1)).is_some(), "{at}");
        }
        Shape::Text(text) => assert_eq!(bad(json!(text.example)), None, "{at}"),
        Shape::Either(all) => all.iter().for_each(|one| agree_on_values(example, *one, at)),
        Shape::Several(one) => {
            // As one, and in a list.
            agree_on_values(example, *one, at);
        }
        _ => {}
    }
}

/// Leaving a key out is the same as writing its default, in some example at least.
#[test]
fn defaults_are_what_is_said() {
    let config = |document: &Value| {
        let mut problems = Vec::new();
        let config = read(&Node::from_json(document.clone()), &mut problems);
        problems.is_empty().then_some(config)
    };
    let mut wrong: Vec<&Key> = Vec::new();
    let mut right = Vec::new();
    for example in examples() {
        for (key, at) in all_places(&example) {
            let Some(default) = key.default else { continue };
            let written = config(&with(&example, &at, serde_json::from_str(default).unwrap()));
            let left_out = config(&without(&example, &at));
            let good = written.is_some() && written == left_out;
            if good { right.push(key) } else { wrong.push(key) }
        }
    }
    wrong.retain(|key| !right.iter().any(|other| std::ptr::eq(*other, *key)));
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Configurations that are written down in this repository, whatever else they need.
#[test]
fn configurations_of_the_repository_are_valid() {
    let validator = validator();
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
    let pages = fs::read_dir(format!("{root}/docs")).unwrap().map(|page| page.unwrap().path());
    let pages = pages.chain([format!("{root}/README.md").into()]);
    let texts: String = pages.map(|page| fs::read_to_string(page).unwrap()).collect();
    let blocks = texts.split("```toml\n").skip(1).filter_map(|rest| rest.split("```").next());
    let corpus = fs::read_dir(format!("{root}/fuzz/corpus/config")).unwrap();
    let corpus = corpus.filter_map(|file| fs::read_to_string(file.ok()?.path()).ok());
    let mut valid = 0;
    for text in blocks.map(str::to_owned).chain(corpus) {
        let Ok(document) = toml::from_str::<Value>(&text) else { continue };
        let is_refused = problems(&document).iter().any(|(_, kind, _)| *kind != Kind::Conflict);
        assert!(is_refused || validator.is_valid(&document), "{text}");
        valid += usize::from(!is_refused);
    }
    assert!(valid > 7, "{valid}");
}

proptest! {
    #[test]
    fn what_is_read_is_valid(mutations in prop::collection::vec(mutation(), 1..4)) {
        let text = mutations.iter().fold(FULL.to_owned(), |text, mutation| mutate(&text, mutation));
        if parse(&text).is_ok() {
            let document = toml::from_str(&text).unwrap();
            prop_assert!(VALIDATOR.with(|validator| validator.is_valid(&document)), "{text}");
        }
    }
}

thread_local! {
    static VALIDATOR: Validator = validator();
}
