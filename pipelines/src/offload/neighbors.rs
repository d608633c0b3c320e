//! The [neighbour entries](dataplane::flows::NeighborTable) that a flow needs while the daemon is
//! down. A worker adds them with the flow, and the sweeper removes them with the last flow that
//! needs them.

use dataplane::flows::{Decision, Fields, Neighbor, NeighborTable, SLOTS};

use super::devices::Devices;
use super::flags::NEEDS_DAEMON;
use super::learned::LearnedMacs;
use crate::tables::services::Lan;
use crate::tables::{Features, Tables};

const ENTRIES_PER_FLOW: usize = 4;

/// Counts the recorded flows that need each entry. The vectors are lazily zeroed, so only the slots
/// in use take memory.
pub(super) struct NeighborUsers {
    /// For each slot of the flow table: the slots of its entries plus one, or zero.
    entries: Vec<[u16; ENTRIES_PER_FLOW]>,
    counts: Vec<u32>,
    may_have_unused: bool,
}

/// Adds the entries of a new flow.
pub(super) fn insert(table: &NeighborTable, tables: &Tables, devices: &Devices, flow: &Decision) {
    for neighbor in needed_by(tables, devices, flow).iter().flatten() {
        table.insert(neighbor);
    }
}

impl NeighborUsers {
    pub(super) fn new() -> Self {
        Self {
            entries: vec![[0; ENTRIES_PER_FLOW]; SLOTS],
            counts: vec![0; NeighborTable::SLOTS],
            // An earlier process may have left entries.
            may_have_unused: true,
        }
    }

    /// Records the entries of the flow in `slot`, and adds those that are missing.
    pub(super) fn record(
        &mut self,
        table: &NeighborTable,
        slot: usize,
        neighbors: &[Option<Neighbor>; ENTRIES_PER_FLOW],
    ) {
        let entries = neighbors.each_ref().map(|neighbor| {
            let entry = table.find_or_insert(neighbor.as_ref()?)?;
            self.counts[entry] += 1;
            u16::try_from(entry + 1).ok()
        });
        self.release(slot);
        self.entries[slot] = entries.map(Option::unwrap_or_default);
    }

    pub(super) fn release(&mut self, slot: usize) {
        let entries = std::mem::take(&mut self.entries[slot]);
        for entry in entries.into_iter().filter_map(|entry| usize::from(entry).checked_sub(1)) {
            self.counts[entry] -= 1;
            self.may_have_unused |= self.counts[entry] == 0;
        }
    }

    /// Removes the entries that no recorded flow needs. If a flow that is not recorded yet loses
    /// one, recording adds it again.
    pub(super) fn remove_unused(&mut self, table: &NeighborTable) {
        if std::mem::take(&mut self.may_have_unused) {
            table.retain(|entry| self.counts[entry] > 0);
        }
    }
}

pub(super) fn needed_by(
    tables: &Tables,
    devices: &Devices,
    flow @ Decision { matched, result, .. }: &Decision,
) -> [Option<Neighbor>; ENTRIES_PER_FLOW] {
    let ends_with_daemon = LearnedMacs::of(tables, devices, flow).flags(tables) & NEEDS_DAEMON != 0;
    // Another host may take over a VIP, so a LAN gets no answer for the gateway's MAC address.
    if ends_with_daemon || is_from_lan_to_gateway(tables, devices, matched) {
        return Default::default();
    }
    let destination = matched.sockets()[1].ip();
    [
        (!destination.is_unspecified()).then(|| Neighbor::address(matched, destination)),
        Some(Neighbor::next_hop(matched)),
        gateway_of(tables, devices, matched),
        Neighbor::peer(matched).or_else(|| Neighbor::peer(result)),
    ]
}

fn is_from_lan_to_gateway(tables: &Tables, devices: &Devices, matched: &Fields) -> bool {
    devices.end(tables, matched).is_some_and(|(port, segment)| {
        let gateway = tables.segment(segment).and_then(|row| row.gateway.as_deref());
        let macs = [gateway.map(|it| it.mac), tables.lan(segment).and_then(Lan::bridge_mac)];
        tables.port(port).features.has(Features::CARD)
            && tables.lan(segment).is_some()
            && macs.contains(&Some(matched.mac_addresses()[1]))
    })
}

/// The entry for the gateway of the sender's subnet, if the flow is routed there.
fn gateway_of(tables: &Tables, devices: &Devices, matched: &Fields) -> Option<Neighbor> {
    let segment = tables.segment(devices.end(tables, matched)?.1)?;
    if segment.gateway.as_ref()?.mac != matched.mac_addresses()[1] {
        return None;
    }
    let subnet = segment.routes.as_ref()?.subnet(matched.sockets()[0].ip())?;
    Some(Neighbor::address(matched, subnet.gateway?))
}
