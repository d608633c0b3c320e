//! The bpf(2) commands, and an assembler for small programs that are built at run time. The XDP
//! programs are loaded with `aya` instead.
//!
//! Numbers and layouts are those of `linux/bpf.h` and `linux/bpf_common.h`.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use rustix::io::Errno;
use zerocopy::{Immutable, IntoBytes};

/// `struct bpf_insn`: code, registers (destination in the low nibble), offset, immediate.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub(crate) struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    immediate: i32,
}

impl From<&aya_obj::generated::bpf_insn> for Instruction {
    fn from(one: &aya_obj::generated::bpf_insn) -> Self {
        let registers = one.src_reg() << 4 | one.dst_reg();
        Self { code: one.code, registers, offset: one.off, immediate: one.imm }
    }
}

impl Instruction {
    /// The constant that it moves into a register, if it is such a move.
    pub(crate) fn constant_mut(&mut self) -> Option<&mut i32> {
        (self.code == MOVE_CONSTANT).then_some(&mut self.immediate)
    }
}

/// Collects instructions and resolves forward jumps to labels of type `L`.
pub(crate) struct Assembler<L> {
    code: Vec<Instruction>,
    labels: Vec<(L, usize)>,
    jumps: Vec<(L, usize)>,
}

impl<L: PartialEq> Assembler<L> {
    pub(crate) fn new() -> Self {
        Self { code: Vec::new(), labels: Vec::new(), jumps: Vec::new() }
    }

    pub(crate) fn push(&mut self, code: u8, destination: u8, source: u8, immediate: i32) {
        let registers = source << 4 | destination;
        self.code.push(Instruction { code, registers, offset: 0, immediate });
    }

    /// Loads the 32-bit word at `offset` from the address in `base` into r0.
    pub(crate) fn load_word(&mut self, base: u8, offset: i16) {
        self.code.push(Instruction { code: LOAD, registers: base << 4 | R0, offset, immediate: 0 });
    }

    /// Stores the lower 32 bits of r0 at `offset` from the address in `base`.
    pub(crate) fn store_word(&mut self, base: u8, offset: i16) {
        self.code.push(Instruction {
            code: STORE,
            registers: R0 << 4 | base,
            offset,
            immediate: 0,
        });
    }

    /// Loads the address of a map, which must stay open until the program is loaded.
    pub(crate) fn load_map(&mut self, destination: u8, map: BorrowedFd<'_>) {
        self.push(LOAD_WIDE_CONSTANT, destination, PSEUDO_MAP_FD, map.as_raw_fd());
        self.push(0, 0, 0, 0);
    }

    /// A jump whose condition compares r0 with `immediate`.
    pub(crate) fn jump(&mut self, code: u8, immediate: i32, label: L) {
        self.jumps.push((label, self.code.len()));
        self.push(code, R0, 0, immediate);
    }

    pub(crate) fn jump_over(&mut self, code: u8, immediate: i32, instructions: i16) {
        self.code.push(Instruction { code, registers: R0, offset: instructions, immediate });
    }

    pub(crate) fn here(&mut self, label: L) {
        self.labels.push((label, self.code.len()));
    }

    pub(crate) fn finish(mut self) -> Vec<Instruction> {
        for (label, at) in self.jumps {
            let target = self.labels.iter().find(|(name, _)| *name == label);
            let distance = target.map_or(0, |(_, target)| target - at - 1);
            self.code[at].offset = i16::try_from(distance).unwrap_or(0);
        }
        self.code
    }
}

/// Where a program runs.
#[derive(Clone, Copy)]
pub(crate) enum ProgramType {
    SocketFilter,
    SkLookup,
    Classifier,
}

/// Loads a program. `bpftool` shows the first 15 bytes of `name`.
pub(crate) fn load(kind: ProgramType, name: &str, code: &[Instruction]) -> Result<OwnedFd, Errno> {
    let (program_type, attach_type) = match kind {
        ProgramType::SocketFilter => (PROG_TYPE_SOCKET_FILTER, 0),
        ProgramType::Classifier => (PROG_TYPE_SCHED_CLS, 0),
        ProgramType::SkLookup => (PROG_TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP),
    };
    let mut attributes = LoadAttributes {
        program_type,
        instruction_count: u32::try_from(code.len()).map_err(|_| Errno::INVAL)?,
        instructions: address(code.as_ptr()),
        licence: address(c"Dual MIT/GPL".as_ptr()),
        attach_type,
        ..LoadAttributes::default()
    };
    attributes.name[..15].iter_mut().zip(name.bytes()).for_each(|(to, byte)| *to = byte);
    // SAFETY: the instructions and the licence outlive the call, which returns a new descriptor.
    unsafe { create(PROG_LOAD, &attributes) }
}

/// Creates a map that an object file defines.
pub(crate) fn create_map(map: &aya_obj::Map) -> Result<OwnedFd, Errno> {
    let attributes =
        [map.map_type(), map.key_size(), map.value_size(), map.max_entries(), map.map_flags()];
    // SAFETY: the attributes hold no address, and the call returns a new descriptor.
    unsafe { create(MAP_CREATE, &attributes) }
}

