//! Multicast forwarding: floods a group to its members, and punts IGMP and MLD to the host stack.

use std::net::IpAddr;
use std::ops::ControlFlow::Break;

use dataplane::drops::NO_HOST_STACK;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{List, Step, Trace, Verdict};
use dataplane::wire::{icmpv6, igmp, ipv4, ipv6, membership, mld, protocol};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::headers::{layer3, layer4};
use crate::packet::parse::MacAddresses;
use crate::tables::groups::NO_MEMBERS;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};

/// The source MAC address of heddle's queries, proxy reports and convergence probes. It is the same
/// on every host, since it identifies frames from another heddle.
pub const SNOOPING_MAC: MacAddr = MacAddr([0x02, 0x68, 0x65, 0x64, 0x64, 0x6c]);

/// Ends the walk of a frame for a group: it reaches who wants the group, or all; what listeners say
/// is heard by heddle alone, which speaks for them to others.
#[inline(never)]
pub fn forward<R, T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step<R> {
    // 01:80:c2:00:00:00 to 0f (IEEE 802.1Q-2018, table 8-1): they address bridges themselves.
    if addresses.destination & !0xf == 0x0180_c200_0000 {
        return Break(Verdict::Drop(drops::RESERVED_GROUP));
    }
    let all = Break(Verdict::Flood(from.segment, List::ALL));
    let Some(row) = tables.segment(from.segment) else { return all };
    let Some(snooping) = &row.snooping else { return all };
    if is_message(packet) && !matches!(from.port.role, Role::Host(_)) {
        return Break(punt(state, from, snooping.host));
    }
    let Some(group) = group(packet) else { return all };
    let list = tables.groups.find(Neighbor { segment: from.segment, address: group.into() });
    state.tell::<T>(|| TraceEvent::Group { group: group.into(), known: list != NO_MEMBERS });
    Break(Verdict::Flood(from.segment, list))
}

/// Gives what a listener or another heddle says to this one, by its port in the network, within the limit of the sender's.
pub(crate) fn punt(state: &WorkerState, from: &Origin<'_>, host: PortId) -> Verdict {
    match &from.port.messages {
        Some(limit) if limit.admits(state.now) => Verdict::Punt(host),
        Some(_) => Verdict::Drop(drops::PUNT_LIMIT),
        None => Verdict::Drop(NO_HOST_STACK),
    }
}

/// The group that an IP packet is for, if it may leave its link. Behind a tag there is another link.
#[inline]
fn group(packet: &Packet) -> Option<IpAddr> {
    let group: IpAddr = match packet.layers.kind {
        _ if !packet.layers.are_plain() => return None,
        Kind::Ipv4 => layer3::<ipv4::Header>(packet)?.0.destination().into(),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet)?.0.destination().into(),
        Kind::Arp | Kind::Other | Kind::Malformed => return None,
    };
    (group.is_multicast() && !membership::is_link_scoped(group)).then_some(group)
}

/// Whether a packet says who listens, or asks (IGMP, MLD).
#[inline]
pub fn is_message(packet: &Packet) -> bool {
    let kind = match (packet.layers.kind, packet.layers.protocol) {
        _ if !packet.layers.are_plain() => None,
        (Kind::Ipv4, protocol::IGMP) => {
            layer4::<u8>(packet).map(|(kind, _)| igmp::is_of_membership(*kind))
        }
        (Kind::Ipv6, protocol::ICMPV6) => {
            layer4::<icmpv6::Header>(packet).map(|(header, _)| mld::is_of_membership(header.kind))
        }
        _ => None,
    };
    kind.unwrap_or(false)
}

/// Whether a packet says so to heddle, and reaches nobody else.
#[cold]
pub fn is_heard(
    tables: &Tables,
    segment: SegmentId,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    let snooped = tables.segment(segment).is_some_and(|row| row.snooping.is_some());
    snooped && addresses.is_to_group() && is_message(packet)
}

/// Whether a peer may say so although its source is none of the peer's stations: another heddle speaks
/// for its listeners, and bridges ask.
pub fn is_of_switch(
    tables: &Tables,
    segment: SegmentId,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    if !is_heard(tables, segment, addresses, packet) {
        return false;
    }
    let kind = layer4::<u8>(packet).map(|(kind, _)| *kind);
    addresses.source == SNOOPING_MAC.to_u64() || matches!(kind, Some(igmp::QUERY | mld::QUERY))
}
