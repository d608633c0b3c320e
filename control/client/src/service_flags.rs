//! The flags of `heddle service create`. Labels of Docker swarm services are parsed as the same
//! flags.

use clap::{Args, Parser};
use config::container::label_alias;
use config::service::{BackendTarget, short_port};
use serde::Serialize;
use serde_json::{Map, Value, json};

/// The keys of a service as command-line flags.
#[derive(Debug, Default, Args)]
pub struct ServiceKeys {
    /// The name of the service's network.
    #[arg(long)]
    pub network: Option<String>,
    /// What the service name resolves to: vip (default), its virtual IP addresses, or dnsrr, its
    /// backends.
    #[arg(long)]
    pub mode: Option<String>,
    /// A static virtual IP address; repeatable. Default: allocated automatically.
    #[arg(long, value_name = "ADDRESS")]
    pub vip: Vec<String>,
    /// How long a draining backend keeps its connections. Default: 30s.
    #[arg(long, value_name = "DURATION")]
    pub drain: Option<String>,
    /// The backend health check: tcp, udp, http or https, with optional keys, as in
    /// http,path=/health,interval=2s,timeout=1s,rise=2,fall=3,port=8080.
    #[arg(long, value_name = "CHECK[,KEY=VALUE...]", value_parser = parse_health)]
    pub health: Option<Value>,
    /// The load-balancing algorithm: maglev (default), least_connections, local_first or
    /// round_robin.
    #[arg(long)]
    pub balance: Option<String>,
    /// Session affinity: none (default), or client_ip with a timeout, as in "client_ip 3h".
    #[arg(long, value_name = "AFFINITY")]
    pub affinity: Option<String>,
    /// Idle timeouts of tracked connections, as in tcp=12h,udp=1m.
    #[arg(long, value_name = "PROTOCOL=DURATION[,...]", value_parser = parse_idle_timeouts)]
    pub idle: Option<Value>,
    /// Translate external clients' addresses to the gateway's (SNAT): true or false (default).
    #[arg(long, value_name = "WHETHER")]
    pub masquerade: Option<bool>,
    /// A service port or range such as 80, 53/udp or 10000-19999; repeatable. To publish it on all
    /// host addresses, prefix the published port or range, as in 8080:80, or use auto:80 to have
    /// one allocated. To publish it on one address, prefix that too, as in 127.0.0.1:8080:80; an
    /// IPv6 address goes in brackets. With mode=host, only hosts that have a backend publish it.
    #[arg(
        long,
        value_name = "[IP:][PUBLISHED:]PORT[/PROTOCOL][,mode=MODE]",
        value_parser = parse_port
    )]
    pub port: Vec<Value>,
    /// A backend: an endpoint's name or alias, a label of containers such as app=web, or an address
    /// with an optional port, and an optional weight, as in 10.0.9.66:8000,weight=2. With
    /// backup=true, it serves only while no other can, and with check=false it is not checked.
    /// Repeatable; replaces all existing backends.
    #[arg(long, value_name = "BACKEND", value_parser = parse_backend)]
    pub backend: Vec<Backend>,
    /// Add a backend or change its weight; repeatable.
    #[arg(long, value_name = "BACKEND", value_parser = parse_backend, conflicts_with = "backend")]
    pub backend_add: Vec<Backend>,
    /// Remove a backend; repeatable.
    #[arg(long, value_name = "BACKEND", conflicts_with = "backend")]
    pub backend_rm: Vec<String>,
}

impl ServiceKeys {
    /// The flags that the user gave, as the JSON body of an API request.
    pub fn json(&self) -> Map<String, Value> {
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
            ("backends", self.backends_json()),
        ])
    }

    /// The API's `backends` value: a map of the changes from `--backend-add` and `--backend-rm`, or
    /// else the full list from `--backend`.
    fn backends_json(&self) -> Option<Value> {
        let removals = self.backend_rm.iter().map(|name| (backend_name(name), Value::Null));
        let to_entry = |Backend { name, keys }: &Backend| (backend_name(name), json!(keys));
        let changes: Map<_, _> = removals.chain(self.backend_add.iter().map(to_entry)).collect();
        if !changes.is_empty() {
            return Some(changes.into());
        }
        some_list(&self.backend.iter().map(Backend::to_json).collect::<Vec<_>>())
    }
}

/// The flags of a service that [`ServiceKeys`] lacks, and that labels can set too.
#[derive(Debug, Default, Args)]
pub struct FloatingKeys {
    /// An address on the hosts' LAN that one host holds, and at which the published ports answer;
    /// repeatable. See `heddle cluster settings --floating`.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub floating: Vec<String>,
}

impl FloatingKeys {
    /// The flags that the user gave, as the JSON body of an API request.
    pub fn json(&self) -> Map<String, Value> {
        given([("floating", some_list(&self.floating))])
    }
}

/// A parsed `--backend` argument: the backend's name and its settings, such as the weight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// An endpoint's name, a label, or an address.
    pub name: String,
    /// The backend's other keys, in the API's format.
    pub keys: Map<String, Value>,
}

