//! Undoes the last NAT rewrite, so that an ICMP error quotes the packet as it was sent.

use dataplane::memory::Packet;
use dataplane::wire::ethernet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::headers::at;
use crate::packet::rewrite::{Ends, Headers, rewrite};

/// What was translated last, in a network with services.
#[derive(Clone, Copy)]
pub struct Translated {
    pub(crate) headers: Headers,
    /// As it was.
    pub(crate) l2: ethernet::Header,
    pub(crate) old: Ends,
}

/// Makes the packet that was translated last what it was, so that its sender knows it again.
#[cold]
pub fn restore(state: &mut WorkerState, from: &Origin<'_>, packet: &mut Packet) {
    let translated = state.translated.take().filter(|_| from.services.is_some());
    if let Some(Translated { headers, l2, old }) = translated
        && let Some(ends) = Ends::read(packet.data(), &headers)
    {
        rewrite(packet, &headers, &ends, &old);
        if let Some(header) = at::<ethernet::Header>(packet, 0) {
            *header = l2;
        }
    }
}
