//! The loader of all BPF programs, and the bpf(2) commands that it needs (`linux/bpf.h`).
//!
//! `aya`'s loader is not used: it decodes all of the kernel's BTF first, which delays a restart by
//! 0.1 s.
#![allow(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::ffi::c_char;
use std::marker::PhantomData;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::path::Path;

use aya_obj::ProgramSection;
use aya_obj::generated::bpf_attach_type::{BPF_SK_LOOKUP, BPF_TCX_INGRESS, BPF_XDP};
use aya_obj::generated::bpf_prog_type::*;
use aya_obj::generated::{BPF_F_REPLACE, BPF_F_XDP_HAS_FRAGS, bpf_attr, bpf_cmd, bpf_map_type};
use rustix::io::Errno;
use rustix::path::Arg;
use zerocopy::{FromBytes, Immutable, IntoBytes};

/// A parsed BPF ELF object whose programs are relocated against open maps. A damaged file, or an
/// unknown name, gives `ENOEXEC`.
#[derive(Debug)]
pub struct Object {
    elf: aya_obj::Object,
    /// The object's maps, by name.
    pub maps: HashMap<String, OwnedFd>,
}

/// The kernel rejected a program.
#[derive(Debug, thiserror::Error)]
#[error("BPF_PROG_LOAD failed with the verifier log {log:?}")]
pub struct LoadError {
    /// The kernel's error.
    pub source: Errno,
    log: String,
}

/// A map's type, key size, value size, number of entries and flags.
pub type Shape = [u32; 5];

impl Object {
    /// Parses a BPF object, and obtains its maps from [`open_map`].
    pub fn open(bytes: &[u8], directory: Option<&Path>) -> Result<Self, Errno> {
        Self::with_maps(bytes, |name, shape| open_map(directory, name, shape))
    }

    /// Parses a BPF object that has a single map, and creates that map with exactly these entries
    /// and no spare capacity.
    pub(crate) fn with_entries<K, V>(bytes: &[u8], entries: &[(K, V)]) -> Result<Self, Errno>
    where
        K: IntoBytes + Immutable,
        V: IntoBytes + Immutable,
    {
        Self::with_maps(bytes, |name, shape| Ok(Map::with_entries(name, shape, entries)?.fd))
    }

    /// Parses a BPF object, and obtains each of its maps by calling `open` with the map's name and
    /// declared [`Shape`].
    pub fn with_maps(
        bytes: &[u8],
        open: impl Fn(&str, Shape) -> Result<OwnedFd, Errno>,
    ) -> Result<Self, Errno> {
        let mut elf = aya_obj::Object::parse(bytes).map_err(|_| Errno::NOEXEC)?;
        // Skip data sections, where clang leaves unused initialisers (`.rodata`). Programs that
        // read global data then fail to relocate.
        elf.maps.retain(|_, map| map.data().is_empty());
        let definitions = std::mem::take(&mut elf.maps);
        let mut maps = HashMap::new();
        for (name, map) in &definitions {
            let shape = [
                map.map_type(),
                map.key_size(),
                map.value_size(),
                map.max_entries(),
                map.map_flags(),
            ];
            maps.insert(name.clone(), open(name, shape)?);
        }
        let map_fds = definitions.iter().map(|(name, map)| (&**name, maps[name].as_raw_fd(), map));
        elf.relocate_maps(map_fds, &HashSet::new()).map_err(|_| Errno::NOEXEC)?;
        Ok(Self { elf, maps })
    }

    /// The names of the object's programs.
    pub fn programs(&self) -> impl Iterator<Item = &String> {
        self.elf.programs.keys()
    }