impl Backend {
    fn to_json(&self) -> Value {
        let key = match BackendTarget::named(&self.name) {
            BackendTarget::Endpoint(_) => "endpoint",
            BackendTarget::Address(..) => "address",
        };
        let mut keys = self.keys.clone();
        keys.insert(key.to_owned(), backend_name(&self.name).into());
        keys.into()
    }
}

/// The API's name for a backend. A label such as `app=web` is converted to the endpoint alias that
/// represents it.
pub fn backend_name(text: &str) -> String {
    text.split_once('=').map_or_else(|| text.to_owned(), |(key, value)| label_alias(key, value))
}

/// Parses `heddle service create` flags, given as name and value without the leading dashes, into a
/// service's settings.
pub fn parse_flags<'f>(
    flags: impl Iterator<Item = (&'f str, &'f str)>,
) -> Result<Map<String, Value>, FlagError> {
    #[derive(Parser)]
    #[command(no_binary_name = true, disable_help_flag = true)]
    struct Flags {
        #[command(flatten)]
        keys: ServiceKeys,
        #[command(flatten)]
        floating: FloatingKeys,
    }
    let arguments = flags.map(|(flag, value)| format!("--{flag}={value}"));
    let result = Flags::try_parse_from(arguments);
    // Only the first line of a clap error is the message; the rest is usage text.
    let first_line =
        |error: clap::Error| error.to_string().lines().next().unwrap_or_default().to_owned();
    result
        .map(|flags| flags.keys.json().into_iter().chain(flags.floating.json()).collect())
        .map_err(first_line)
        .map_err(FlagError)
}

/// An unknown flag or an invalid value.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct FlagError(String);

fn parse_port(text: &str) -> Result<Value, String> {
    short_port(text).map_err(|error| {
        format!("{error}; expected a port such as 80, 53/udp, 8080:80 or 127.0.0.1:8080-8090:80-90")
    })
}

/// Parses `tcp=12h,udp=1m` into the API's `idle` table.
fn parse_idle_timeouts(text: &str) -> Result<Value, String> {
    let pairs =
        text.split(',').map(|part| part.split_once('=').ok_or("expected PROTOCOL=DURATION"));
    let pairs = pairs.map(|pair| pair.map(|(key, time)| (key.to_owned(), Value::from(time))));
    Ok(Value::Object(pairs.collect::<Result<_, _>>()?))
}

fn parse_backend(text: &str) -> Result<Backend, String> {
    let mut parts = text.split(',');
    let name = parts.next().unwrap_or_default().to_owned();
    let mut keys = Map::new();
    for part in parts {
        let setting = part.split_once('=').and_then(|(key, value)| match key {
            "weight" => Some((key, Value::from(value.parse::<u32>().ok()?))),
            "backup" | "check" => Some((key, Value::from(value.parse::<bool>().ok()?))),
            _ => None,
        });
        let expected =
            "expected BACKEND, optionally with ,weight=NUMBER ,backup=true or ,check=false";
        let (key, value) = setting.ok_or(expected)?;
        keys.insert(key.to_owned(), value);
    }
    Ok(Backend { name, keys })
}

/// Parses `http,path=/up` into the API's `health` table.
fn parse_health(text: &str) -> Result<Value, String> {
    let (check, keys) = text.split_once(',').unwrap_or((text, ""));
    let mut health = json!({ "check": check });
    for part in keys.split(',').filter(|part| !part.is_empty()) {
        let (key, value) = part.split_once('=').ok_or("expected CHECK,KEY=VALUE")?;
        let typed_value = match key {
            "host" | "send" | "send_hex" | "expect" | "expect_hex" => None,
            "each_port" => value.parse::<bool>().ok().map(Value::from),
            _ => value.parse::<u32>().ok().map(Value::from),
        };
        health[key] = typed_value.unwrap_or_else(|| value.into());
    }
    Ok(health)
}

/// `values` as a JSON array, or `None` if there are none.
pub fn some_list<T: Serialize>(values: &[T]) -> Option<Value> {
    (!values.is_empty()).then(|| json!(values))
}

/// Builds a JSON object from key-value pairs, and omits the pairs whose value is `None`.
pub fn given<const N: usize>(keys: [(&str, Option<Value>); N]) -> Map<String, Value> {
    keys.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_flag_accepts_docker_syntax() {
        for (text, expected) in [
            ("80-90/udp", json!(["80-90", null])),
            ("8080:80", json!([80, 8080])),
            ("auto:80", json!([80, "auto"])),
            ("127.0.0.1:8080:80", json!([80, "127.0.0.1:8080"])),
            ("127.0.0.1::80", json!([80, "127.0.0.1:auto"])),
            ("[::1]:80", json!([80, "[::1]:auto"])),
            ("[::]:8080-8090:80-90/udp,mode=host", json!(["80-90", "[::]:8080-8090"])),
        ] {
            let port = parse_port(text).unwrap();
            assert_eq!(json!([port["target"], port["published"]]), expected, "{text}");
        }
        for text in ["", ":80", "90-80", "65536:80", "::1:8080:80", "224.0.0.1:80:80"] {
            assert!(parse_port(text).is_err(), "{text}");
        }
    }
}
