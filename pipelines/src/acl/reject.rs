//! Answers a denied packet as a closed port does, with a TCP RST or an ICMP port unreachable.
//!
//! The answer for a receiver passes through the pipeline as that endpoint's own packet, and so gets
//! the NAT and the encapsulation of any reply. A conntrack entry with the stamp [`REJECTED`] lets
//! it pass the endpoint's ACLs.

use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Trace, Verdict};
use dataplane::wire::{protocol, tcp};

use super::Outcome;
use super::flow_kind::{self, FlowKind};
use super::tracking::{find_flow, flow_entry};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::{error, reset};
use crate::observe::trace::TraceEvent;
use crate::packet::icmp_error::IcmpCause;
use crate::packet::rewrite::Headers;
use crate::tables::Tables;
use crate::tables::conntrack::{Inserted, Lookup, Target, probe};
use crate::tables::fdb::Key;

/// The stamp of a flow whose rejection has not passed the endpoint's ACLs yet.
pub(super) const REJECTED: MacAddr = MacAddr([0xff, 0xff, 0xff, 0xff, 0xff, 0xfe]);
const DENIED: Verdict = Verdict::Drop(drops::DENIED);

/// The verdict for a packet that its sender's ACLs do not allow.
#[cold]
#[inline(never)]
pub(super) fn deny_sent<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    outcome: Outcome,
    packet: &mut Packet,
) -> Verdict {
    let needs_answer = outcome == Outcome::Reject || has_lost_backend(state, from, packet);
    if !needs_answer || answer::<T>(state, tables, *from, packet).is_none() {
        return DENIED;
    }
    Verdict::Reply(Egress { port: from.id, segment: from.segment })
}

/// The verdict for a packet that its receiver's ACLs reject.
#[cold]
#[inline(never)]
pub(super) fn reject_received<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    egress: Egress,
    packet: &mut Packet,
) -> Verdict {
    // A flooded copy may be for another endpoint.
    let key = packet.data().first_chunk().and_then(|mac| Key::new(egress.segment, MacAddr(*mac)));
    if key.and_then(|key| tables.static_macs.find(key)) != Some(egress.port) {
        return DENIED;
    }
    let sender = std::mem::replace(&mut packet.in_port, egress.port);
    let is_answered = answer::<T>(state, tables, Origin::of(tables, packet), packet)
        .and_then(|()| mark_flow(state, tables, egress.port, packet));
    if is_answered.is_none() {
        packet.in_port = sender;
        return DENIED;
    }
    state.fragments.retry_now();
    Verdict::Handoff(state.worker)
}

/// Whether a TCP segment is for a VIP, and its connection has ended. Rules match a service by its
/// backends, so without this, the client of a service that has lost them all would get no reset.
fn has_lost_backend(state: &WorkerState, from: &Origin<'_>, packet: &Packet) -> bool {
    let FlowKind::Flow { protocol: protocol::TCP, ends, flags } = FlowKind::of(packet) else {
        return false;
    };
    let direction = Target::ToService(ends.destination);
    let lookup =
        Lookup { segment: from.segment, protocol: protocol::TCP, client: ends.source, direction };
    flags & tcp::SYN == 0
        && from.services.is_some_and(|services| services.is_vip(ends.destination.address))
        && find_flow(state, from.id, protocol::TCP, &ends).is_some()
        && state.connections.find(&lookup, state.tick).is_none()
}

/// Rewrites a unicast packet into the answer of its destination, within the network's rate limit.
/// While the network's records are incomplete, a denial may be temporary, and gets none.
fn answer<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    mut from: Origin<'_>,
    packet: &mut Packet,
) -> Option<()> {
    let is_unicast = packet.data().first().is_some_and(|first| first & 1 == 0);
    if !is_unicast
        || probe::is_probing()
        || tables.is_incomplete(from.segment)
        || !from.host?.limits.refusals.admits(state.now)
    {
        return None;
    }
    if packet.layers.protocol == protocol::TCP {
        reset::answer(packet, &Headers::of(packet)?)?;
        state.trace::<T>(|| TraceEvent::Reset);
        return Some(());
    }
    let destination = flow_kind::ip_addresses(packet)?.destination.address;
    // Otherwise a link-local sender would get the error from the gateway's address.
    from.gateway = None;
    error::answer(&from, Some(destination.into()), IcmpCause::NoPort, packet)?;
    state.trace::<T>(|| TraceEvent::Returned(IcmpCause::NoPort));
    Some(())
}

/// Stamps the flow that an answer belongs to. `None` if another answer is pending, or there is no
/// room.
fn mark_flow(state: &WorkerState, tables: &Tables, port: PortId, answer: &Packet) -> Option<()> {
    let (protocol, ends) = match FlowKind::of(answer) {
        FlowKind::Flow { protocol: protocol::TCP, ends, .. } => (protocol::TCP, ends.reversed()),
        FlowKind::IcmpError(protocol, ends) => (protocol, ends),
        _ => return None,
    };
    if let Some((entry, _)) = find_flow(state, port, protocol, &ends) {
        return (entry.connection.mac != REJECTED).then(|| entry.set_mac(REJECTED));
    }
    let entry = flow_entry(port, protocol, &ends, REJECTED);
    let is_stored = tables.has_acl_flow_quota(port)
        && matches!(state.flows.insert(&entry, state.tick), Inserted::New(_));
    is_stored.then_some(())
}
