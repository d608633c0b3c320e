//! Rejects an external client for which there is no backend, as a host with a closed port does (RFC
//! 9293, 3.10.7.1; RFC 1122, 4.1.3.1; RFC 4443, 3.1).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{protocol, tcp};

use super::published::{RELAY_MAC, set_macs};
use super::translate::Flow;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::{error, reset};
use crate::observe::trace::TraceEvent;
use crate::packet::icmp_error::IcmpCause;
use crate::tables::{Role, Tables};

/// Answers a client's packet with a TCP RST or an ICMP port unreachable, within the network's rate
/// limit. A RST gets no answer.
#[cold]
#[inline(never)]
pub(crate) fn reject_client<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    segment: SegmentId,
    flow: &Flow,
    packet: &mut Packet,
) -> Verdict {
    if tables.is_incomplete(segment) {
        return Verdict::Drop(drops::AWAITING_RECORDS);
    }
    let host = tables.segment(segment).and_then(|row| row.host.as_ref());
    let is_rst = flow.tcp_flags & tcp::RST != 0;
    if is_rst || !host.is_some_and(|host| host.limits.refusals.admits(state.now)) {
        return Verdict::Drop(drops::NO_BACKEND);
    }
    let (reply, event) = match flow.protocol() {
        protocol::TCP => (reset::answer(packet, &flow.headers), TraceEvent::Reset),
        _ => {
            let destination = flow.tuple.destination.address.into();
            let cause = IcmpCause::NoPort;
            (error::answer(from, Some(destination), cause, packet), TraceEvent::Returned(cause))
        }
    };
    if reply.is_none() {
        return Verdict::Drop(drops::NO_BACKEND);
    }
    if matches!(from.port.role, Role::Tunnel(_)) {
        // The host that the client connected to forwards the rejection to the client.
        set_macs(packet, [RELAY_MAC; 2]);
    }
    state.trace::<T>(|| event);
    Verdict::Reply(Egress { port: from.id, segment: from.segment })
}

/// Answers the host's kernel with a TCP RST or ICMP port unreachable, for a packet to a port that
/// has no service or backend.
pub(crate) fn reject_unserved<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    match Flow::of(packet) {
        Some(flow) => Break(reject_client::<T>(state, tables, from, from.segment, &flow, packet)),
        None => Continue(()),
    }
}
