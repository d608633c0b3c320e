//! A guest: a `[[port]]` table or an endpoint with `kind = "guest"`.
//!
//! A guest has a TAP or a vhost-user socket for its hypervisor, and an endpoint on that. The
//! endpoint has the guest's addresses only while the guest is on this host.

use base::hash::fnv1a;
use dataplane::ids::MacAddr;

use super::PortConfig;
use super::device::DeviceKind;
use super::keys::PortKeys as Keys;
use super::remote::Remote;
use crate::device::{PortDevice, VhostUser};
use crate::document::values::{is_name, parse_string};
use crate::document::{Fields, Format};
use crate::network::NetworkConfig;
use crate::network::mac::derive_mac;
use crate::schema::shape::Shape;

/// The keys that only a guest has.
pub(super) const GUEST_KEYS: [&str; 7] =
    ["vhost_user", "socket", "user", "group", "queues", "movable", "standby"];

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

/// Whether a guest can migrate, and where it is at first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mobility {
    /// It stays on this host.
    Fixed,
    /// It is on this host until it arrives on another.
    Movable,
    /// It is elsewhere until it arrives on this host.
    Standby,
}

impl PortConfig {
    /// A guest's value of the key `kind`.
    pub const GUEST_KIND: &str = DeviceKind::Guest.keyword();

    /// Reads a guest's own keys. A movable guest has only the addresses that every host's
    /// definition lists.
    pub(super) fn read_guest_keys(&mut self, fields: &mut Fields<'_>) {
        self.is_guest = true;
        if let Some(socket) = VhostUser::read(fields, &self.name) {
            self.device = PortDevice::VhostUser(socket);
        }
        self.mobility = match (fields.explicit(Keys::movable), fields.get(Keys::standby)) {
            (Some(false), true) => {
                fields.conflict("movable", false, "true, or no such key, with `standby`");
                Mobility::Standby
            }
            (_, true) => Mobility::Standby,
            (Some(true), false) => Mobility::Movable,
            (_, false) => Mobility::Fixed,
        };
        // The name appears unquoted in QEMU's arguments and libvirt's XML.
        if let Some(tap) = self.device.name().filter(|tap| !is_name(tap)) {
            let expected = "a name of letters, digits, `_`, `.` and `-`";
            fields.conflict("device", format!("{tap:?}"), expected);
        }
        if self.is_movable() {
            if self.allocate && !fields.has("address") {
                let expected =
                    "the addresses that a movable guest has on every host, or `allocate = false`";
                fields.report_missing("address", expected);
            }
            self.allocate = false;
        }
        self.user = fields.explicit(Keys::user);
        self.group = fields.explicit(Keys::group);
        self.queues = fields.get(Keys::queues);
    }

    /// Whether it is a guest that can migrate.
    pub fn is_movable(&self) -> bool {
        self.mobility != Mobility::Fixed
    }

    /// The name of a guest's TAP.
    pub fn tap(&self) -> &str {
        self.device.name().unwrap_or_default()
    }

    /// The MAC address of a movable guest, which is the same on every host.
    pub fn guest_mac(&self, network: &NetworkConfig) -> MacAddr {
        let addresses = || self.addresses.iter().map(|address| address.ip);
        self.mac.unwrap_or_else(|| network.default_mac(addresses, &self.name))
    }

    /// A guest's endpoint while the guest is elsewhere. It keeps the TAP open, and has none of the
    /// guest's addresses and aliases.
    pub fn standby_port(&self) -> Self {
        let mac = derive_mac([], &format!("standby {}", self.name), 0);
        Self { addresses: Vec::new(), aliases: Vec::new(), mac: Some(mac), ..self.clone() }
    }

    /// A guest as an endpoint of a peer.
    pub fn remote_on(&self, network: &NetworkConfig, peer: &str) -> Remote {
        Remote {
            network: network.name.clone(),
            peer: peer.to_owned(),
            name: Some(self.name.clone()),
            aliases: self.aliases.clone(),
            addresses: self.addresses.clone(),
            mac: Some(self.guest_mac(network)),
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
    use serde_json::{Value, json};

    use super::*;

    fn body(keys: Value) -> Value {
        let mut body = json!({ "name": "vm1", "network": "n", "kind": "guest" });
        body.as_object_mut().unwrap().extend(keys.as_object().unwrap().clone());
        body
    }

    #[test]
    fn guest_is_read_back_from_its_body() {
        let keys = json!({ "user": "qemu", "queues": 4, "standby": true, "address": "10.0.9.5" });
        let guest = PortConfig::from_json(body(keys)).unwrap();
        assert_eq!((guest.tap(), guest.mobility), ("hdv-vm1", Mobility::Standby));
        assert_eq!(PortConfig::from_json(guest.to_json()), Ok(guest));
        assert_eq!(default_tap_name("a-rather-long-name").len(), 15);

        let guest = PortConfig::from_json(body(json!({ "vhost_user": "client" }))).unwrap();
        assert_eq!(guest.to_json()["socket"], "/run/heddle/guests/vm1.sock");
        assert_eq!(PortConfig::from_json(guest.to_json()), Ok(guest));
    }

    #[test]
    fn keys_that_would_have_no_effect_are_refused() {
        for (keys, key) in [
            (json!({ "movable": true }), "address"),
            (json!({ "netns": "a" }), "netns"),
            (json!({ "lan": true }), "lan"),
            (json!({ "standby": true, "movable": false, "allocate": false }), "movable"),
            (json!({ "kind": "memory", "queues": 2 }), "queues"),
            (json!({ "socket": "/run/a" }), "socket"),
            (json!({ "vhost_user": "server", "socket": "/run/a,server=on" }), "socket"),
            (json!({ "vhost_user": "server", "device": "tap0" }), "device"),
            (json!({ "vhost_user": "server", "queues": 129 }), "queues"),
            (json!({ "vhost_user": "client", "user": "qemu" }), "socket"),
        ] {
            let problems = PortConfig::from_json(body(keys)).unwrap_err();
            assert!(problems[0].to_string().contains(key), "{}", problems[0]);
        }
    }
}
