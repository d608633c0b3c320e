//! A guest's memory, mapped from the files that its hypervisor passes.
//!
//! The guest can change every byte at any time, so nothing here returns a reference to bytes: they
//! are copied, or read as atomics. The files can shrink too. An access behind a file's end raises
//! SIGBUS, whose handler replaces the mapping by zeros, so that the access completes.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::marker::PhantomData;
use std::os::fd::BorrowedFd;
use std::ptr::{self, NonNull};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering, compiler_fence};
use std::{io, mem, slice};

use libc::{c_int, c_void, siginfo_t};
use rustix::fs::{fstat, fstatfs};
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munlock, munmap};

use crate::cpu::{prefetch, prefetch_for_write};

/// Limits the share of the address space that one guest takes.
const MAX_BYTES: u64 = 4 << 40;
const TMPFS_MAGIC: u32 = 0x0102_1994;
const HUGETLBFS_MAGIC: u32 = 0x9584_58f6;
const READ_WRITE: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// The regions of a guest's physical memory.
#[derive(Debug, Default)]
pub struct GuestMemory {
    regions: Vec<Region>,
    is_truncated: AtomicBool,
}

#[derive(Debug)]
struct Region {
    guest_address: u64,
    len: usize,
    /// The region's first byte, which is in the mapping's first page.
    start: NonNull<u8>,
    mapping: NonNull<c_void>,
    mapping_len: usize,
}

// SAFETY: the mapping belongs to no thread, and is only copied from and to, or read as atomics.
unsafe impl Send for Region {}
// SAFETY: as above.
unsafe impl Sync for Region {}

/// Access to a guest's memory from the current thread.
#[derive(Debug, Clone, Copy)]
pub struct View<'m> {
    regions: &'m [Region],
    /// The SIGBUS handler knows the memory only on this thread.
    not_send: PhantomData<*const ()>,
}

/// Consecutive bytes of a guest's memory.
#[derive(Debug, Clone, Copy)]
pub struct GuestSlice<'m> {
    start: NonNull<u8>,
    len: usize,
    view: PhantomData<View<'m>>,
}

/// An entry of the list of the memories that a thread is accessing.
struct Access<'m> {
    memory: &'m GuestMemory,
    outer: *const Access<'static>,
}

thread_local! {
    static INNERMOST_ACCESS: Cell<*const Access<'static>> = const { Cell::new(ptr::null()) };
}

/// The action of SIGBUS before heddle's, which gets the faults of other memory.
static PREVIOUS_ACTION: OnceLock<libc::sigaction> = OnceLock::new();

impl GuestMemory {
    /// Maps `len` bytes of `file` from `offset` on, which the guest has at `guest_address`. Its
    /// pages are not locked, even after mlockall(2).
    ///
    /// # Errors
    /// If the file is too short or too large, or is not in memory: a page fault that waits for a
    /// disk would stall a worker.
    pub fn add_region(
        &mut self,
        file: BorrowedFd<'_>,
        offset: u64,
        guest_address: u64,
        len: u64,
    ) -> io::Result<()> {
        let file_system = fstatfs(file)?;
        if !matches!(u32::try_from(file_system.f_type), Ok(TMPFS_MAGIC | HUGETLBFS_MAGIC)) {
            return Err(io::Error::other("its file is not a memfd, or on tmpfs or hugetlbfs"));
        }
        let mapped_bytes: u64 = self.regions.iter().map(|region| region.len as u64).sum();
        if len > MAX_BYTES - mapped_bytes {
            return Err(io::Error::other("it is larger than 4 TiB"));
        }
        if offset.saturating_add(len) > fstat(file)?.st_size.unsigned_abs() {
            return Err(io::Error::other("its file is too short"));
        }
        PREVIOUS_ACTION.get_or_init(install_handler);
        let page_len = u64::try_from(file_system.f_bsize).map_err(io::Error::other)?;
        let skipped = offset % page_len;
        let [skipped_len, len, mapping_len] =
            [skipped, len, (skipped + len).next_multiple_of(page_len)]
                .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing.
        let mapping = unsafe {
            mmap(ptr::null_mut(), mapping_len, READ_WRITE, flags, file, offset - skipped)
        };
        let mapping = NonNull::new(mapping?).ok_or(io::ErrorKind::OutOfMemory)?;
        // SAFETY: the mapping has at least `skipped_len + len` bytes.
        let start = unsafe { mapping.cast::<u8>().add(skipped_len) };
        let region = Region { guest_address, len, start, mapping, mapping_len };
        // SAFETY: the range is mapped.
        unsafe { munlock(mapping.as_ptr(), mapping_len) }?;
        self.regions.push(region);
        Ok(())
    }

