//! `create`, `update`, `rm`, `ls` and `inspect` for every kind of object.

use std::io::IsTerminal;

use api::show::{Topic, rules};
use clap::{Args, Subcommand};
use client::Client;
use client::service_flags::backend_name;
use hyper::Method;
use serde_json::{Value, json};

use super::names::{Request, resolve_backends};
use super::object_flags::{Keys, RemoteKeys, ServiceFlags};
use super::show::print_topic;
use super::{Failure, print, print_json};

#[derive(Debug, Subcommand)]
pub(super) enum Object<K: Args> {
    /// Create an object. Prints one line on a terminal, and otherwise JSON with the defaults filled
    /// in.
    Create {
        /// The object's name, which cannot be changed later.
        name: String,
        #[command(flatten)]
        keys: K,
    },
    /// Change the given keys and print the result, as `create` does.
    Update {
        /// The object's name.
        name: String,
        /// Reset a configuration key, such as `mtu`, to its default.
        #[arg(long, value_name = "KEY")]
        unset: Vec<String>,
        #[command(flatten)]
        keys: K,
    },
    /// Remove objects that were created at run time.
    Rm {
        /// The objects' names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// List the objects.
    Ls {
        /// Show all columns, and heddle's internal objects.
        #[arg(short, long)]
        all: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print an object as JSON.
    Inspect {
        /// The object's name.
        name: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Remotes {
    #[command(flatten)]
    Object(Object<RemoteKeys>),
    /// Move a remote to another peer and print the result.
    Move {
        /// The remote's name.
        name: String,
        /// The name of the new peer.
        peer: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Services {
    #[command(flatten)]
    Object(Box<Object<ServiceFlags>>),
    /// Stop sending new connections to a backend, and close its remaining ones after the `drain`
    /// timeout.
    Drain {
        /// The service's name.
        name: String,
        /// The backend, as `heddle show services` or the service lists it.
        backend: String,
    },
    /// Exit with 0 if this host can hold or announce the service's virtual IP addresses now, and
    /// else say why not.
    Ready {
        /// The service's name.
        name: String,
    },
    /// Return a drained backend to service.
    Activate {
        /// The service's name.
        name: String,
        /// The backend, as `heddle show services` or the service lists it.
        backend: String,
    },
}

pub(super) fn run<K: Keys>(client: &Client, command: Object<K>) -> Result<(), Failure> {
    match command {
        Object::Create { name, keys } => {
            let mut body = keys.to_json();
            body.insert("name".to_owned(), name.clone().into());
            if let Some((key, default)) = K::DEFAULT_SETTING {
                body.entry(key).or_insert_with(|| default.into());
            }
            submit_object(client, &request::<K>(Method::POST, None, Some(body.into())), &name)
        }
        Object::Update { name, unset, keys } => {
            let mut body = keys.to_json();
            // It is sent all the same, since a stored object can have such a key.
            for key in unset.iter().filter(|key| !K::SCHEMA.has(key)) {
                eprintln!("warning: there is no key `{}` to unset", key.escape_debug());
            }
            body.extend(unset.into_iter().map(|key| (key, Value::Null)));
            update::<K>(client, &name, body.into())
        }
        Object::Rm { names } => {
            for name in names {
                request::<K>(Method::DELETE, Some(name), None).send(client)?;
            }
            Ok(())
        }
        Object::Ls { json, all } => print_topic(client, K::LIST_TOPIC, json, all),
        Object::Inspect { name } => {
            print_json(&request::<K>(Method::GET, Some(name), None).send(client)?)
        }
    }
}

pub(super) fn run_remote(client: &Client, command: Remotes) -> Result<(), Failure> {
    match command {
        Remotes::Object(command) => run(client, command),
        Remotes::Move { name, peer } => {
            update::<RemoteKeys>(client, &name, json!({ "peer": peer }))
        }
    }
}

pub(super) fn run_service(client: &Client, command: Services) -> Result<(), Failure> {
    let (name, backend, state) = match command {
        Services::Object(mut command) => {
            // A new service has no backends, so `--backend-add` equals `--backend`.
            if let Object::Create { keys, .. } = &mut *command {
                keys.keys.backend.append(&mut keys.keys.backend_add);
            }
            if let Object::Create { keys, .. } | Object::Update { keys, .. } = &mut *command {
                let keys = &mut keys.keys;
                let added = keys.backend.iter_mut().chain(&mut keys.backend_add);
                resolve_backends(client, added.map(|it| &mut it.name).chain(&mut keys.backend_rm));
            }
            return run(client, *command);
        }
        Services::Ready { name } => {
            let service =
                request::<ServiceFlags>(Method::GET, Some(name.clone()), None).send(client)?;
            return service["unready"].as_str().map_or(Ok(()), |reason| {
                Err(Failure::failed(format!("service `{name}` is not ready: {reason}")))
            });
        }
        Services::Drain { name, backend } => (name, backend, "draining"),
        Services::Activate { name, backend } => (name, backend, "active"),
    };
    let backend = backend_name(&backend);
    update::<ServiceFlags>(client, &name, json!({ "backends": { backend: { "state": state } } }))
}

fn request<K: Keys>(method: Method, name: Option<String>, body: Option<Value>) -> Request<'static> {
    Request { method, collection: K::API_PATH, name, body }
}

fn update<K: Keys>(client: &Client, name: &str, patch: Value) -> Result<(), Failure> {
    submit_object(client, &request::<K>(Method::PATCH, Some(name.to_owned()), Some(patch)), name)
}

/// Creates or updates an object and prints it. Warns about new access rules that can match nothing.
fn submit_object(client: &Client, request: &Request<'_>, name: &str) -> Result<(), Failure> {
    let verb = if request.method == Method::POST { "created" } else { "updated" };
    let object = request.send(client)?;
    let is_terminal = std::io::stdout().is_terminal();
    if is_terminal { print(summary(verb, name, &object)) } else { print_json(&object) }?;
    if request.body.as_ref().is_some_and(|body| body.get("acl").is_some()) {
        let name = object["name"].as_str().unwrap_or(name);
        let rules = client.fetch(&format!("/v1/{}", Topic::Rules.name()))?;
        let view: rules::View = serde_json::from_value(rules).map_err(Failure::version_mismatch)?;
        let object_rules =
            view.rules.iter().filter(|row| row.endpoint.as_ref().unwrap_or(&row.network) == name);
        for row in object_rules.filter(|row| !row.unknown_names.is_empty()) {
            eprintln!("warning: rule {} matches nothing yet: {}", row.number, row.annotated());
        }
    }
    Ok(())
}

/// A one-line confirmation of a created or updated object, with its addresses, which the daemon may
/// have allocated.
fn summary(verb: &str, name: &str, object: &Value) -> String {
    let values = ["address", "vip", "subnets"].iter().flat_map(|key| match &object[key] {
        Value::Array(list) => list.as_slice(),
        value => std::slice::from_ref(value),
    });
    let addresses = values.filter_map(|value| value.as_str().or_else(|| value["subnet"].as_str()));
    [verb, name].into_iter().chain(addresses).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::args::{Arguments, Command};

    fn parse(line: &str) -> Command {
        Arguments::parse_from(["heddle"].into_iter().chain(line.split(' '))).command
    }

    #[track_caller]
    fn assert_keys(line: &str, expected: Value) {
        let keys = match parse(line) {
            Command::Network(Object::Create { keys, .. }) => keys.to_json(),
            Command::Endpoint(Object::Create { keys, .. }) => keys.to_json(),
            Command::Service(Services::Object(command)) => match *command {
                Object::Create { keys, .. } | Object::Update { keys, .. } => keys.to_json(),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        };
        assert_eq!(Value::from(keys), expected);
    }

    #[test]
    fn network_and_endpoint_flags_map_to_api_request_fields() {
        let line = "network create db --subnet 10.1.0.0/24 --internal --anti-spoof=false";
        let expected = json!({ "subnets": ["10.1.0.0/24"], "internal": true, "anti_spoof": false });
        assert_keys(line, expected);
        let line = "network create all --parent eth1 --trunk 10 --trunk 20 --reserved a=::1";
        let expected = json!({ "parent": "eth1", "trunk": [10, 20], "reserved": { "a": "::1" } });
        assert_keys(line, expected);
        let line = "network create far --driver overlay --vni 5000 --unknown-neighbor drop";
        assert_keys(line, json!({ "driver": "overlay", "vni": 5000, "unknown_neighbor": "drop" }));
        let line = "endpoint create a --alias b --rate 1Gbps --dscp 46";
        assert_keys(line, json!({ "aliases": ["b"], "limits": { "rate": ["1Gbps"] }, "dscp": 46 }));
        assert_keys("endpoint create a --dscp ef", json!({ "dscp": "ef" }));
    }

    #[test]
    fn service_flags_map_to_api_request_fields() {
        let line = "service create frontend --network web --port 80 --port 53/udp \
                     --backend web-1 --backend 10.0.9.66:8000,weight=2 --health http,path=/up,fall=5";
        let expected = json!({
            "network": "web",
            "ports": [{ "target": 80, "protocol": "tcp" }, { "target": 53, "protocol": "udp" }],
            "backends": [{ "endpoint": "web-1" }, { "address": "10.0.9.66:8000", "weight": 2 }],
            "health": { "check": "http", "path": "/up", "fall": 5 },
        });
        assert_keys(line, expected);
        let line = "service create web --network web --port 8080:80 --port auto:53 --port 53:5300/udp,mode=host \
                     --balance local_first --affinity none --idle tcp=12h,udp=1m --masquerade true";
        let expected = json!({
            "network": "web", "balance": "local_first", "affinity": "none",
            "idle": { "tcp": "12h", "udp": "1m" }, "masquerade": true,
            "ports": [
                { "target": 80, "protocol": "tcp", "published": 8080 },
                { "target": 53, "protocol": "tcp", "published": "auto" },
                { "target": 5300, "protocol": "udp", "published": 53, "mode": "host" },
            ],
        });
        assert_keys(line, expected);
        let line = "service update frontend --backend-add web-2,weight=3 --backend-rm web-1";
        let expected = json!({ "backends": { "web-2": { "weight": 3 }, "web-1": null } });
        assert_keys(line, expected);
    }

    #[test]
    fn remote_and_peer_subcommands_are_parsed() {
        let command = parse("remote create web-7 --network web --peer b --address 10.0.9.70/24");
        let Command::Remote(Remotes::Object(Object::Create { name, keys })) = command else {
            panic!("{command:?}");
        };
        let expected = json!({ "network": "web", "peer": "b", "address": ["10.0.9.70/24"] });
        assert_eq!((&*name, keys.to_json().into()), ("web-7", expected));
        let command = parse("remote move web-7 c");
        std::assert_matches!(command, Command::Remote(Remotes::Move { peer, .. }) if peer == "c");
        let command = parse("peer rm b c");
        std::assert_matches!(command, Command::Peer(Object::Rm { names }) if names.len() == 2);
    }

    #[test]
    fn summary_line_lists_the_subnets() {
        let body =
            json!({ "name": "web", "driver": "bridge", "subnets": ["10.0.9.0/24", "fd00:9::/64"] });
        let network = config::NetworkConfig::from_json(body).unwrap().to_json();
        assert_eq!(summary("created", "web", &network), "created web 10.0.9.0/24 fd00:9::/64");
    }
}
