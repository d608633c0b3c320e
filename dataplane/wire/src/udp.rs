//! The user datagram protocol (RFC 768).

use derive_more::Display;
use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Length of the header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();
/// Where the checksum is, in bytes from the header's start.
pub const CHECKSUM_OFFSET: u16 = 6;

/// The header of a datagram.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Display)]
#[repr(C)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[display("UDP {source_port} > {destination_port}, length {length}")]
pub struct Header {
    /// The sender's port, or zero.
    pub source_port: U16,
    /// The receiver's port.
    pub destination_port: U16,
    /// Bytes of header and data.
    pub length: U16,
    /// The checksum of the pseudo-header, header and data; zero means none, over IPv4 only (RFC
    /// 8200, 8.1).
    pub checksum: U16,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_layout_matches_the_specification() {
        let mut reference = etherparse::UdpHeader::without_ipv4_checksum(4097, 53, 22).unwrap();
        reference.checksum = 0xbeef;
        let bytes = reference.to_bytes();
        let header = Header::ref_from_bytes(&bytes).unwrap();
        assert_eq!(header.to_string(), "UDP 4097 > 53, length 30");
        let checksum_offset = usize::from(CHECKSUM_OFFSET);
        assert_eq!(bytes[checksum_offset..checksum_offset + 2], header.checksum.to_bytes());
        assert!(Header::ref_from_prefix(&bytes[..7]).is_err());
    }
}
