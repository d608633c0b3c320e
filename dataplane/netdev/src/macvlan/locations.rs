//! The MAC addresses that a parent's tc programs have learned (`dataplane/xdp/locations.h`).
//!
//! The programs add and move entries with each frame. Only [`Locations::reconcile`] ages them. Its
//! changes can overwrite a concurrent one of a program, which the address's next frame repeats.

use std::collections::HashMap;

use rustix::io::Errno;
use wire::ids::MacAddr;
use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::bpf::Map;

pub(super) const MAP_NAME: &str = "locations";
/// The entries of one parent, which take about 700 KiB.
const CAPACITY: usize = 8192;
/// The side of a destination from which no frame has come.
const SIDE_UNKNOWN: u16 = 0;

/// The learned addresses of one parent. They outlast the replacement of its programs.
#[derive(Debug)]
pub struct Locations {
    pub(super) map: Map<Station, Sighting>,
    /// The entries as the last reconciliation has left them.
    reconciled: HashMap<Station, Sighting>,
}

/// Where an address is, as the host sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Side {
    /// Behind one of heddle's other ports.
    Heddle = 1,
    /// Behind the parent.
    Lan,
}

/// The latest frame from an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heard {
    /// Where it came from.
    pub side: Side,
    /// Whether no worker has received it, as with a frame for the host.
    pub bypasses_workers: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Station {
    mac: [u8; 6],
    /// Zero for untagged frames.
    vlan: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Sighting {
    side: u16,
    bypasses_workers: u16,
    /// The kernel's clock at the latest frame. Only a change of it has a meaning.
    jiffies: u32,
}

impl Locations {
    /// Creates an empty table.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn new() -> Result<Self, Errno> {
        Ok(Self { map: Map::lru(MAP_NAME, CAPACITY)?, reconciled: HashMap::new() })
    }

    /// Moves each address to the side that `resolve` returns, or forgets it. `resolve` gets the VLAN
    /// ID, the address, and its latest frame if any has come since the last call.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn reconcile(
        &mut self,
        mut resolve: impl FnMut(u16, MacAddr, Option<Heard>) -> Option<Side>,
    ) -> Result<(), Errno> {
        let previous = std::mem::take(&mut self.reconciled);
        for (station, sighting) in self.map.entries()? {
            let heard = sighting.heard().filter(|_| previous.get(&station) != Some(&sighting));
            let Some(side) = resolve(station.vlan, MacAddr(station.mac), heard) else {
                self.map.remove(&station)?;
                continue;
            };
            let resolved = Sighting { side: side as u16, ..sighting };
            if resolved != sighting {
                self.map.insert(&station, &resolved)?;
            }
            self.reconciled.insert(station, resolved);
        }
        Ok(())
    }
}

impl Sighting {
    fn heard(self) -> Option<Heard> {
        let side = if self.side == Side::Heddle as u16 { Side::Heddle } else { Side::Lan };
        let heard = Heard { side, bypasses_workers: self.bypasses_workers != 0 };
        (self.side != SIDE_UNKNOWN).then_some(heard)
    }
}

#[cfg(test)]
wire::c_header! {
    "location_map.h";
    const SIDE_UNKNOWN, SIDE_HEDDLE = Side::Heddle as u16, SIDE_LAN = Side::Lan as u16;
    struct station = Station { mac, vlan }
    struct sighting = Sighting { side, bypasses_workers, jiffies }
}
