//! A load-balanced service: a `[[service]]` table or an API body with the same keys. Clients reach
//! its backends through virtual IP addresses or by DNS round robin.

pub(crate) mod balancing;
mod claims;
pub(crate) mod health;
mod listener;
mod syntax;

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Serialize, Serializer};
use serde_json::{Value, json};
use thiserror::Error;

use self::balancing::BalancingPolicy;
use self::health::Health;
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::{Node, Path, values};
use crate::units::Interval;
use crate::{schema, text};

pub use self::claims::{PortClaims, addresses_overlap, unspecified};
pub use self::listener::{Listener, Published, protocol_name};
pub use self::syntax::{HostPorts, PortRange, PortSyntaxError, host_address, short_port};

/// Maximum number of backends of a service.
const MAX_BACKENDS: usize = 1000;

/// A load-balanced service, reached at virtual IP addresses or by DNS round robin.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Service {
    /// Unique among services.
    pub name: String,
    /// The host of the cluster that it belongs to; `None` is this one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The name of its network.
    pub network: String,
    /// What its name resolves to.
    pub mode: Mode,
    /// The requested virtual IP addresses; if empty, heddle allocates them.
    #[serde(rename = "vip", skip_serializing_if = "Vec::is_empty")]
    pub vips: Vec<IpAddr>,
    /// The ports that it listens on. With DNS round robin there may be none.
    #[serde(serialize_with = "listeners")]
    pub ports: Vec<Listener>,
    /// The backends that serve its connections.
    pub backends: Vec<Backend>,
    /// How long a draining backend keeps its connections.
    #[serde(serialize_with = "text::one")]
    pub drain: Interval,
    /// The health check; with `None`, all backends count as up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// The load-balancing policy.
    #[serde(flatten)]
    pub sharing: BalancingPolicy,
}

/// What a service's name resolves to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Virtual IP addresses.
    #[default]
    Vip,
    /// The addresses of all its backends. It has none of its own.
    Dnsrr,
}

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Backend {
    /// Where it is.
    #[serde(flatten)]
    pub place: BackendTarget,
    /// Its relative weight; zero for no new connections.
    pub weight: u16,
    /// Its administrative state.
    pub state: State,
}

/// A backend's administrative state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Serves all connections.
    #[default]
    Active,
    /// Serves only its existing connections, until the drain timeout.
    Draining,
    /// Serves no connections.
    Down,
}

const STATES: &[(&str, State)] =
    &[("active", State::Active), ("draining", State::Draining), ("down", State::Down)];

/// Identifies a backend: an endpoint name or an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendTarget {
    /// At an endpoint of this name, here or on another host.
    Endpoint(String),
    /// At an address of the network, and perhaps at another port than the service's.
    #[serde(serialize_with = "backend_address")]
    Address(IpAddr, Option<u16>),
}

/// A text that is not a valid backend address.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not an IP address with an optional port")]
pub struct BadBackendTarget(String);

impl BackendTarget {
    /// What people call a backend: an address, with or without a port, or else an endpoint.
    pub fn named(text: &str) -> Self {
        text.parse().unwrap_or_else(|_| Self::Endpoint(text.to_owned()))
    }
}

impl FromStr for BackendTarget {
    type Err = BadBackendTarget;

    fn from_str(text: &str) -> Result<Self, BadBackendTarget> {
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address, None));
        }
        let socket: SocketAddr = text.parse().map_err(|_| BadBackendTarget(text.to_owned()))?;
        Ok(Self::Address(socket.ip(), Some(socket.port())))
    }
}

