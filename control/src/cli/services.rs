//! `heddle service`: service flags and their mapping to API requests. The container plug-ins parse
//! service options with the same flags.

use clap::{Args, Parser, Subcommand};
use serde_json::{Map, Value, json};

use super::Failure;
use super::args::Object;
use super::client::Client;
use super::objects::{self, Keys, given, some_list};
use crate::config::service::Place;
use crate::show::Topic;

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

#[derive(Debug, Default, Args)]
pub(super) struct ServiceKeys {
    /// The name of the service's network.
    #[arg(long)]
    pub(super) network: Option<String>,
    /// What the service name resolves to: vip (default), its virtual IP addresses, or dnsrr, its
    /// backends.
    #[arg(long)]
    pub(super) mode: Option<String>,
    /// A static virtual IP address; repeatable. Default: allocated automatically.
    #[arg(long, value_name = "ADDRESS")]
    pub(super) vip: Vec<String>,
    /// How long a draining backend keeps its connections. Default: 30s.
    #[arg(long, value_name = "DURATION")]
    pub(super) drain: Option<String>,
    /// The backend health check: tcp, udp or http, with optional keys, as in
    /// http,path=/health,interval=2s,timeout=1s,rise=2,fall=3,port=8080.
    #[arg(long, value_name = "CHECK[,KEY=VALUE...]", value_parser = health)]
    pub(super) health: Option<Value>,
    /// The load-balancing algorithm: maglev (default), least_connections or local_first.
    #[arg(long)]
    pub(super) balance: Option<String>,
    /// Session affinity: none (default), or client_ip with a timeout, as in "client_ip 3h".
    #[arg(long, value_name = "AFFINITY")]
    pub(super) affinity: Option<String>,
    /// Idle timeouts of tracked connections, as in tcp=12h,udp=1m.
    #[arg(long, value_name = "PROTOCOL=DURATION[,...]", value_parser = idle)]
    pub(super) idle: Option<Value>,
    /// Translate external clients' addresses to the gateway's (SNAT): true or false (default).
    #[arg(long, value_name = "WHETHER")]
    pub(super) masquerade: Option<bool>,
    /// A service port such as 80 or 53/udp; repeatable. To publish it on the hosts' own addresses,
    /// prefix the published port, as in 8080:80, or use auto:80 to have one allocated. With
    /// mode=host, only hosts that have a backend publish it.
    #[arg(long, value_name = "[PUBLISHED:]PORT[/PROTOCOL][,mode=MODE]", value_parser = listener)]
    pub(super) port: Vec<Value>,
    /// A backend: an endpoint name, or an address with an optional port, and an optional weight, as
    /// in 10.0.9.66:8000,weight=2. Repeatable; replaces all existing backends.
    #[arg(long, value_name = "BACKEND", value_parser = backend)]
    pub(super) backend: Vec<Backend>,
    /// Add a backend or change its weight; repeatable.
    #[arg(long, value_name = "BACKEND", value_parser = backend, conflicts_with = "backend")]
    pub(super) backend_add: Vec<Backend>,
    /// Remove a backend; repeatable.
    #[arg(long, value_name = "BACKEND", conflicts_with = "backend")]
    pub(super) backend_rm: Vec<String>,
}

/// What a backend is called, and its further keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Backend {
    name: String,
    keys: Map<String, Value>,
}

