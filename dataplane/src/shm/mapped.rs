//! The memfd, tmpfs file or BPF array behind [`SharedLines`]: its header, mapping and seals.

use std::ffi::{c_int, c_void};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicUsize, Ordering};

use netdev::bpf;
use rustix::fs::{
    MemfdFlags, Mode, OFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstat, ftruncate,
    memfd_create, open,
};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, mmap_anonymous, munmap};
use thiserror::Error;

use super::{Backing, HUGE_PAGE_BYTES, Layout, Line, SharedLines, USAGE_MAP_LINES};

/// The header's size: one page before the lines.
const HEADER_BYTES: usize = SharedLines::HEADER_LINES * size_of::<Line>();
const MAGIC: u64 = u64::from_be_bytes(*b"hdlLINES");
const HEADER_VERSION: u64 = 1;

/// The madvise(2) request that collapses a range into huge pages; Linux 6.1 and later
/// (`asm-generic/mman-common.h`).
const MADV_COLLAPSE: c_int = 25;

/// The map type and flag of a BPF array that can be mapped into memory (`linux/bpf.h`).
const BPF_MAP_TYPE_ARRAY: u32 = 2;
const BPF_F_MMAPABLE: u32 = 1 << 10;

/// The memfd seals that forbid resizing the file, and forbid further seals.
const SEALS: SealFlags = SealFlags::SHRINK.union(SealFlags::GROW).union(SealFlags::SEAL);

/// Why shared memory could not be made or mapped.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SharedError {
    #[error("{call} of {bytes} bytes of shared memory: {source}")]
    System {
        call: &'static str,
        /// The size of the whole file, header included.
        bytes: usize,
        source: io::Error,
    },
    #[error("{0} lines of shared memory exceed the address space")]
    TooLarge(usize),
    /// The file is not sealed against resizing, so its size could change while it is mapped.
    #[error("shared memory is not sealed against resizing (seals {found:#x})")]
    Unsealed { found: u32 },
    #[error("a file of {0} bytes is too short for shared memory")]
    Short(u64),
    #[error("the file is not heddle's shared memory: it begins with {0:#018x}")]
    Magic(u64),
    #[error("shared memory has a header of version {found}, expected {HEADER_VERSION}")]
    HeaderVersion { found: u64 },
    #[error("shared memory holds {found:?}, expected {expected:?}")]
    Layout { found: Layout, expected: Layout },
    #[error("shared memory claims {lines} lines in {bytes} bytes")]
    Geometry { lines: u64, bytes: u64 },
}

/// A mapped file, unmapped when dropped.
pub(super) struct Mapping {
    file: OwnedFd,
    base: NonNull<u8>,
    len: usize,
    /// The number of bytes from the mapping's start that [`SharedLines::collapse`] has already
    /// tried to turn into huge pages.
    collapsed_bytes: AtomicUsize,
}

#[repr(C)]
struct Header {
    /// Magic, header version, layout name, layout version, number of lines.
    format_id: Line,
    parameters: Line,
    usage_map: [Line; USAGE_MAP_LINES],
}

const _: () = assert!(size_of::<Header>() <= HEADER_BYTES && size_of::<Line>() == 64);
const _: () = assert!(std::mem::offset_of!(Header, usage_map) == SharedLines::USAGE_MAP_START * 64);

impl SharedLines {
    /// `count` zeroed lines on a new memfd; `name` appears in `/proc/PID/maps`.
    ///
    /// # Errors
    /// [`SharedError::TooLarge`] if the size in bytes overflows, [`SharedError::System`] if the
    /// kernel refuses.
    pub fn create(name: &str, layout: Layout, count: usize) -> Result<Self, SharedError> {
        let bytes = file_size(count).ok_or(SharedError::TooLarge(count))?;
        let os_error = |call| move |source| system_error(call, bytes, source);
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = memfd_create(name, flags).map_err(os_error("memfd_create"))?;
        ftruncate(&file, bytes as u64).map_err(os_error("ftruncate"))?;
        fcntl_add_seals(&file, SEALS).map_err(os_error("fcntl(F_ADD_SEALS)"))?;
        Ok(Self::initialize(Mapping::new(file, bytes)?, layout, count))
    }

    /// `count` zeroed lines in a new file, which outlives the process. Its tmpfs must have no size
    /// limit, because touching a page that does not fit raises `SIGBUS`.
    ///
    /// # Errors
    /// As [`SharedLines::create`].
    pub fn create_file(path: &Path, layout: Layout, count: usize) -> Result<Self, SharedError> {
        let bytes = file_size(count).ok_or(SharedError::TooLarge(count))?;
        let os_error = |call| move |source| system_error(call, bytes, source);
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = open(path, flags, Mode::RUSR | Mode::WUSR).map_err(os_error("open"))?;
        ftruncate(&file, bytes as u64).map_err(os_error("ftruncate"))?;
        Ok(Self::initialize(Mapping::new(file, bytes)?, layout, count))
    }

