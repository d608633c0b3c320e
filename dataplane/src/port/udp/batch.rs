//! Several UDP datagrams in one packet, as the kernel segments and coalesces them.

use super::outer::OuterHeaders;
use crate::memory::Packet;
use crate::offload::{Checksum, Gso, Offload};
use crate::wire::esp;

/// The layout of a packet that has the payloads of several datagrams behind one set of Ethernet, IP
/// and UDP headers. All payloads but the last have one length. The lengths in the headers are not
/// used.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Batch {
    /// The length of the headers, in bytes.
    pub headers_len: usize,
    /// The length of each payload but the last, in bytes; not zero.
    pub payload_len: usize,
}

impl Batch {
    /// The offload state that marks a batch with payloads of this length.
    pub const fn offload(payload_len: u16) -> Offload {
        let (checksum, gso) = (Checksum::Verified, Gso::Udp);
        Offload { checksum, gso, gso_size: payload_len, ..Offload::PLAIN }
    }

    /// The length of a packet's Ethernet, IP and UDP headers; zero if it has others.
    pub(crate) fn headers_len(packet: &Packet) -> usize {
        OuterHeaders::of(packet.data()).map_or(0, |address| address.headers_len)
    }

    /// The layout of a received packet, if it holds GRO-coalesced datagrams for the ESP port, 4500. Any other GSO packet
    /// on the underlay comes from a VXLAN device, and its segment size refers to the inner packet.
    #[inline]
    pub fn received(packet: &Packet) -> Option<Self> {
        let size = packet.offload.gso_size;
        if size == 0 || packet.offload != Self::offload(size) {
            return None;
        }
        let address =
            OuterHeaders::of(packet.data()).filter(|outer| outer.to.port == esp::UDP_PORT)?;
        Some(Self { headers_len: address.headers_len, payload_len: size.into() })
    }
}