    /// Runs `work` with access to the memory. If the memory [is truncated](Self::is_truncated)
    /// afterwards, what `work` has read is invalid.
    #[inline(always)]
    pub fn access<R>(&self, work: impl FnOnce(View<'_>) -> R) -> R {
        let access = Access { memory: self, outer: INNERMOST_ACCESS.get() };
        INNERMOST_ACCESS.set(ptr::from_ref(&access).cast());
        compiler_fence(Ordering::SeqCst);
        work(View { regions: &self.regions, not_send: PhantomData })
    }

    /// Whether an access has found a file shorter than its region, or without a free huge page.
    pub fn is_truncated(&self) -> bool {
        self.is_truncated.load(Ordering::SeqCst)
    }

    /// Replaces the region that contains `address` by zeros. Returns whether there is one.
    fn replace_region(&self, address: usize) -> bool {
        let contains = |region: &&Region| {
            address.wrapping_sub(region.mapping.addr().get()) < region.mapping_len
        };
        let Some(region) = self.regions.iter().find(contains) else { return false };
        self.is_truncated.store(true, Ordering::SeqCst);
        let flags = MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE;
        // SAFETY: the range is this region's, and its users expect its bytes to change.
        unsafe { mmap_anonymous(region.mapping.as_ptr(), region.mapping_len, READ_WRITE, flags) }
            .is_ok()
    }
}

impl Drop for Region {
    fn drop(&mut self) {
        // SAFETY: the range is mapped, and every slice of it borrows from this region's owner.
        let _ = unsafe { munmap(self.mapping.as_ptr(), self.mapping_len) };
    }
}

impl Drop for Access<'_> {
    #[inline(always)]
    fn drop(&mut self) {
        compiler_fence(Ordering::SeqCst);
        INNERMOST_ACCESS.set(self.outer);
    }
}

impl<'m> View<'m> {
    /// The `len` bytes at a guest's address; `None` unless one region has all of them.
    #[inline(always)]
    pub fn slice(self, address: u64, len: usize) -> Option<GuestSlice<'m>> {
        Some(self.rest_of_region(address)?.split_at(len)?.0)
    }

    /// The bytes from a guest's address to the end of its region.
    #[inline(always)]
    pub(super) fn rest_of_region(self, address: u64) -> Option<GuestSlice<'m>> {
        self.regions.iter().find_map(|region| {
            let offset = usize::try_from(address.wrapping_sub(region.guest_address)).ok()?;
            let whole = GuestSlice { start: region.start, len: region.len, view: PhantomData };
            whole.split_at(offset).map(|(_, rest)| rest).filter(|rest| rest.len > 0)
        })
    }
}

impl<'m> GuestSlice<'m> {
    #[inline(always)]
    pub(super) fn len(self) -> usize {
        self.len
    }

    /// The first `len` bytes, and the rest; `None` if there are fewer.
    #[inline(always)]
    pub(super) fn split_at(self, len: usize) -> Option<(Self, Self)> {
        let rest_len = self.len.checked_sub(len)?;
        // SAFETY: `len` is at most the slice's length, so the pointer stays in the mapping.
        let rest_start = unsafe { self.start.add(len) };
        Some((Self { len, ..self }, Self { start: rest_start, len: rest_len, ..self }))
    }

    /// Copies as many bytes as both have into `target`, and returns that number.
    #[inline(always)]
    pub fn read(self, target: &mut [u8]) -> usize {
        let len = self.len.min(target.len());
        // SAFETY: both have `len` bytes, and no Rust slice is in a guest's memory.
        unsafe { ptr::copy_nonoverlapping(self.start.as_ptr(), target.as_mut_ptr(), len) };
        // Otherwise the compiler could read the original again in place of the copy.
        compiler_fence(Ordering::SeqCst);
        len
    }

    /// Copies as many bytes as both have from `source`, and returns that number.
    #[inline(always)]
    pub fn write(self, source: &[u8]) -> usize {
        let len = self.len.min(source.len());
        // SAFETY: as in `read`.
        unsafe { ptr::copy_nonoverlapping(source.as_ptr(), self.start.as_ptr(), len) };
        len
    }

    #[inline(always)]
    pub(super) fn prefetch(self) {
        prefetch(self.start.as_ptr());
    }

    #[inline(always)]
    pub(super) fn prefetch_for_write(self) {
        prefetch_for_write(self.start.as_ptr());
    }

