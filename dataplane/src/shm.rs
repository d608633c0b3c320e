//! Tables in shared memory: cache lines of atomic words on a memfd, which the new process maps
//! again in a hot restart, or in a tmpfs file or a pinned BPF array, which outlive the process.
//!
//! The first page is a header that describes the contents. The lines follow, initially zero, and
//! cost memory only once read or written. They hold indices, never pointers. A memfd is sealed
//! against resizing, and only its owner can open a tmpfs file, so that no mapping loses its pages.
//!
//! The table on top defines which thread writes which line. The words are atomic, so a process that
//! breaks those rules causes wrong values but no undefined behaviour.
#![allow(unsafe_code)]

use std::ops::Deref;
use std::ptr::NonNull;

#[cfg(not(loom))]
pub use mapped::SharedError;

use crate::sync::AtomicU64;

/// The size of a huge page in bytes, on x86-64 and on arm64 with 4 KiB pages.
pub(crate) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The number of cache lines in [`SharedLines::usage_map`]. It is small under loom, which models
/// every atomic word.
const USAGE_MAP_LINES: usize = if cfg!(loom) { 1 } else { 32 };

/// One cache line: eight words, in the host's byte order.
#[derive(Default)]
#[repr(C, align(64))]
pub struct Line(pub [AtomicU64; 8]);

/// Identifies the format of a shared table. A new process checks it before using a table that it
/// has inherited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Layout {
    /// The table's 8-byte name.
    pub name: [u8; 8],
    /// Incremented when the meaning of a word changes.
    pub version: u32,
}

/// An array of cache lines of atomic words, in a shared file mapping or, for tests, on the heap.
#[derive(derive_more::Debug)]
#[debug("SharedLines({line_count} lines)")]
pub struct SharedLines {
    lines: NonNull<Line>,
    line_count: usize,
    backing: Backing,
}

/// The owner of the table's memory: a heap allocation or a file mapping.
enum Backing {
    Heap {
        notes: Box<Line>,
        summary: Box<[Line; USAGE_MAP_LINES]>,
        _lines: Box<[Line]>,
    },
    #[cfg(not(loom))]
    Mapped(mapped::Mapping),
}

// SAFETY: the lines are atomics, reached by shared reference only, at an address that no thread
// owns; the backing is a boxed slice or a file and a range of addresses.
unsafe impl Send for SharedLines {}
// SAFETY: as above.
unsafe impl Sync for SharedLines {}

impl SharedLines {
    /// The size of the header in a file or a BPF array, in cache lines: one page.
    pub const HEADER_LINES: usize = 64;
    /// The index of the header line at which [`SharedLines::usage_map`] starts.
    pub const USAGE_MAP_START: usize = 2;

    /// Allocates `line_count` zeroed cache lines on the heap.
    pub fn heap(line_count: usize) -> Self {
        let heap_lines: Box<[Line]> = (0..line_count).map(|_| Line::default()).collect();
        let lines = NonNull::from(&*heap_lines).cast();
        let (notes, summary) = Default::default();
        Self { lines, line_count, backing: Backing::Heap { notes, summary, _lines: heap_lines } }
    }

    /// Eight extra words in the header, for the table's parameters.
    pub fn notes(&self) -> &Line {
        match &self.backing {
            Backing::Heap { notes, .. } => notes,
            #[cfg(not(loom))]
            Backing::Mapped(mapping) => mapping.parameters(),
        }
    }

    /// Spare cache lines in the header, in which a table can record which of its parts it has used.
    /// Scanning the unused parts would make their pages resident.
    #[inline]
    pub fn usage_map(&self) -> &[Line] {
        match &self.backing {
            Backing::Heap { summary, .. } => &**summary,
            #[cfg(not(loom))]
            Backing::Mapped(mapping) => mapping.usage_map(),
        }
    }
}

impl Deref for SharedLines {
    type Target = [Line];

    #[inline(always)]
    fn deref(&self) -> &[Line] {
        // SAFETY: `lines` and `line_count` describe initialised memory (zero is a valid word) that
        // the backing keeps mapped at this address for as long as `self`, and all access is by
        // shared reference to atomics.
        unsafe { std::slice::from_raw_parts(self.lines.as_ptr(), self.line_count) }
    }
}

#[cfg(not(loom))]
mod mapped;

#[cfg(all(test, not(loom)))]
mod tests {
    use std::os::fd::OwnedFd;
    use std::sync::atomic::Ordering;