    /// Loads the named program; its ELF section determines the program type. `replacements` lists
    /// `(old, new)` values for immediate operands that the program moves into registers.
    pub fn load(&self, name: &str, replacements: &[(i32, i32)]) -> Result<OwnedFd, LoadError> {
        const BPF_MOV64_IMM: u8 = 0xb7;
        /// The log level that reports the verifier's errors and totals, without an instruction
        /// trace.
        const BPF_LOG_STATS: u32 = 4;
        let not_found = || LoadError { source: Errno::NOEXEC, log: String::new() };
        let program = self.elf.programs.get(name).ok_or_else(not_found)?;
        let mut code = self.elf.functions[&program.function_key()].instructions.clone();
        for instruction in code.iter_mut().filter(|instruction| instruction.code == BPF_MOV64_IMM) {
            if let Some((_, new)) = replacements.iter().find(|(old, _)| *old == instruction.imm) {
                instruction.imm = *new;
            }
        }
        let (kind, attach_type, flags) = match program.section {
            ProgramSection::SocketFilter => (BPF_PROG_TYPE_SOCKET_FILTER, 0, 0),
            ProgramSection::SchedClassifier => (BPF_PROG_TYPE_SCHED_CLS, 0, 0),
            ProgramSection::SkLookup => (BPF_PROG_TYPE_SK_LOOKUP, BPF_SK_LOOKUP as u32, 0),
            ProgramSection::Xdp { frags: true, .. } => {
                (BPF_PROG_TYPE_XDP, BPF_XDP as u32, BPF_F_XDP_HAS_FRAGS)
            }
            _ => return Err(not_found()),
        };
        let mut attributes = ZEROED_ATTRS;
        // SAFETY: all zeroes are valid for every member of the union.
        let load_attrs = unsafe { &mut attributes.__bindgen_anon_3 };
        load_attrs.prog_type = kind as u32;
        load_attrs.prog_flags = flags;
        load_attrs.expected_attach_type = attach_type;
        load_attrs.prog_name = object_name(name);
        load_attrs.insns = address_of(code.as_ptr());
        load_attrs.insn_cnt = code.len().try_into().unwrap_or(0);
        load_attrs.license = address_of(c"Dual MIT/GPL".as_ptr());
        // SAFETY: the instructions and the licence outlive the call, which returns a new
        // descriptor.
        let mut result = unsafe { bpf_new_fd(bpf_cmd::BPF_PROG_LOAD, &mut attributes) };
        // Before Linux 5.18, XDP has no frames in several buffers, and the flag is unknown.
        if flags == BPF_F_XDP_HAS_FRAGS && matches!(result, Err(Errno::INVAL)) {
            attributes.__bindgen_anon_3.prog_flags = 0;
            // SAFETY: as above.
            result = unsafe { bpf_new_fd(bpf_cmd::BPF_PROG_LOAD, &mut attributes) };
        }
        result.map_err(|source| {
            // The log is requested only on a retry, since a log overflow makes the kernel reject a
            // valid program.
            let mut log = [0_u8; 4096];
            attributes.__bindgen_anon_3.log_buf = address_of(log.as_mut_ptr());
            attributes.__bindgen_anon_3.log_size = 4096;
            attributes.__bindgen_anon_3.log_level = BPF_LOG_STATS;
            // SAFETY: as above, and the log has that size.
            let _ = unsafe { bpf_new_fd(bpf_cmd::BPF_PROG_LOAD, &mut attributes) };
            let log = String::from_utf8_lossy(&log);
            LoadError { source, log: log.trim_end_matches(['\0', '\n']).to_owned() }
        })
    }
}

/// A hash map whose keys and values have the sizes of `K` and `V`, and are not per CPU.
#[derive(Debug)]
pub(crate) struct Map<K, V> {
    fd: OwnedFd,
    capacity: u32,
    types: PhantomData<(K, V)>,
}

impl<K: IntoBytes + Immutable, V: IntoBytes + Immutable> Map<K, V> {
    /// Creates an empty map that evicts the least recently used entries when it is full.
    pub(crate) fn lru(name: &str, capacity: usize) -> Result<Self, Errno> {
        Self::create(name, [bpf_map_type::BPF_MAP_TYPE_LRU_HASH as u32, 0], capacity)
    }

    /// Creates a map of the declared type, with exactly these entries and no spare capacity.
    pub(crate) fn with_entries(
        name: &str,
        [kind, .., flags]: Shape,
        entries: &[(K, V)],
    ) -> Result<Self, Errno> {
        let map = Self::create(name, [kind, flags], entries.len().max(1))?;
        entries.iter().try_for_each(|(key, value)| map.insert(key, value))?;
        Ok(map)
    }

    /// Another descriptor of the map, for [`Object::with_maps`].
    pub(crate) fn share(&self) -> Result<OwnedFd, Errno> {
        rustix::io::fcntl_dupfd_cloexec(&self.fd, 0)
    }

    pub(crate) fn insert(&self, key: &K, value: &V) -> Result<(), Errno> {
        self.change(bpf_cmd::BPF_MAP_UPDATE_ELEM, key, Some(value))
    }

    pub(crate) fn remove(&self, key: &K) -> Result<(), Errno> {
        match self.change(bpf_cmd::BPF_MAP_DELETE_ELEM, key, None) {
            Err(Errno::NOENT) => Ok(()),
            result => result,
        }
    }

