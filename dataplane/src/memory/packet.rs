//! The packet descriptor that moves through the pipeline: an owned buffer and its metadata, 32
//! bytes in total.
#![allow(unsafe_code)]

use super::frame::{Frame, SMALL_BYTES, Size};
use super::pool::Pool;
use crate::cpu::{prefetch, prefetch_lines};
use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::offload::Offload;
use crate::wire::ethernet;
use crate::wire::vlan::Marking;

/// The minimum headroom of a received frame, in bytes, for tunnel headers and a device header such
/// as virtio-net's.
pub const HEADROOM: usize = 256;

/// The minimum tailroom of a received frame, in bytes, for ESP padding and the ICV.
pub const TAILROOM: usize = 64;

/// The network protocol after the Ethernet header and its tags.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Kind {
    /// Any other protocol.
    #[default]
    Other,
    /// An IPv4 header, complete and of version 4.
    Ipv4,
    /// An IPv6 header, complete and of version 6.
    Ipv6,
    /// An ARP packet for IPv4 over Ethernet, complete.
    Arp,
    /// The header contradicts its ethertype or the frame's length.
    Malformed,
}

/// A frame's parsed header offsets, 8 bytes. Offsets count from the frame's first byte; for a
/// tunnelled frame, from the inner frame's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(C, align(4))]
pub struct Layers {
    /// The network protocol.
    pub kind: Kind,
    /// The offset of the network header; zero if the frame was not parsed.
    pub l3: u8,
    /// The offset of the transport header; zero if the frame has none (a later fragment, a
    /// truncated or unknown header).
    pub l4: u8,
    /// The IP protocol number of the transport header; zero when `l4` is.
    pub protocol: u8,
    /// The TPID and priority of the VLAN tag that was stripped at ingress. A tag that is added at
    /// egress inherits them.
    pub marking: Marking,
    /// The length in bytes of the outer tunnel headers in front of the frame; zero if there are
    /// none.
    pub outer: u8,
    /// Unused. It fills the eighth byte, which would otherwise be padding.
    pub spare: bool,
}

impl Layers {
    /// The layers of an unparsed frame.
    pub const UNKNOWN: Self = Self {
        kind: Kind::Other,
        l3: 0,
        l4: 0,
        protocol: 0,
        marking: Marking::NONE,
        outer: 0,
        spare: false,
    };

    /// Whether the frame parsed without errors, and has no VLAN tag before its layer 3 header.
    #[inline(always)]
    pub const fn are_plain(self) -> bool {
        self.l3 as usize == ethernet::HEADER_LEN
    }
}

/// One packet: its frame, its position in the slot, its offload state and its parsed layers.
///
/// `start + len` never leaves the slot; everything else about the bytes is untrusted.
#[derive(Debug)]
#[repr(C, align(32))]
pub struct Packet {
    frame: Frame,
    len: u32,
    start: u16,
    /// The ingress port.
    pub in_port: PortId,
    /// Checksum and segmentation state.
    pub offload: Offload,
    /// The parsed header offsets.
    pub layers: Layers,
}

const _: () = assert!(size_of::<Packet>() == 32);

impl Packet {
    /// Creates an empty packet in `frame`, with the headroom of a received frame.
    ///
    /// The headroom varies from buffer to buffer (cache colouring). If all packets started at the
    /// same offset in their 4 KiB pages, the 256 headers of a batch would compete for a few sets of
    /// the L1 cache.
    #[inline(always)]
    pub fn new(frame: Frame, in_port: PortId) -> Self {
        let cache_colour = (frame.start().addr() / SMALL_BYTES) % CACHE_COLOURS;
        #[expect(clippy::cast_possible_truncation, reason = "below 256 + 16 * 64")]
        let start = (HEADROOM + cache_colour * CACHE_LINE) as u16;
        Self { frame, len: 0, start, in_port, offload: Offload::PLAIN, layers: Layers::UNKNOWN }
    }

    /// A packet of `len` bytes that a device has written to `frame`, `start` bytes from the slot's
    /// start.
    ///
    /// # Errors
    /// Returns the frame if the range exceeds the slot.
    #[inline(always)]
    pub fn received(
        frame: Frame,
        in_port: PortId,
        start: usize,
        len: usize,
    ) -> Result<Self, Frame> {
        let fits = start.checked_add(len).is_some_and(|end| end <= frame.size().bytes());
        match (u16::try_from(start), u32::try_from(len)) {
            (Ok(start), Ok(len)) if fits => Ok(Self { len, start, ..Self::new(frame, in_port) }),
            _ => Err(frame),
        }
    }

