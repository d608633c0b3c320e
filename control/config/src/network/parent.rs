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

use super::driver::Driver;
use crate::device::Io;
use crate::document::Node;
use crate::document::fields::Fields;
use crate::document::report::{Kind, Problem};
use crate::document::values::{self, Mismatch};

/// A device that connects a network with the world outside.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Parent {
    /// Its name in heddle's own namespace.
    pub device: String,
    /// How it is driven.
    pub io: Io,
    /// Whether it gets packet sockets, which flow offload needs, if no network sets a mode.
    pub prefer_offload: bool,
    /// Which of its frames are the network's.
    pub lan: Lan,
    /// How the network uses it.
    pub kind: ParentKind,
}

/// How a network uses its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ParentKind {
    /// Endpoints are on its LAN with their own MAC addresses, as with macvlan.
    #[default]
    Macvlan,
    /// Endpoints are on its LAN with its MAC address.
    Ipvlan,
    /// It is a Linux bridge that heddle creates, and the host stays the network's router.
    Bridge,
}

/// Frames of a parent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lan {
    /// Those without a VLAN: untagged, or with a tag of nothing but a priority.
    Untagged,
    /// Those of one VLAN. Endpoints get them untagged.
    Vlan(Vid),
    /// Those of several VLANs. Endpoints get them as they are on the parent.
    Trunk(Trunk),
}

/// The VLANs of a trunk network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trunk {
    /// In the order of their numbers, without the native one.
    pub tagged: Vec<Vid>,
    /// What is untagged, if there is such a VLAN.
    pub native: Option<Vid>,
}

impl Parent {
    /// Reads the keys of a network that say what it is plugged into; what is wrong with them
    /// becomes problems.
    pub(crate) fn read(fields: &mut Fields<'_>, driver: Driver) -> Option<Self> {
        if driver == Driver::Bridge && fields.has("bridge") {
            return Self::bridge(fields);
        }
        let (device, lan) = match driver {
            Driver::Overlay => return nowhere(fields),
            Driver::Bridge => (fields.optional("parent", values::device), untagged(fields)),
            Driver::Vlan => {
                if fields.has("bridge") {
                    fields.require_driver("bridge", "vlan", "bridge");
                }
                let expected = "the device that carries the VLAN";
                (fields.required("parent", expected, values::device), vlans(fields))
            }
        };
        for key in ["io", "prefer_offload"] {
            if !fields.has("parent") && fields.has(key) {
                let place = "with `parent`, whose I/O backend it selects";
                fields.refuse(key, "without a parent", place);
            }
        }
        let mut io = fields.optional("io", Io::read).unwrap_or_default();
        let prefer_offload = fields.optional("prefer_offload", values::boolean).unwrap_or(false);
        let kind = if is_ipvlan(fields, io) {
            io = Io::AfPacket;
            ParentKind::Ipvlan
        } else {
            ParentKind::Macvlan
        };
        Some(Self { device: device?, io, prefer_offload, lan: lan?, kind })
    }

    fn bridge(fields: &mut Fields<'_>) -> Option<Self> {
        for key in ["parent", "io", "prefer_offload", "ipvlan"] {
            if fields.has(key) {
                fields.refuse(key, "with `bridge`", "for networks with a `parent`");
            }
        }
        let (device, lan) = (fields.optional("bridge", values::device), untagged(fields));
        let (io, kind) = (Io::AfPacket, ParentKind::Bridge);
        Some(Self { device: device?, io, prefer_offload: false, lan: lan?, kind })
    }

    /// Whether the network is a trunk.
    pub fn is_trunk(&self) -> bool {
        matches!(self.lan, Lan::Trunk(_))
    }