    use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fstat, ftruncate, memfd_create};

    use super::*;

    const LAYOUT: Layout = Layout { name: *b"unittest", version: 3 };

    fn dup_fd(lines: &SharedLines) -> OwnedFd {
        lines.fd().unwrap().try_clone_to_owned().unwrap()
    }

    #[test]
    fn huge_page_collapse_preserves_the_contents_of_both_mappings() {
        let lines = SharedLines::create("test", LAYOUT, 100_000).unwrap();
        let second_mapping = SharedLines::map(dup_fd(&lines), LAYOUT).unwrap();
        assert_eq!(lines.as_ptr().addr() % HUGE_PAGE_BYTES, 4096);
        lines.iter().zip(0..).for_each(|(line, word)| line.0[3].store(word, Ordering::Relaxed));
        lines.collapse(usize::MAX);
        let words = second_mapping.iter().map(|line| line.0[3].load(Ordering::Relaxed));
        assert!(words.eq(0..100_000));
        lines[67].0[0].store(257, Ordering::Relaxed);
        assert_eq!(second_mapping[67].0[0].load(Ordering::Relaxed), 257);
    }

    #[test]
    fn second_mapping_shares_contents_and_header() {
        let original = SharedLines::create("heddle-test", LAYOUT, 257).unwrap();
        original[256].0[7].store(67, Ordering::Relaxed);
        original.notes().0[0].store(5, Ordering::Relaxed);
        let second_mapping = SharedLines::map(dup_fd(&original), LAYOUT).unwrap();
        assert_eq!(second_mapping.len(), 257);
        assert_eq!(second_mapping[256].0[7].load(Ordering::Relaxed), 67);
        assert_eq!(second_mapping.notes().0[0].load(Ordering::Relaxed), 5);
        second_mapping[0].0[0].store(1, Ordering::Relaxed);
        assert_eq!(original[0].0[0].load(Ordering::Relaxed), 1);
    }

    #[test]
    fn shared_memory_pages_are_allocated_only_when_touched() {
        let lines = SharedLines::create("heddle-test", LAYOUT, 1 << 24).unwrap();
        assert_eq!(std::ptr::from_ref(&lines[0]).addr() % 64, 0);
        // `st_blocks` is in units of 512 bytes. Allow 2 MiB, since the header may be backed by a
        // huge page.
        assert!(fstat(lines.fd().unwrap()).unwrap().st_blocks <= (2 << 20) / 512);
    }

    #[test]
    fn tmpfs_file_keeps_its_contents_after_unmapping() {
        let path = format!("/dev/shm/heddle-test-{}", std::process::id());
        let created = SharedLines::create_file(path.as_ref(), LAYOUT, 257).unwrap();
        created[256].0[7].store(67, Ordering::Relaxed);
        created.usage_map()[31].0[7].store(5, Ordering::Relaxed);
        drop(created);
        let opened = SharedLines::open_file(path.as_ref(), LAYOUT);
        std::fs::remove_file(path).unwrap();
        let remapped = SharedLines::map(dup_fd(&opened.unwrap()), LAYOUT).unwrap();
        assert_eq!(remapped[256].0[7].load(Ordering::Relaxed), 67);
        assert_eq!(remapped.usage_map()[31].0[7].load(Ordering::Relaxed), 5);
        assert!(remapped.is_persistent());
        assert!(!SharedLines::create("heddle-test", LAYOUT, 1).unwrap().is_persistent());
    }

    #[test]
    fn heap_backed_table_is_zeroed_and_has_no_file() {
        let lines = SharedLines::heap(67);
        assert!(lines.iter().flat_map(|line| &line.0).all(|w| w.load(Ordering::Relaxed) == 0));
        assert!(lines.len() == 67 && lines.fd().is_none());
    }

    #[test]
    fn layout_mismatch_is_rejected() {
        let lines = SharedLines::create("heddle-test", LAYOUT, 1).unwrap();
        for expected in [Layout { version: 4, ..LAYOUT }, Layout { name: *b"another!", ..LAYOUT }] {
            let error = SharedLines::map(dup_fd(&lines), expected).unwrap_err();
            std::assert_matches!(error, SharedError::Layout { found: LAYOUT, expected: e } if e == expected);
        }
    }

    fn sealed_memfd(bytes: u64, words: &[u64]) -> OwnedFd {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create("heddle-test", flags).unwrap();
        let contents: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        rustix::io::pwrite(&file, &contents, 0).unwrap();
        ftruncate(&file, bytes).unwrap();
        fcntl_add_seals(&file, SealFlags::SHRINK).unwrap();
        file
    }

    #[test]
    fn unsealed_short_and_corrupt_files_are_rejected() {
        let magic = u64::from_be_bytes(*b"hdlLINES");
        let name = u64::from_be_bytes(LAYOUT.name);
        let map_error = |file| SharedLines::map(file, LAYOUT).unwrap_err();

        let unsealed = memfd_create("heddle-test", MemfdFlags::ALLOW_SEALING).unwrap();
        std::assert_matches!(map_error(unsealed), SharedError::Unsealed { found: 0 });
        std::assert_matches!(map_error(sealed_memfd(4095, &[])), SharedError::Short(4095));
        std::assert_matches!(map_error(sealed_memfd(4096, &[7])), SharedError::Magic(7));
        let version_error = map_error(sealed_memfd(4096, &[magic, 0]));
        std::assert_matches!(version_error, SharedError::HeaderVersion { found: 0 });
        for lines in [0, 2, u64::MAX, u64::MAX / 64] {
            let error = map_error(sealed_memfd(4096 + 64, &[magic, 1, name, 3, lines]));
            std::assert_matches!(error, SharedError::Geometry { lines: l, bytes: 4160 } if l == lines);
        }
        assert!(SharedLines::map(sealed_memfd(4096 + 64, &[magic, 1, name, 3, 1]), LAYOUT).is_ok());
    }

    #[test]
    fn size_beyond_the_address_space_is_rejected() {
        for count in [usize::MAX, usize::MAX / 64, isize::MAX.unsigned_abs() / 64] {
            let error = SharedLines::create("heddle-test", LAYOUT, count).unwrap_err();
            std::assert_matches!(error, SharedError::TooLarge(c) if c == count);
        }
    }
}