/// Creates a zeroed `BPF_MAP_TYPE_ARRAY` that can be mapped into memory.
pub(crate) fn mappable_array(value_bytes: u32, entries: u32) -> Result<OwnedFd, Errno> {
    // SAFETY: type, key size, value size, entries and flags hold no address; the call returns a new descriptor.
    unsafe { create(MAP_CREATE, &[MAP_TYPE_ARRAY, 4, value_bytes, entries, F_MMAPABLE]) }
}

/// The size of the values of such an array. `EINVAL` for any other descriptor.
pub(crate) fn mappable_array_bytes(map: BorrowedFd<'_>) -> Result<u64, Errno> {
    // The start of `struct bpf_map_info`.
    let mut info = [0_u32; 6];
    let mut attributes =
        InfoAttributes { object: map.as_raw_fd(), length: 24, info: address(info.as_mut_ptr()) };
    let (pointer, size) = (&raw mut attributes, size_of::<InfoAttributes>());
    // SAFETY: the kernel writes the attributes' length, and at most that many bytes of `info`.
    if unsafe { libc::syscall(libc::SYS_bpf, OBJ_GET_INFO_BY_FD, pointer, size) } < 0 {
        return Err(crate::sockopt::last_error());
    }
    match info {
        [MAP_TYPE_ARRAY, _id, _key, value, entries, F_MMAPABLE] => {
            Ok(u64::from(value) * u64::from(entries))
        }
        _ => Err(Errno::INVAL),
    }
}

/// Pins a map on a BPF file system.
pub(crate) fn pin(map: BorrowedFd<'_>, path: &CStr) -> Result<(), Errno> {
    let attributes =
        PinAttributes { path: address(path.as_ptr()), object: map.as_raw_fd(), flags: 0 };
    // SAFETY: the path outlives the call.
    unsafe { call(OBJ_PIN, &attributes) }.map(drop)
}

/// Opens a pinned map.
pub(crate) fn open_pinned(path: &CStr) -> Result<OwnedFd, Errno> {
    // SAFETY: the path outlives the call, which returns a new descriptor.
    unsafe { create(OBJ_GET, &PinAttributes { path: address(path.as_ptr()), object: 0, flags: 0 }) }
}

