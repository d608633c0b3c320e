//! The arena: one memory mapping that holds the packet buffers (*slots*) of all workers.
#![allow(unsafe_code)]

use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::fs::MemfdFlags;
use rustix::mm::{Advice, MapFlags, ProtFlags};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::frame::{Frame, RUN_BYTES, SMALL_BYTES, Size};
use super::pool::Pool;
use crate::ids::WorkerId;
use crate::shm::HUGE_PAGE_BYTES;

/// The numbers of packet buffers (slots) in the arena.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Geometry {
    /// The number of threads with their own buffer pool, at most 256: the workers and heddle's
    /// internal IP stack.
    pub owners: u16,
    /// The number of 4 KiB buffers in each pool.
    pub small: usize,
    /// The number of large buffers, for GSO packets, in each pool.
    pub runs: usize,
}

impl Geometry {
    /// The buffer counts that fit `budget` bytes: a third of the memory in small buffers, the rest
    /// in large ones.
    pub fn within(budget: usize, owners: u16) -> Self {
        let owner_bytes = budget / usize::from(owners.max(1));
        Self { owners, small: owner_bytes / 3 / SMALL_BYTES, runs: owner_bytes / 3 * 2 / RUN_BYTES }
    }

    /// Bytes of the mapping.
    pub const fn bytes(self) -> usize {
        self.owners as usize * (self.small * SMALL_BYTES + self.runs * RUN_BYTES)
    }
}

/// Why an arena could not be created or mapped.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ArenaError {
    /// The number of pools is zero, or too large to encode in a frame's pointer tag.
    #[error("packet memory for {0} workers: the number must be 1 to 256")]
    Owners(u16),
    #[error("packet memory of {0:?} has no slots: raise `host.memory`")]
    Empty(Geometry),
    #[error("packet memory of {bytes} bytes: {step}: {source}")]
    System { bytes: usize, step: &'static str, source: rustix::io::Errno },
    #[error("the inherited packet memory has {bytes} bytes, but {wanted} are required")]
    Short { bytes: u64, wanted: usize },
}

/// The packet memory: a mapped memfd that all pools share. It uses huge pages if the host has
/// reserved enough (`/proc/sys/vm/nr_hugepages`). Ordinary pages are allocated on first use, so a
/// mostly idle arena costs little.
///
/// It is unmapped when all pools are dropped and every frame has returned. If a frame is still
/// outstanding, the mapping stays until the process exits.
#[derive(Debug)]
pub struct Arena {
    base: NonNull<u8>,
    /// The mapping's size in bytes, rounded up to whole pages.
    mapped_bytes: usize,
    geometry: Geometry,
    memfd: OwnedFd,
    /// The number of free buffers in pools that have been dropped. The arena is unmapped only if
    /// that accounts for all its buffers.
    slots_of_dropped_pools: AtomicUsize,
}

// SAFETY: the base pointer is only used to create frames and to unmap.
unsafe impl Send for Arena {}
// SAFETY: as above; shared access reads plain numbers and an atomic.
unsafe impl Sync for Arena {}

impl Arena {
    /// Maps an arena and divides it into one pool per owner, in worker order.
    ///
    /// # Errors
    /// [`ArenaError`] when the geometry is empty or has too many owners, or the kernel refuses the
    /// memory.
    pub fn create(geometry: Geometry) -> Result<Vec<Pool>, ArenaError> {
        if geometry.owners == 0 || geometry.owners > 256 {
            return Err(ArenaError::Owners(geometry.owners));
        }
        if geometry.small == 0 || geometry.runs == 0 {
            return Err(ArenaError::Empty(geometry));
        }
        let bytes = geometry.bytes();
        let huge_flags = MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB;
        let arena = Self::map_pages(geometry, bytes.next_multiple_of(HUGE_PAGE_BYTES), huge_flags)
            .or_else(|_| Self::map_pages(geometry, bytes, MemfdFlags::empty()));
        let arena = Arc::new(arena?);
        let owners = (0..=u8::MAX).map(WorkerId).take(geometry.owners.into());
        let frames = owners.map(|owner| arena.create_frames(owner)).collect();
        Ok(Pool::for_all_owners(&arena, frames))
    }