    /// Copies `bytes` into a new packet, in the smallest free buffer that also has room for the
    /// tailroom.
    ///
    /// # Errors
    /// [`drops::NO_MEMORY`] when all such frames are in use, [`drops::OVERSIZED`] when no slot is
    /// that large.
    pub fn holding(pool: &mut Pool, in_port: PortId, bytes: &[u8]) -> Result<Self, Reason> {
        let mut packet = Self::with_room(pool, in_port, bytes.len())?;
        packet.room()[..bytes.len()].copy_from_slice(bytes);
        let fits = packet.set_len(bytes.len());
        debug_assert!(fits, "the slot was chosen for this length");
        Ok(packet)
    }

    /// Allocates an empty packet that can grow to `len` bytes without using its tailroom.
    pub fn with_room(pool: &mut Pool, in_port: PortId, len: usize) -> Result<Self, Reason> {
        for size in [Size::Small, Size::Run] {
            if len > size.bytes() - HEADROOM - CACHE_COLOURS * CACHE_LINE - TAILROOM {
                continue;
            }
            let frame = pool.take(size).ok_or(drops::NO_MEMORY)?;
            return Ok(Self::new(frame, in_port));
        }
        Err(drops::OVERSIZED)
    }

    /// The packet's length in bytes.
    #[inline(always)]
    #[expect(clippy::len_without_is_empty, reason = "an empty packet is not a state worth a name")]
    pub fn len(&self) -> usize {
        self.len as usize
    }

    /// The packet's bytes, from the Ethernet header on.
    #[inline(always)]
    pub fn data(&self) -> &[u8] {
        // SAFETY: every method that moves `start` or `len` keeps their sum inside the slot.
        unsafe { self.frame.slice_unchecked(usize::from(self.start), self.len as usize) }
    }

    /// The packet's bytes, writable.
    #[inline(always)]
    pub fn data_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `data`.
        unsafe { self.frame.slice_unchecked_mut(usize::from(self.start), self.len as usize) }
    }

    /// Prefetches the cache line of the packet's first header.
    #[inline(always)]
    pub fn prefetch(&self) {
        prefetch(self.data().as_ptr());
    }

    /// Prefetches the lines that a cipher reads first: the packet's start and its end.
    #[inline]
    pub fn prefetch_ends(&self) {
        let data_range = self.data().as_ptr_range();
        prefetch(data_range.start);
        prefetch(data_range.end.wrapping_sub(TAILROOM / 2));
        if self.len() > 4 * CACHE_LINE {
            prefetch_lines::<4>(data_range.start.wrapping_add(CACHE_LINE));
        }
    }

    /// Prefetches the cache line that outer headers will be written to.
    #[inline(always)]
    pub fn prefetch_headroom(&self) {
        prefetch(self.data().as_ptr().wrapping_sub(CACHE_LINE));
    }

    /// Prefetches the cache lines that outer headers and a trailer will be written to.
    #[inline(always)]
    pub fn prefetch_surroundings(&self) {
        let data_start = self.frame.start().wrapping_add(self.start.into());
        prefetch(data_start.wrapping_sub(CACHE_LINE));
        prefetch(data_start.wrapping_sub(2 * CACHE_LINE));
        prefetch(data_start.wrapping_add(self.len as usize));
    }

    /// The number of free bytes in front of the packet.
    #[inline(always)]
    pub fn headroom(&self) -> usize {
        usize::from(self.start)
    }

    /// The maximum length that the packet can have in its current buffer.
    #[inline(always)]
    pub fn capacity(&self) -> usize {
        self.frame.size().bytes() - usize::from(self.start)
    }

    /// The writable buffer from the packet's first byte to the buffer's end. Fill it, then call
    /// [`Packet::set_len`].
    #[inline(always)]
    pub fn room(&mut self) -> &mut [u8] {
        let start = usize::from(self.start);
        let capacity = self.capacity();
        // SAFETY: `start + capacity` is the slot's end.
        unsafe { self.frame.slice_unchecked_mut(start, capacity) }
    }

    /// Sets the length. Returns false and changes nothing if it exceeds the capacity.
    #[inline(always)]
    #[must_use = "the length is unchanged when it does not fit"]
    pub fn set_len(&mut self, len: usize) -> bool {
        let fits = len <= self.capacity();
        if fits {
            #[expect(clippy::cast_possible_truncation, reason = "a slot is below 4 GiB")]
            let len = len as u32;
            self.len = len;
        }
        fits
    }

    /// Extends the packet by `bytes` at the front; `None` if the headroom is smaller. The new bytes
    /// hold stale data. Layer and checksum offsets are not adjusted.
    #[inline(always)]
    pub fn push_front(&mut self, bytes: u16) -> Option<()> {
        self.start = self.start.checked_sub(bytes)?;
        self.len += u32::from(bytes);
        Some(())
    }

    /// Removes `bytes` from the packet's front; `None`, without a change, if it is shorter.
    #[inline(always)]
    pub fn pull_front(&mut self, bytes: u16) -> Option<()> {
        let len = self.len.checked_sub(u32::from(bytes))?;
        self.start = self.start.checked_add(bytes)?;
        self.len = len;
        Some(())
    }

    /// The packet's bytes, preceded by `bytes` of its headroom for a device header such as
    /// virtio-net's. `None` if the headroom is too small.
    #[inline(always)]
    pub fn data_behind(&mut self, bytes: usize) -> Option<&mut [u8]> {
        let start = usize::from(self.start).checked_sub(bytes)?;
        // SAFETY: `start` moved towards the slot's head only, the end is the packet's own.
        Some(unsafe { self.frame.slice_unchecked_mut(start, bytes + self.len as usize) })
    }

    /// Discards the metadata, and returns the frame.
    #[inline(always)]
    pub fn into_frame(self) -> Frame {
        self.frame
    }

    /// The slot that holds the packet.
    #[inline(always)]
    pub fn frame(&self) -> &Frame {
        &self.frame
    }
}

