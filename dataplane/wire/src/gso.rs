//! Generic segmentation offload (GSO) in software: segments a packet as a device with TSO or USO
//! does (`net/ipv4/tcp_offload.c` and `udp_offload.c` of Linux are the reference for each field).
//!
//! [`Segmentation::plan`] validates the packet once, and sums what all segments have in common.
//! [`Segmentation::write`] then produces any segment, in any order, in one pass over its payload.

use std::ops::Range;

use thiserror::Error;
use zerocopy::FromBytes;
use zerocopy::byteorder::network_endian::{U16, U32};

use super::checksum::{self, Sum};
use super::layers::{Layers, Version};
use super::{ipv4, ipv6, protocol, tcp, udp};
use crate::offload::{Checksum, Gso, Offload};

/// How to write a segment's layer 4 checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Finish {
    /// The full checksum, computed while the payload is copied.
    Complete,
    /// Only the pseudo-header's sum; the egress device completes the checksum.
    Partial,
}

/// Why a frame cannot be segmented as its offload state asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SegmentationError {
    #[error("the packet is not a GSO packet")]
    NotSuper,
    #[error("the segment size is zero")]
    NoSize,
    #[error("the frame of {0} bytes holds no complete IP packet")]
    NotIp(usize),
    #[error("a fragment cannot be segmented")]
    Fragment,
    #[error("{gso:?} was asked for, but the packet is IP{version:?} with protocol {protocol}")]
    Mismatch { gso: Gso, version: Version, protocol: u8 },
    #[error("the layer 4 header does not fit in {0} bytes")]
    BadHeader(usize),
    #[error("the packet has no payload")]
    Empty,
    /// The partial checksum's offsets do not point at the TCP or UDP header that is being
    /// segmented.
    #[error(
        "the checksum starts at {start} with its field at {offset}, the layer 4 header at {l4}"
    )]
    Checksum { start: u16, offset: u16, l4: usize },
}

/// Why a segment can't be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum WriteError {
    #[error("segment {index} of {count}")]
    NoSegment { index: usize, count: usize },
    #[error("a segment of {needed} bytes in a slot of {available}")]
    TooSmall { needed: usize, available: usize },
    #[error("the frame shrank to {0} bytes since it was planned")]
    Shrank(usize),
}

/// A segmentation plan: what the segments of one GSO packet have in common.
#[derive(Clone, Copy, Debug)]
pub struct Segmentation {
    ip_fields: IpFields,
    l4_fields: TransportFields,
    l3: usize,
    l4: usize,
    payload_offset: usize,
    payload_end: usize,
    gso_size: usize,
    segment_count: usize,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum IpFields {
    V4 {
        /// The IPv4 ID of the first segment, which is incremented for each further one.
        identification: u16,
        /// The sum of the header without total length, identification and checksum.
        common_sum: Sum,
    },
    V6,
}

/// The layer 4 header fields that change per segment. `common_sum` is the checksum sum of the
/// pseudo-header and the header, excluding those fields, the lengths and the checksum.
#[derive(Clone, Copy, Debug)]
enum TransportFields {
    Tcp { sequence_number: u32, data_offset: u8, flags: u8, pseudo: Sum, common_sum: Sum },
    Udp { pseudo: Sum, common_sum: Sum },
}

impl Segmentation {
    /// Plans the segmentation of `frame`, a GSO packet from its Ethernet header on.
    ///
    /// # Errors
    /// [`SegmentationError`] if the frame does not match `offload`. Once planned, any frame can be
    /// segmented.
    pub fn plan(frame: &[u8], offload: Offload) -> Result<Self, SegmentationError> {
        if !offload.is_super() {
            return Err(SegmentationError::NotSuper);
        }
        let layers = Layers::of(frame).ok_or(SegmentationError::NotIp(frame.len()))?;
        Self::plan_layers(frame, &layers, offload)
    }

