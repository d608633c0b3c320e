//! A network's `driver` key: bridge, VLAN or overlay.

use std::fmt;

use serde::Serialize;

use crate::document::Node;
use crate::document::values::{self, Mismatch};

/// A network's driver.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Driver {
    /// Ports of this host, and the untagged frames of a parent, if there is one.
    Bridge,
    /// Ports of this host, and VLANs of a parent.
    Vlan,
    /// Ports of this host, and those of other hosts, by VXLAN.
    Overlay,
}

impl Driver {
    pub(crate) fn read(node: &Node) -> Result<Self, Mismatch> {
        let words = &[("bridge", Self::Bridge), ("vlan", Self::Vlan), ("overlay", Self::Overlay)];
        values::choice(words)(node)
    }
}

impl fmt::Display for Driver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Bridge => "bridge",
            Self::Vlan => "vlan",
            Self::Overlay => "overlay",
        })
    }
}
