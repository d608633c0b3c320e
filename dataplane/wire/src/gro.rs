//! Generic receive offload (GRO): coalesces a run of segments into one GSO packet without copying.
//! The first segment's headers are patched, and the other payloads follow it in one vectored write.
//!
//! The rules are those of Linux's GRO, so that a forwarded flow is unchanged: segmenting the GSO
//! packet restores the segments. Segments of a run have the same addresses, ports, acknowledgement,
//! window, TCP options, ECN, DF, TTL and link header; they are in sequence and of one size; IPv4
//! identifications increase by one, or stay the same with DF, where they are meaningless (RFC 6864,
//! 4.1). PSH, FIN and a shorter segment end a run; SYN, RST, URG, CWR, IPv4 options, IPv6 extension
//! headers and fragments are never part of one. A segment with a bad checksum is sent alone and
//! unchanged.

use std::ops::Range;

use zerocopy::FromBytes;
use zerocopy::byteorder::network_endian::{U16, U32};

use super::checksum::{self, Sum};
use super::layers::{Layers, Version};
use super::{ipv4, ipv6, protocol, tcp, udp};
use crate::offload::{Checksum, Gso, Offload};

/// The longest headers of a segment: Ethernet with two tags, IPv6, TCP with all options.
const MAX_HEADERS_LEN: usize = 22 + 40 + 60;

/// The maximum length of a coalesced packet, including the link header, so that every offset and
/// length fits 16 bits.
const MAX_FRAME_LEN: usize = 65_535;

/// The maximum number of datagrams per GSO packet. It equals the kernel's GRO limit
/// (`UDP_GRO_CNT_MAX`), and its limit for packets with a virtio-net header before Linux 6.9
/// (`UDP_MAX_SEGMENTS`, 128 since then).
const MAX_DATAGRAMS: usize = 64;

/// Consecutive segments of one flow (a *run*) that are coalesced into one GSO packet.
#[derive(Clone, Debug)]
pub struct Run {
    /// The first segment's original headers.
    headers: [u8; MAX_HEADERS_LEN],
    head: Segment,
    /// The first segment's offload state, which applies if nothing is coalesced with it.
    offload: Offload,
    /// Payload bytes of all segments.
    payload_len: usize,
    ip_ids: Ipv4IdSequence,
    /// The PSH and FIN flags of the last segment.
    final_flags: u8,
    has_ended: bool,
}

/// A parsed TCP segment or UDP datagram that GRO may coalesce.
#[derive(Clone, Copy, Debug)]
struct Segment {
    layers: Layers,
    gso: Gso,
    /// The offset of the payload in the frame. The payload extends to the end of the IP packet.
    payload_at: usize,
    /// The payload size of each segment. A frame that is already a GSO packet holds several
    /// segments.
    segment_size: usize,
    /// The TCP sequence number of the first byte; zero for UDP.
    sequence_number: u32,
    /// The TCP control bits; zero for UDP.
    flags: u8,
}

/// Tracks whether the IPv4 IDs of the coalesced segments increment or stay constant.
#[derive(Clone, Copy, Debug)]
struct Ipv4IdSequence {
    last_id: u16,
    /// Whether the IPv4 ID is the same in all segments; `None` until the second segment.
    is_constant: Option<bool>,
}

impl Run {
    /// Starts coalescing with `frame` as the first segment; `None` if no other segment could follow
    /// it.
    ///
    /// It verifies an unverified checksum, which [`Run::finish`] then reports as verified.
    #[inline]
    pub fn start(frame: &[u8], mut offload: Offload) -> Option<Self> {
        let head = Segment::parse(frame, offload)?;
        // Do not coalesce after a padded frame, because its Ethernet padding would end up in the
        // middle of the GSO packet.
        let is_unpadded = head.layers.end == frame.len();
        let can_extend =
            head.flags & (tcp::PSH | tcp::FIN) == 0 && head.payload_len() % head.segment_size == 0;
        if !is_unpadded || !can_extend || !has_valid_checksums(frame, &head.layers, offload) {
            return None;
        }
        if offload.checksum == Checksum::Unverified {
            offload.checksum = Checksum::Verified;
        }
        let mut headers = [0; MAX_HEADERS_LEN];
        headers.get_mut(..head.payload_at)?.copy_from_slice(frame.get(..head.payload_at)?);
        Some(Self {
            headers,
            head,
            offload,
            payload_len: head.payload_len(),
            ip_ids: Ipv4IdSequence::starting_at(frame, &head),
            final_flags: 0,
            has_ended: false,
        })
    }