    /// Plans the segmentation of the IP packet at `layers`. Each segment repeats all that precedes it.
    #[inline(always)]
    pub(crate) fn plan_layers(
        frame: &[u8],
        layers: &Layers,
        offload: Offload,
    ) -> Result<Self, SegmentationError> {
        check_protocol(offload.gso, layers)?;
        check_checksum(offload, layers)?;
        let (l4_fields, header) = TransportFields::parse(frame, layers)?;
        let payload_start = layers.l4 + header;
        let gso_size = usize::from(offload.gso_size);
        if gso_size == 0 {
            return Err(SegmentationError::NoSize);
        }
        if payload_start >= layers.end {
            return Err(SegmentationError::Empty);
        }
        Ok(Self {
            ip_fields: IpFields::parse(frame, layers)?,
            l4_fields,
            l3: layers.l3,
            l4: layers.l4,
            payload_offset: payload_start,
            payload_end: layers.end,
            gso_size,
            segment_count: (layers.end - payload_start).div_ceil(gso_size),
        })
    }

    /// The number of segments, at least 1. A segment size of one byte gives up to 65,515, so limit
    /// it for untrusted senders.
    #[inline(always)]
    pub const fn count(&self) -> usize {
        self.segment_count
    }

    /// The total length of all segments in bytes, including their Ethernet headers.
    pub const fn total_len(&self) -> usize {
        self.payload_offset * self.segment_count + self.payload_end - self.payload_offset
    }

    /// The length of the longest segment in bytes, including its Ethernet header.
    #[inline]
    pub fn segment_len(&self) -> usize {
        self.payload_offset + self.gso_size.min(self.payload_end - self.payload_offset)
    }

    /// Writes segment `index` of the planned `frame` to the start of `buffer`; returns its length
    /// and its offload state.
    ///
    /// # Errors
    /// If there is no such segment, it does not fit, or the frame is not the planned one; `buffer`
    /// is untouched then.
    #[inline]
    pub fn write(
        &self,
        index: usize,
        frame: &[u8],
        buffer: &mut [u8],
        finish: Finish,
    ) -> Result<(usize, Offload), WriteError> {
        let payload_range = self.payload_range(index)?;
        let needed = self.payload_offset + payload_range.len();
        let (Some(headers), Some(source)) =
            (frame.get(..self.payload_offset), frame.get(payload_range))
        else {
            return Err(WriteError::Shrank(frame.len()));
        };
        let available = buffer.len();
        let segment = buffer.get_mut(..needed).ok_or(WriteError::TooSmall { needed, available })?;
        let (new_headers, target) = segment.split_at_mut(self.payload_offset);
        new_headers.copy_from_slice(headers);
        let sum = match finish {
            Finish::Complete => Some(checksum::copy_and_sum(source, target)),
            Finish::Partial => {
                target.copy_from_slice(source);
                None
            }
        };
        self.patch_headers(new_headers, index, source.len(), sum);
        Ok((needed, self.offload(finish)))
    }

    /// Where the payload of segment `index` lies in the GSO packet.
    #[inline(always)]
    fn payload_range(&self, index: usize) -> Result<Range<usize>, WriteError> {
        if index >= self.segment_count {
            return Err(WriteError::NoSegment { index, count: self.segment_count });
        }
        let start = self.payload_offset + index * self.gso_size;
        Ok(start..self.payload_end.min(start + self.gso_size))
    }

    /// Rewrites the headers for segment `index`, whose payload has `length` bytes. `payload` is the
    /// payload's checksum sum, or `None` to leave the checksum partial.
    #[inline(always)]
    fn patch_headers(&self, headers: &mut [u8], index: usize, length: usize, payload: Option<Sum>) {
        let l4_len = to_u16(self.payload_offset - self.l4 + length);
        let Some((network, transport)) = headers
            .get_mut(self.l3..)
            .and_then(|rest| rest.split_at_mut_checked(self.l4 - self.l3))
        else {
            return;
        };
        self.ip_fields.patch(network, index, l4_len);
        let position =
            Position { index, is_last: index + 1 == self.segment_count, gso_size: self.gso_size };
        self.l4_fields.patch(transport, position, l4_len, payload);
    }

