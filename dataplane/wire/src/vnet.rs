//! The header that a kernel device puts before each packet when offloads are on (virtio 1.2,
//! 5.1.6; `struct virtio_net_hdr` of `linux/virtio_net.h`), in its legacy form of 10 bytes.

use thiserror::Error;
use zerocopy::byteorder::{NativeEndian, U16};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{tcp, udp};
use crate::offload::{Checksum, Gso, Offload};

/// Length of the header, in bytes.
pub const HEADER_LEN: usize = size_of::<Header>();

/// In [`Header::flags`]: the checksum is partial.
const NEEDS_CSUM: u8 = 1;
/// In [`Header::flags`]: the checksum was verified.
const DATA_VALID: u8 = 2;

/// The values of [`Header::gso_type`].
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const GSO_UDP_L4: u8 = 5;
/// A flag in [`Header::gso_type`] for TCP: CWR is set, and only the first segment keeps it.
pub const GSO_ECN: u8 = 0x80;

/// The header before a packet. Fields are in the machine's byte order, which is what TAP and
/// AF_PACKET use unless told otherwise (`TUNSETVNETLE`, `TUNSETVNETBE`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C)]
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
pub struct Header {
    /// The checksum flags.
    pub flags: u8,
    /// The segmentation type.
    pub gso_type: u8,
    /// The total length of a GSO packet's headers in bytes. It is only a hint.
    pub hdr_len: U16<NativeEndian>,
    /// Payload bytes of each segment.
    pub gso_size: U16<NativeEndian>,
    /// Where to start summing, in bytes from the frame's start.
    pub csum_start: U16<NativeEndian>,
    /// Where the checksum field is, in bytes from `csum_start`.
    pub csum_offset: U16<NativeEndian>,
}

/// An invalid virtio-net header from a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum VnetError {
    /// The checksum would lie behind the packet's end.
    #[error("checksum at {start} + {offset} does not fit in a packet of {length} bytes")]
    ChecksumOutside {
        /// The checksum's start.
        start: u16,
        /// The field's offset from that start.
        offset: u16,
        /// The packet's length in bytes.
        length: usize,
    },
    /// The GSO type was not negotiated with the device.
    #[error("unknown segmentation type {0:#04x}")]
    UnknownGso(u8),
    /// A GSO packet has a segment size of zero.
    #[error("segmentation type {0:#04x} with a segment size of zero")]
    NoSize(u8),
}

impl Header {
    /// Decodes the offload state of the following packet of `frame_len` bytes.
    ///
    /// # Errors
    /// If the checksum lies outside the packet, or the GSO type is unknown.
    #[inline]
    pub fn to_offload(&self, frame_len: usize) -> Result<Offload, VnetError> {
        let gso = self.gso()?;
        let mut offload = Offload { gso, ..Offload::PLAIN };
        if gso != Gso::None {
            offload.gso_size = self.gso_size.get();
        }
        if self.flags & NEEDS_CSUM != 0 {
            (offload.csum_start, offload.csum_offset) = self.checksum_offsets(frame_len)?;
            offload.checksum = Checksum::Partial;
        } else if self.flags & DATA_VALID != 0 {
            offload.checksum = Checksum::Verified;
        }
        Ok(offload)
    }

    /// Encodes the virtio-net header for `frame`, which must include at least all protocol headers.
    ///
    /// The kernel accepts a GSO packet only if its checksum is partial, which holds for packets
    /// from a kernel or from [`gro`](super::gro).
    #[inline]
    pub fn from_offload(offload: Offload, frame: &[u8]) -> Self {
        let mut header = Self::default();
        match offload.checksum {
            Checksum::Unverified => {}
            Checksum::Verified => header.flags = DATA_VALID,
            Checksum::Partial => {
                header.flags = NEEDS_CSUM;
                header.csum_start = U16::new(offload.csum_start);
                header.csum_offset = U16::new(offload.csum_offset);
            }
        }
        if offload.is_super() {
            header.set_gso_fields(offload, frame);
        }
        header
    }

    #[inline]
    fn set_gso_fields(&mut self, offload: Offload, frame: &[u8]) {
        let start = usize::from(offload.csum_start);
        let layer4 = frame.get(start..).unwrap_or_default();
        let l4_len = match offload.gso {
            Gso::Udp => udp::HEADER_LEN,
            _ => tcp_header_len(layer4),
        };
        self.gso_type = gso_type(offload.gso, layer4);
        self.gso_size = U16::new(offload.gso_size);
        self.hdr_len = U16::new(u16::try_from(start + l4_len).unwrap_or(u16::MAX));
    }

