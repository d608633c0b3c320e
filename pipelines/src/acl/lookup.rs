//! Recognises the packets of [pending DNS lookups](crate::tables::policy::PendingLookups).

use dataplane::memory::Packet;
use dataplane::wire::udp;

use super::evaluate::Acls;
use super::flow_kind;
use crate::context::state::WorkerState;
use crate::packet::headers::split_header;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{Reads, probe};
use crate::tables::policy::Direction;

const DNS_PORT: u16 = 53;

/// Whether a UDP packet is a pending query of the endpoint, or a response to one.
#[inline(always)]
pub(super) fn is_pending(
    state: &WorkerState,
    acls: Acls<'_>,
    direction: Direction,
    ends: &Ends,
    packet: &Packet,
) -> bool {
    let server = if direction == Direction::Sent { ends.destination } else { ends.source };
    server.port == DNS_PORT && find(state, acls, direction, ends, packet).is_some()
}

#[cold]
#[inline(never)]
fn find(
    state: &WorkerState,
    acls: Acls<'_>,
    direction: Direction,
    ends: &Ends,
    packet: &Packet,
) -> Option<()> {
    let lookups = acls.lookups().filter(|_| !probe::is_probing())?;
    let is_pending = match direction {
        // Further fragments or GSO segments could carry another query.
        Direction::Sent => {
            let headers = Headers::of(packet).filter(|_| !packet.offload.is_super())?;
            lookups.has_query(ends.destination.address, payload(packet, &headers)?)
        }
        Direction::Received => {
            let headers = flow_kind::header_offsets(packet)?;
            lookups.accept_response(ends.source.address, payload(packet, &headers)?)
        }
    };
    // A conntrack miss keeps the flow cache from repeating the verdict for other payloads.
    is_pending.then(|| Reads::note(&state.flow_reads, None))
}

/// As much of a datagram's payload as the packet has.
fn payload<'p>(packet: &'p Packet, headers: &Headers) -> Option<&'p [u8]> {
    let (header, rest) = split_header::<udp::Header>(packet.data().get(headers.l4?..)?)?;
    let length = usize::from(header.length.get()).checked_sub(udp::HEADER_LEN)?;
    Some(&rest[..length.min(rest.len())])
}