    /// Reads all entries with one system call. Needs Linux 5.6.
    pub(crate) fn entries(&self) -> Result<impl Iterator<Item = (K, V)> + use<K, V>, Errno>
    where
        K: FromBytes + Clone,
        V: FromBytes + Clone,
    {
        let mut keys = vec![K::new_zeroed(); self.capacity as usize];
        let mut values = vec![V::new_zeroed(); self.capacity as usize];
        let mut next_bucket = 0_u32;
        let mut attributes = ZEROED_ATTRS;
        attributes.batch.map_fd = raw_fd(self.fd.as_fd());
        attributes.batch.out_batch = address_of(&raw mut next_bucket);
        attributes.batch.keys = address_of(keys.as_mut_ptr());
        attributes.batch.values = address_of(values.as_mut_ptr());
        attributes.batch.count = self.capacity;
        // SAFETY: the kernel writes at most `count` keys and values of the map's sizes, for which any
        // bytes are valid, and the number of a bucket.
        match unsafe { bpf_syscall(bpf_cmd::BPF_MAP_LOOKUP_BATCH, &mut attributes) } {
            // `ENOENT` reports the end of the map.
            Ok(_) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error),
        }
        // SAFETY: every byte of the union is initialised.
        let count = unsafe { attributes.batch.count };
        Ok(keys.into_iter().zip(values).take(count as usize))
    }

    fn create(name: &str, [kind, flags]: [u32; 2], capacity: usize) -> Result<Self, Errno> {
        let sizes = [size_of::<K>(), size_of::<V>(), capacity];
        let [key, value, capacity] = sizes.map(|size| u32::try_from(size).unwrap_or(u32::MAX));
        let fd = create_map(name, [kind, key, value, capacity, flags])?;
        Ok(Self { fd, capacity, types: PhantomData })
    }

    fn change(&self, command: bpf_cmd, key: &K, value: Option<&V>) -> Result<(), Errno> {
        let mut attributes = ZEROED_ATTRS;
        attributes.__bindgen_anon_2.map_fd = raw_fd(self.fd.as_fd());
        attributes.__bindgen_anon_2.key = address_of(key);
        attributes.__bindgen_anon_2.__bindgen_anon_1.value =
            value.map_or(0, |value| address_of(value));
        // SAFETY: the key and the value have the map's sizes, outlive the call, and are only read.
        unsafe { bpf_syscall(command, &mut attributes) }.map(drop)
    }
}

/// Creates a map. With a `directory`, it reuses the one that is pinned there, and creates and pins
/// one only if that is missing or has another type or size.
pub fn open_map(directory: Option<&Path>, name: &str, shape: Shape) -> Result<OwnedFd, Errno> {
    let Some(path) = directory.map(|directory| directory.join(name)) else {
        return create_map(name, shape);
    };
    match open_pinned(&path) {
        Ok(map) if shape_of(map.as_fd())?[..4] == shape[..4] => return Ok(map),
        Ok(_) => rustix::fs::unlink(&path)?,
        Err(Errno::NOENT) => {}
        Err(error) => return Err(error),
    }
    let map = create_map(name, shape)?;
    pin(map.as_fd(), &path).map(|()| map)
}

/// Creates a BPF map. The values of an array map start as zero.
pub fn create_map(name: &str, shape: Shape) -> Result<OwnedFd, Errno> {
    let mut attributes = ZEROED_ATTRS;
    // SAFETY: all zeroes are valid for every member of the union.
    let map = unsafe { &mut attributes.__bindgen_anon_1 };
    [map.map_type, map.key_size, map.value_size, map.max_entries, map.map_flags] = shape;
    map.map_name = object_name(name);
    // SAFETY: the attributes hold no address, and the call returns a new descriptor.
    unsafe { bpf_new_fd(bpf_cmd::BPF_MAP_CREATE, &mut attributes) }
}

/// A map's type, key size, value size, capacity and flags. Fails with `EINVAL` if the descriptor is
/// not a BPF object.
pub fn shape_of(map: BorrowedFd<'_>) -> Result<Shape, Errno> {
    // `info` receives the first six words of `struct bpf_map_info`.
    let mut attributes = ZEROED_ATTRS;
    let mut info = [0_u32; 6];
    attributes.info.bpf_fd = raw_fd(map);
    attributes.info.info = address_of(info.as_mut_ptr());
    attributes.info.info_len = 24;
    // SAFETY: the kernel writes at most that many bytes of `info`.
    unsafe { bpf_syscall(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, &mut attributes) }?;
    let [kind, _id, key, value, entries, flags] = info;
    Ok([kind, key, value, entries, flags])
}