    #[inline(always)]
    fn offload(&self, finish: Finish) -> Offload {
        match finish {
            Finish::Complete => Offload { checksum: Checksum::Verified, ..Offload::PLAIN },
            Finish::Partial => Offload {
                checksum: Checksum::Partial,
                csum_start: to_u16(self.l4),
                csum_offset: self.l4_fields.csum_offset(),
                ..Offload::PLAIN
            },
        }
    }
}

#[derive(Clone, Copy)]
struct Position {
    index: usize,
    is_last: bool,
    gso_size: usize,
}

impl IpFields {
    pub(crate) fn parse(frame: &[u8], layers: &Layers) -> Result<Self, SegmentationError> {
        if layers.version == Version::V6 {
            return Ok(Self::V6);
        }
        let ip_bytes = frame.get(layers.l3..layers.l4).unwrap_or_default();
        let (header, _) = ipv4::Header::ref_from_prefix(ip_bytes)
            .map_err(|_| SegmentationError::NotIp(frame.len()))?;
        let common_sum = Sum::of(ip_bytes)
            .without(Sum::word(header.total_length.get()))
            .without(Sum::word(header.identification.get()))
            .without(Sum::word(header.header_checksum.get()));
        Ok(Self::V4 { identification: header.identification.get(), common_sum })
    }

    /// Patches a segment's IP header, including any options or extension headers, for a layer 4
    /// length of `l4_len` bytes.
    #[inline(always)]
    pub(crate) fn patch(&self, header: &mut [u8], index: usize, l4_len: u16) {
        let length = to_u16(header.len()).wrapping_add(l4_len);
        match *self {
            Self::V4 { identification, common_sum } => {
                let Ok((header, _)) = ipv4::Header::mut_from_prefix(header) else { return };
                let id = identification.wrapping_add(to_u16(index));
                let sum = common_sum.combine(Sum::word(length)).combine(Sum::word(id));
                header.total_length = U16::new(length);
                header.identification = U16::new(id);
                header.header_checksum = sum.checksum();
            }
            Self::V6 => {
                let Ok((header, _)) = ipv6::Header::mut_from_prefix(header) else { return };
                header.payload_length = U16::new(length.wrapping_sub(to_u16(ipv6::HEADER_LEN)));
            }
        }
    }
}

impl TransportFields {
    /// Parses the TCP or UDP header, and returns its per-segment fields and its length in bytes.
    fn parse(frame: &[u8], layers: &Layers) -> Result<(Self, usize), SegmentationError> {
        let layer4 = frame.get(layers.l4..layers.end).unwrap_or_default();
        let pseudo_sum = checksum::pseudo_sum(frame, layers, 0);
        let parsed = match layers.protocol {
            protocol::TCP => Self::parse_tcp(layer4, pseudo_sum),
            _ => Self::parse_udp(layer4, pseudo_sum),
        };
        parsed.ok_or(SegmentationError::BadHeader(layer4.len()))
    }

    fn parse_tcp(layer4: &[u8], pseudo: Sum) -> Option<(Self, usize)> {
        let (header, _) = tcp::Header::ref_from_prefix(layer4).ok()?;
        let length = header.length()?;
        let &tcp::Header { data_offset, flags, .. } = header;
        let sequence_number = header.sequence_number.get();
        let common_sum = pseudo
            .combine(Sum::of(layer4.get(..length)?))
            .without(Sum::long(sequence_number))
            .without(Sum::word(u16::from_be_bytes([data_offset, flags])))
            .without(Sum::word(header.checksum.get()));
        Some((Self::Tcp { sequence_number, data_offset, flags, pseudo, common_sum }, length))
    }

    fn parse_udp(layer4: &[u8], pseudo: Sum) -> Option<(Self, usize)> {
        let (header, _) = udp::Header::ref_from_prefix(layer4).ok()?;
        let common_sum = pseudo
            .combine(Sum::word(header.source_port.get()))
            .combine(Sum::word(header.destination_port.get()));
        let length_matches = usize::from(header.length.get()) == layer4.len();
        length_matches.then_some((Self::Udp { pseudo, common_sum }, udp::HEADER_LEN))
    }