    /// Adds `frame` to the GSO packet if it is the flow's next segment, and returns the byte range
    /// of its payload, without Ethernet padding. Otherwise it changes nothing.
    #[inline]
    pub fn accept(&mut self, frame: &[u8], offload: Offload) -> Option<Range<usize>> {
        self.accept_if(frame, offload, |next| has_valid_checksums(frame, &next.layers, offload))
    }

    /// Appends `frame` to the coalesced TCP packet in `merged`, if it is the next segment and its
    /// payload fits. `merged` must hold the [bytes coalesced so far](Self::frame_len). The checksum
    /// is verified while the payload is copied.
    #[inline]
    pub fn append(&mut self, frame: &[u8], merged: &mut [u8]) -> bool {
        let free_space = merged.get_mut(self.frame_len()..).unwrap_or_default();
        let copy_and_verify = |next: &Segment| {
            let Layers { l4, end, protocol, .. } = next.layers;
            let header = &frame[l4..next.payload_at];
            let payload = &frame[next.payload_at..end];
            let sum = checksum::pseudo_sum(frame, &next.layers, to_u16(end - l4));
            protocol == protocol::TCP
                && payload.len() <= free_space.len()
                && has_valid_ip_header(frame, &next.layers)
                && sum
                    .combine(Sum::of(header))
                    .combine(checksum::copy_and_sum(payload, free_space))
                    .is_right()
        };
        self.accept_if(frame, Offload::PLAIN, copy_and_verify).is_some()
    }

    /// Like [`Run::accept`], with `is_valid` as the checksum test. It is called only for a segment
    /// that can otherwise be coalesced.
    #[inline(always)]
    fn accept_if(
        &mut self,
        frame: &[u8],
        offload: Offload,
        is_valid: impl FnOnce(&Segment) -> bool,
    ) -> Option<Range<usize>> {
        if self.has_ended {
            return None;
        }
        let next = Segment::parse(frame, offload)?;
        let merged_len = self.payload_len + next.payload_len();
        let can_merge = next.layers.l4 == self.head.layers.l4
            && next.payload_at == self.head.payload_at
            && self.is_next_segment(&next)
            && self.head.payload_at + merged_len <= MAX_FRAME_LEN
            && (next.gso != Gso::Udp || merged_len <= self.head.segment_size * MAX_DATAGRAMS)
            && self.same_flow(frame);
        let ip_ids = self.ip_ids.followed_by(frame, &next)?;
        if !can_merge || !is_valid(&next) {
            return None;
        }
        self.ip_ids = ip_ids;
        self.payload_len = merged_len;
        self.final_flags = next.flags & (tcp::PSH | tcp::FIN);
        self.has_ended = self.final_flags != 0 || next.payload_len() % self.head.segment_size != 0;
        Some(next.payload_at..next.layers.end)
    }

    /// Whether the coalesced segments are UDP datagrams.
    #[inline(always)]
    pub const fn is_udp(&self) -> bool {
        matches!(self.head.gso, Gso::Udp)
    }

    /// Whether another segment may still follow.
    #[inline(always)]
    pub const fn is_open(&self) -> bool {
        !self.has_ended
    }

    /// The length in bytes of the coalesced packet: the first frame and the payloads of all
    /// following segments.
    #[inline(always)]
    pub const fn frame_len(&self) -> usize {
        self.head.payload_at + self.payload_len
    }

