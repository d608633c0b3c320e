//! Multicast forwarding: floods a group to its members, and punts IGMP and MLD to the host stack.

use std::net::IpAddr;
use std::ops::ControlFlow::Break;

use dataplane::drops::NO_HOST_STACK;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{List, Step, Trace, Verdict};
use dataplane::wire::{icmpv6, igmp, ipv4, ipv6, membership, mld, protocol};

use super::lan;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::observe::trace::TraceEvent;
use crate::packet::headers::{layer3, layer4};
use crate::packet::parse::MacAddresses;
use crate::tables::groups::NO_MEMBERS;
use crate::tables::maps::Neighbor;
use crate::tables::{Role, Tables};

/// The source MAC address of the IGMP and MLD messages and reachability probes that heddle sends to
/// peers. All hosts use the same one, so a receiver can tell that a frame is from heddle.
pub const SNOOPING_MAC: MacAddr = MacAddr([0x02, 0x68, 0x65, 0x64, 0x64, 0x6c]);

/// Floods a multicast frame to its group's members, or to all ports. With snooping, IGMP and MLD
/// messages are punted to the host stack instead, which proxies them.
#[inline(never)]
pub fn forward<R, T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> Step<R> {
    // Bridges must not forward the reserved addresses 01:80:c2:00:00:00 to 0f (IEEE 802.1Q-2018,
    // table 8-1).
    if addresses.destination & !0xf == 0x0180_c200_0000 {
        return Break(Verdict::Drop(drops::RESERVED_GROUP));
    }
    if addresses.destination == lan::NOTICE_GROUP.to_u64() {
        return Break(lan::punt_notice(state, from));
    }
    let flood_verdict = Break(Verdict::Flood(from.segment, List::ALL));
    let Some(row) = tables.segment(from.segment) else { return flood_verdict };
    let Some(snooping) = &row.snooping else { return flood_verdict };
    if is_message(packet) && !matches!(from.port.role, Role::Host(_)) {
        return Break(punt(state, from, snooping.host));
    }
    let Some(group) = group_address(packet) else { return flood_verdict };
    let member_list = tables.groups.find(Neighbor { segment: from.segment, address: group.into() });
    state
        .trace::<T>(|| TraceEvent::Group { group: group.into(), known: member_list != NO_MEMBERS });
    Break(Verdict::Flood(from.segment, member_list))
}

/// Punts a message for the control plane, such as an IGMP report or a peer's reachability probe,
/// subject to the ingress port's rate limit.
pub(crate) fn punt(state: &WorkerState, from: &Origin<'_>, host: PortId) -> Verdict {
    match &from.port.messages {
        Some(limit) if limit.admits(state.now) => Verdict::Punt(host),
        Some(_) => Verdict::Drop(drops::PUNT_LIMIT),
        None => Verdict::Drop(NO_HOST_STACK),
    }
}

/// The destination group of an untagged IP multicast packet, unless it is link-scoped.
#[inline]
fn group_address(packet: &Packet) -> Option<IpAddr> {
    let group: IpAddr = match packet.layers.kind {
        _ if !packet.layers.are_plain() => return None,
        Kind::Ipv4 => layer3::<ipv4::Header>(packet)?.0.destination().into(),
        Kind::Ipv6 => layer3::<ipv6::Header>(packet)?.0.destination().into(),
        Kind::Arp | Kind::Other | Kind::Malformed => return None,
    };
    (group.is_multicast() && !membership::is_link_scoped(group)).then_some(group)
}

/// Whether a packet is an IGMP or MLD query or report.
#[inline]
pub fn is_message(packet: &Packet) -> bool {
    let message_type = match (packet.layers.kind, packet.layers.protocol) {
        _ if !packet.layers.are_plain() => None,
        (Kind::Ipv4, protocol::IGMP) => {
            layer4::<u8>(packet).map(|(kind, _)| igmp::is_of_membership(*kind))
        }
        (Kind::Ipv6, protocol::ICMPV6) => {
            layer4::<icmpv6::Header>(packet).map(|(header, _)| mld::is_of_membership(header.kind))
        }
        _ => None,
    };
    message_type.unwrap_or(false)
}

/// Whether a packet is an IGMP or MLD message that snooping consumes.
#[cold]
pub fn is_heard(
    tables: &Tables,
    segment: SegmentId,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    let is_snooped = tables.segment(segment).is_some_and(|row| row.snooping.is_some());
    is_snooped && addresses.is_to_group() && is_message(packet)
}

/// Whether an IGMP or MLD message from a peer is exempt from the source MAC check: a proxy report
/// from heddle, or a bridge's query.
pub fn is_of_switch(
    tables: &Tables,
    segment: SegmentId,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    if !is_heard(tables, segment, addresses, packet) {
        return false;
    }
    let message_type = layer4::<u8>(packet).map(|(kind, _)| *kind);
    addresses.source == SNOOPING_MAC.to_u64()
        || matches!(message_type, Some(igmp::QUERY | mld::QUERY))
}
