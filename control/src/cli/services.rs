//! `heddle service`: service flags and their mapping to API requests. The container plug-ins parse
//! service options with the same flags.

use api::show::Topic;
use clap::Subcommand;
use client::Client;
use client::service_flags::{Backend, ServiceKeys};
use serde_json::{Map, Value};

use super::Failure;
use super::objects::{self, Keys, Object};

#[derive(Debug, Subcommand)]
pub(super) enum Services {
    #[command(flatten)]
    Object(Box<Object<ServiceKeys>>),
    /// Stop sending new connections to a backend, and close its remaining ones after the `drain`
    /// timeout.
    Drain {
        /// The service's name.
        name: String,
        /// The backend, as listed in the service.
        backend: String,
    },
    /// Return a drained backend to service.
    Activate {
        /// The service's name.
        name: String,
        /// The backend, as listed in the service.
        backend: String,
    },
}

pub(super) fn run(client: &Client, command: Services) -> Result<(), Failure> {
    match command {
        // A new service has no backends, so `--backend-add` equals `--backend`.
        Services::Object(command) => match *command {
            Object::Create { name, mut keys } => {
                keys.backend.append(&mut keys.backend_add);
                objects::run(client, Object::Create { name, keys })
            }
            command => objects::run(client, command),
        },
        Services::Drain { name, backend } => set_state(client, name, backend, "draining"),
        Services::Activate { name, backend } => set_state(client, name, backend, "active"),
    }
}

fn set_state(client: &Client, name: String, backend: String, state: &str) -> Result<(), Failure> {
    let keys = Map::from_iter([("state".to_owned(), state.into())]);
    let backend_add = vec![Backend { name: backend, keys }];
    let keys = ServiceKeys { backend_add, ..ServiceKeys::default() };
    objects::run(client, Object::Update { name, unset: Vec::new(), keys })
}

impl Keys for ServiceKeys {
    const PATH: &'static str = "services";
    const LIST: Topic = Topic::Services;

    fn json(&self) -> Map<String, Value> {
        Self::json(self)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::super::args::{Arguments, Command};
    use super::*;

    fn keys(command_line: &str) -> Value {
        let Command::Service(Services::Object(command)) =
            Arguments::parse_from(command_line.split(' ')).command
        else {
            panic!("unexpected subcommand");
        };
        let (Object::Create { keys, .. } | Object::Update { keys, .. }) = *command else {
            panic!("the subcommand has no keys");
        };
        keys.json().into()
    }

    #[test]
    fn service_flags_become_api_keys() {
        let command_line = "heddle service create frontend --network web --port 80 --port 53/udp \
                     --backend web-1 --backend 10.0.9.66:8000,weight=2 --health http,path=/up,fall=5";
        let expected = json!({
            "network": "web",
            "ports": [{ "target": 80, "protocol": "tcp" }, { "target": 53, "protocol": "udp" }],
            "backends": [{ "endpoint": "web-1" }, { "address": "10.0.9.66:8000", "weight": 2 }],
            "health": { "check": "http", "path": "/up", "fall": 5 },
        });
        assert_eq!(keys(command_line), expected);
        let command_line = "heddle service create web --network web --port 8080:80 --port auto:53 --port 53:5300/udp,mode=host \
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
        assert_eq!(keys(command_line), expected);
        let command_line =
            "heddle service update frontend --backend-add web-2,weight=3 --backend-rm web-1";
        let expected = json!({ "backends": { "web-2": { "weight": 3 }, "web-1": null } });
        assert_eq!(keys(command_line), expected);
    }
}
