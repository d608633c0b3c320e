//! How the host routes between a network and the outside. The modes are those of Docker's bridge driver.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::Network;
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::{Node, Path, values};
use crate::schema;

/// The routing keys of a file's networks, by their names. Networks with the defaults are left out.
pub type Routings = BTreeMap<String, Routing>;

/// The keys of `[[network]]` that concern only the host's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Routing {
    /// For IPv4 and IPv6.
    modes: [GatewayMode; 2],
    masquerade: bool,
    snat: Vec<IpAddr>,
}

/// How external hosts reach a network's endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum GatewayMode {
    /// Only at published ports of the host.
    #[default]
    Nat,
    /// Also at every port of the endpoints' own addresses.
    NatUnprotected,
    /// Without NAT: at the endpoints' own addresses, and the target ports of what is published.
    Routed,
    /// Not at all, and the host has no address in the network.
    Isolated,
}

const MODES: &[(&str, GatewayMode)] = &[
    ("nat", GatewayMode::Nat),
    ("nat-unprotected", GatewayMode::NatUnprotected),
    ("routed", GatewayMode::Routed),
    ("isolated", GatewayMode::Isolated),
];
const MODE_KEYS: [&str; 2] = ["gateway_mode", "gateway_mode6"];

impl Routing {
    /// What a network without these keys has.
    pub const DEFAULT: Self =
        Self { modes: [GatewayMode::Nat; 2], masquerade: true, snat: Vec::new() };

    /// Reads the keys of a network's table, and checks them against the rest.
    pub(super) fn read(fields: &mut Fields<'_>, network: &Network) -> Self {
        let routing = Self::parse(fields);
        let mut conflict = |key: &'static str, found: String, expected: &str| {
            fields.problem(Problem::new(Kind::Conflict, fields.path(key), found, expected, ""));
        };
        for (key, mode) in MODE_KEYS.into_iter().zip(routing.modes) {
            let found = format!("\"{}\"", name(mode));
            match mode {
                GatewayMode::Nat => {}
                _ if network.is_on_lan() => conflict(key, found, NO_PARENT),
                GatewayMode::Isolated if network.internal => {}
                GatewayMode::Isolated => conflict(key, found, "a network with `internal = true`"),
                _ if network.internal => {
                    conflict(key, found, "\"nat\" or \"isolated\" with `internal = true`");
                }
                _ => {}
            }
        }
        for (index, address) in routing.snat.iter().enumerate() {
            let is_v4 = address.is_ipv4();
            let expected = if network.is_on_lan() {
                NO_PARENT
            } else if address.is_unspecified() || address.is_multicast() || address.is_loopback() {
                "an address that external hosts can reply to"
            } else if routing.snat[..index].iter().any(|other| other.is_ipv4() == is_v4) {
                "one address of each IP version"
            } else {
                continue;
            };
            conflict("snat", address.to_string(), expected);
        }
        routing
    }

    /// Those of a table that [`Network::read`] accepts.
    pub(crate) fn of(node: &Node) -> Self {
        let mut problems = Vec::new();
        let fields = Fields::open(node, Path::default(), &schema::NETWORK, &mut problems);
        fields.map_or(Self::DEFAULT, |mut fields| Self::parse(&mut fields))
    }

    /// Those of an API body that [`Network::from_json`] accepts.
    pub fn from_json(json: serde_json::Value) -> Self {
        Self::of(&Node::from_json(json))
    }

    fn parse(fields: &mut Fields<'_>) -> Self {
        Self {
            modes: MODE_KEYS
                .map(|key| fields.optional(key, values::choice(MODES)).unwrap_or_default()),
            masquerade: fields.optional("masquerade", values::boolean).unwrap_or(true),
            snat: fields.list("snat", values::address).into_iter().map(|(_, one)| one).collect(),
        }
    }

    /// The mode of an IP version.
    pub fn mode(&self, is_v4: bool) -> GatewayMode {
        self.modes[usize::from(!is_v4)]
    }

    /// Whether the host translates the source of outgoing connections of an IP version.
    pub fn translates(&self, is_v4: bool) -> bool {
        self.masquerade && self.mode(is_v4) != GatewayMode::Routed
    }

    /// The address that it translates to, unless that is the output device's.
    pub fn snat(&self, is_v4: bool) -> Option<IpAddr> {
        self.snat.iter().copied().find(|address| address.is_ipv4() == is_v4)
    }

    /// Adds the keys that differ from their defaults to a network's body. Released hosts refuse them.
    pub fn put_into(&self, json: &mut serde_json::Value) {
        for (key, mode) in MODE_KEYS.into_iter().zip(self.modes) {
            if mode != GatewayMode::Nat {
                json[key] = name(mode).into();
            }
        }
        if !self.masquerade {
            json["masquerade"] = false.into();
        }
        if !self.snat.is_empty() {
            json["snat"] = self.snat.iter().map(ToString::to_string).collect();
        }
    }
}

const NO_PARENT: &str = "a network without `parent`: the host does not route for a LAN";

fn name(mode: GatewayMode) -> &'static str {
    MODES.iter().find(|(_, own)| *own == mode).map_or("", |(name, _)| name)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn body(keys: Value) -> Value {
        let mut body = json!({ "name": "web", "driver": "bridge", "subnets": ["10.0.9.0/24"] });
        body.as_object_mut().unwrap().append(&mut serde_json::from_value(keys).unwrap());
        body
    }

    #[test]
    fn the_keys_are_read_back_from_a_body() {
        let keys = json!({ "gateway_mode6": "routed", "masquerade": false, "snat": ["192.0.2.7"] });
        let mut json = Network::from_json(body(keys.clone())).unwrap().to_json();
        assert_eq!(Routing::from_json(json.clone()), Routing::DEFAULT);
        let routing = Routing::from_json(body(keys));
        routing.put_into(&mut json);
        assert_eq!(Routing::from_json(json), routing);
        assert_eq!(
            [true, false].map(|is_v4| routing.mode(is_v4)),
            [GatewayMode::Nat, GatewayMode::Routed]
        );
    }

    #[test]
    fn keys_that_cannot_apply_are_refused() {
        for (keys, expected) in [
            (json!({ "gateway_mode": "isolated" }), "internal = true"),
            (json!({ "gateway_mode": "routed", "internal": true }), "\"nat\" or"),
            (json!({ "gateway_mode": "routed", "parent": "eth1" }), "without `parent`"),
            (json!({ "snat": ["192.0.2.7", "192.0.2.8"] }), "each IP version"),
            (json!({ "snat": "0.0.0.0" }), "reply to"),
        ] {
            let problems = Network::from_json(body(keys)).unwrap_err();
            assert!(problems[0].to_string().contains(expected), "{}", problems[0]);
        }
    }
}
