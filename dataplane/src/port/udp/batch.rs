//! Several UDP datagrams in one packet, as the kernel segments and coalesces them.

use super::outer::OuterHeaders;
use crate::memory::Packet;
use crate::offload::{Checksum, Gso, Offload};
use crate::wire::esp;

/// The layout of a UDP GSO or GRO batch: the payloads of several datagrams behind one set of
/// Ethernet, IP and UDP headers. All payloads but the last have the same length. The length fields
/// in the headers are ignored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Batch {
    /// The length of the headers, in bytes.
    pub headers_len: usize,
    /// The length of each payload but the last, in bytes; not zero.
    pub payload_len: usize,
}

impl Batch {
    /// The offload state that marks a batch with payloads of this length.
    pub const fn offload(payload_len: u16) -> Offload {
        let checksum = Checksum::Verified;
        let gso = Gso::Udp;
        Offload { checksum, gso, gso_size: payload_len, ..Offload::PLAIN }
    }

    /// The total length of a packet's Ethernet, IP and UDP headers; zero if it does not start with
    /// those headers.
    pub(crate) fn headers_len(packet: &Packet) -> usize {
        OuterHeaders::parse(packet.data()).map_or(0, |address| address.headers_len)
    }

    /// The layout of a received packet, if it holds GRO-coalesced datagrams for the ESP port, 4500.
    /// Any other GSO packet on the underlay is not a batch: it comes from a VXLAN device, and its
    /// segment size refers to the inner packet.
    #[inline]
    pub fn received(packet: &Packet) -> Option<Self> {
        let gso_size = packet.offload.gso_size;
        if gso_size == 0 || packet.offload != Self::offload(gso_size) {
            return None;
        }
        let address = OuterHeaders::parse(packet.data())
            .filter(|outer| outer.destination.port == esp::UDP_PORT)?;
        Some(Self { headers_len: address.headers_len, payload_len: gso_size.into() })
    }
}