    /// Rewrites the headers of `head`, the first segment, to describe the whole coalesced packet,
    /// and returns that packet's offload state.
    ///
    /// If nothing was coalesced, the bytes and the state are unchanged, except that an unverified
    /// checksum is now marked as verified.
    #[inline]
    pub fn finish(self, head: &mut [u8]) -> Offload {
        if self.payload_len == self.head.payload_len() {
            return self.offload;
        }
        let Segment { layers, gso, payload_at, segment_size, .. } = self.head;
        let l4_len = to_u16(payload_at - layers.l4 + self.payload_len);
        let pseudo_header_sum = checksum::pseudo_sum(head, &layers, l4_len).fold();
        set_ip_length(head, &layers, l4_len);
        let l4_bytes = head.get_mut(layers.l4..).unwrap_or_default();
        let csum_offset = if gso == Gso::Udp {
            finish_udp(l4_bytes, l4_len, pseudo_header_sum)
        } else {
            finish_tcp(l4_bytes, self.final_flags, pseudo_header_sum)
        };
        Offload {
            checksum: Checksum::Partial,
            gso,
            gso_size: to_u16(segment_size),
            csum_start: to_u16(layers.l4),
            csum_offset,
        }
    }

    /// Whether the GSO type, size and sequence number of `next` allow it to follow the coalesced
    /// segments. The IP version needs no check, because the ethertype is compared with the other
    /// header fields.
    #[inline(always)]
    fn is_next_segment(&self, next: &Segment) -> bool {
        let is_gso = next.payload_len() > next.segment_size;
        let next_sequence = match self.head.gso {
            Gso::Udp => 0,
            _ => self.head.sequence_number.wrapping_add(to_u32(self.payload_len)),
        };
        next.gso == self.head.gso
            && next.sequence_number == next_sequence
            && (next.segment_size == self.head.segment_size
                || (next.segment_size < self.head.segment_size && !is_gso))
    }

    /// Whether all header fields that the segments of a run share are equal.
    #[inline(always)]
    fn same_flow(&self, frame: &[u8]) -> bool {
        let Layers { version, l3, l4, .. } = self.head.layers;
        let (Some(head_bytes), Some(next_bytes)) =
            (self.headers.get(..self.head.payload_at), frame.get(..self.head.payload_at))
        else {
            return false;
        };
        let same_l3 = match version {
            Version::V4 => equal_except(&head_bytes[l3..l4], &next_bytes[l3..l4], masked_ipv4),
            Version::V6 => equal_except(&head_bytes[l3..l4], &next_bytes[l3..l4], masked_ipv6),
        };
        let same_l4 = match self.head.gso {
            Gso::Udp => equal_except(&head_bytes[l4..], &next_bytes[l4..], masked_udp),
            _ => equal_except(&head_bytes[l4..], &next_bytes[l4..], masked_tcp),
        };
        head_bytes[..l3] == next_bytes[..l3] && same_l3 && same_l4
    }
}

impl Segment {
    /// Parses a segment; `None` if the frame can never be coalesced.
    #[inline]
    fn parse(frame: &[u8], offload: Offload) -> Option<Self> {
        let layers = Layers::of(frame)?;
        let ip_len = match layers.version {
            Version::V4 => ipv4::HEADER_LEN,
            Version::V6 => ipv6::HEADER_LEN,
        };
        if layers.fragment || layers.l4 - layers.l3 != ip_len {
            return None;
        }
        let segment = match (layers.protocol, layers.version) {
            (protocol::TCP, Version::V4) => Self::parse_tcp(frame, layers, Gso::Tcp4)?,
            (protocol::TCP, Version::V6) => Self::parse_tcp(frame, layers, Gso::Tcp6)?,
            (protocol::UDP, _) => Self::parse_udp(frame, layers)?,
            _ => return None,
        };
        segment.with_segment_size(offload)
    }

    #[inline(always)]
    fn parse_tcp(frame: &[u8], layers: Layers, gso: Gso) -> Option<Self> {
        let (header, _) = tcp::Header::ref_from_prefix(frame.get(layers.l4..)?).ok()?;
        let payload_start = layers.l4 + header.length()?;
        let has_plain_flags =
            header.has(tcp::ACK) && !header.has(tcp::SYN | tcp::RST | tcp::URG | tcp::CWR);
        (has_plain_flags && payload_start < layers.end).then(|| Self {
            layers,
            gso,
            payload_at: payload_start,
            segment_size: layers.end - payload_start,
            sequence_number: header.sequence_number.get(),
            flags: header.flags,
        })
    }

