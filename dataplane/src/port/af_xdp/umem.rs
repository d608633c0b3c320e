//! The UMEM: the arena as registered with the kernel for AF_XDP (`XDP_UMEM_REG`).

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::xdp::{XdpUmemReg, XdpUmemRegFlags};

use super::metadata::METADATA_LEN;
use super::{Binding, Error, Mode, Queue, socket};
use crate::memory::{Ledger, SMALL_BYTES};

/// The queue to which the socket that keeps the UMEM registered is bound: that of `lo`, which has
/// index 1 in every namespace.
const LOOPBACK_QUEUE: Queue = Queue { device: 1, number: 0 };

/// The flag that tells the kernel to use [`XdpUmemReg::tx_metadata_len`]
/// (`XDP_UMEM_TX_METADATA_LEN`).
const TX_METADATA_LEN: XdpUmemRegFlags = XdpUmemRegFlags::from_bits_retain(1 << 2);

/// The chunk layout and the features of a UMEM registration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The chunk size in bytes. A receive buffer including the kernel's headroom, or a transmit
    /// buffer including its metadata, must fit it.
    pub(super) chunk_size: usize,
    /// Whether buffers may cross chunk boundaries.
    pub(super) unaligned: bool,
    /// Whether transmit metadata precedes each buffer.
    pub(super) tx_metadata: bool,
    /// Whether a frame may span several buffers.
    pub(super) multi_buffer: bool,
}

/// The arena, registered once for all copy-mode ports.
///
/// An anchor socket on `lo` holds the registration, and the ports' sockets share it. They inherit
/// its copy mode, so a device that may support zero-copy registers the same memory
/// [separately](super::AfXdp::open_native).
///
/// Chunks are unaligned (`XDP_UMEM_UNALIGNED_CHUNK_FLAG`), so that a large GSO buffer can be sent
/// in place. With aligned chunks no buffer may cross a boundary, or, with metadata, begin in the 24
/// bytes after one.
///
/// Registration pins all pages of the arena. The kernel keeps about 128 bytes per chunk for each
/// socket: 3 % of the arena.
#[derive(Debug)]
pub struct Umem {
    umem_socket: OwnedFd,
    frame_owners: Arc<Ledger>,
    layout: Layout,
}

impl Umem {
    /// Registers the packet memory as a UMEM, through a socket on `lo` in the calling thread's
    /// namespace. A namespace can have only one such socket at a time.
    pub fn register(ledger: Arc<Ledger>) -> Result<Self, Error> {
        let no_metadata = Layout { tx_metadata: false, ..Layout::COPY };
        let try_register = |layout: Layout| {
            let flags = Binding { mode: Mode::Copy, multi_buffer: layout.multi_buffer }.flags();
            let umem_socket =
                socket::open_umem_socket(LOOPBACK_QUEUE, layout.registration(&ledger), flags)?;
            Ok(Self { umem_socket, frame_owners: Arc::clone(&ledger), layout })
        };
        // Fall back to fewer features on EINVAL: kernels before 6.8 lack transmit metadata, and
        // those before 6.6 lack multi-buffer frames.
        for layout in [Layout::COPY, no_metadata] {
            match try_register(layout) {
                Err(Error { source: Errno::INVAL, .. }) => {}
                result => return result,
            }
        }
        try_register(Layout { multi_buffer: false, ..no_metadata })
    }

    /// Adopts another process's registration of the same memory, from its [socket](Self::anchor)
    /// and [`layout`](Self::layout).
    pub fn take_over(umem_socket: OwnedFd, frame_owners: Arc<Ledger>, layout: Layout) -> Self {
        Self { umem_socket, frame_owners, layout }
    }

    /// The record of the frames that the kernel holds.
    pub fn ledger(&self) -> &Arc<Ledger> {
        &self.frame_owners
    }

    /// The registration's layout.
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// The bind options of the sockets that share the UMEM.
    pub fn binding(&self) -> Binding {
        Binding { mode: Mode::Copy, multi_buffer: self.layout.multi_buffer }
    }

    /// The socket that keeps the UMEM registered.
    pub fn anchor(&self) -> BorrowedFd<'_> {
        self.umem_socket.as_fd()
    }
}