impl Service {
    /// Reads the table. Everything wrong with it is added to `problems`; `None` if there was
    /// anything.
    pub(crate) fn read(node: &Node, path: Path, problems: &mut Vec<Problem>) -> Option<Self> {
        let mut fields = Fields::open(node, path, &schema::SERVICE, problems)?;
        let before = fields.problems();
        let name = fields.required("name", "the service's name", values::name);
        let network = fields.required("network", "a network's name", values::name);
        let modes = &[("vip", Mode::Vip), ("dnsrr", Mode::Dnsrr)];
        let mode = fields.optional("mode", values::choice(modes)).unwrap_or_default();
        let vips: Vec<_> = fields.list("vip", values::address);
        if mode == Mode::Dnsrr && fields.has("vip") {
            fields.refuse("vip", "with mode = \"dnsrr\"", "with mode = \"vip\"");
        }
        let ports = fields.tables_or_short(
            "ports",
            &schema::SERVICE_PORT,
            Listener::expand,
            Listener::read,
        );
        if ports.is_empty() && mode == Mode::Vip && fields.problems() == before {
            fields.missing("ports", "the service's ports, such as [{ target = 80 }]");
        }
        let backends = fields.tables("backends", &schema::BACKEND, Backend::read);
        if backends.len() > MAX_BACKENDS {
            let (path, expected) = (fields.path("backends"), format!("at most {MAX_BACKENDS}"));
            let found = backends.len().to_string();
            fields.problem(Problem::new(Kind::BadValue, path, found, expected, ""));
        }
        let interval = values::parsed("a duration such as \"30s\"");
        let drain = fields.optional("drain", interval).unwrap_or(Interval::from_secs(30));
        let health = fields.table("health", &schema::HEALTH);
        let health = health.and_then(|mut fields| Health::read(&mut fields));
        let lacks_port = ports.is_empty() && health.as_ref().is_some_and(|own| own.port.is_none());
        if lacks_port && fields.problems() == before {
            fields.missing("ports", "a port to check, here or as `port` in `health`");
        }
        let sharing = BalancingPolicy::read(&mut fields);
        let sound = fields.problems() == before;
        let vips = vips.into_iter().map(|(_, vip)| vip).collect();
        let (name, network, host) = (name?, network?, None);
        Some(Self { name, host, network, mode, vips, ports, backends, drain, health, sharing })
            .filter(|_| sound)
    }

    /// As messages call it.
    pub fn title(&self) -> String {
        let host = self.host.as_ref().map_or(String::new(), |host| format!(" of host `{host}`"));
        format!("service `{}`{host}", self.name)
    }

    /// Whether clients outside reach it.
    pub fn is_published(&self) -> bool {
        self.ports.iter().any(|port| port.published.is_some())
    }

    /// Whether it only publishes ports of one container, as a runtime's `-p` does. There is nothing to balance then.
    pub fn is_container_port(&self) -> bool {
        self.mode == Mode::Dnsrr
            && self.is_published()
            && self.backends.len() == 1
            && self.health.is_none()
            && self.sharing == BalancingPolicy::default()
            && self.ports.iter().all(|port| port.published.is_some())
    }

    /// Whether heddle chooses its virtual IP addresses.
    pub fn is_allocated(&self) -> bool {
        self.mode == Mode::Vip && self.vips.is_empty()
    }

    /// As a body that the API takes, if it belongs to this host.
    pub fn to_json(&self) -> Value {
        json!(self)
    }
}

impl Backend {
    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let endpoint = fields.optional("endpoint", values::name);
        let address = fields.optional(
            "address",
            values::parsed("an address such as \"10.0.9.66\" or \"10.0.9.66:8000\""),
        );
        let weight = fields.optional("weight", values::integer(0..=1000)).unwrap_or(1);
        let state = fields.optional("state", values::choice(STATES)).unwrap_or_default();
        let place = match (endpoint, address) {
            (Some(_), Some(_)) => {
                fields.refuse("address", "with `endpoint`", "without `endpoint`");
                return None;
            }
            (Some(endpoint), None) => BackendTarget::Endpoint(endpoint),
            (None, Some(place)) => place,
            (None, None) => {
                if !fields.has("endpoint") && !fields.has("address") {
                    fields.missing("endpoint", "the name of an endpoint, or else an `address`");
                }
                return None;
            }
        };
        Some(Self { place, weight: u16::try_from(weight).unwrap_or(u16::MAX), state })
    }
}

impl State {
    /// As it is written in the configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Down => "down",
        }
    }
}

/// As it is written in the configuration.
impl fmt::Display for BackendTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint(name) => f.write_str(name),
            Self::Address(address, None) => address.fmt(f),
            Self::Address(address, Some(port)) => SocketAddr::new(*address, *port).fmt(f),
        }
    }
}

fn listeners<S: Serializer>(ports: &[Listener], to: S) -> Result<S::Ok, S::Error> {
    to.collect_seq(ports.iter().copied().map(Listener::to_json))
}

fn backend_address<S: Serializer>(
    ip: &IpAddr,
    port: &Option<u16>,
    to: S,
) -> Result<S::Ok, S::Error> {
    to.collect_str(&BackendTarget::Address(*ip, *port))
}