    /// A datagram without a checksum is not coalesced, since segmentation would add one.
    #[inline(always)]
    fn parse_udp(frame: &[u8], layers: Layers) -> Option<Self> {
        let (header, _) = udp::Header::ref_from_prefix(frame.get(layers.l4..)?).ok()?;
        let payload_start = layers.l4 + udp::HEADER_LEN;
        let length_matches = layers.l4 + usize::from(header.length.get()) == layers.end;
        (length_matches && payload_start < layers.end && header.checksum.get() != 0).then(|| Self {
            layers,
            gso: Gso::Udp,
            payload_at: payload_start,
            segment_size: layers.end - payload_start,
            sequence_number: 0,
            flags: 0,
        })
    }

    /// Sets the segment size from `offload`; `None` if a pending offload refers to another header
    /// than this segment's.
    #[inline(always)]
    fn with_segment_size(mut self, offload: Offload) -> Option<Self> {
        let csum_offset = match self.gso {
            Gso::Udp => udp::CHECKSUM_OFFSET,
            _ => tcp::CHECKSUM_OFFSET,
        };
        let is_transport_checksum =
            usize::from(offload.csum_start) == self.layers.l4 && offload.csum_offset == csum_offset;
        if offload.checksum == Checksum::Partial && !is_transport_checksum {
            return None;
        }
        if offload.is_super() {
            self.segment_size = usize::from(offload.gso_size);
            // An unverified GSO packet is not coalesced: its checksum field does not validate its
            // individual segments.
            let is_valid =
                offload.gso == self.gso && (1..=self.payload_len()).contains(&self.segment_size);
            return (is_valid && offload.checksum != Checksum::Unverified).then_some(self);
        }
        Some(self)
    }

    #[inline(always)]
    const fn payload_len(&self) -> usize {
        self.layers.end - self.payload_at
    }
}

impl Ipv4IdSequence {
    #[inline]
    fn starting_at(frame: &[u8], head: &Segment) -> Self {
        let segment_count = head.payload_len().div_ceil(head.segment_size);
        let last_id = ip_id(frame, &head.layers).wrapping_add(to_u16(segment_count - 1));
        Self { last_id, is_constant: (segment_count > 1).then_some(false) }
    }

    /// The IPv4 ID state after adding `next`; `None` if its ID is neither the next in sequence nor
    /// a permitted repeat (with DF).
    #[inline(always)]
    fn followed_by(self, frame: &[u8], next: &Segment) -> Option<Self> {
        if next.layers.version == Version::V6 {
            return Some(self);
        }
        let segment_count = next.payload_len().div_ceil(next.segment_size);
        let first_id = ip_id(frame, &next.layers);
        let last_id = first_id.wrapping_add(to_u16(segment_count - 1));
        if self.is_constant != Some(true) && first_id == self.last_id.wrapping_add(1) {
            return Some(Self { last_id, is_constant: Some(false) });
        }
        let may_be_constant =
            self.is_constant != Some(false) && segment_count == 1 && dont_fragment(frame, next);
        (may_be_constant && first_id == self.last_id)
            .then_some(Self { last_id, is_constant: Some(true) })
    }
}

/// Whether a segment's checksums are valid or trusted. The IPv4 header checksum is always verified,
/// since recomputing it for the coalesced packet would hide an error.
#[inline(always)]
fn has_valid_checksums(frame: &[u8], layers: &Layers, offload: Offload) -> bool {
    has_valid_ip_header(frame, layers)
        && (offload.checksum != Checksum::Unverified || checksum::verify(frame, layers))
}

#[inline(always)]
fn has_valid_ip_header(frame: &[u8], layers: &Layers) -> bool {
    // A fixed-size header (IPv4 options are never coalesced) lets the compiler unroll the checksum
    // loop.
    let ipv4_bytes = || frame.get(layers.l3..)?.first_chunk::<{ ipv4::HEADER_LEN }>();
    layers.version == Version::V6 || ipv4_bytes().is_some_and(|header| Sum::of(header).is_right())
}

