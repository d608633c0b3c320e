//! The feature bits of a virtio-net device (virtio 1.2, 5.1.3 and 6).

use crate::offload::Capabilities;

/// The guest may send partial checksums, and accepts them.
const CSUM: u64 = 1 << 0;
const GUEST_CSUM: u64 = 1 << 1;
/// The guest accepts TCP GSO packets of both IP versions, and those with CWR.
const GUEST_TSO: u64 = 1 << 7 | 1 << 8;
const GUEST_ECN: u64 = 1 << 9;
/// The guest may send TCP GSO packets of both IP versions, those with CWR, and UDP GSO packets.
const HOST_GSO: u64 = 1 << 11 | 1 << 12 | 1 << 13 | 1 << 56;
const MRG_RXBUF: u64 = 1 << 15;
const MQ: u64 = 1 << 22;
const ANY_LAYOUT: u64 = 1 << 27;
const INDIRECT_DESC: u64 = 1 << 28;
const EVENT_IDX: u64 = 1 << 29;
const VERSION_1: u64 = 1 << 32;
const IN_ORDER: u64 = 1 << 35;

/// The features that heddle offers.
pub const OFFERED_FEATURES: u64 = CSUM
    | GUEST_CSUM
    | GUEST_TSO
    | GUEST_ECN
    | HOST_GSO
    | MRG_RXBUF
    | MQ
    | ANY_LAYOUT
    | INDIRECT_DESC
    | EVENT_IDX
    | VERSION_1
    | IN_ORDER;

/// The length of the virtio-net header with its count of buffers.
pub(super) const MAX_HEADER_LEN: usize = 12;

/// The features that a guest's driver has accepted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Features(pub(super) u64);

impl Features {
    #[inline(always)]
    pub(super) fn header_len(self) -> usize {
        if self.0 & (VERSION_1 | MRG_RXBUF) == 0 { MAX_HEADER_LEN - 2 } else { MAX_HEADER_LEN }
    }

    /// Whether the headers of the guest's frames have any content.
    #[inline(always)]
    pub(super) fn sends_offloads(self) -> bool {
        self.has(CSUM)
    }

    #[inline(always)]
    pub(super) fn accepts_offloads(self) -> bool {
        self.has(GUEST_CSUM)
    }

    pub(super) fn accepts_ecn(self) -> bool {
        self.has(GUEST_ECN)
    }

    pub(super) fn has_mergeable_buffers(self) -> bool {
        self.has(MRG_RXBUF)
    }

    pub(super) fn has_event_index(self) -> bool {
        self.has(EVENT_IDX)
    }

    pub(super) fn capabilities(self) -> Capabilities {
        let tcp_gso = self.has(GUEST_CSUM | GUEST_TSO);
        Capabilities { checksum: self.accepts_offloads(), tcp_gso, udp_gso: false }
    }

    #[inline(always)]
    fn has(self, features: u64) -> bool {
        self.0 & features == features
    }
}
