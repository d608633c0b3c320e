//! A guest: a `[[port]]` table or an endpoint with `kind = "guest"`.
//!
//! A guest has a TAP, which heddle creates for a hypervisor, and an endpoint on that TAP. The
//! endpoint has the guest's addresses only while the guest is on this host.

use base::hash::fnv1a;
use dataplane::ids::MacAddr;
use serde_json::{Value, json};

use super::Port;
use super::device::DeviceKind;
use super::keys::PortKeys as Keys;
use super::remote::Remote;
use super::selectors::ENDPOINT;
use crate::document::values::{is_name, parse_string};
use crate::document::{Fields, Format, Node, Path};
use crate::network::Network;
use crate::network::mac::default_mac;
use crate::schema::shape::Shape;

/// The keys that only a guest has.
pub(super) const GUEST_KEYS: [&str; 5] = ["user", "group", "queues", "movable", "standby"];

/// The start of a TAP's default name, and the room that is left after it.
const TAP_PREFIX: &str = "hdv-";
const MAX_TAP_SUFFIX_LEN: usize = 11;

pub(super) const ACCOUNT: Format<String> =
    Format::new(Shape::text("a name or a numeric ID", "libvirt-qemu", "^[^:\\s]+$"), |node| {
        let is_valid = |text: &str| {
            let is_forbidden = |c: char| c == ':' || c.is_whitespace() || c.is_control();
            (1..=256).contains(&text.len()) && !text.contains(is_forbidden)
        };
        parse_string(
            node,
            "a name such as \"libvirt-qemu\", or an ID such as \"1000\"",
            "",
            is_valid,
        )
    });

/// A virtual machine's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Guest {
    /// The endpoint while the guest is on this host.
    pub port: Port,
    /// The user who may open the TAP.
    pub user: Option<String>,
    /// The group that may open the TAP.
    pub group: Option<String>,
    /// The number of queues that the hypervisor opens.
    pub queues: u16,
    /// Whether the guest can migrate.
    pub mobility: Mobility,
}

/// Whether a guest can migrate, and where it is at first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mobility {
    /// It stays on this host.
    Fixed,
    /// It is on this host until it arrives on another.
    Movable,
    /// It is elsewhere until it arrives on this host.
    Standby,
}

impl Guest {
    /// The value of the key `kind`.
    pub const KIND: &str = DeviceKind::Guest.keyword();

    /// Reads an API body. `None` if it is invalid or of another kind.
    pub fn from_json(body: &Value) -> Option<Self> {
        if body["kind"] != Self::KIND {
            return None;
        }
        Self::from_node(&Node::from_json(body.clone()))
    }

    pub(crate) fn from_node(node: &Node) -> Option<Self> {
        if node.get("kind")?.as_str()? != Self::KIND {
            return None;
        }
        Fields::read(node, Path::default(), &ENDPOINT, &mut Vec::new(), |fields| {
            let port = Port::read(fields)?;
            Some(Self::read(fields, port))
        })?
    }

    /// Reads the guest's own keys. A movable guest has only the addresses that every host's
    /// definition lists.
    pub(super) fn read(fields: &mut Fields<'_>, mut port: Port) -> Self {
        let mobility = match (fields.explicit(Keys::movable), fields.get(Keys::standby)) {
            (Some(false), true) => {
                fields.conflict("movable", false, "true, or no such key, with `standby`");
                Mobility::Standby
            }
            (_, true) => Mobility::Standby,
            (Some(true), false) => Mobility::Movable,
            (_, false) => Mobility::Fixed,
        };
        // The name appears unquoted in QEMU's arguments and libvirt's XML.
        if let Some(tap) = port.device.name().filter(|tap| !is_name(tap)) {
            fields.conflict(
                "device",
                format!("{tap:?}"),
                "a name of letters, digits, `_`, `.` and `-`",
            );
        }
        if mobility != Mobility::Fixed {
            if port.allocate && !fields.has("address") {
                let expected =
                    "the addresses that a movable guest has on every host, or `allocate = false`";
                fields.report_missing("address", expected);
            }
            port.allocate = false;
        }
        Self {
            port,
            user: fields.explicit(Keys::user),
            group: fields.explicit(Keys::group),
            queues: fields.get(Keys::queues),
            mobility,
        }
    }