    /// Creates `count` zeroed cache lines in a new BPF array, which is pinned at `path`, if any.
    /// The whole array is resident, without huge pages.
    ///
    /// # Errors
    /// As [`SharedLines::create`].
    pub fn create_array(
        path: Option<&Path>,
        layout: Layout,
        count: usize,
    ) -> Result<Self, SharedError> {
        let bytes = file_size(count).ok_or(SharedError::TooLarge(count))?;
        let os_error = |call| move |source| system_error(call, bytes, source);
        let entries = u32::try_from(bytes / 64).map_err(|_| SharedError::TooLarge(count))?;
        let map_spec = [BPF_MAP_TYPE_ARRAY, 4, 64, entries, BPF_F_MMAPABLE];
        let array =
            bpf::create_map("heddle_lines", map_spec).map_err(os_error("BPF_MAP_CREATE"))?;
        path.map_or(Ok(()), |path| bpf::pin(array.as_fd(), path))
            .map_err(os_error("BPF_OBJ_PIN"))?;
        Ok(Self::initialize(Mapping::new(array, bytes)?, layout, count))
    }

    /// Maps the lines that [`SharedLines::create_file`] or [`SharedLines::create_array`] has
    /// created at a path.
    ///
    /// # Errors
    /// As [`SharedLines::map`].
    pub fn open_file(path: &Path, layout: Layout) -> Result<Self, SharedError> {
        let file = bpf::open_pinned(path)
            .or_else(|_| open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()));
        Self::map(file.map_err(|source| system_error("open", 0, source))?, layout)
    }

    /// Whether the table outlives the process: it is in a named file or a BPF array.
    pub fn is_persistent(&self) -> bool {
        let is_named_file = |file| fstat(file).is_ok_and(|file| is_owner_only(file.st_mode));
        self.is_bpf_array() || self.fd().is_some_and(is_named_file)
    }

    /// Whether the table is stored in a BPF array.
    pub fn is_bpf_array(&self) -> bool {
        self.fd().and_then(bpf_array_size).is_some()
    }

    /// Maps lines that were created with the same layout, by this or another process.
    ///
    /// # Errors
    /// The variant of [`SharedError`] for the first mismatch with what [`SharedLines::create`]
    /// writes.
    pub fn map(file: OwnedFd, layout: Layout) -> Result<Self, SharedError> {
        let size = bpf_array_size(file.as_fd()).map_or_else(|| stable_file_size(&file), Ok)?;
        let bytes = usize::try_from(size).ok().filter(|&bytes| bytes >= HEADER_BYTES);
        let mapping = Mapping::new(file, bytes.ok_or(SharedError::Short(size))?)?;
        let lines = mapping.header().validate(layout)?;
        let count = usize::try_from(lines).ok().filter(|&n| file_size(n) == Some(mapping.len));
        Ok(Self::from_mapping(mapping, count.ok_or(SharedError::Geometry { lines, bytes: size })?))
    }

    /// The descriptor that a new process can map in a hot restart; `None` for a table on the heap.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        match &self.backing {
            Backing::Heap { .. } => None,
            Backing::Mapped(mapping) => Some(mapping.file.as_fd()),
        }
    }

    /// Converts up to `huge_pages` more 2 MiB ranges to huge pages (`MADV_COLLAPSE`), unless
    /// `shmem_enabled` is `deny`. Each range becomes resident, and threads that access it block
    /// while it is copied.
    pub fn collapse(&self, huge_pages: usize) {
        let Backing::Mapped(Mapping { base, len, collapsed_bytes, .. }) = &self.backing else {
            return;
        };
        for _ in 0..huge_pages {
            let offset = collapsed_bytes.load(Ordering::Relaxed);
            if len - offset < HUGE_PAGE_BYTES {
                return;
            }
            collapsed_bytes.store(offset + HUGE_PAGE_BYTES, Ordering::Relaxed);
            // SAFETY: the range is inside the mapping, and the advice changes no contents. If the
            // kernel refuses it, the small pages remain.
            unsafe {
                libc::madvise(base.add(offset).as_ptr().cast(), HUGE_PAGE_BYTES, MADV_COLLAPSE)
            };
        }
    }

    fn initialize(mapping: Mapping, layout: Layout, count: usize) -> Self {
        mapping.header().write(layout, count as u64);
        Self::from_mapping(mapping, count)
    }

    fn from_mapping(mapping: Mapping, line_count: usize) -> Self {
        // SAFETY: every mapping has at least `HEADER_BYTES`, checked before it is made.
        let lines = unsafe { mapping.base.add(HEADER_BYTES) }.cast();
        Self { lines, line_count, backing: Backing::Mapped(mapping) }
    }
}

