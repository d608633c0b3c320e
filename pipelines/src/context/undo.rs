//! Undoes the last NAT rewrite, so that an ICMP error quotes the packet as it was sent.

use dataplane::memory::Packet;
use dataplane::wire::ethernet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::headers::header_mut;
use crate::packet::rewrite::{Ends, Headers, rewrite};

/// The state of a packet before its last NAT rewrite.
#[derive(Clone, Copy)]
pub struct Translated {
    pub(crate) headers: Headers,
    pub(crate) l2: ethernet::Header,
    pub(crate) old_tuple: Ends,
}

/// Undoes the packet's last NAT rewrite, so that its sender recognises it in an ICMP error.
#[cold]
pub fn restore(state: &mut WorkerState, from: &Origin<'_>, packet: &mut Packet) {
    let translated = state.translated.take().filter(|_| from.services.is_some());
    if let Some(Translated { headers, l2, old_tuple }) = translated
        && let Some(ends) = Ends::read(packet.data(), &headers)
    {
        rewrite(packet, &headers, &ends, &old_tuple);
        if let Some(header) = header_mut::<ethernet::Header>(packet, 0) {
            *header = l2;
        }
    }
}