const CACHE_LINE: usize = 64;
const CACHE_COLOURS: usize = 16;

// A small buffer holds a 2 KiB frame with any headroom. `start` is a `u16` although a large buffer
// is longer, because `pull_front` only ever advances it past headers.
const _: () = assert!(HEADROOM + CACHE_COLOURS * CACHE_LINE + TAILROOM + 2048 < SMALL_BYTES);

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_and_packet(bytes: &[u8]) -> (Pool, Packet) {
        let mut pool = crate::test_packets::pool(8, 1);
        let packet = Packet::holding(&mut pool, PortId(3), bytes).unwrap();
        (pool, packet)
    }

    #[test]
    fn packet_length_cannot_exceed_its_buffer() {
        let (mut pool, mut packet) = pool_and_packet(b"");
        assert!(packet.set_len(packet.capacity()));
        assert!(!packet.set_len(packet.capacity() + 1));
        assert_eq!(packet.len(), packet.capacity());
        assert_eq!(packet.headroom() + packet.len(), SMALL_BYTES);
        pool.give(packet.into_frame());
    }

    #[test]
    fn bytes_can_be_prepended_to_and_removed_from_a_packet() {
        let (mut pool, mut packet) = pool_and_packet(b"body");
        packet.push_front(3).unwrap();
        packet.data_mut()[..3].copy_from_slice(b"the");
        assert_eq!(packet.data(), b"thebody");
        packet.pull_front(5).unwrap();
        assert_eq!(packet.data(), b"dy");
        assert_eq!(packet.pull_front(3), None);
        assert_eq!(packet.push_front(u16::MAX), None);
        assert_eq!(packet.data(), b"dy");
        pool.give(packet.into_frame());
    }

    #[test]
    fn packet_copy_is_independent_of_the_original() {
        let (mut pool, mut packet) = pool_and_packet(b"hello");
        packet.layers.l3 = 14;
        let copy = pool.duplicate(&packet).unwrap();
        packet.data_mut()[0] = b'j';
        assert_eq!((copy.data(), copy.layers.l3, copy.in_port), (&b"hello"[..], 14, PortId(3)));
        pool.give(packet.into_frame());
        pool.give(copy.into_frame());
    }
}
