//! A network's `driver` key: bridge, VLAN or overlay.

use serde::Serialize;

use crate::document::key::keywords;

/// A network's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Driver {
    /// Ports of this host, and the untagged frames of a parent, if there is one.
    Bridge,
    /// Ports of this host, and VLANs of a parent.
    Vlan,
    /// Ports of this host and of other hosts, connected by VXLAN.
    Overlay,
}

keywords!(Driver { "bridge" => Bridge, "vlan" => Vlan, "overlay" => Overlay });