    /// Maps the packet memory of another process, which has the same buffer counts. The pools are
    /// empty until they [take over](Pool::take_over) that process's frames.
    ///
    /// # Errors
    /// [`ArenaError`] when it is too small, or the kernel refuses.
    pub fn take_over(memfd: OwnedFd, geometry: Geometry) -> Result<Vec<Pool>, ArenaError> {
        if geometry.owners == 0 || geometry.owners > 256 {
            return Err(ArenaError::Owners(geometry.owners));
        }
        let needed = geometry.bytes();
        let to_error = |step| move |source| ArenaError::System { bytes: needed, step, source };
        let file_size = rustix::fs::fstat(&memfd).map_err(to_error("fstat"))?.st_size;
        let bytes = u64::try_from(file_size).unwrap_or_default();
        let mapped_bytes = usize::try_from(bytes).ok().filter(|&bytes| bytes >= needed);
        let mapped_bytes = mapped_bytes.ok_or(ArenaError::Short { bytes, wanted: needed })?;
        let arena = Arc::new(Self::map_file(geometry, mapped_bytes, memfd)?);
        Ok(Pool::for_all_owners(&arena, (0..geometry.owners).map(|_| Default::default()).collect()))
    }

    /// The numbers of pools, and of buffers in each.
    pub fn geometry(&self) -> Geometry {
        self.geometry
    }