    /// Puts the keys into a body that the API takes.
    pub(crate) fn put_into(&self, json: &mut serde_json::Value) {
        match self.kind {
            ParentKind::Bridge => return json["bridge"] = self.device.as_str().into(),
            ParentKind::Ipvlan => json["ipvlan"] = true.into(),
            ParentKind::Macvlan => {}
        }
        json["parent"] = self.device.as_str().into();
        json["io"] = self.io.to_string().into();
        if self.prefer_offload {
            json["prefer_offload"] = true.into();
        }
        match &self.lan {
            Lan::Untagged => {}
            Lan::Vlan(vid) => json["vlan"] = vid.number().into(),
            Lan::Trunk(Trunk { tagged, native }) => {
                json["trunk"] = tagged.iter().map(|vid| vid.number()).collect();
                if let Some(vid) = native {
                    json["native"] = vid.number().into();
                }
            }
        }
    }
}

/// Reads `ipvlan`. Its translation needs known addresses, and frames that pass tc.
fn is_ipvlan(fields: &mut Fields<'_>, io: Io) -> bool {
    if fields.optional("ipvlan", values::boolean) != Some(true) {
        return false;
    }
    if !fields.has("parent") {
        fields.refuse("ipvlan", "without a parent", "with `parent`, whose MAC address it shares");
    } else if fields.has("trunk") {
        fields.refuse("ipvlan", "with `trunk`", "for networks of one VLAN, or untagged ones");
    } else if io == Io::AfXdp {
        let (path, expected) = (fields.path("io"), "`auto` or `af_packet` with `ipvlan`");
        fields.problem(Problem::new(Kind::Conflict, path, "`af_xdp`", expected, ""));
    }
    true
}

/// The underlay carries an overlay, and nothing else does.
fn nowhere(fields: &mut Fields<'_>) -> Option<Parent> {
    for key in ["parent", "vlan", "trunk", "native", "io", "prefer_offload", "ipvlan", "bridge"] {
        if fields.has(key) {
            let whereto = "for drivers that attach a network to a parent device";
            fields.refuse(key, "with driver = \"overlay\"", whereto);
        }
    }
    None
}

fn untagged(fields: &mut Fields<'_>) -> Option<Lan> {
    for key in ["vlan", "trunk", "native"] {
        if fields.has(key) {
            fields.require_driver(key, "bridge", "vlan");
        }
    }
    Some(Lan::Untagged)
}

fn vlans(fields: &mut Fields<'_>) -> Option<Lan> {
    match (fields.has("vlan"), fields.has("trunk")) {
        (false, false) => {
            fields.missing("vlan", "vlan = 10 for one VLAN, or trunk = [10, 20] for several");
            None
        }
        (true, true) => {
            fields.refuse("trunk", "with `vlan`", "for networks of several VLANs");
            None
        }
        (true, false) => {
            if fields.has("native") {
                fields.refuse("native", "with `vlan`", "with `trunk`");
            }
            fields.optional("vlan", vid).map(Lan::Vlan)
        }
        (false, true) => Some(Lan::Trunk(trunk(fields))),
    }
}

fn trunk(fields: &mut Fields<'_>) -> Trunk {
    let native = fields.optional("native", vid);
    let mut tagged = BTreeSet::new();
    let listed = fields.list("trunk", vid);
    if listed.is_empty() {
        let (path, advice) = (fields.path("trunk"), "or write `vlan` for a network of one VLAN");
        let expected = "at least one VLAN";
        fields.problem(Problem::new(Kind::BadValue, path, "none", expected, advice));
    }
    for (path, vid) in listed {
        let expected = if Some(vid) == native {
            "a VLAN other than the native one, which is untagged"
        } else if tagged.insert(vid) {
            continue;
        } else {
            "each VLAN once"
        };
        fields.problem(Problem::new(Kind::Conflict, path, vid.to_string(), expected, ""));
    }
    Trunk { tagged: tagged.into_iter().collect(), native }
}

fn vid(node: &Node) -> Result<Vid, Mismatch> {
    let number = values::integer(1..=4094)(node)?;
    let vid = u16::try_from(number).ok().and_then(Vid::new);
    vid.ok_or_else(|| Mismatch::value("an integer from 1 to 4094", ""))
}
