//! A counting global allocator, by which tests and benchmarks show that the pipeline does not
//! allocate.
//!
//! The binary installs [`Counting`] as its `#[global_allocator]`. Each thread has its own count:
//! one addition to a thread-local word per allocation, and nothing that threads share.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::hint::black_box;

thread_local! {
    /// This thread's allocation count. It needs no lazy initialisation or destructor, so the
    /// allocator can always access it.
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
}

/// The system allocator, with a per-thread count of allocations.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counting;

/// The calling thread's number of allocations and reallocations. Always zero if [`Counting`] is not
/// the global allocator.
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

/// Whether [`Counting`] is this process's global allocator. The check makes one allocation.
pub fn is_counting() -> bool {
    let old_count = allocations();
    drop(black_box(Box::new(old_count)));
    allocations() != old_count
}

fn count_allocation() {
    ALLOCATIONS.set(ALLOCATIONS.get().wrapping_add(1));
}

// SAFETY: every call is the system allocator's own, with the caller's arguments; counting
// neither allocates nor unwinds.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        // SAFETY: the caller upholds the system allocator's contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        // SAFETY: as in `alloc`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_allocation();
        // SAFETY: as in `alloc`; `block` came from the system allocator through this wrapper.
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: as in `realloc`.
        unsafe { System.dealloc(block, layout) }
    }
}

/// Gives each allocation of 1 MiB or more its own mapping, which freeing returns to the kernel.
/// glibc otherwise raises that threshold up to 32 MiB (mallopt(3)), so the buffers of finished
/// captures would stay resident.
pub fn map_large_allocations() {
    // SAFETY: it only sets a parameter of the allocator, to a valid value.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 1 << 20);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocations_are_counted_on_the_thread_that_makes_them() {
        let layout = Layout::from_size_align(67, 8).unwrap();
        let old_count = allocations();
        // SAFETY: the layout is not empty, and the block is freed with the layout it has.
        unsafe {
            let allocation = Counting.alloc(layout);
            let block = Counting.realloc(allocation, layout, 257);
            Counting.dealloc(block, Layout::from_size_align(257, 8).unwrap());
        }
        assert_eq!(allocations() - old_count, 2);
        assert_eq!(std::thread::spawn(allocations).join().unwrap(), 0);
        assert!(!is_counting(), "tests run on the system's allocator");
    }
}