    /// The guest as an API body.
    pub fn to_json(&self) -> Value {
        let mut body = self.port.to_json();
        body["kind"] = json!(Self::KIND);
        body["io"] = Value::Null;
        body["user"] = json!(self.user);
        body["group"] = json!(self.group);
        body["queues"] = json!(self.queues);
        body["movable"] = json!(self.is_movable());
        body["standby"] = json!(self.mobility == Mobility::Standby);
        if let Value::Object(keys) = &mut body {
            keys.retain(|_, value| !value.is_null());
        }
        body
    }

    /// Whether the guest can migrate.
    pub fn is_movable(&self) -> bool {
        self.mobility != Mobility::Fixed
    }

    /// The TAP's name.
    pub fn tap(&self) -> &str {
        self.port.device.name().unwrap_or_default()
    }

    /// The MAC address of a movable guest, which is the same on every host.
    pub fn mac(&self, network: &Network) -> MacAddr {
        let addresses = || self.port.addresses.iter().map(|address| address.ip);
        self.port.mac.unwrap_or_else(|| default_mac(network, addresses, &self.port.name))
    }

    /// The endpoint while the guest is elsewhere. It keeps the TAP open, and has none of the
    /// guest's addresses and aliases.
    pub fn standby_port(&self) -> Port {
        let mac = crate::network::mac::derive_mac([], &format!("standby {}", self.port.name), 0);
        Port { addresses: Vec::new(), aliases: Vec::new(), mac: Some(mac), ..self.port.clone() }
    }

    /// The guest as an endpoint of a peer.
    pub fn remote_on(&self, network: &Network, peer: &str) -> Remote {
        Remote {
            network: network.name.clone(),
            peer: peer.to_owned(),
            name: Some(self.port.name.clone()),
            aliases: self.port.aliases.clone(),
            addresses: self.port.addresses.clone(),
            mac: Some(self.mac(network)),
        }
    }
}

/// The default name of a guest's TAP. It is the same on every host, as a migration requires.
pub(super) fn default_tap_name(port: &str) -> String {
    if port.len() <= MAX_TAP_SUFFIX_LEN {
        format!("{TAP_PREFIX}{port}")
    } else {
        format!("{TAP_PREFIX}{:011x}", fnv1a(port.bytes()) >> 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(keys: Value) -> Value {
        let mut body = json!({ "name": "vm1", "network": "n", "kind": "guest" });
        body.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        body
    }

    #[test]
    fn guest_is_read_back_from_its_body() {
        let keys = json!({ "user": "qemu", "queues": 4, "standby": true, "address": "10.0.9.5" });
        let guest = Guest::from_json(&body(keys)).unwrap();
        assert_eq!((guest.tap(), guest.mobility), ("hdv-vm1", Mobility::Standby));
        assert_eq!(Guest::from_json(&guest.to_json()), Some(guest));
        assert_eq!(default_tap_name("a-rather-long-name").len(), 15);
    }

    #[test]
    fn keys_that_would_have_no_effect_are_refused() {
        for (keys, key) in [
            (json!({ "movable": true }), "address"),
            (json!({ "netns": "a" }), "netns"),
            (json!({ "lan": true }), "lan"),
            (json!({ "standby": true, "movable": false, "allocate": false }), "movable"),
            (json!({ "kind": "memory", "queues": 2 }), "queues"),
        ] {
            let problems = Port::from_json(body(keys)).unwrap_err();
            assert!(problems[0].to_string().contains(key), "{}", problems[0]);
        }
    }
}
