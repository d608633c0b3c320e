//! A network's parent: the host device that it is attached to, and which VLANs of it belong to the
//! network.
//!
//! In IEEE 802.1Q-2018 terms, a parent is a bridge port and a member of every VLAN that a network
//! uses on it. At most one VLAN is in its untagged set and is its PVID: the `bridge` network on
//! this parent and the `native` VLAN, which are the same. All other VLANs are tagged. An incoming
//! frame tagged with the native VLAN also belongs to it; a frame for a VLAN that no network uses is
//! dropped (ingress filtering, 8.6.2).

use std::collections::BTreeSet;

use dataplane::wire::vlan::Vid;

use super::Driver;
use super::keys::NetworkKeys as Keys;
use crate::device::Io;
use crate::document::Fields;
use crate::document::report::{Kind, Problem};

/// The keys that describe a parent, other than `parent` itself.
const PARENT_KEYS: [&str; 7] =
    ["vlan", "trunk", "native", "io", "prefer_offload", "ipvlan", "bridge"];

const OVERLAY_PARENT_ADVICE: &str = "to connect a LAN, remove `parent` and add a [[port]] of this \
    network with kind = \"device\", that `device` and `lan = true`; the device that reaches the \
    peers belongs in [underlay]";

/// The name under which the VLAN networks without a `parent` share their VLANs. No device can have
/// it.
pub const LOCAL_VLANS: &str = "vlans:local";

/// The host device that connects a network to a LAN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// The device's name in heddle's own namespace, or [`LOCAL_VLANS`].
    pub device: String,
    /// The I/O backend.
    pub io: Io,
    /// Whether to drive the device with AF_PACKET, which kernel flow offload needs, unless a
    /// network sets `io` explicitly.
    pub prefer_offload: bool,
    /// The VLANs that belong to the network.
    pub lan: Lan,
    /// How the network uses the device.
    pub kind: ParentKind,
}

/// How a network uses its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParentKind {
    /// Endpoints use their own MAC addresses on the LAN, as with macvlan.
    #[default]
    Macvlan,
    /// Endpoints use the parent's MAC address on the LAN.
    Ipvlan,
    /// The parent is a Linux bridge that heddle creates, and the host remains the network's router.
    Bridge,
}

/// Selects which frames of a parent device belong to a network: untagged ones, one VLAN or a trunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lan {
    /// Untagged and priority-tagged frames.
    Untagged,
    /// One VLAN, which endpoints receive untagged.
    Vlan(Vid),
    /// Several VLANs, which endpoints receive with their tags.
    Trunk(Trunk),
}

/// The VLANs of a trunk network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trunk {
    /// The tagged VLANs, in ascending order.
    pub tagged: Vec<Vid>,
    /// The untagged VLAN, if there is one.
    pub native: Option<Vid>,
}

impl Parent {
    pub(super) fn read(fields: &mut Fields<'_>, driver: Driver) -> Option<Self> {
        let (device, lan) = match driver {
            Driver::Overlay => {
                let where_allowed = "for drivers that attach a network to a parent device";
                let context = "with driver = \"overlay\"";
                fields.reject_key("parent", context, where_allowed, OVERLAY_PARENT_ADVICE);
                fields.forbid(&PARENT_KEYS, context, where_allowed);
                return None;
            }
            Driver::Bridge if fields.has("bridge") => return Self::read_linux_bridge(fields),
            Driver::Bridge => (fields.explicit(Keys::parent), Some(read_untagged(fields))),
            Driver::Vlan => {
                fields.require_driver(&["bridge"], "vlan", "bridge");
                let device = fields.explicit(Keys::parent);
                (device.or_else(|| Some(LOCAL_VLANS.to_owned())), read_vlans(fields))
            }
        };
        if !fields.has("parent") {
            let where_allowed = "with `parent`, whose I/O backend it selects";
            fields.forbid(&["io", "prefer_offload"], "without a parent", where_allowed);
        }
        let io = fields.get(Keys::io);
        let prefer_offload = fields.get(Keys::prefer_offload);
        let (io, kind) = if fields.get(Keys::ipvlan) {
            check_ipvlan(fields, io);
            (Io::AfPacket, ParentKind::Ipvlan)
        } else {
            (io, ParentKind::Macvlan)
        };
        Some(Self { device: device?, io, prefer_offload, lan: lan?, kind })
    }