/// Sets or clears an element of a program array. Clearing one that is set waits for an RCU grace
/// period.
///
/// # Errors
/// `EINVAL` if the map is not a program array.
pub fn set_program(
    array: BorrowedFd<'_>,
    index: u32,
    program: Option<BorrowedFd<'_>>,
) -> Result<(), Errno> {
    const PROGRAM_ARRAY: u32 = bpf_map_type::BPF_MAP_TYPE_PROG_ARRAY as u32;
    let [PROGRAM_ARRAY, 4, 4, ..] = shape_of(array)? else { return Err(Errno::INVAL) };
    let mut attributes = ZEROED_ATTRS;
    let value = program.map(raw_fd);
    attributes.__bindgen_anon_2.map_fd = raw_fd(array);
    attributes.__bindgen_anon_2.key = address_of(&raw const index);
    attributes.__bindgen_anon_2.__bindgen_anon_1.value =
        value.as_ref().map_or(0, |fd| address_of(fd));
    let command = value.map_or(bpf_cmd::BPF_MAP_DELETE_ELEM, |_| bpf_cmd::BPF_MAP_UPDATE_ELEM);
    // SAFETY: the key and the value have the map's sizes, and outlive the call.
    match unsafe { bpf_syscall(command, &mut attributes) } {
        Err(Errno::NOENT) if program.is_none() => Ok(()),
        result => result.map(drop),
    }
}

/// Pins a map or a program on a BPF file system.
pub fn pin(object: BorrowedFd<'_>, path: &Path) -> Result<(), Errno> {
    let mut attributes = ZEROED_ATTRS;
    let path = path.into_c_str()?;
    attributes.__bindgen_anon_4.pathname = address_of(path.as_ptr());
    attributes.__bindgen_anon_4.bpf_fd = raw_fd(object);
    // SAFETY: the path outlives the call.
    unsafe { bpf_syscall(bpf_cmd::BPF_OBJ_PIN, &mut attributes) }.map(drop)
}

/// Opens a pinned map.
pub fn open_pinned(path: &Path) -> Result<OwnedFd, Errno> {
    let mut attributes = ZEROED_ATTRS;
    let path = path.into_c_str()?;
    attributes.__bindgen_anon_4.pathname = address_of(path.as_ptr());
    // SAFETY: the path outlives the call, which returns a new descriptor.
    unsafe { bpf_new_fd(bpf_cmd::BPF_OBJ_GET, &mut attributes) }
}

/// Attaches an `sk_lookup` program to a network namespace. It stays attached until the returned
/// link descriptor is closed.
pub(crate) fn link_sk_lookup(
    program: BorrowedFd<'_>,
    netns: BorrowedFd<'_>,
) -> Result<OwnedFd, Errno> {
    create_link(program, raw_fd(netns), BPF_SK_LOOKUP as u32, 0)
}

/// Attaches an XDP program to a device in this thread's namespace, with `XDP_FLAGS_*`. It stays
/// attached until the returned link descriptor is closed.
pub(crate) fn link_xdp(program: BorrowedFd<'_>, index: u32, flags: u32) -> Result<OwnedFd, Errno> {
    create_link(program, index, BPF_XDP as u32, flags)
}

/// `target` is a descriptor or a device index, depending on the attach type.
fn create_link(
    program: BorrowedFd<'_>,
    target: u32,
    attach_type: u32,
    flags: u32,
) -> Result<OwnedFd, Errno> {
    let mut attributes = ZEROED_ATTRS;
    attributes.link_create.__bindgen_anon_1.prog_fd = raw_fd(program);
    attributes.link_create.__bindgen_anon_2.target_fd = target;
    attributes.link_create.attach_type = attach_type;
    attributes.link_create.flags = flags;
    // SAFETY: the attributes hold no address, and the call returns a new descriptor.
    unsafe { bpf_new_fd(bpf_cmd::BPF_LINK_CREATE, &mut attributes) }
}

