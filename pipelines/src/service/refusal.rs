//! Rejects an external client for which there is no backend, as a host with a closed port does (RFC
//! 9293, 3.10.7.1; RFC 1122, 4.1.3.1; RFC 4443, 3.1).

use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Trace, Verdict};
use dataplane::wire::{protocol, tcp};

use super::ingress::{STATION, address};
use super::translate::Flow;
use crate::origin::Origin;
use crate::report::{self, Offence};
use crate::state::WorkerState;
use crate::tables::{Role, Tables};
use crate::trace::Told;
use crate::{drops, reset};

/// Returns a client's packet with a refusal, within the limit of the service's network. Answers get none.
#[cold]
#[inline(never)]
pub(super) fn refuse<T: Trace>(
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
        protocol::TCP => (reset::answer(packet, &flow.headers), Told::Reset),
        _ => {
            let (asked, offence) = (flow.ends.destination.address.into(), Offence::NoPort);
            (report::answer(from, Some(asked), offence, packet), Told::Returned(offence))
        }
    };
    if refused.is_none() {
        return Verdict::Drop(drops::NO_BACKEND);
    }
    if matches!(from.port.role, Role::Tunnel(_)) {
        // The host that the client came to takes it from there to him.
        address(packet, [STATION; 2]);
    }
    state.tell::<T>(|| told);
    Verdict::Reply(Egress { port: from.id, segment: from.segment })
}
