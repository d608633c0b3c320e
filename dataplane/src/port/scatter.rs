//! Scatter buffers for reading a frame of unknown length behind a virtio-net header: a small buffer
//! for short frames, and a large one for GSO packets.

use std::io::IoSliceMut;

use zerocopy::FromBytes;

use crate::drops::{self, Reason};
use crate::ids::PortId;
use crate::memory::{Packet, Pool, Size, TAILROOM};
use crate::offload::Offload;
use crate::wire::vnet::{HEADER_LEN, Header};
use crate::wire::{big_tcp, partial};

/// The maximum bytes per receive batch, chosen so that the data is still in the L2 cache when it is
/// transmitted. 64 KiB needs too many system calls, and 1 MiB does not fit that cache. Half or
/// twice this size, or huge pages, change throughput by 3 % at most.
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// A small and a large buffer for one vectored read. A short frame fits the small buffer. A longer
/// frame overflows into the large buffer, which leaves room at its start so that the small buffer's
/// bytes can be copied there.
#[derive(Debug)]
pub(super) struct ScatterBuffer {
    small_buf: Packet,
    large_buf: Packet,
}

impl ScatterBuffer {
    /// Allocates the buffers for one frame; `None` if the pool is empty. Callers [free](Self::free)
    /// unused buffers, so that idle ports, of which there may be thousands, hold none.
    #[inline]
    pub(super) fn new(pool: &mut Pool, port: PortId) -> Option<Self> {
        let small = pool.take(Size::Small)?;
        let Some(large) = pool.take(Size::Run) else {
            pool.give(small);
            return None;
        };
        let mut buffer =
            Self { small_buf: Packet::new(small, port), large_buf: Packet::new(large, port) };
        let fits = buffer.small_buf.set_len(buffer.small_len());
        debug_assert!(fits, "less than the capacity");
        Some(buffer)
    }

    #[inline]
    pub(super) fn free(self, pool: &mut Pool) {
        pool.give(self.small_buf.into_frame());
        pool.give(self.large_buf.into_frame());
    }

    /// The I/O vectors for the virtio-net header and the frame.
    #[inline]
    pub(super) fn io_vectors(&mut self) -> [IoSliceMut<'_>; 2] {
        let small_len = self.small_len();
        let head = self.small_buf.data_behind(HEADER_LEN).unwrap_or_default();
        [IoSliceMut::new(head), IoSliceMut::new(&mut self.large_buf.room()[small_len..])]
    }

    /// Makes a packet from a read that returned `read_len` bytes, which may exceed the vectors, and
    /// frees the unused slot.
    ///
    /// # Errors
    /// The drop reason; both slots are freed.
    #[inline]
    pub(super) fn into_packet(self, read_len: usize, pool: &mut Pool) -> Result<Packet, Reason> {
        self.into_corrected_packet(read_len, pool, |_| {})
    }

    /// Like [`into_packet`](Self::into_packet), but lets `correct` change the frame before it is
    /// validated.
    #[inline]
    pub(super) fn into_corrected_packet(
        mut self,
        read_len: usize,
        pool: &mut Pool,
        correct: impl FnOnce(&mut [u8]),
    ) -> Result<Packet, Reason> {
        let mut packet = match self.parse_header(read_len) {
            Ok(len) => self.select_buffer(len, pool),
            Err(reason) => {
                self.free(pool);
                return Err(reason);
            }
        };
        correct(packet.data_mut());
        if partial::is_in_place(packet.data(), packet.offload) {
            return Ok(packet);
        }
        pool.give(packet.into_frame());
        Err(drops::BAD_OFFLOAD)
    }

    /// How many bytes of a frame the [vectors](Self::io_vectors) hold.
    pub(super) fn capacity(&self) -> usize {
        self.large_buf.capacity()
    }

    /// If the read returned a BIG TCP packet, completes it in `big_buffer`, and returns the whole
    /// frame and its offload state. The read has already put the bytes beyond this buffer's
    /// [capacity](Self::capacity) there, so only the first bytes are copied.
    #[inline]
    pub(super) fn assemble_big_tcp<'w>(
        &mut self,
        read_len: usize,
        big_buffer: &'w mut [u8],
    ) -> Option<(&'w [u8], Offload)> {
        let len = read_len.checked_sub(HEADER_LEN).filter(|len| *len > u16::MAX.into())?;
        let (header, head) =
            Header::read_from_prefix(self.small_buf.data_behind(HEADER_LEN)?).ok()?;
        let offload = header.to_offload(len).ok()?;
        if !big_tcp::is_big_tcp(head, len, offload.gso) {
            return None;
        }
        let small_len = head.len();
        let large = self.large_buf.room();
        big_buffer[..small_len].copy_from_slice(head);
        big_buffer[small_len..large.len()].copy_from_slice(&large[small_len..]);
        Some((big_buffer.get(..len)?, offload))
    }

    /// The number of frame bytes that fit the small slot.
    #[inline(always)]
    fn small_len(&self) -> usize {
        self.small_buf.capacity() - TAILROOM
    }

    /// Parses the virtio-net header into the offload state, and returns the frame's length.
    #[inline]
    fn parse_header(&mut self, read_len: usize) -> Result<usize, Reason> {
        let max_len = self.large_buf.capacity() - TAILROOM;
        let len = read_len.checked_sub(HEADER_LEN).filter(|&len| len <= max_len);
        let len = len.ok_or(drops::OVERSIZED)?;
        let bytes = self.small_buf.data_behind(HEADER_LEN).unwrap_or_default();
        let header = Header::read_from_prefix(bytes).ok();
        let offload = header.and_then(|(header, _)| header.to_offload(len).ok());
        self.small_buf.offload = offload.ok_or(drops::BAD_OFFLOAD)?;
        Ok(len)
    }

    #[inline]
    fn select_buffer(self, len: usize, pool: &mut Pool) -> Packet {
        let small_len = self.small_len();
        let Self { mut small_buf, mut large_buf } = self;
        if len <= small_len {
            let fits = small_buf.set_len(len);
            debug_assert!(fits, "shorter than before");
            pool.give(large_buf.into_frame());
            return small_buf;
        }
        large_buf.room()[..small_len].copy_from_slice(small_buf.data());
        let fits = large_buf.set_len(len);
        debug_assert!(fits, "checked against the longest");
        large_buf.offload = small_buf.offload;
        pool.give(small_buf.into_frame());
        large_buf
    }
}
