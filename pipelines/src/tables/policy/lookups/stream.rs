//! Pending queries over TCP.
//!
//! The endpoint can inject segments into the connection. So a segment passes to the server only if
//! it is empty, or has the exact query at the start of the stream. A worker passes the server's data
//! only in order, and keeps a digest of it.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

use dataplane::wire::tcp;

use super::{EMPTY, PendingLookup, PendingLookups, Slot, Transport};
use crate::packet::address::Address;

/// The digest of no bytes. It marks a connection that the server has accepted.
const INITIAL_DIGEST: u64 = 1;
/// The Mersenne prime 2⁶¹ − 1.
const MODULUS: u64 = (1 << 61) - 1;
const MODULUS_BITS: u32 = MODULUS.count_ones();

/// A segment between one of the endpoint's ports and port 53 of a server.
pub(crate) struct LookupSegment<'p> {
    pub(crate) server: Address,
    pub(crate) local_port: u16,
    pub(crate) header: &'p tcp::Header,
    pub(crate) payload: &'p [u8],
}

impl PendingLookups {
    /// Lets a connection pass from `local_port` to TCP port 53 of `server`, with one query, which
    /// has no length prefix here. `None` if too many are pending.
    pub fn begin_stream(
        self: &Arc<Self>,
        server: IpAddr,
        local_port: u16,
        query: &[u8],
    ) -> Option<PendingLookup> {
        let server = server.into();
        let id = self.stream_id(server, local_port);
        self.claim(id, self.message_digest(query), server, Transport::Stream)
    }

    pub(crate) fn has_sent_segment(&self, segment: &LookupSegment<'_>) -> bool {
        let Some(slot) = self.slot_of(segment) else { return false };
        let LookupSegment { header, payload, .. } = *segment;
        let sequence = header.sequence_number.get();
        // A second connection with another initial sequence number could skip part of the query.
        if header.has(tcp::SYN) {
            let position = position_of(sequence.wrapping_add(1));
            let first = slot.query_position.compare_exchange(EMPTY, position, Relaxed, Relaxed);
            return payload.is_empty() && first.err().is_none_or(|first| first == position);
        }
        payload.is_empty()
            || slot.response.load(Acquire) != EMPTY
                && slot.query_position.load(Relaxed) == position_of(sequence)
                && slot.query.load(Acquire) == self.extend_digest(INITIAL_DIGEST, payload)
    }

    /// Records a segment from the server. Returns whether it may pass.
    pub(crate) fn accept_segment(&self, segment: &LookupSegment<'_>) -> bool {
        let Some(slot) = self.slot_of(segment) else { return false };
        let LookupSegment { header, payload, .. } = *segment;
        let sequence = header.sequence_number.get();
        let digest = slot.response.load(Acquire);
        let acknowledged = position_of(header.acknowledgment_number.get());
        if header.has(tcp::SYN)
            && digest == EMPTY
            && slot.query_position.load(Relaxed) == acknowledged
        {
            slot.next_sequence.store(sequence.wrapping_add(1), Relaxed);
            slot.response.store(INITIAL_DIGEST, Release);
        }
        if payload.is_empty() {
            return true;
        }
        let known_len = slot.next_sequence.load(Relaxed).wrapping_sub(sequence);
        // The server retransmits a segment that has arrived early.
        if digest == EMPTY || known_len.cast_signed() < 0 {
            return false;
        }
        if let Some(new_bytes) = payload.get(known_len as usize..) {
            let new_len = u32::try_from(new_bytes.len()).unwrap_or_default();
            slot.next_sequence.fetch_add(new_len, Relaxed);
            slot.response.store(self.extend_digest(digest, new_bytes), Release);
        }
        true
    }

    /// The digest of a stream that has one message (RFC 1035, 4.2.2).
    pub(super) fn message_digest(&self, message: &[u8]) -> u64 {
        let length = u16::try_from(message.len()).unwrap_or_default().to_be_bytes();
        self.extend_digest(self.extend_digest(INITIAL_DIGEST, &length), message)
    }

    /// A polynomial at a secret point, so that the result does not depend on the segmentation. It is
    /// never [`EMPTY`].
    fn extend_digest(&self, digest: u64, bytes: &[u8]) -> u64 {
        let point = u128::from(self.hash(Transport::Stream) & MODULUS);
        let reduce = |value: u128| (value & u128::from(MODULUS)) + (value >> MODULUS_BITS);
        let extend = |digest, byte: &u8| reduce(reduce(digest * point + u128::from(*byte) + 1));
        u64::try_from(bytes.iter().fold(digest.into(), extend)).unwrap_or(u64::MAX)
    }

    fn slot_of(&self, segment: &LookupSegment<'_>) -> Option<&Slot> {
        self.slots_with(self.stream_id(segment.server, segment.local_port)).next()
    }

    fn stream_id(&self, server: Address, local_port: u16) -> u64 {
        self.hash((Transport::Stream, server, local_port))
    }
}

/// A sequence number as a value that is not [`EMPTY`].
fn position_of(sequence: u32) -> u64 {
    u64::from(sequence) + 1
}
