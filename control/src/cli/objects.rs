//! `create`, `update`, `rm`, `ls` and `inspect` for every kind of object.

use std::io::IsTerminal;

use api::show::{Topic, rules};
use clap::{Args, Subcommand};
use client::Client;
use hyper::Method;
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::show::print_topic;
use super::{Failure, print, print_json};

#[derive(Debug, Subcommand)]
pub(super) enum Object<K: Args> {
    /// Create an object. Prints one line on a terminal, and otherwise JSON with the defaults filled in.
    #[command(visible_alias = "add")]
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
    #[command(visible_alias = "remove")]
    Rm {
        /// The objects' names.
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// List all objects and their origin.
    Ls {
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

/// The command-line flags of one kind of object.
pub(super) trait Keys {
    /// The API path of these objects, below `/v1/`.
    const PATH: &'static str;
    /// The topic that lists them.
    const LIST: Topic;
    /// A key that the API requires, and its default on the command line.
    const DEFAULT_KEY: Option<(&'static str, &'static str)> = None;

    /// The keys that were given, as the API takes them.
    fn json(&self) -> Map<String, Value>;
}

/// The flags that were given, under their serialised names.
pub(super) fn keys_of(flags: &impl Serialize) -> Map<String, Value> {
    let Value::Object(mut keys) = json!(flags) else { return Map::new() };
    keys.retain(|_, value| ![json!(null), json!([]), json!({})].contains(value));
    keys
}

pub(super) fn run<K: Keys + Args>(client: &Client, command: Object<K>) -> Result<(), Failure> {
    let path = |name: &str| format!("/v1/{}/{name}", K::PATH);
    match command {
        Object::Create { name, keys } => {
            let mut body = keys.json();
            body.insert("name".to_owned(), name.clone().into());
            if let Some((key, default)) = K::DEFAULT_KEY {
                body.entry(key).or_insert_with(|| default.into());
            }
            submit(client, Method::POST, &format!("/v1/{}", K::PATH), &name, body)
        }
        Object::Update { name, unset, keys } => {
            let mut body = keys.json();
            body.extend(unset.into_iter().map(|key| (key, Value::Null)));
            submit(client, Method::PATCH, &path(&name), &name, body)
        }
        Object::Rm { names } => names
            .iter()
            .try_for_each(|name| client.call(Method::DELETE, &path(name), None).map(drop))
            .map_err(Failure::from),
        Object::Ls { json } => {
            print_topic(K::LIST, client.fetch(&format!("/v1/{}", K::LIST.name()))?, json)
        }
        Object::Inspect { name } => print_json(&client.fetch(&path(&name))?),
    }
}

/// Creates or changes an object, prints it, and warns of its new access rules that match nothing.
fn submit(
    client: &Client,
    method: Method,
    path: &str,
    name: &str,
    body: Map<String, Value>,
) -> Result<(), Failure> {
    let has_rules = body.contains_key("acl");
    let verb = if method == Method::POST { "created" } else { "updated" };
    let object = client.call(method, path, Some(&Value::Object(body)))?;
    let is_terminal = std::io::stdout().is_terminal();
    if is_terminal { print(summary(verb, name, &object)) } else { print_json(&object) }?;
    if has_rules {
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

/// One line with the addresses that the object has, which may have been allocated.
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
    use super::*;

    #[test]
    fn summary_line_lists_the_subnets() {
        let body =
            json!({ "name": "web", "driver": "bridge", "subnets": ["10.0.9.0/24", "fd00:9::/64"] });
        let network = config::Network::from_json(body).unwrap().to_json();
        assert_eq!(summary("created", "web", &network), "created web 10.0.9.0/24 fd00:9::/64");
    }
}