impl Mapping {
    /// Maps the whole file, to be populated lazily, with huge pages where shared memory has
    /// them (`/sys/kernel/mm/transparent_hugepage/shmem_enabled`).
    fn new(file: OwnedFd, len: usize) -> Result<Self, SharedError> {
        let protection = ProtFlags::READ | ProtFlags::WRITE;
        let flags = MapFlags::SHARED | MapFlags::NORESERVE;
        // SAFETY: without `MAP_FIXED`, a new mapping overlaps nothing.
        let address = unsafe { mmap(aligned_mmap_hint(len), len, protection, flags, &file, 0) }
            .map_err(|source| system_error("mmap", len, source))?;
        // SAFETY: the range was just mapped, and the advice changes no contents. A kernel without
        // huge pages refuses it, which is harmless.
        let _ = unsafe { madvise(address, len, Advice::LinuxHugepage) };
        let base = NonNull::new(address.cast())
            .ok_or_else(|| system_error("mmap", len, rustix::io::Errno::NOMEM))?;
        Ok(Self { file, base, len, collapsed_bytes: AtomicUsize::new(0) })
    }

    pub(super) fn parameters(&self) -> &Line {
        &self.header().parameters
    }

    pub(super) fn usage_map(&self) -> &[Line; USAGE_MAP_LINES] {
        &self.header().usage_map
    }

    fn header(&self) -> &Header {
        // SAFETY: the mapping is page-aligned, has at least `HEADER_BYTES`, does not
        // shrink and lives as long as `self`; any bytes are a valid `Header` of atomics.
        unsafe { self.base.cast().as_ref() }
    }
}

/// The size in bytes of a BPF array map; `None` if `file` is not an array that supports mmap(2).
fn bpf_array_size(file: BorrowedFd<'_>) -> Option<u64> {
    let Ok([BPF_MAP_TYPE_ARRAY, _, value, entries, BPF_F_MMAPABLE]) = bpf::shape_of(file) else {
        return None;
    };
    Some(u64::from(value) * u64::from(entries))
}

/// Whether a file mode gives access only to the owner. This distinguishes heddle's named files from
/// memfds, which allow everyone.
const fn is_owner_only(mode: u32) -> bool {
    mode & 0o077 == 0
}

/// The size of a file that is safe to map: a memfd sealed against shrinking, or a named file (which
/// cannot be sealed) private to its owner.
fn stable_file_size(file: &OwnedFd) -> Result<u64, SharedError> {
    let os_error = |call| move |source| system_error(call, 0, source);
    let seals = fcntl_get_seals(file).map_err(os_error("fcntl(F_GET_SEALS)"))?;
    let stat = fstat(file).map_err(os_error("fstat"))?;
    if !seals.contains(SealFlags::SHRINK) && !is_owner_only(stat.st_mode) {
        return Err(SharedError::Unsealed { found: seals.bits() });
    }
    Ok(u64::try_from(stat.st_size).unwrap_or(0))
}

/// Finds a free, huge-page-aligned address as an mmap(2) hint, or returns null. The kernel aligns
/// shared mappings itself only if `shmem_enabled` allows huge pages.
fn aligned_mmap_hint(bytes: usize) -> *mut c_void {
    let length = bytes.saturating_add(HUGE_PAGE_BYTES);
    let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
    // SAFETY: the range is new, and is unmapped again before anything refers to it.
    unsafe {
        let Ok(start) = mmap_anonymous(ptr::null_mut(), length, ProtFlags::empty(), flags) else {
            return ptr::null_mut();
        };
        let _ = munmap(start, length);
        start.map_addr(|address| address.next_multiple_of(HUGE_PAGE_BYTES))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: the range was mapped by `new`, and references into it borrow from the owner of
        // this mapping. Failure would leave the range mapped, which is harmless.
        let _ = unsafe { munmap(self.base.as_ptr().cast(), self.len) };
    }
}

impl Header {
    fn write(&self, layout: Layout, count: u64) {
        let name = u64::from_be_bytes(layout.name);
        let header_words = [HEADER_VERSION, name, u64::from(layout.version), count];
        let [magic, rest @ ..] = &self.format_id.0;
        for (word, value) in rest.iter().zip(header_words) {
            word.store(value, Ordering::Relaxed);
        }
        magic.store(MAGIC, Ordering::Release);
    }

    /// Validates the header, and returns the number of lines.
    fn validate(&self, expected: Layout) -> Result<u64, SharedError> {
        let [magic, version, name, layout_version, count, ..] =
            self.format_id.0.each_ref().map(|word| word.load(Ordering::Acquire));
        if magic != MAGIC {
            return Err(SharedError::Magic(magic));
        }
        if version != HEADER_VERSION {
            return Err(SharedError::HeaderVersion { found: version });
        }
        let version = u32::try_from(layout_version).unwrap_or(u32::MAX);
        let actual_layout = Layout { name: name.to_be_bytes(), version };
        if actual_layout != expected {
            return Err(SharedError::Layout { found: actual_layout, expected });
        }
        Ok(count)
    }
}

fn file_size(count: usize) -> Option<usize> {
    let bytes = count.checked_mul(size_of::<Line>())?.checked_add(HEADER_BYTES)?;
    isize::try_from(bytes).is_ok().then_some(bytes)
}

fn system_error(call: &'static str, bytes: usize, source: rustix::io::Errno) -> SharedError {
    SharedError::System { call, bytes, source: source.into() }
}