/// Makes a tc program the only tcx program at the ingress of a device in this thread's namespace.
/// It stays until the device is deleted. A first attachment waits for an RCU grace period.
///
/// # Errors
/// `EINVAL` before Linux 6.6, and `ENOSPC` if the device has several such programs.
pub fn set_tcx_ingress(index: u32, program: BorrowedFd<'_>) -> Result<(), Errno> {
    let mut attributes = ZEROED_ATTRS;
    let mut id = 0_u32;
    attributes.query.__bindgen_anon_1.target_ifindex = index;
    attributes.query.attach_type = BPF_TCX_INGRESS as u32;
    attributes.query.prog_ids = address_of(&raw mut id);
    attributes.query.__bindgen_anon_2.count = 1;
    // SAFETY: the kernel writes at most one ID.
    unsafe { bpf_syscall(bpf_cmd::BPF_PROG_QUERY, &mut attributes) }?;
    attributes = ZEROED_ATTRS;
    attributes.__bindgen_anon_6.__bindgen_anon_1.prog_id = id;
    // SAFETY: the attributes hold no address, and the call returns a new descriptor.
    let open_old = || unsafe { bpf_new_fd(bpf_cmd::BPF_PROG_GET_FD_BY_ID, &mut attributes) };
    let old_program = (id != 0).then(open_old).transpose()?;
    attributes = ZEROED_ATTRS;
    // SAFETY: all zeroes are valid for every member of the union.
    let attach_attrs = unsafe { &mut attributes.__bindgen_anon_5 };
    attach_attrs.__bindgen_anon_1.target_ifindex = index;
    attach_attrs.attach_bpf_fd = raw_fd(program);
    attach_attrs.attach_type = BPF_TCX_INGRESS as u32;
    if let Some(old) = &old_program {
        attach_attrs.attach_flags = BPF_F_REPLACE;
        attach_attrs.replace_bpf_fd = raw_fd(old.as_fd());
    }
    // SAFETY: the attributes hold no address.
    unsafe { bpf_syscall(bpf_cmd::BPF_PROG_ATTACH, &mut attributes) }.map(drop)
}

/// Runs a tc program on a frame (`BPF_PROG_TEST_RUN`) at the device with this index. Returns its
/// verdict and the output frame, which must not be longer.
pub fn test_run(
    program: BorrowedFd<'_>,
    index: u32,
    frame: &[u8],
) -> Result<(u32, Vec<u8>), Errno> {
    let mut attributes = ZEROED_ATTRS;
    let mut output = vec![0; frame.len()];
    // The program's context: the fields of `struct __sk_buff` up to and including `ifindex`.
    let sk_buff = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, index];
    attributes.test.ctx_in = address_of(sk_buff.as_ptr());
    attributes.test.ctx_size_in = 44;
    let length = u32::try_from(frame.len()).map_err(|_| Errno::INVAL)?;
    attributes.test.prog_fd = raw_fd(program);
    attributes.test.data_in = address_of(frame.as_ptr());
    attributes.test.data_size_in = length;
    attributes.test.data_out = address_of(output.as_mut_ptr());
    attributes.test.data_size_out = length;
    // SAFETY: the kernel uses at most `length` bytes of each buffer, reads the context, and writes
    // the result.
    unsafe {
        bpf_syscall(bpf_cmd::BPF_PROG_TEST_RUN, &mut attributes)
            .map(|_| (attributes.test.retval, output))
    }
}

// SAFETY: all zeroes are valid for this plain C union. The kernel requires them in unused fields.
const ZEROED_ATTRS: bpf_attr = unsafe { std::mem::zeroed() };

/// # Safety
/// As for [`bpf_syscall`], and `command` must return a new descriptor.
unsafe fn bpf_new_fd(command: bpf_cmd, attributes: &mut bpf_attr) -> Result<OwnedFd, Errno> {
    // SAFETY: the caller guarantees the attributes, and that nothing else owns the descriptor.
    unsafe { bpf_syscall(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// # Safety
/// The addresses in `attributes` must be valid for what `command` does with them.
unsafe fn bpf_syscall(command: bpf_cmd, attributes: &mut bpf_attr) -> Result<i32, Errno> {
    let pointer = &raw mut *attributes;
    let size = size_of::<bpf_attr>();
    // SAFETY: the size is that of the attributes; the caller guarantees their contents.
    let result = unsafe { libc::syscall(libc::SYS_bpf, command as u32, pointer, size) };
    i32::try_from(result).ok().filter(|result| *result >= 0).ok_or_else(crate::sockopt::last_error)
}

/// Truncates a name to the 15 bytes that the kernel stores for a BPF object and `bpftool` shows.
fn object_name(name: &str) -> [c_char; 16] {
    let mut bytes = name.bytes().take(15);
    std::array::from_fn(|_| c_char::from_ne_bytes([bytes.next().unwrap_or(0)]))
}

fn raw_fd(descriptor: BorrowedFd<'_>) -> u32 {
    descriptor.as_raw_fd().cast_unsigned()
}

fn address_of<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}
