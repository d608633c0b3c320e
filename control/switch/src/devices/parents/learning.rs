//! Makes the kernel's side of a parent and the FDB act as one bridge. Each sees only a part of the frames:
//! the workers none between the host and the LAN, and the tc filters none between heddle's other ports.
//!
//! The FDB learns what only the filters have heard. For an address that the filters have not heard
//! since the last pass, the FDB decides, so its ageing, moves and flushes apply to both.

use dataplane::ids::{MacAddr, PortId};
use dataplane::time::Tick;
use model::Uplink;
use netdev::macvlan::{Heard, HostVlan, Members, Side};
use netdev::netlink::{self, Netlink};
use pipelines::tables::Tables;
use pipelines::tables::fdb::{self, Entry, Key};

/// The most FDB entries for the devices above one parent, each of which takes one per VLAN.
const MAX_UPPER_ENTRIES: usize = 8192;

/// The FDB, as seen from one parent. A VLAN ID of zero stands for untagged frames.
pub(super) struct ParentFdb<'a> {
    pub(super) table: &'a fdb::Table,
    pub(super) tables: &'a Tables,
    pub(super) uplink: &'a Uplink,
    pub(super) now: Tick,
}

impl ParentFdb<'_> {
    /// Refreshes the parent's own address. As on a Linux bridge, frames for it are never flooded.
    pub(super) fn learn_card(&self, members: &Members) {
        let vlans = members.host_vlans.iter().map(HostVlan::id).chain([0]);
        vlans.filter_map(|vlan| self.key(vlan, members.parent_mac)).for_each(|key| self.learn(key));
    }

    /// Refreshes the addresses of the devices above the parent, such as other programs' macvlan
    /// devices. Workers receive the LAN's frames for them, but not their replies.
    pub(super) fn learn_upper_devices(&self) {
        let list = || {
            let mut netlink = Netlink::open()?;
            let index = netlink.index_of(&self.uplink.device);
            index.map_or(Ok(Vec::new()), |index| netlink.secondary_macs(index))
        };
        // The parent can disappear at any time, and the next pass tries again.
        let macs = list().unwrap_or_else(|error: netlink::Error| {
            tracing::debug!(%error, "cannot list the addresses of a parent");
            Vec::new()
        });
        let keys =
            self.uplink.trunk.segments().flat_map(|(segment, _)| {
                macs.iter().filter_map(move |mac| Key::new(segment, *mac))
            });
        // The kernel does not tell a device's VLAN. In another VLAN, a guest can have the same
        // address, as VRRP routers do.
        let is_free = |key: &Key| self.learned_port(*key).is_none_or(|port| port == self.uplink.id);
        keys.take(MAX_UPPER_ENTRIES).filter(is_free).for_each(|key| self.learn(key));
    }

    /// The side on which the filters are to have an address.
    pub(super) fn resolve(&self, vlan: u16, mac: MacAddr, heard: Option<Heard>) -> Option<Side> {
        let key = self.key(vlan, mac)?;
        if heard.is_some_and(|heard| heard.bypasses_workers) {
            self.learn(key);
        }
        let side_of = |port| if port == self.uplink.id { Side::Lan } else { Side::Heddle };
        let configured = self.tables.static_macs.find(key).map(side_of);
        configured.or(heard.map(|heard| heard.side)).or_else(|| self.learned_port(key).map(side_of))
    }

    fn key(&self, vlan: u16, mac: MacAddr) -> Option<Key> {
        Key::new(self.uplink.trunk.segment(vlan), mac).filter(|_| mac != MacAddr::default())
    }

    /// Learns an address on the parent, unless it is configured. The next pass repeats an attempt
    /// that fails, if the address is still in use.
    fn learn(&self, key: Key) {
        if self.tables.static_macs.find(key).is_none() {
            let entry = Entry { port: self.uplink.id, generation: self.uplink.generation };
            _ = self.table.learn(key, entry, self.now, self.tables.port(entry.port).mac_limit);
        }
    }

    fn learned_port(&self, key: Key) -> Option<PortId> {
        let ageing = self.tables.segment(key.segment())?.ageing;
        let entry = self.table.lookup(key, self.now, ageing)?;
        let port = self.tables.port(entry.port);
        let is_current = port.generation == entry.generation && port.role.carries(key.segment());
        is_current.then_some(entry.port)
    }
}
