//! Socket options that have no safe wrapper, and helpers for raw socket system calls.
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::os::fd::{AsFd, AsRawFd};

use libc::{sock_filter, sock_fprog, socklen_t};
use rustix::io::Errno;
use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};

// SAFETY: all zeroes is a value of this plain C struct.
pub(crate) const NO_MESSAGE: libc::mmsghdr = unsafe { std::mem::zeroed() };

/// A filter that takes nothing.
pub(crate) const CLOSED: [sock_filter; 1] =
    // BPF_RET | BPF_K (`linux/bpf_common.h`): the bytes that a packet is cut to.
    [sock_filter { code: 0x06, jt: 0, jf: 0, k: 0 }];

/// Attaches a classic filter in place of the one before.
///
/// # Errors
///
/// The kernel's, when it refuses the program.
pub(crate) fn attach_filter(socket: impl AsFd, program: &[sock_filter]) -> Result<(), Errno> {
    let len = u16::try_from(program.len()).map_err(|_| Errno::INVAL)?;
    // The kernel only reads what `filter` points to.
    let program = sock_fprog { len, filter: program.as_ptr().cast_mut() };
    // SAFETY: `filter` points to `len` instructions that outlive the call.
    unsafe { set(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program) }
}

/// Attaches a BPF socket filter in place of the filter before.
///
/// # Errors
///
/// The kernel's.
pub fn attach_program(socket: impl AsFd, program: impl AsFd) -> Result<(), Errno> {
    /// `asm-generic/socket.h`.
    const SO_ATTACH_BPF: c_int = 50;
    // SAFETY: the value is a descriptor, and holds no address.
    unsafe { set(socket, libc::SOL_SOCKET, SO_ATTACH_BPF, &program.as_fd().as_raw_fd()) }
}

/// Has a socket hear nothing until [`hear`]: what comes meanwhile is lost, and who asks for a connection asks again.
///
/// # Errors
///
/// The kernel's.
pub fn deafen(socket: impl AsFd) -> Result<(), Errno> {
    attach_filter(socket, &CLOSED)
}

/// Has a socket hear what comes to it from now on.
///
/// # Errors
///
/// The kernel's: `ENOENT` for one that has heard all along.
pub fn hear(socket: impl AsFd) -> Result<(), Errno> {
    // SAFETY: the value is not looked at.
    unsafe { set(socket, libc::SOL_SOCKET, libc::SO_DETACH_FILTER, &0) }
}

/// Packets are never fragmented, not even where a path is known to be narrow: the kernel refuses what
/// is too long for the device, and the path's routers report the rest.
pub(crate) fn never_fragment(socket: impl AsFd, v4: bool) -> Result<(), Errno> {
    if v4 {
        return sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::PROBE);
    }
    sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::PROBE)
}

/// Lets only messages of these types come to a raw socket for ICMP, or for ICMPv6
/// (`linux/icmp.h`, `linux/icmpv6.h`). Over IPv4, types from 32 on come always.
///
/// # Errors
///
/// The kernel's.
pub(crate) fn filter_icmp(socket: impl AsFd, v4: bool, passed: &[u8]) -> Result<(), Errno> {
    // A bit for each type that is left out.
    let mut blocked = [u32::MAX; 8];
    for &kind in passed {
        blocked[usize::from(kind / 32)] &= !(1 << (kind % 32));
    }
    if v4 {
        // SAFETY: a `struct icmp_filter` is the word for the first types.
        return unsafe { set(socket, SOL_RAW, ICMP_FILTER, &blocked[0]) };
    }
    // SAFETY: these words are a `struct icmp6_filter`.
    unsafe { set(socket, libc::IPPROTO_ICMPV6, ICMPV6_FILTER, &blocked) }
}

/// The level of raw sockets' options (`linux/socket.h`).
const SOL_RAW: c_int = 255;
/// `linux/icmp.h`.
const ICMP_FILTER: c_int = 1;
/// `linux/icmpv6.h`.
const ICMPV6_FILTER: c_int = 1;

/// Sets an option from the bytes of `value`.
///
/// # Errors
///
/// The kernel's.
///
/// # Safety
///
/// If the option reads through an address in `value`, what it reads there outlives the call.
pub(crate) unsafe fn set<T>(
    socket: impl AsFd,
    level: c_int,
    option: c_int,
    value: &T,
) -> Result<(), Errno> {
    let (fd, pointer) = (socket.as_fd().as_raw_fd(), (&raw const *value).cast());
    // SAFETY: the kernel reads at most the length that it is given, which is that of `value`.
    outcome(unsafe { libc::setsockopt(fd, level, option, pointer, length_of(value)) })
}

/// Reads an option into the bytes of `value`.
///
/// # Errors
///
/// The kernel's.
///
/// # Safety
///
/// Whatever bytes the kernel writes are a `T`.
pub(crate) unsafe fn get<T>(
    socket: impl AsFd,
    level: c_int,
    option: c_int,
    value: &mut T,
) -> Result<(), Errno> {
    let (fd, mut len) = (socket.as_fd().as_raw_fd(), length_of(value));
    let pointer = (&raw mut *value).cast();
    // SAFETY: the kernel writes at most `len` bytes, which are `value`'s.
    outcome(unsafe { libc::getsockopt(fd, level, option, pointer, &raw mut len) })
}

/// The size of a value whose type is a few dozen bytes at most.
pub(crate) fn length_of<T>(value: &T) -> socklen_t {
    socklen_t::try_from(size_of_val(value)).unwrap_or(0)
}

/// The error of a call that has answered less than zero.
///
/// # Errors
///
/// The kernel's.
pub(crate) fn outcome(answer: c_int) -> Result<(), Errno> {
    if answer >= 0 { Ok(()) } else { Err(last_error()) }
}

/// Why the thread's last system call failed.
pub(crate) fn last_error() -> Errno {
    let code = std::io::Error::last_os_error().raw_os_error();
    code.map_or(Errno::IO, Errno::from_raw_os_error)
}