    #[inline(always)]
    fn gso(&self) -> Result<Gso, VnetError> {
        let gso = match self.gso_type {
            GSO_NONE => return Ok(Gso::None),
            kind if kind & !GSO_ECN == GSO_TCPV4 => Gso::Tcp4,
            kind if kind & !GSO_ECN == GSO_TCPV6 => Gso::Tcp6,
            GSO_UDP_L4 => Gso::Udp,
            unknown => return Err(VnetError::UnknownGso(unknown)),
        };
        if self.gso_size.get() == 0 { Err(VnetError::NoSize(self.gso_type)) } else { Ok(gso) }
    }

    #[inline(always)]
    fn checksum_offsets(&self, length: usize) -> Result<(u16, u16), VnetError> {
        let start = self.csum_start.get();
        let offset = self.csum_offset.get();
        if usize::from(start) + usize::from(offset) + 2 > length {
            return Err(VnetError::ChecksumOutside { start, offset, length });
        }
        Ok((start, offset))
    }
}

/// The TCP header's length in bytes, or the minimum if the header is missing.
#[inline(always)]
fn tcp_header_len(layer4: &[u8]) -> usize {
    tcp::Header::ref_from_prefix(layer4)
        .ok()
        .and_then(|(header, _)| header.length())
        .unwrap_or(tcp::HEADER_LEN)
}

#[inline(always)]
fn gso_type(gso: Gso, layer4: &[u8]) -> u8 {
    let tcp_type = match gso {
        Gso::None => return GSO_NONE,
        Gso::Udp => return GSO_UDP_L4,
        Gso::Tcp4 => GSO_TCPV4,
        Gso::Tcp6 => GSO_TCPV6,
    };
    match tcp::Header::ref_from_prefix(layer4) {
        Ok((header, _)) if header.has(tcp::CWR) => tcp_type | GSO_ECN,
        _ => tcp_type,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vnet_header(flags: u8, gso_type: u8, gso_size: u16, start: u16, offset: u16) -> Header {
        let [gso_size, csum_start, csum_offset] = [gso_size, start, offset].map(U16::new);
        Header { flags, gso_type, hdr_len: U16::ZERO, gso_size, csum_start, csum_offset }
    }

    const TCP_GSO: Offload =
        Offload { gso: Gso::Tcp4, gso_size: 1448, ..crate::testing::partial_offload(34, 16) };

    #[test]
    fn header_layout_matches_the_kernel() {
        let frame = [0x80; 100];
        let encoded = Header::from_offload(TCP_GSO, &frame);
        let u16_fields = [34u16 + 32, 1448, 34, 16];
        assert_eq!(encoded.as_bytes(), [&[1, 0x81], u16_fields.as_bytes()].concat());
    }

    #[test]
    fn offload_states_round_trip() {
        let verified = Offload { checksum: Checksum::Verified, ..Offload::PLAIN };
        let udp = Offload { gso: Gso::Udp, csum_offset: 6, ..TCP_GSO };
        let tcp6 = Offload { gso: Gso::Tcp6, ..TCP_GSO };
        for offload in [TCP_GSO, udp, tcp6, Offload::PLAIN, verified] {
            let encoded = Header::from_offload(offload, &[0; 100]);
            assert_eq!(encoded.to_offload(100), Ok(offload));
        }
        assert_eq!(Header::from_offload(udp, &[0; 100]).hdr_len.get(), 42);
    }

    #[test]
    fn vnet_header_for_gso_is_encoded_even_if_the_frame_is_truncated() {
        let encoded = Header::from_offload(TCP_GSO, &[]);
        assert_eq!((encoded.gso_type, encoded.hdr_len.get()), (GSO_TCPV4, 54));
        let out_of_range = Offload { csum_start: u16::MAX, ..TCP_GSO };
        assert_eq!(Header::from_offload(out_of_range, &[]).hdr_len.get(), u16::MAX);
    }

    #[test]
    fn checksum_offsets_outside_the_packet_are_rejected() {
        assert!(vnet_header(1, 0, 0, 34, 16).to_offload(52).is_ok());
        for (start, offset, length) in [(34, 16, 51), (u16::MAX, u16::MAX, 65_535), (0, 0, 1)] {
            let expected = VnetError::ChecksumOutside { start, offset, length };
            assert_eq!(vnet_header(1, 0, 0, start, offset).to_offload(length), Err(expected));
        }
        assert!(vnet_header(2, 0, 0, 34, 16).to_offload(20).is_ok(), "not looked at");
    }

    #[test]
    fn unknown_gso_types_and_zero_sizes_are_rejected() {
        for kind in [2, 3, 6, 0x20, 0x40, 0x80, 0x83, 0x85, 0xff] {
            let expected = Err(VnetError::UnknownGso(kind));
            assert_eq!(vnet_header(1, kind, 1448, 34, 16).to_offload(100), expected);
        }
        for kind in [1, 4, 5, 0x81, 0x84] {
            let expected = Err(VnetError::NoSize(kind));
            assert_eq!(vnet_header(1, kind, 0, 34, 16).to_offload(100), expected);
        }
    }
}
