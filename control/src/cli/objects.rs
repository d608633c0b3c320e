//! `create`, `update`, `rm`, `ls` and `inspect` for every kind of object.

use api::show::Topic;
use clap::{Args, Subcommand};
use client::Client;
use hyper::Method;
use serde_json::{Map, Value};

use super::show::{pretty, text};
use super::{Failure, print};

#[derive(Debug, Subcommand)]
pub(super) enum Object<K: Args> {
    /// Create an object and print it with its defaults filled in.
    #[command(visible_alias = "add")]
    Create {
        /// The object's name, which cannot be changed later.
        name: String,
        #[command(flatten)]
        keys: K,
    },
    /// Change the given keys and print the result.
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
    const USUAL: Option<(&'static str, &'static str)>;

    /// The keys that were given, as the API takes them.
    fn json(&self) -> Map<String, Value>;
}

/// Runs a subcommand.
pub(super) fn run<K: Keys + Args>(client: &Client, command: Object<K>) -> Result<(), Failure> {
    let path = |name: &str| format!("/v1/{}/{name}", K::PATH);
    match command {
        Object::Create { name, keys } => {
            let mut body = keys.json();
            body.insert("name".to_owned(), name.into());
            if let Some((key, usual)) = K::USUAL {
                body.entry(key).or_insert_with(|| usual.into());
            }
            let path = format!("/v1/{}", K::PATH);
            print(pretty(&client.call(Method::POST, &path, Some(&Value::Object(body)))?)?)
        }
        Object::Update { name, unset, keys } => {
            let mut body = keys.json();
            body.extend(unset.into_iter().map(|key| (key, Value::Null)));
            let body = Value::Object(body);
            print(pretty(&client.call(Method::PATCH, &path(&name), Some(&body))?)?)
        }
        Object::Rm { names } => names
            .iter()
            .try_for_each(|name| client.call(Method::DELETE, &path(name), None).map(drop))
            .map_err(Failure::from),
        Object::Ls { json } => {
            let body = client.fetch(&format!("/v1/{}", K::LIST.name()))?;
            print(if json { pretty(&body)? } else { text(K::LIST, body)? })
        }
        Object::Inspect { name } => print(pretty(&client.fetch(&path(&name))?)?),
    }
}
