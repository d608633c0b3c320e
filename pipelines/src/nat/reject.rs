//! Rejects an external client for which there is no backend, as a host with a closed port does (RFC
//! 9293, 3.10.7.1; RFC 1122, 4.1.3.1; RFC 4443, 3.1).

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{protocol, tcp};

use super::published::{RELAY_MAC, address};
use super::translate::Flow;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::{error, reset};
use crate::observe::trace::TraceEvent;
use crate::packet::icmp_error::IcmpCause;
use crate::tables::{Role, Tables};

/// Returns a client's packet with a refusal, within the limit of the service's network. Answers get none.
#[cold]
#[inline(never)]
pub(crate) fn refuse<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, segment): (&Origin<'_>, SegmentId),
    flow: &Flow,
    packet: &mut Packet,
) -> Verdict {
    let host = tables.segment(segment).and_then(|row| row.host.as_ref());
    let is_answer = flow.flags & tcp::RST != 0;
    if is_answer || !host.is_some_and(|host| host.limits.refusals.admits(state.now)) {
        return Verdict::Drop(drops::NO_BACKEND);
    }
    let (refused, told) = match flow.protocol() {
        protocol::TCP => (reset::answer(packet, &flow.headers), TraceEvent::Reset),
        _ => {
            let (asked, offence) = (flow.ends.destination.address.into(), IcmpCause::NoPort);
            (error::answer(from, Some(asked), offence, packet), TraceEvent::Returned(offence))
        }
    };
    if refused.is_none() {
        return Verdict::Drop(drops::NO_BACKEND);
    }
    if matches!(from.port.role, Role::Tunnel(_)) {
        // The host that the client came to takes it from there to him.
        address(packet, [RELAY_MAC; 2]);
    }
    state.tell::<T>(|| told);
    Verdict::Reply(Egress { port: from.id, segment: from.segment })
}

/// The same for a packet of the host's kernel that no service has taken, if it has ports.
pub(crate) fn refuse_flow<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Step {
    match Flow::of(packet) {
        Some(flow) => Break(refuse::<T>(state, tables, (from, from.segment), &flow, packet)),
        None => Continue(()),
    }
}