    fn read_linux_bridge(fields: &mut Fields<'_>) -> Option<Self> {
        let parent_keys = ["parent", "io", "prefer_offload", "ipvlan"];
        fields.forbid(&parent_keys, "with `bridge`", "for networks with a `parent`");
        let device = fields.explicit(Keys::bridge);
        let lan = read_untagged(fields);
        let io = Io::AfPacket;
        let kind = ParentKind::Bridge;
        Some(Self { device: device?, io, prefer_offload: false, lan, kind })
    }

    /// Whether the network's frames leave by a device. If not, its VLANs stay on this host.
    pub fn has_device(&self) -> bool {
        self.device != LOCAL_VLANS
    }

    /// Whether the network is a trunk.
    pub fn is_trunk(&self) -> bool {
        self.trunk().is_some()
    }

    pub(super) fn trunk(&self) -> Option<&Trunk> {
        if let Lan::Trunk(trunk) = &self.lan { Some(trunk) } else { None }
    }

    pub(super) fn vlan(&self) -> Option<Vid> {
        if let Lan::Vlan(vid) = self.lan { Some(vid) } else { None }
    }
}

/// Validates the settings of an ipvlan network. Its MAC address translation needs known endpoint IP
/// addresses, and an I/O backend whose frames pass through the kernel's tc hooks.
fn check_ipvlan(fields: &mut Fields<'_>, io: Io) {
    if !fields.has("parent") {
        let where_allowed = "with `parent`, whose MAC address it shares";
        fields.forbid(&["ipvlan"], "without a parent", where_allowed);
    } else if fields.has("trunk") {
        fields.forbid(&["ipvlan"], "with `trunk`", "for networks of one VLAN, or untagged ones");
    } else if io == Io::AfXdp {
        fields.conflict("io", "`af_xdp`", "`auto` or `af_packet` with `ipvlan`");
    }
}

fn read_untagged(fields: &mut Fields<'_>) -> Lan {
    fields.require_driver(&["vlan", "trunk", "native"], "bridge", "vlan");
    Lan::Untagged
}

fn read_vlans(fields: &mut Fields<'_>) -> Option<Lan> {
    match (fields.has("vlan"), fields.has("trunk")) {
        (false, true) => Some(Lan::Trunk(read_trunk(fields))),
        (true, true) => {
            fields.forbid(&["trunk"], "with `vlan`", "for networks of several VLANs");
            fields.explicit(Keys::vlan).map(Lan::Vlan)
        }
        (has_vlan, false) => {
            if has_vlan {
                fields.forbid(&["native"], "with `vlan`", "with `trunk`");
            }
            let expected = "a VLAN's number, or else `trunk` with several";
            fields.require(Keys::vlan, expected).map(Lan::Vlan)
        }
    }
}

fn read_trunk(fields: &mut Fields<'_>) -> Trunk {
    let native = fields.explicit(Keys::native);
    let mut tagged = BTreeSet::new();
    let listed_vids = fields.list_with_paths(Keys::trunk);
    if listed_vids.is_empty() {
        let path = fields.path("trunk");
        let advice = "or write `vlan` for a network of one VLAN";
        fields.report(Problem::new(Kind::BadValue, path, "none", "at least one VLAN", advice));
    }
    for (path, range) in listed_vids {
        let (first, last) = range.into_inner();
        let vids = (first.number()..=last.number()).filter_map(Vid::new);
        // A range may include the native VLAN.
        let mut vids = vids.filter(|vid| Some(*vid) != native);
        if first == last && Some(first) == native {
            fields.conflict_at(path, first, "a VLAN other than the native one, which is untagged");
        } else if let Some(repeated) = vids.find(|vid| !tagged.insert(*vid)) {
            fields.conflict_at(path, repeated, "each VLAN once");
        }
    }
    Trunk { tagged: tagged.into_iter().collect(), native }
}