/// Does what a command asks for.
pub(super) fn run(client: &Client, command: Services) -> Result<(), Failure> {
    match command {
        // One that is made has no backends yet, to which others could be added.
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

/// A service's keys by what `heddle service create` takes: flags without their dashes, with their values.
///
/// # Errors
///
/// What is wrong with them.
pub(crate) fn keys<'f>(
    flags: impl Iterator<Item = (&'f str, &'f str)>,
) -> Result<Map<String, Value>, String> {
    #[derive(Parser)]
    #[command(no_binary_name = true, disable_help_flag = true)]
    struct Flags {
        #[command(flatten)]
        keys: ServiceKeys,
    }
    let words = flags.map(|(flag, value)| format!("--{flag}={value}"));
    let parsed = Flags::try_parse_from(words);
    // What follows is for people at a terminal.
    let first =
        |error: clap::Error| error.to_string().lines().next().unwrap_or_default().to_owned();
    parsed.map(|flags| flags.keys.json()).map_err(first)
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
    const USUAL: Option<(&'static str, &'static str)> = None;

    fn json(&self) -> Map<String, Value> {
        given([
            ("network", self.network.as_ref().map(|network| json!(network))),
            ("mode", self.mode.as_ref().map(|mode| json!(mode))),
            ("vip", some_list(&self.vip)),
            ("drain", self.drain.as_ref().map(|drain| json!(drain))),
            ("health", self.health.clone()),
            ("balance", self.balance.as_ref().map(|balance| json!(balance))),
            ("affinity", self.affinity.as_ref().map(|affinity| json!(affinity))),
            ("idle", self.idle.clone()),
            ("masquerade", self.masquerade.map(Value::from)),
            ("ports", some_list(&self.port)),
            ("backends", self.backends()),
        ])
    }
}

impl ServiceKeys {
    /// All backends as a list, or those that change as a table.
    fn backends(&self) -> Option<Value> {
        let gone = self.backend_rm.iter().map(|name| (name.clone(), Value::Null));
        let come = self.backend_add.iter().map(|one| (one.name.clone(), json!(one.keys)));
        let changes: Map<String, Value> = gone.chain(come).collect();
        if !changes.is_empty() {
            return Some(changes.into());
        }
        some_list(&self.backend.iter().map(Backend::json).collect::<Vec<_>>())
    }
}

impl Backend {
    fn json(&self) -> Value {
        let key = match Place::named(&self.name) {
            Place::Endpoint(_) => "endpoint",
            Place::Address(..) => "address",
        };
        let mut keys = self.keys.clone();
        keys.insert(key.to_owned(), self.name.as_str().into());
        keys.into()
    }
}

fn listener(text: &str) -> Result<Value, String> {
    let (ports, mode) = match text.split_once(",mode=") {
        Some((ports, mode)) => (ports, Some(mode)),
        None => (text, None),
    };
    let (ports, protocol) = ports.split_once('/').unwrap_or((ports, "tcp"));
    let (published, target) = match ports.split_once(':') {
        Some((published, target)) => (Some(published), target),
        None => (None, ports),
    };
    let port = |port: &str| {
        port.parse::<u16>().map_err(|_| "expected a port such as 80, 53/udp or 8080:80".to_owned())
    };
    let mut listener = json!({ "target": port(target)?, "protocol": protocol });
    if let Some(published) = published {
        let chosen = published == "auto";
        listener["published"] = if chosen { "auto".into() } else { port(published)?.into() };
    }
    if let Some(mode) = mode {
        listener["mode"] = mode.into();
    }
    Ok(listener)
}

/// An `idle` table as the API takes it.
fn idle(text: &str) -> Result<Value, String> {
    let pairs =
        text.split(',').map(|part| part.split_once('=').ok_or("expected PROTOCOL=DURATION"));
    let pairs = pairs.map(|pair| pair.map(|(key, time)| (key.to_owned(), Value::from(time))));
    Ok(Value::Object(pairs.collect::<Result<_, _>>()?))
}

fn backend(text: &str) -> Result<Backend, String> {
    let mut parts = text.split(',');
    let (name, mut keys) = (parts.next().unwrap_or_default().to_owned(), Map::new());
    for part in parts {
        let weight = part.strip_prefix("weight=").and_then(|weight| weight.parse::<u32>().ok());
        let weight = weight.ok_or("expected BACKEND or BACKEND,weight=NUMBER")?;
        keys.insert("weight".to_owned(), weight.into());
    }
    Ok(Backend { name, keys })
}

/// A `health` table as the API takes it.
fn health(text: &str) -> Result<Value, String> {
    let (check, keys) = text.split_once(',').unwrap_or((text, ""));
    let mut health = json!({ "check": check });
    for part in keys.split(',').filter(|part| !part.is_empty()) {
        let (key, value) = part.split_once('=').ok_or("expected CHECK,KEY=VALUE")?;
        let number = value.parse::<u32>().map(Value::from);
        health[key] = number.unwrap_or_else(|_| value.into());
    }
    Ok(health)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::super::args::{Arguments, Command};
    use super::*;

    fn keys(words: &str) -> Value {
        let Command::Service(Services::Object(command)) =
            Arguments::parse_from(words.split(' ')).command
        else {
            panic!("another command");
        };
        let (Object::Create { keys, .. } | Object::Update { keys, .. }) = *command else {
            panic!("it has no keys");
        };
        keys.json().into()
    }

    #[test]
    fn services_are_written_in_a_line() {
        let words = "heddle service create frontend --network web --port 80 --port 53/udp \
                     --backend web-1 --backend 10.0.9.66:8000,weight=2 --health http,path=/up,fall=5";
        let expected = json!({
            "network": "web",
            "ports": [{ "target": 80, "protocol": "tcp" }, { "target": 53, "protocol": "udp" }],
            "backends": [{ "endpoint": "web-1" }, { "address": "10.0.9.66:8000", "weight": 2 }],
            "health": { "check": "http", "path": "/up", "fall": 5 },
        });
        assert_eq!(keys(words), expected);
        let words = "heddle service create web --network web --port 8080:80 --port auto:53 --port 53:5300/udp,mode=host \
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
        assert_eq!(keys(words), expected);
        let words =
            "heddle service update frontend --backend-add web-2,weight=3 --backend-rm web-1";
        let expected = json!({ "backends": { "web-2": { "weight": 3 }, "web-1": null } });
        assert_eq!(keys(words), expected);
    }
}
