//! An element of a service's `ports`: a port or a range, and where it is published.

use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use dataplane::wire::protocol;
use serde_json::{Value, json};

use super::syntax::{HostPorts, PortRange, short_port};
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};
use crate::document::{self, Node};
use crate::network::acl;

/// What a service listens to at each of its addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Listener {
    /// Its port; a backend's too, unless that has another one.
    pub port: u16,
    /// TCP, UDP or SCTP.
    pub protocol: u8,
    /// Where it is reached from outside.
    pub published: Option<Published>,
    /// The number of consecutive ports, from `port` and from the published port on; at least 1.
    pub count: u16,
}

/// A port of hosts' addresses that leads to a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// The port; `None` is for heddle to choose.
    pub port: Option<u16>,
    /// Whether only hosts with a backend have it, and lead to that.
    pub is_local: bool,
    /// Whether Docker's swarm publishes it too. heddle takes its traffic even if the engine has bound it.
    pub is_swarm: bool,
    /// The only host address that has it. `0.0.0.0` and `::` are all addresses of one IP version,
    /// and `None` is all addresses.
    pub address: Option<IpAddr>,
}

/// The protocols that have ports: TCP, UDP and SCTP.
const PROTOCOLS: &[(&str, u8)] = acl::PROTOCOLS.split_at(3).0;

/// What a transport protocol is called in the configuration.
pub fn protocol_name(protocol: u8) -> &'static str {
    PROTOCOLS.iter().find(|(_, own)| *own == protocol).map_or("?", |(name, _)| name)
}

impl Published {
    /// As it is written in the configuration.
    pub const fn mode(self) -> &'static str {
        match self {
            Self { is_local: true, .. } => "host",
            Self { is_swarm: true, .. } => "swarm",
            _ => "ingress",
        }
    }

    /// Reads the keys `published` and `mode` of a listener whose own ports are `target`.
    fn read(fields: &mut Fields<'_>, protocol: u8, target: Option<PortRange>) -> Option<Self> {
        let modes = &[("ingress", [false; 2]), ("host", [true, false]), ("swarm", [false, true])];
        let mode = fields.optional("mode", values::choice(modes));
        let published = fields.optional("published", host_ports);
        if !fields.has("published") && mode.is_some() {
            fields.refuse("mode", "without `published`", "with `published`");
        }
        let published = published?;
        if protocol == protocol::SCTP {
            fields.refuse("published", "with protocol = \"sctp\"", "with tcp and udp");
        }
        if let Some(expected) = target.and_then(|target| length_mismatch(target, published)) {
            let (path, found) = (fields.path("published"), format!("\"{published}\""));
            fields.problem(Problem::new(Kind::Conflict, path, found, expected, ""));
        }
        let (port, address) = (published.ports.map(PortRange::first), published.address);
        let [is_local, is_swarm] = mode.unwrap_or_default();
        Some(Self { port, is_local, is_swarm, address })
    }
}

impl Listener {
    /// The table that `80` or `"8080:80/tcp"` stands for.
    pub(super) fn expand(node: &Node) -> Option<Result<Node, Mismatch>> {
        let (document::Value::Text(text) | document::Value::Integer(_, text)) = &node.value else {
            return None;
        };
        let expected = "a port such as 80, \"53/udp\" or \"127.0.0.1:8080:80\", or a table";
        Some(
            short_port(text)
                .map(Node::from_json)
                .map_err(|error| Mismatch::value(expected, error.to_string())),
        )
    }

    pub(super) fn read(fields: &mut Fields<'_>) -> Option<Self> {
        let protocol = fields.optional("protocol", values::choice_in_any_case(PROTOCOLS));
        let protocol = protocol.unwrap_or(protocol::TCP);
        let target = fields.required("target", "a port", port_range);
        let published = Published::read(fields, protocol, target);
        target.map(|PortRange { first, count }| Self { port: first, protocol, published, count })
    }

    /// The service's own ports.
    pub fn ports(self) -> RangeInclusive<u16> {
        self.port..=self.range_from(self.port).last()
    }

    /// The published ports, if there are any and they are chosen.
    pub fn published_ports(self) -> Option<RangeInclusive<u16>> {
        let first = self.published?.port?;
        Some(first..=self.range_from(first).last())
    }

    /// The value of the key `published`.
    pub fn host_ports(self) -> Option<HostPorts> {
        let Published { port, address, .. } = self.published?;
        Some(HostPorts { address, ports: port.map(|first| self.range_from(first)) })
    }

    /// As a body that the API takes.
    pub fn to_json(self) -> Value {
        let target = self.range_from(self.port);
        let mut json = json!({ "target": target, "protocol": protocol_name(self.protocol) });
        if let Some(published) = self.published {
            json["published"] = json!(self.host_ports());
            json["mode"] = published.mode().into();
        }
        json
    }

    fn range_from(self, first: u16) -> PortRange {
        PortRange { first, count: self.count }
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", protocol_name(self.protocol), self.range_from(self.port))
    }
}

fn port_range(node: &Node) -> Result<PortRange, Mismatch> {
    match node.value {
        document::Value::Text(_) => {
            values::parsed("a port, or a range such as \"10000-19999\"")(node)
        }
        _ => values::port(node).map(|first| PortRange { first, count: 1 }),
    }
}

fn host_ports(node: &Node) -> Result<HostPorts, Mismatch> {
    let expected =
        "a port, a range or \"auto\", optionally after an address, as in \"127.0.0.1:8080\"";
    match node.value {
        document::Value::Text(_) => values::parsed(expected)(node),
        _ => values::auto(port_range)(node).map(|ports| HostPorts { address: None, ports }),
    }
}

/// What `published` should be, if it does not have as many ports as `target`.
fn length_mismatch(target: PortRange, published: HostPorts) -> Option<String> {
    match (target.count, published.ports) {
        (1, None) => None,
        (count, Some(ports)) if ports.count == count => None,
        (1, Some(_)) => Some("one port, as in `target`".to_owned()),
        (count, Some(_)) => Some(format!("a range of {count} ports, as in `target`")),
        (count, None) => {
            Some(format!("an explicit range of {count} ports: \"auto\" allocates only one"))
        }
    }
}