impl From<Layout> for u64 {
    /// Encodes the layout for a hot restart: the chunk size above three flag bits.
    fn from(Layout { chunk_size, unaligned, tx_metadata, multi_buffer }: Layout) -> Self {
        let flag_bits = [unaligned, tx_metadata, multi_buffer].map(Self::from);
        (chunk_size as Self) << 3 | flag_bits[0] << 2 | flag_bits[1] << 1 | flag_bits[2]
    }
}

impl From<u64> for Layout {
    fn from(word: u64) -> Self {
        let [unaligned, tx_metadata, multi_buffer] = [4, 2, 1].map(|bit| word & bit != 0);
        let chunk = usize::try_from(word >> 3).ok().filter(|&chunk| chunk > METADATA_LEN);
        let chunk_size = chunk.unwrap_or(SMALL_BYTES);
        Self { chunk_size, unaligned, tx_metadata, multi_buffer }
    }
}

impl Layout {
    /// The layout for copy mode, with all features.
    const COPY: Self =
        Self { chunk_size: SMALL_BYTES, unaligned: true, tx_metadata: true, multi_buffer: true };

    /// The layout for zero-copy drivers. They need aligned chunks, and transmit metadata is off
    /// because support for it cannot be queried.
    pub(super) const ZERO_COPY: Self =
        Self { chunk_size: SMALL_BYTES, unaligned: false, tx_metadata: false, multi_buffer: true };

    pub(super) fn registration(self, ledger: &Ledger) -> XdpUmemReg {
        let (addr, len) = ledger.arena().span();
        let mut flags = XdpUmemRegFlags::empty();
        flags.set(XdpUmemRegFlags::XDP_UMEM_UNALIGNED_CHUNK_FLAG, self.unaligned);
        flags.set(TX_METADATA_LEN, self.tx_metadata);
        #[expect(clippy::cast_possible_truncation, reason = "a chunk and less")]
        let (chunk_size, tx_metadata_len) = (self.chunk_size as u32, self.metadata_bytes() as u32);
        XdpUmemReg { addr, len, chunk_size, headroom: 0, flags, tx_metadata_len }
    }

    /// The headroom in bytes that a transmitted frame needs for its AF_XDP metadata.
    #[inline(always)]
    pub(super) const fn metadata_bytes(self) -> usize {
        if self.tx_metadata { METADATA_LEN } else { 0 }
    }

    /// Splits a frame of `length` bytes at offset `start` of its slot into buffers, each as
    /// `(offset, length)`.
    #[inline(always)]
    pub(super) fn tx_buffers(self, start: usize, length: usize) -> Buffers {
        Buffers { layout: self, offset: start, remaining_len: length }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Buffers {
    layout: Layout,
    offset: usize,
    remaining_len: usize,
}

impl Iterator for Buffers {
    type Item = (usize, usize);

    #[inline(always)]
    fn next(&mut self) -> Option<(usize, usize)> {
        let Layout { chunk_size, unaligned, .. } = self.layout;
        let max_len = if unaligned {
            chunk_size - self.layout.metadata_bytes()
        } else {
            chunk_size - self.offset % chunk_size
        };
        let buffer = (self.offset, self.remaining_len.min(max_len));
        self.offset += buffer.1;
        self.remaining_len -= buffer.1;
        (buffer.1 > 0).then_some(buffer)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::memory::RUN_BYTES;

    proptest! {
        /// The buffers are contiguous, cover the frame, and pass the kernel's checks
        /// (`xp_aligned_validate_desc`, `xp_unaligned_validate_desc`).
        #[test]
        fn transmit_buffers_cover_the_frame_within_kernel_limits(
            start in METADATA_LEN..SMALL_BYTES, length in 1usize..65_600, native in any::<bool>(),
        ) {
            let length = length.min(RUN_BYTES - start);
            let layout = if native { Layout::ZERO_COPY } else { Layout::COPY };
            let mut next_offset = start;
            for (offset, bytes) in layout.tx_buffers(start, length) {
                prop_assert_eq!(offset, next_offset);
                next_offset += bytes;
                let metadata_len = layout.metadata_bytes();
                let chunk_offset = if native { offset % layout.chunk_size } else { 0 };
                prop_assert!(bytes > 0 && chunk_offset + metadata_len + bytes <= layout.chunk_size);
            }
            prop_assert_eq!(next_offset, start + length);
            // An skb holds at most 18 buffers: its head and 17 fragments.
            prop_assert!(layout.tx_buffers(start, length).count() <= 18);
        }
    }
}
