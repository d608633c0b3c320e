//! ESP security associations (SAs): keys, sequence numbers and anti-replay windows.
//!
//! | shared state | writer | reader | freed |
//! |---|---|---|---|
//! | [`Outbound`]: sequence number, bytes | its worker in the [`OutboundSet`] | control | with the last snapshot that has it |
//! | [`Outbound`]: the port for NAT traversal | control | its worker | likewise |
//! | [`IvCounter`]: the range | control | its worker | likewise |
//! | [`SequenceMirror`] | the SA's worker | control, and the next process | with the process |
//! | [`Inbound`]: window, counters, last source | the owning worker | control | likewise |
//! | [`Inbound`]: the owner | workers, by compare-and-swap | workers | likewise |
//!
//! Sequence numbers are stored with the key and not in the worker's state: the counter lives as
//! long as the key, so no order of table updates can repeat a nonce.

mod inbound;
mod iv;
mod mirror;
mod outbound;
mod source;
mod window;

pub use inbound::{Inbound, Table};
pub use iv::{IvCounter, IvPrefix, MAX_RANDOM_IVS};
pub use mirror::SequenceMirror;
pub use outbound::{Outbound, OutboundSet, UdpEncap};
pub use window::{DEFAULT_SIZE, SIZES, Window};

use dataplane::ids::Spi;

/// The additional authenticated data: the SPI and the sequence number, which has 64 bits with ESN
/// (RFC 4106, 5).
pub(crate) struct Aad {
    bytes: [u8; 16],
    len: usize,
}

impl Aad {
    #[inline(always)]
    pub(crate) fn new(spi: Spi, number: u64, extended: bool) -> Self {
        let number = if extended { number } else { number << 32 };
        let bytes = u128::from(spi.to_u32()) << 96 | u128::from(number) << 32;
        Self { bytes: bytes.to_be_bytes(), len: if extended { 12 } else { 8 } }
    }

    #[inline(always)]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