    #[inline(always)]
    const fn csum_offset(&self) -> u16 {
        match self {
            Self::Tcp { .. } => tcp::CHECKSUM_OFFSET,
            Self::Udp { .. } => udp::CHECKSUM_OFFSET,
        }
    }

    /// Patches the layer 4 header of a segment of `length` bytes, header included.
    #[inline(always)]
    fn patch(&self, header: &mut [u8], position: Position, length: u16, payload: Option<Sum>) {
        match *self {
            Self::Tcp { sequence_number, data_offset, flags, pseudo, common_sum } => {
                let Ok((header, _)) = tcp::Header::mut_from_prefix(header) else { return };
                let sequence = sequence_number.wrapping_add(position.sequence_offset());
                let flags = flags & position.tcp_flag_mask();
                header.sequence_number = U32::new(sequence);
                header.flags = flags;
                header.checksum = match payload {
                    None => pseudo.combine(Sum::word(length)).fold(),
                    Some(payload) => common_sum
                        .combine(Sum::long(sequence))
                        .combine(Sum::word(u16::from_be_bytes([data_offset, flags])))
                        .combine(Sum::word(length))
                        .combine(payload)
                        .checksum(),
                };
            }
            Self::Udp { pseudo, common_sum } => {
                let Ok((header, _)) = udp::Header::mut_from_prefix(header) else { return };
                // The UDP length is summed twice, since it appears in both the pseudo-header and
                // the UDP header.
                let length_sum = Sum::word(length);
                header.length = U16::new(length);
                header.checksum = match payload {
                    None => pseudo.combine(length_sum).fold(),
                    Some(payload) => common_sum
                        .combine(length_sum)
                        .combine(length_sum)
                        .combine(payload)
                        .udp_checksum(),
                };
            }
        }
    }
}

impl Position {
    /// The number of payload bytes in all earlier segments, which is added to the TCP sequence
    /// number.
    #[inline(always)]
    #[expect(clippy::cast_possible_truncation, reason = "below 65,536: it lies in an IP packet")]
    const fn sequence_offset(self) -> u32 {
        (self.index * self.gso_size) as u32
    }

    /// The mask of TCP flags that this segment keeps: CWR only in the first (RFC 3168, 6.1.2), FIN
    /// and PSH only in the last.
    #[inline(always)]
    const fn tcp_flag_mask(self) -> u8 {
        let cwr_mask = if self.index == 0 { 0xff } else { !tcp::CWR };
        let fin_mask = if self.is_last { 0xff } else { !(tcp::FIN | tcp::PSH) };
        cwr_mask & fin_mask
    }
}

/// Casts a length within an IP packet to 16 bits. It is below 65,536 plus the link-layer header.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "layers of an IP packet, see above")]
const fn to_u16(value: usize) -> u16 {
    value as u16
}

fn check_protocol(gso: Gso, layers: &Layers) -> Result<(), SegmentationError> {
    let Layers { version, protocol, .. } = *layers;
    let protocol_matches = match gso {
        Gso::Tcp4 => (version, protocol) == (Version::V4, protocol::TCP),
        Gso::Tcp6 => (version, protocol) == (Version::V6, protocol::TCP),
        Gso::Udp => protocol == protocol::UDP,
        Gso::None => false,
    };
    match (protocol_matches, layers.fragment) {
        (false, _) => Err(SegmentationError::Mismatch { gso, version, protocol }),
        (true, true) => Err(SegmentationError::Fragment),
        (true, false) => Ok(()),
    }
}

/// Rejects a partial checksum that is not that of the segmented TCP or UDP header, since it would
/// stay wrong in every segment.
fn check_checksum(offload: Offload, layers: &Layers) -> Result<(), SegmentationError> {
    let Offload { checksum, gso, csum_start: start, csum_offset: offset, .. } = offload;
    let expected_offset = if gso == Gso::Udp { udp::CHECKSUM_OFFSET } else { tcp::CHECKSUM_OFFSET };
    let is_transport_checksum = usize::from(start) == layers.l4 && offset == expected_offset;
    if checksum == Checksum::Partial && !is_transport_checksum {
        return Err(SegmentationError::Checksum { start, offset, l4: layers.l4 });
    }
    Ok(())
}
