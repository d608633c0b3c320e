//! The frames that keep a LAN free of loops, and the notices that heddle hosts send to each other.

use std::ops::ControlFlow::Break;

use dataplane::ids::MacAddr;
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{List, Step, Verdict};
use dataplane::wire::protocol;

use super::{address_conflicts, anti_spoof, guest, multicast};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops::{self, drop};
use crate::packet::parse::MacAddresses;
use crate::tables::{Features, Tables};

/// The destination of notices: loop probes, and the locations of guests. They are never forwarded,
/// so an endpoint cannot send one to another host.
pub const NOTICE_GROUP: MacAddr = MacAddr([0x03, 0x68, 0x65, 0x64, 0x64, 0x6c]);

/// The destination of the claims by which a cluster's hosts elect the holder of a floating address.
/// They are forwarded, since a host can be behind any port, but not from one with anti-spoofing.
pub const CLAIM_GROUP: MacAddr = MacAddr([0x03, 0x68, 0x65, 0x64, 0x66, 0x6c]);

/// The destination of BPDUs (IEEE 802.1Q-2018, table 8-1).
const BRIDGE_GROUP: MacAddr = MacAddr([0x01, 0x80, 0xc2, 0, 0, 0]);

/// A port with any of these features gets no flooded frames.
pub(super) const NO_FLOODS: Features = Features::BLOCKED.or(Features::NO_CARRIER);

/// The ingress step of a card or a blocked port.
#[inline(always)]
pub(super) fn receive(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    if addresses.destination == NOTICE_GROUP.to_u64() {
        return Break(punt_notice(state, from));
    }
    if from.port.features.has(Features::BLOCKED) {
        return drop(drops::LOOP);
    }
    if addresses.destination == BRIDGE_GROUP.to_u64() && has_other_card(tables, from) {
        return Break(Verdict::Flood(from.segment, List::ALL));
    }
    if packet.layers.kind == Kind::Arp || packet.layers.protocol == protocol::ICMPV6 {
        return receive_neighbor_message(state, tables, from, addresses, packet);
    }
    guest::punt_dhcp_reply(state, tables, from, addresses, packet)
}

#[cold]
#[inline(never)]
fn receive_neighbor_message(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step {
    address_conflicts::receive(state, from, addresses, packet)?;
    anti_spoof::check_lan_claim(tables, from, addresses, packet)
}

/// Punts a notice to the network's host stack. A VLAN that only trunks carry has none, so there the
/// ingress port is named instead.
#[cold]
pub(crate) fn punt_notice(state: &WorkerState, from: &Origin<'_>) -> Verdict {
    multicast::punt(state, from, from.host.map_or(from.id, |host| host.port))
}

/// Whether a flood sends a copy to a port: not to one that is blocked or down, and a BPDU only to
/// a card.
#[inline(always)]
pub(super) fn passes_flood_copy(from: Features, to: Features, packet: &Packet) -> bool {
    let is_bpdu = from.has(Features::CARD) && packet.data().starts_with(&BRIDGE_GROUP.0);
    !to.has(NO_FLOODS) && (!is_bpdu || to.has(Features::CARD))
}

#[cold]
fn has_other_card(tables: &Tables, from: &Origin<'_>) -> bool {
    let mut members = tables.segment(from.segment).into_iter().flat_map(|row| row.members.iter());
    members.any(|port| *port != from.id && tables.port(*port).features.has(Features::CARD))
}
