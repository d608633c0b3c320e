//! An element of a service's `backends`.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Serialize, Serializer};
use thiserror::Error;

use crate::document::values::{self, BOOLEAN, NAME, SOCKET_ADDRESS, ValueError};
use crate::document::{Fields, Format, Node, integer, keys, keywords, serialize_with};

/// A backend of a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    /// The endpoint or address that receives the connections.
    pub target: BackendTarget,
    /// The relative weight; with zero, the backend gets no new connections.
    pub weight: u16,
    /// The administrative state.
    pub state: State,
    /// Whether it gets new connections only while no other backend can.
    pub is_backup: bool,
    /// Whether the service's health check applies to it.
    pub is_checked: bool,
}

keys! {
    pub(super) const BACKEND: "backends", with_short_form: SOCKET_ADDRESS;
    struct BackendKeys for backend: Backend;

    /// Name of an endpoint on any host. Use either this or `address`.
    endpoint: String = NAME, json: backend.target.endpoint();
    /// The address of an endpoint or of [another machine](services.md#external-backends), with an
    /// optional port that overrides `target`.
    address: BackendTarget = BACKEND_ADDRESS,
        json: backend.target.endpoint().is_none().then(|| backend.target.to_string());
    /// Relative weight. A backend with weight 0 gets no new connections.
    weight: u16 = integer!(0, 1000), default: 1, json: backend.weight;
    /// Administrative state. active: serves all connections; draining: serves only its existing
    /// connections; down: serves none.
    state: State = State::FORMAT, default: "active", json: backend.state;
    /// The backend gets new connections only while no backend without this key can.
    backup: bool = BOOLEAN, default: false, json: Self::backup.unless_default(backend.is_backup);

    /// With false, `health` does not apply to the backend, which always counts as up.
    check: bool = BOOLEAN, default: true, json: Self::check.unless_default(backend.is_checked);
}

serialize_with!(Backend, BackendKeys::to_json);

const BACKEND_ADDRESS: Format<BackendTarget> = Format::new(SOCKET_ADDRESS, |node| {
    values::parse(node, "an address such as \"10.0.9.66\" or \"10.0.9.66:8000\"")
});

/// A backend's administrative state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum State {
    /// Serves all connections.
    #[default]
    Active,
    /// Serves only its existing connections, until the drain timeout.
    Draining,
    /// Serves no connections.
    Down,
}

keywords!(State { "active" => Active, "draining" => Draining, "down" => Down });

/// Identifies a backend: an endpoint name or an address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum BackendTarget {
    /// The name of a local or remote endpoint.
    Endpoint(String),
    /// An address in the network, and a port that overrides the service's.
    #[serde(serialize_with = "serialize_address")]
    Address(IpAddr, Option<u16>),
}

/// A string that is not a valid backend address.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("`{0}` is not an IP address with an optional port")]
pub struct BadBackendTarget(String);

impl Backend {
    /// An active backend with the default keys.
    pub fn new(target: BackendTarget) -> Self {
        Self { target, weight: 1, state: State::Active, is_backup: false, is_checked: true }
    }

    /// Converts `"192.0.2.13:8080"` to the equivalent table.
    pub(super) fn expand_short_form(node: &Node) -> Result<Option<Node>, ValueError> {
        let Some(text) = node.as_str() else { return Ok(None) };
        if text.parse::<BackendTarget>().is_err() {
            let expected = "an address such as \"192.0.2.13:8080\", or a table";
            return Err(ValueError::bad_value(
                expected,
                "write an endpoint as { endpoint = \"NAME\" }",
            ));
        }
        Ok(Some(Node::from_json(serde_json::json!({ "address": text }))))
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let endpoint = fields.explicit(BackendKeys::endpoint).map(BackendTarget::Endpoint);
        let address = fields.explicit(BackendKeys::address);
        let weight = fields.get(BackendKeys::weight);
        let state = fields.get(BackendKeys::state);
        let is_backup = fields.get(BackendKeys::backup);
        let is_checked = fields.get(BackendKeys::check);
        if endpoint.is_some() && address.is_some() {
            fields.forbid(&["address"], "with `endpoint`", "without `endpoint`");
        } else if !fields.has("endpoint") && !fields.has("address") {
            fields.report_missing("endpoint", "the name of an endpoint, or else an `address`");
        }
        Some(Self { target: endpoint.xor(address)?, weight, state, is_backup, is_checked })
    }
}

impl State {
    /// The state as it is written in the configuration, such as `draining`.
    pub const fn name(self) -> &'static str {
        self.keyword()
    }
}

impl BackendTarget {
    /// Parses an address with an optional port, and takes any other text as an endpoint name.
    pub fn named(text: &str) -> Self {
        text.parse().unwrap_or_else(|_| Self::Endpoint(text.to_owned()))
    }

    /// The port that replaces those of the service, if any.
    pub fn port(&self) -> Option<u16> {
        if let Self::Address(_, port) = self { *port } else { None }
    }

    fn endpoint(&self) -> Option<&str> {
        if let Self::Endpoint(name) = self { Some(name) } else { None }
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

impl fmt::Display for BackendTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Endpoint(name) => f.write_str(name),
            Self::Address(address, None) => address.fmt(f),
            Self::Address(address, Some(port)) => SocketAddr::new(*address, *port).fmt(f),
        }
    }
}

fn serialize_address<S: Serializer>(
    ip: &IpAddr,
    port: &Option<u16>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&BackendTarget::Address(*ip, *port))
}