    /// The memfd behind the mapping.
    pub fn memfd(&self) -> BorrowedFd<'_> {
        self.memfd.as_fd()
    }

    /// The mapping's address and length in bytes, for UMEM registration.
    pub fn span(&self) -> (u64, u64) {
        (self.base.as_ptr().addr() as u64, self.geometry.bytes() as u64)
    }

    pub(super) fn slot_count(&self) -> usize {
        usize::from(self.geometry.owners) * (self.geometry.small + self.geometry.runs)
    }

    /// The byte offset of a frame's slot in the mapping; `None` if it belongs to another arena.
    #[inline(always)]
    pub(super) fn offset_of(&self, frame: &Frame) -> Option<usize> {
        let offset = frame.start().addr().wrapping_sub(self.base.as_ptr().addr());
        (offset < self.geometry.bytes()).then_some(offset)
    }

    /// The index of the buffer that contains a byte offset: small buffers come first, then large
    /// ones.
    #[inline(always)]
    pub(super) fn slot_at(&self, offset: usize) -> Option<usize> {
        let chunk = offset / SMALL_BYTES;
        let small_count = self.small_slot_count();
        if chunk < small_count {
            return Some(chunk);
        }
        let slot = small_count + (chunk - small_count) / (RUN_BYTES / SMALL_BYTES);
        (slot < self.slot_count()).then_some(slot)
    }

    /// The offset of a slot: the inverse of [`Arena::slot_at`].
    #[inline(always)]
    pub(super) fn slot_offset(&self, slot: usize) -> usize {
        let small_count = self.small_slot_count();
        slot.min(small_count) * SMALL_BYTES + slot.saturating_sub(small_count) * RUN_BYTES
    }

    /// Recreates the owning [`Frame`] of the buffer that contains `offset`.
    ///
    /// # Safety
    /// `offset` lies in a slot of this arena, `tag` is [`Frame::tag`] of its earlier `Frame`, which
    /// no longer exists.
    #[inline(always)]
    pub(super) unsafe fn frame_at(&self, offset: usize, tag: u16) -> Frame {
        let start = self.slot_at(offset).map_or(0, |slot| self.slot_offset(slot));
        // SAFETY: a slot starts inside the mapping, on a chunk boundary; the caller guarantees the
        // rest.
        unsafe { Frame::from_tag(self.base.add(start), tag) }
    }

    /// The index ranges of one pool's small buffers and of its large ones.
    pub(super) fn slot_ranges(&self, owner: WorkerId) -> [Range<usize>; 2] {
        let Geometry { small, runs, .. } = self.geometry;
        let range_of = |first: usize, count: usize| {
            let start = first + owner.index() * count;
            start..start + count
        };
        [range_of(0, small), range_of(self.small_slot_count(), runs)]
    }

    /// Creates the owning [`Frame`] of a buffer in the pool of `owner`.
    ///
    /// # Safety
    /// `slot` is in the [`Arena::slot_ranges`] of that owner, and no `Frame` for it exists in this
    /// process.
    pub(super) unsafe fn frame_for_slot(&self, slot: usize, owner: WorkerId) -> Frame {
        let size = if slot < self.small_slot_count() { Size::Small } else { Size::Run };
        // SAFETY: a slot starts inside the mapping, on a chunk boundary; the caller guarantees the
        // rest.
        unsafe { Frame::new(self.base.add(self.slot_offset(slot)), size, owner) }
    }

    #[inline(always)]
    fn small_slot_count(&self) -> usize {
        usize::from(self.geometry.owners) * self.geometry.small
    }

    /// Records the free buffers of a pool that is being dropped, so that the arena can tell whether
    /// it is safe to unmap.
    pub(super) fn count_dropped_pool(&self, slots: usize) {
        self.slots_of_dropped_pools.fetch_add(slots, Ordering::AcqRel);
    }

    /// Creates and maps the memfd with the page size that `kind` selects. With huge pages, it fails
    /// unless the whole size can be reserved.
    fn map_pages(geometry: Geometry, bytes: usize, kind: MemfdFlags) -> Result<Self, ArenaError> {
        let to_error = |step| move |source| ArenaError::System { bytes, step, source };
        let memfd = rustix::fs::memfd_create("heddle-packets", MemfdFlags::CLOEXEC | kind)
            .map_err(to_error("memfd_create"))?;
        rustix::fs::ftruncate(&memfd, bytes as u64).map_err(to_error("ftruncate"))?;
        Self::map_file(geometry, bytes, memfd)
    }

    fn map_file(geometry: Geometry, bytes: usize, memfd: OwnedFd) -> Result<Self, ArenaError> {
        let to_error = |step| move |source| ArenaError::System { bytes, step, source };
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED;
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing.
        let base =
            unsafe { rustix::mm::mmap(std::ptr::null_mut(), bytes, protection, flags, &memfd, 0) }
                .map_err(to_error("mmap"))?;
        // SAFETY: the range was mapped above. Where huge pages for shared memory are off this
        // does nothing, and nothing depends on it.
        let _ = unsafe { rustix::mm::madvise(base, bytes, Advice::LinuxHugepage) };
        let base = NonNull::new(base.cast()).ok_or(ArenaError::Empty(geometry))?;
        let slots_of_dropped_pools = AtomicUsize::new(0);
        Ok(Self { base, mapped_bytes: bytes, geometry, memfd, slots_of_dropped_pools })
    }

    /// Creates the one owning [`Frame`] of each small and each large buffer in the pool of `owner`.
    fn create_frames(&self, owner: WorkerId) -> (Vec<Frame>, Vec<Frame>) {
        // SAFETY: every slot has one owner, a memfd is zeroed, and `create_frames` runs once per
        // owner.
        let new_frame = |slot| unsafe { self.frame_for_slot(slot, owner) };
        self.slot_ranges(owner).map(|slots| slots.map(new_frame).collect()).into()
    }
}

impl Drop for Arena {
    fn drop(&mut self) {
        if *self.slots_of_dropped_pools.get_mut() == self.slot_count() {
            // SAFETY: every frame was free in a dropped pool, so no `Frame` for the range exists.
            // An error would only leave the range mapped.
            let _ = unsafe { rustix::mm::munmap(self.base.as_ptr().cast(), self.mapped_bytes) };
        }
    }
}