/// Creates a `BPF_MAP_TYPE_SOCKMAP` with these sockets at these indices. The kernel removes a socket
/// from the map when it is closed.
pub(crate) fn socket_map(sockets: &[(u32, BorrowedFd<'_>)]) -> Result<OwnedFd, Errno> {
    let entries = sockets.iter().map(|(index, _)| index.saturating_add(1)).max().unwrap_or(1);
    // SAFETY: type, key size, value size and entries hold no address; the call returns a new descriptor.
    let map = unsafe { create(MAP_CREATE, &[MAP_TYPE_SOCKMAP, 4, 4, entries]) }?;
    for (index, socket) in sockets {
        let value = socket.as_raw_fd();
        let attributes = UpdateAttributes {
            map: map.as_raw_fd().cast_unsigned(),
            padding: 0,
            key: address(index),
            value: address(&raw const value),
        };
        // SAFETY: the key and the value have the map's sizes and outlive the call.
        unsafe { call(MAP_UPDATE_ELEM, &attributes) }?;
    }
    Ok(map)
}

/// Creates a `BPF_MAP_TYPE_HASH` with these entries and no room for more.
pub(crate) fn hash_map<K, V>(entries: &[(K, V)]) -> Result<OwnedFd, Errno>
where
    K: IntoBytes + Immutable,
    V: IntoBytes + Immutable,
{
    let sizes = [size_of::<K>(), size_of::<V>(), entries.len().max(1)];
    let [key, value, room] = sizes.map(|size| u32::try_from(size).unwrap_or(u32::MAX));
    // SAFETY: type, key size, value size and entries hold no address; the call returns a new descriptor.
    let map = unsafe { create(MAP_CREATE, &[MAP_TYPE_HASH, key, value, room]) }?;
    for (key, value) in entries {
        let (map, key, value) = (map.as_raw_fd().cast_unsigned(), address(key), address(value));
        // SAFETY: the key and the value have the map's sizes and outlive the call.
        unsafe { call(MAP_UPDATE_ELEM, &UpdateAttributes { map, padding: 0, key, value }) }?;
    }
    Ok(map)
}

/// Attaches a [`ProgramType::SkLookup`] program to a network namespace until the result is closed.
pub(crate) fn link_sk_lookup(
    program: BorrowedFd<'_>,
    netns: BorrowedFd<'_>,
) -> Result<OwnedFd, Errno> {
    let [program, netns] = [program, netns].map(|fd| fd.as_raw_fd().cast_unsigned());
    // SAFETY: the attributes hold no address, and the call returns a new descriptor.
    unsafe { create(LINK_CREATE, &[program, netns, ATTACH_SK_LOOKUP]) }
}

/// Runs a tc program on a frame that it does not lengthen. Returns its result and the frame.
pub(crate) fn test_run(program: BorrowedFd<'_>, frame: &[u8]) -> Result<(u32, Vec<u8>), Errno> {
    let mut output = vec![0; frame.len()];
    let length = u32::try_from(frame.len()).map_err(|_| Errno::INVAL)?;
    let mut attributes = TestAttributes {
        program: program.as_raw_fd().cast_unsigned(),
        result: 0,
        lengths: [length; 2],
        input: address(frame.as_ptr()),
        output: address(output.as_mut_ptr()),
        repeat_and_duration: [0; 2],
    };
    let (pointer, size) = (&raw mut attributes, size_of::<TestAttributes>());
    // SAFETY: the kernel reads and writes the attributes, and at most `length` bytes of each buffer.
    let failed = unsafe { libc::syscall(libc::SYS_bpf, PROG_TEST_RUN, pointer, size) } < 0;
    if failed { Err(crate::sockopt::last_error()) } else { Ok((attributes.result, output)) }
}

/// # Safety
///
/// As for [`call`], and `command` must return a new descriptor.
unsafe fn create<T>(command: libc::c_long, attributes: &T) -> Result<OwnedFd, Errno> {
    // SAFETY: the caller guarantees the attributes, and that nothing else owns the descriptor.
    unsafe { call(command, attributes).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// # Safety
///
/// `attributes` must be the start of `union bpf_attr` for a `command` that only reads it, and the
/// addresses in it must be valid.
unsafe fn call<T>(command: libc::c_long, attributes: &T) -> Result<i32, Errno> {
    // SAFETY: the size is that of the attributes; the caller guarantees their contents.
    let result =
        unsafe { libc::syscall(libc::SYS_bpf, command, &raw const *attributes, size_of::<T>()) };
    let error = || Errno::from_io_error(&std::io::Error::last_os_error()).unwrap_or(Errno::IO);
    i32::try_from(result).ok().filter(|result| *result >= 0).ok_or_else(error)
}

fn address<T>(pointer: *const T) -> u64 {
    pointer.expose_provenance() as u64
}

/// The start of `union bpf_attr` for `BPF_PROG_LOAD`.
#[derive(Default)]
#[repr(C)]
struct LoadAttributes {
    program_type: u32,
    instruction_count: u32,
    instructions: u64,
    licence: u64,
    log_level: u32,
    log_size: u32,
    log: u64,
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    attach_type: u32,
}

/// The start of `union bpf_attr` for `BPF_MAP_UPDATE_ELEM`.
#[repr(C)]
struct UpdateAttributes {
    map: u32,
    padding: u32,
    key: u64,
    value: u64,
}

/// The start of `union bpf_attr` for `BPF_OBJ_PIN` and `BPF_OBJ_GET`.
#[repr(C)]
struct PinAttributes {
    path: u64,
    object: i32,
    flags: u32,
}

/// `union bpf_attr` for `BPF_OBJ_GET_INFO_BY_FD`.
#[repr(C)]
struct InfoAttributes {
    object: i32,
    length: u32,
    info: u64,
}

/// The start of `union bpf_attr` for `BPF_PROG_TEST_RUN`.
#[repr(C)]
struct TestAttributes {
    program: u32,
    result: u32,
    lengths: [u32; 2],
    input: u64,
    output: u64,
    repeat_and_duration: [u32; 2],
}

pub(crate) const R0: u8 = 0;
pub(crate) const R1: u8 = 1;

pub(crate) const MOVE: u8 = 0xbf;
pub(crate) const MOVE_CONSTANT: u8 = 0xb7;
pub(crate) const JUMP_IF_EQUAL: u8 = 0x15;
pub(crate) const EXIT: u8 = 0x95;
const LOAD: u8 = 0x61;
const STORE: u8 = 0x63;
/// Takes two instructions.
const LOAD_WIDE_CONSTANT: u8 = 0x18;
const PSEUDO_MAP_FD: u8 = 1;

const MAP_CREATE: libc::c_long = 0;
const MAP_UPDATE_ELEM: libc::c_long = 2;
const PROG_LOAD: libc::c_long = 5;
const OBJ_PIN: libc::c_long = 6;
const OBJ_GET: libc::c_long = 7;
const PROG_TEST_RUN: libc::c_long = 10;
const OBJ_GET_INFO_BY_FD: libc::c_long = 15;
const LINK_CREATE: libc::c_long = 28;
const MAP_TYPE_HASH: u32 = 1;
const MAP_TYPE_ARRAY: u32 = 2;
const MAP_TYPE_SOCKMAP: u32 = 15;
const F_MMAPABLE: u32 = 1 << 10;
const PROG_TYPE_SOCKET_FILTER: u32 = 1;
const PROG_TYPE_SCHED_CLS: u32 = 3;
const PROG_TYPE_SK_LOOKUP: u32 = 30;
const ATTACH_SK_LOOKUP: u32 = 36;
