//! The encapsulating security payload (RFC 4303), with an explicit initialisation vector and an
//! integrity check value as AES-GCM (RFC 4106) and ChaCha20-Poly1305 (RFC 7634) have them.
//!
//! ```text
//! | SPI | sequence number | IV | payload | padding | pad length | next header | ICV |
//!   4     4                 8    ?         0 to 3    1            1             16
//!                              |------------------ encrypted -----------------|
//! ```

use derive_more::Display;
use zerocopy::byteorder::network_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Length of the header with its initialisation vector, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();
/// Length of pad length and next header, in bytes.
pub const TRAILER_LEN: usize = size_of::<Trailer>();
/// Length of the integrity check value, in bytes.
pub const ICV_LEN: usize = 16;
/// The trailer ends at a multiple of this many bytes (RFC 4303, 2.4).
pub const ALIGNMENT: usize = 4;

/// The UDP port for ESP in UDP (RFC 3948, 2.1).
pub const UDP_PORT: u16 = 4500;

/// The lowest unreserved SPI (RFC 4303, 2.1). In UDP, zero marks IKE instead of ESP (RFC 3948,
/// 2.2).
pub const FIRST_SPI: u32 = crate::ids::Spi::MIN_UNRESERVED;

/// The ESP header with the IV, before the encrypted part.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[repr(C)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[display("ESP {spi:#010x}, sequence number {sequence_number}")]
pub struct Header {
    /// The security parameters index, which identifies the receiver's SA.
    pub spi: U32,
    /// The low 32 bits of the sequence number. The high bits of an extended one are not sent.
    pub sequence_number: U32,
    /// The IV. Together with the key's salt it forms the AEAD nonce, so it must never repeat under
    /// one key (RFC 4106, 3.1).
    pub initialization_vector: U64,
}

/// The encrypted trailer, after the payload and its padding.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned,
)]
#[repr(C)]
pub struct Trailer {
    /// The number of padding bytes, whose values are 1, 2, 3 and so on (RFC 4303, 2.4).
    pub pad_length: u8,
    /// The payload's protocol: see [`protocol`](super::protocol).
    pub next_header: u8,
}

/// The number of padding bytes that follow a payload of `len` bytes.
#[inline(always)]
pub const fn padding(len: usize) -> usize {
    (len + TRAILER_LEN).wrapping_neg() % ALIGNMENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_layout_matches_the_specification() {
        // The SPI, sequence number and IV of the example in RFC 7634, appendix A.
        let bytes = [1, 2, 3, 4, 0, 0, 0, 5, 0x10, 0x11, 0x12, 0x13, 0x14, 0x15, 0x16, 0x17];
        let header = Header::ref_from_bytes(&bytes).unwrap();
        assert_eq!(header.to_string(), "ESP 0x01020304, sequence number 5");
        assert_eq!(header.initialization_vector.get(), 0x1011_1213_1415_1617);
        assert_eq!((HEADER_LEN, TRAILER_LEN), (16, 2));
    }

    #[test]
    fn padding_aligns_the_trailer() {
        for (len, expected) in [(0, 2), (1, 1), (2, 0), (3, 3), (67, 3), (1_450, 0), (1_451, 3)] {
            assert_eq!(padding(len), expected, "of {len} bytes");
            assert_eq!((len + expected + TRAILER_LEN) % ALIGNMENT, 0);
        }
    }
}