/// Whether two headers, including options, are equal except for the fields that `blank` zeroes.
#[inline(always)]
fn equal_except<H: crate::HeaderLayout + PartialEq>(
    head_bytes: &[u8],
    next_bytes: &[u8],
    blank: impl Fn(&H) -> H,
) -> bool {
    match (H::ref_from_prefix(head_bytes), H::ref_from_prefix(next_bytes)) {
        (Ok((head, head_options)), Ok((next, next_options))) => {
            blank(head) == blank(next) && head_options == next_options
        }
        _ => false,
    }
}

#[inline(always)]
fn masked_ipv4(header: &ipv4::Header) -> ipv4::Header {
    let total_length = U16::ZERO;
    let identification = U16::ZERO;
    let header_checksum = U16::ZERO;
    ipv4::Header { total_length, identification, header_checksum, ..*header }
}

#[inline(always)]
fn masked_ipv6(header: &ipv6::Header) -> ipv6::Header {
    ipv6::Header { payload_length: U16::ZERO, ..*header }
}

#[inline(always)]
fn masked_udp(header: &udp::Header) -> udp::Header {
    udp::Header { length: U16::ZERO, checksum: U16::ZERO, ..*header }
}

#[inline(always)]
fn masked_tcp(header: &tcp::Header) -> tcp::Header {
    let flags = header.flags & !(tcp::PSH | tcp::FIN);
    tcp::Header { sequence_number: U32::ZERO, checksum: U16::ZERO, flags, ..*header }
}

#[inline(always)]
fn ipv4_header<'a>(frame: &'a [u8], layers: &Layers) -> Option<&'a ipv4::Header> {
    let (header, _) = ipv4::Header::ref_from_prefix(frame.get(layers.l3..)?).ok()?;
    (layers.version == Version::V4).then_some(header)
}

/// The identification; zero for IPv6, which has none.
#[inline(always)]
fn ip_id(frame: &[u8], layers: &Layers) -> u16 {
    ipv4_header(frame, layers).map_or(0, |header| header.identification.get())
}

#[inline(always)]
fn dont_fragment(frame: &[u8], segment: &Segment) -> bool {
    ipv4_header(frame, &segment.layers).is_some_and(ipv4::Header::dont_fragment)
}

/// Sets the IP header's length field for a layer 4 length of `l4_len` bytes.
#[inline(always)]
fn set_ip_length(frame: &mut [u8], layers: &Layers, l4_len: u16) {
    let packet = frame.get_mut(layers.l3..).unwrap_or_default();
    match layers.version {
        Version::V4 => {
            if let Ok((header, _)) = ipv4::Header::mut_from_prefix(packet) {
                header.set_total_length(l4_len + to_u16(ipv4::HEADER_LEN));
            }
        }
        Version::V6 => {
            if let Ok((header, _)) = ipv6::Header::mut_from_prefix(packet) {
                header.payload_length = U16::new(l4_len);
            }
        }
    }
}

/// Patches the header for the GSO packet, and returns the offset of its checksum field.
#[inline(always)]
fn finish_tcp(segment: &mut [u8], final_flags: u8, pseudo_header_sum: U16) -> u16 {
    if let Ok((header, _)) = tcp::Header::mut_from_prefix(segment) {
        header.flags |= final_flags;
        header.checksum = pseudo_header_sum;
    }
    tcp::CHECKSUM_OFFSET
}

/// Patches the header for the GSO packet, and returns the offset of its checksum field.
#[inline(always)]
fn finish_udp(datagram: &mut [u8], length: u16, pseudo_header_sum: U16) -> u16 {
    if let Ok((header, _)) = udp::Header::mut_from_prefix(datagram) {
        header.length = U16::new(length);
        header.checksum = pseudo_header_sum;
    }
    udp::CHECKSUM_OFFSET
}

/// Casts a length within a GSO packet, which is at most [`MAX_FRAME_LEN`] and so fits 16 bits.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "at most MAX_FRAME_LEN")]
const fn to_u16(value: usize) -> u16 {
    value as u16
}

/// Casts a length within a GSO packet to 32 bits, which cannot truncate it.
#[inline(always)]
#[expect(clippy::cast_possible_truncation, reason = "at most MAX_FRAME_LEN")]
const fn to_u32(value: usize) -> u32 {
    value as u32
}