    /// The bytes as 16-bit words; `None` if they are not aligned.
    #[inline(always)]
    pub fn as_u16s(self) -> Option<&'m [AtomicU16]> {
        // SAFETY: the type is an atomic integer.
        unsafe { self.as_atomics() }
    }

    #[inline(always)]
    pub(super) fn as_u32s(self) -> Option<&'m [AtomicU32]> {
        // SAFETY: the type is an atomic integer.
        unsafe { self.as_atomics() }
    }

    #[inline(always)]
    pub(super) fn as_u64s(self) -> Option<&'m [AtomicU64]> {
        // SAFETY: the type is an atomic integer.
        unsafe { self.as_atomics() }
    }

    /// # Safety
    /// `T` is an atomic integer, so that any bytes are valid and may change at any time.
    #[inline(always)]
    unsafe fn as_atomics<T>(self) -> Option<&'m [T]> {
        let start = self.start.cast::<T>();
        // SAFETY: the words are aligned, inside the slice, and mapped for `'m`.
        start
            .is_aligned()
            .then(|| unsafe { slice::from_raw_parts(start.as_ptr(), self.len / size_of::<T>()) })
    }
}

/// Returns the previous action.
fn install_handler() -> libc::sigaction {
    // SAFETY: all zeroes are a valid action, without flags or mask.
    let [mut action, mut previous]: [libc::sigaction; 2] = unsafe { mem::zeroed() };
    action.sa_sigaction = on_sigbus as extern "C" fn(_, _, _) as usize;
    action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
    // SAFETY: the actions outlive the call, which cannot fail with these arguments, and the handler
    // is async-signal-safe.
    unsafe { libc::sigaction(libc::SIGBUS, &action, &mut previous) };
    previous
}

/// The instruction that has faulted is repeated when this returns.
extern "C" fn on_sigbus(_signal: c_int, info: *const siginfo_t, _context: *const c_void) {
    // SAFETY: with SA_SIGINFO, `info` points to a `siginfo_t`, which has an address for SIGBUS.
    let address = unsafe { (*info).si_addr() }.addr();
    let mut next = INNERMOST_ACCESS.get();
    // SAFETY: the entries are on this thread's stack, and each leaves the list before it ends.
    while let Some(access) = unsafe { next.as_ref() } {
        if access.memory.replace_region(address) {
            return;
        }
        next = access.outer;
    }
    if let Some(previous) = PREVIOUS_ACTION.get() {
        // SAFETY: the action is one that the kernel has returned.
        unsafe { libc::sigaction(libc::SIGBUS, previous, ptr::null_mut()) };
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsFd;
    use std::os::unix::fs::FileExt;

    use rustix::fs::{MemfdFlags, memfd_create};

    use super::*;

    fn memory_file(len: u64) -> File {
        let file = File::from(memfd_create("guest", MemfdFlags::CLOEXEC).unwrap());
        file.set_len(len).unwrap();
        file
    }

    #[test]
    fn only_the_bytes_of_a_region_are_accessible() {
        let file = memory_file(1 << 20);
        file.write_all_at(b"ab", 5000).unwrap();
        let mut memory = GuestMemory::default();
        memory.add_region(file.as_fd(), 5000, 67, 100).unwrap();
        memory.access(|view| {
            let mut bytes = [0; 2];
            view.slice(67, 100).unwrap().read(&mut bytes);
            assert_eq!(&bytes, b"ab");
            for (address, len) in [(66, 1), (67, 101), (167, 0), (u64::MAX, 2), (68, usize::MAX)] {
                assert!(view.slice(address, len).is_none(), "{address} {len}");
            }
            assert!(view.slice(68, 2).unwrap().as_u16s().is_none());
        });
        assert!(memory.add_region(file.as_fd(), 1, 0, 1 << 20).is_err());
        assert!(
            memory.add_region(File::open("/proc/self/stat").unwrap().as_fd(), 0, 0, 1).is_err()
        );
    }

    #[test]
    fn access_to_a_truncated_file_completes_and_is_reported() {
        let file = memory_file(1 << 20);
        let [mut memory, mut other] = [(); 2].map(|()| GuestMemory::default());
        memory.add_region(file.as_fd(), 0, 0, 1 << 20).unwrap();
        other.add_region(file.as_fd(), 0, 0, 4096).unwrap();
        file.set_len(4096).unwrap();
        let mut bytes = [1; 67];
        memory.access(|view| other.access(|_| view.slice(1 << 19, 67).unwrap().read(&mut bytes)));
        assert_eq!((memory.is_truncated(), other.is_truncated(), bytes), (true, false, [0; 67]));
    }
}
