//! IPsec ESP (RFC 4303) around VXLAN's UDP datagram, in transport mode, with or without UDP
//! encapsulation (RFC 3948).
//!
//! On transmit, [`tunnel`](crate::tunnel) writes the outer headers with a gap, [`wrap`] puts the
//! ESP header there, and [`encrypt`] runs later for the whole batch. On receive, [`open`] decrypts
//! before the packet is parsed. The walk therefore sees one packet format. A decrypted packet is
//! recognised by its ingress port: the peer's, which a cleartext packet gets only after
//! decapsulation.
//!
//! | shared state | writer | reader | freed |
//! |---|---|---|---|
//! | [`Outbound`]: sequence number, bytes | the one worker whose it is in its [`Sealing`] | control | with the last tables that have it |
//! | [`Inbound`]: window, counters | its owner | control | likewise |
//! | [`Inbound`]: the owner | workers, by compare-and-swap | workers | likewise |
//!
//! Sequence numbers are stored with the key and not in the worker's state: the counter lives as
//! long as the key, so no order of table updates can repeat a nonce.
//!
//! Deviation: padding bytes are not inspected, since the ICV covers them (RFC 4303, 2.4 asks for it
//! where nothing else detects cut-and-paste attacks).

mod carrier;
mod inbound;
mod open;
mod outbound;
mod seal;
#[cfg(all(test, not(loom)))]
mod tests;
mod window;

pub use inbound::{Inbound, Table};
pub use open::open;
pub use outbound::{InUdp, Outbound, Sealing};
pub use seal::{encrypt, wrap};
pub use window::{DEFAULT_SIZE, SIZES, Window};

use dataplane::ids::Spi;

/// What the ICV covers without being encrypted: SPI and sequence number, of an extended one all 64
/// bits (RFC 4106, 5).
struct Covered {
    bytes: [u8; 16],
    len: usize,
}

impl Covered {
    #[inline(always)]
    fn new(spi: Spi, number: u64, extended: bool) -> Self {
        let number = if extended { number } else { number << 32 };
        let bytes = u128::from(spi.to_u32()) << 96 | u128::from(number) << 32;
        Self { bytes: bytes.to_be_bytes(), len: if extended { 12 } else { 8 } }
    }

    #[inline(always)]
    fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}
