//! Maps a kernel object into the process's memory: the single element of a BPF array, or a packet
//! socket's ring.
#![allow(unsafe_code)]

use std::io;
use std::ops::Deref;
use std::os::fd::BorrowedFd;
use std::ptr::{self, NonNull};

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

/// # Safety
/// The type must consist of atomic integers, so that any bytes are valid and the kernel may change
/// them at any time.
pub(crate) unsafe trait Atomics: Sync {}

#[derive(derive_more::Debug)]
pub(crate) struct Mapping<T: Atomics>(NonNull<T>);

// SAFETY: the mapping consists of atomics, and belongs to no thread.
unsafe impl<T: Atomics> Send for Mapping<T> {}
// SAFETY: as above.
unsafe impl<T: Atomics> Sync for Mapping<T> {}

impl<T: Atomics> Mapping<T> {
    pub(crate) fn new(object: BorrowedFd<'_>) -> io::Result<Self> {
        let bytes = size_of::<T>();
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: a new mapping at an address of the kernel's choice overlaps nothing. The kernel
        // refuses one that is longer than the object.
        let base =
            unsafe { mmap(ptr::null_mut(), bytes, protection, MapFlags::SHARED, object, 0) }?;
        Ok(Self(NonNull::new(base.cast()).ok_or(io::ErrorKind::OutOfMemory)?))
    }
}

impl<T: Atomics> Deref for Mapping<T> {
    type Target = T;

    #[inline]
    fn deref(&self) -> &T {
        // SAFETY: the mapping is page-aligned, has the size of `T` and lives as long as `self`.
        unsafe { self.0.as_ref() }
    }
}

impl<T: Atomics> Drop for Mapping<T> {
    fn drop(&mut self) {
        // SAFETY: `new` has mapped the range, and references into it borrow from `self`.
        let _ = unsafe { munmap(self.0.as_ptr().cast(), size_of::<T>()) };
    }
}
