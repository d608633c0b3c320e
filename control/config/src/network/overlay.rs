//! Keys specific to overlay networks (VNI, encryption), and the overlay MTU calculation.

use std::fmt;

use dataplane::ids::{Mtu, Vni};
use serde::Serialize;

use super::driver::Driver;
use crate::document::Node;
use crate::document::fields::Fields;
use crate::document::values::{self, Mismatch};

/// The keys of a network that only an overlay has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overlay {
    /// The number that its packets carry; `None` is allocated.
    pub vni: Option<Vni>,
    /// What becomes of a request for an address that nobody is known to have.
    pub unknown_neighbor: UnknownNeighbor,
    /// Whether everything of it that leaves the host is sealed.
    pub encrypted: bool,
    /// Whether the network's MTU is what the underlay leaves, which is known when it is planned.
    pub derives_mtu: bool,
}

/// What becomes of ARP requests and neighbour solicitations for an address that nobody on the
/// network is known to have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum UnknownNeighbor {
    /// They go to every host that has endpoints of the network.
    #[default]
    Flood,
    /// They are dropped.
    Drop,
}

impl Overlay {
    /// Reads the keys of a network with this `mtu`; beside another driver they are problems.
    pub(crate) fn read(fields: &mut Fields<'_>, driver: Driver, mtu: Option<Mtu>) -> Option<Self> {
        if driver != Driver::Overlay {
            for key in ["vni", "unknown_neighbor", "encrypted"] {
                if fields.has(key) {
                    fields.require_driver(key, &driver.to_string(), "overlay");
                }
            }
            return None;
        }
        let unknown_neighbor = fields.optional("unknown_neighbor", UnknownNeighbor::read);
        Some(Self {
            vni: fields.optional("vni", vni),
            unknown_neighbor: unknown_neighbor.unwrap_or_default(),
            encrypted: fields.optional("encrypted", values::boolean).unwrap_or(false),
            derives_mtu: mtu.is_none(),
        })
    }

    /// Puts the keys into a body that the API takes.
    pub(crate) fn put_into(self, json: &mut serde_json::Value) {
        json["unknown_neighbor"] = self.unknown_neighbor.to_string().into();
        json["encrypted"] = self.encrypted.into();
        if let Some(vni) = self.vni {
            json["vni"] = vni.to_u32().into();
        }
        if self.derives_mtu {
            json["mtu"] = "auto".into();
        }
    }
}

impl UnknownNeighbor {
    fn read(node: &Node) -> Result<Self, Mismatch> {
        values::choice(&[("flood", Self::Flood), ("drop", Self::Drop)])(node)
    }
}

impl fmt::Display for UnknownNeighbor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Flood => "flood",
            Self::Drop => "drop",
        })
    }
}

/// The largest packet of an overlay network whose outer packets are not larger than
/// `underlay_mtu`; `None` if that leaves less than an MTU can be. `v6` is the underlay's family.
///
/// Around the inner packet are its Ethernet header, VXLAN, UDP and IP: 14 + 8 + 8 + 20 = 50 bytes,
/// 70 with IPv6 (RFC 7348, 5). The inner frame is counted without a VLAN tag: who tags what it
/// sends into the network has 4 bytes less for each tag, as on any link. A tag of the underlay is
/// outside of its MTU.
///
/// An encrypted network reserves what ESP in UDP takes (RFC 4303, 2; RFC 3948, 2.1; RFC 4106, 3 and
/// 6): one more UDP header, 8 bytes of SPI and sequence number, 8 of initialisation vector and 16
/// of ICV, and what is left is a multiple of 4 of which 2 are the trailer's.
pub fn overlay_mtu(underlay_mtu: Mtu, v6: bool, encrypted: bool) -> Option<Mtu> {
    const INNER_HEADERS: u16 = 8 + 8 + 14;
    const ESP_IN_UDP: u16 = 8 + 8 + 8 + 16;
    const ESP_TRAILER: u16 = 2;
    let ip = if v6 { 40 } else { 20 };
    let payload = underlay_mtu.bytes().checked_sub(ip)?;
    let payload = if encrypted {
        let sealed = payload.checked_sub(ESP_IN_UDP)?;
        (sealed - sealed % 4).checked_sub(ESP_TRAILER)?
    } else {
        payload
    };
    Mtu::new(payload.checked_sub(INNER_HEADERS)?)
}

fn vni(node: &Node) -> Result<Vni, Mismatch> {
    let number = values::integer(1..=0x00ff_ffff)(node)?;
    Vni::new(number).ok_or_else(|| Mismatch::value("an integer from 1 to 16777215", ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_underlay_leaves() {
        let left =
            |mtu, v6, encrypted| overlay_mtu(Mtu::new(mtu).unwrap(), v6, encrypted).map(Mtu::bytes);
        assert_eq!(left(1500, false, false), Some(1450));
        assert_eq!(left(1500, true, false), Some(1430));
        assert_eq!(left(1500, false, true), Some(1408));
        assert_eq!(left(1500, true, true), Some(1388));
        assert_eq!(left(9000, false, false), Some(8950));
        assert_eq!(left(65_535, true, false), Some(65_465));
        assert_eq!((left(118, false, false), left(117, false, false)), (Some(68), None));
        assert_eq!((left(68, true, false), left(68, false, true)), (None, None));
    }

    /// The outer packet, put together from its parts, is never larger than the underlay's MTU, and
    /// with 4 bytes more inside it would be.
    #[test]
    fn encrypted_packets_fill_the_underlay() {
        for mtu in 300..=9001 {
            let inner = overlay_mtu(Mtu::new(mtu).unwrap(), true, true).unwrap().bytes();
            let outer = |inner: u16| 40 + 8 + 8 + 8 + (inner + 30 + 2).next_multiple_of(4) + 16;
            assert!(outer(inner) <= mtu && outer(inner + 1) > mtu, "{mtu}: {inner}");
        }
    }
}
