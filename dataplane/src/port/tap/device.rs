//! Opens and configures TAP devices through `/dev/net/tun` and its ioctls (`linux/if_tun.h`).
//!
//! Devices are persistent: when heddle dies they keep their addresses and routes, without carrier,
//! and the next heddle reopens their queues. The kernel looks a device up in the namespace of the
//! thread that opens `/dev/net/tun`, so a device that has moved into a container must be opened
//! from a thread in that container's namespace.
#![allow(unsafe_code)]

use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use libc::{c_char, c_int, c_ulong};
use netdev::netlink::tap::TapAccess;
use netdev::sockopt::check_result;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use thiserror::Error;

use crate::ids::MacAddr;
use crate::port::steering::{self, Layer};
use crate::port::uso;
use crate::wire::vnet::HEADER_LEN;

/// Why a TAP device can't be opened or set up.
#[derive(Debug, Error)]
#[error("TAP device `{device}`: {step}: {source}")]
pub struct TapError {
    /// The device's name.
    pub device: String,
    /// The operation that failed.
    pub step: &'static str,
    /// The kernel's error.
    pub source: Errno,
}

/// Opens `queues` queues of the TAP `name` in the calling thread's namespace, and creates the
/// device if necessary. It gets all supported offloads and, if eBPF is permitted, heddle's flow
/// steering. It has no carrier yet. A new device is deleted with its queues unless it is [made
/// persistent](set_persistent).
pub fn open(name: &str, queues: usize) -> Result<Vec<OwnedFd>, TapError> {
    steer(name, open_unsteered(name, queues)?)
}

/// Like [`open`] for a new device, which gets `mac` right after it exists. udev replaces an address
/// that the kernel has chosen, and leaves one that a program has set (`addr_assign_type`).
pub fn create(name: &str, mac: MacAddr, queues: usize) -> Result<Vec<OwnedFd>, TapError> {
    let to_error = |source| TapError { device: name.to_owned(), step: "SIOCSIFHWADDR", source };
    let first = open_queue(name)?;
    set_mac(&first, mac).map_err(to_error)?;
    steer(name, add_queues(name, vec![first], queues)?)
}

fn steer(name: &str, queues: Vec<OwnedFd>) -> Result<Vec<OwnedFd>, TapError> {
    let to_error = |step| move |source| TapError { device: name.to_owned(), step, source };
    let program =
        steering::load(Layer::Ethernet).map_err(to_error("loading the steering program"))?;
    if let Some((queue, program)) = queues.first().zip(program) {
        ioctl_by_pointer(queue, libc::TUNSETSTEERINGEBPF, program.as_raw_fd())
            .map_err(to_error("TUNSETSTEERINGEBPF"))?;
    }
    Ok(queues)
}

/// Like [`open`], but the kernel selects queues by its own flow hash instead of heddle's steering
/// program. That suits a TAP from which heddle only receives.
pub fn open_unsteered(name: &str, queues: usize) -> Result<Vec<OwnedFd>, TapError> {
    add_queues(name, Vec::new(), queues)
}

/// Opens further queues until there are `count`, and enables the offloads.
fn add_queues(
    name: &str,
    mut queues: Vec<OwnedFd>,
    count: usize,
) -> Result<Vec<OwnedFd>, TapError> {
    let to_error = |source| TapError { device: name.to_owned(), step: "TUNSETOFFLOAD", source };
    while queues.len() < count {
        queues.push(open_queue(name)?);
    }
    if let Some(queue) = queues.first() {
        uso::record_support(set_offloads(queue).map_err(to_error)?);
    }
    Ok(queues)
}

/// Creates a TAP for another program to open. It is deleted with the returned queue unless it is
/// [made persistent](set_persistent).
pub fn create_for(name: &str, access: TapAccess) -> Result<OwnedFd, TapError> {
    let to_error = |step| move |source| TapError { device: name.to_owned(), step, source };
    let queues = if access.is_multi_queue { libc::IFF_MULTI_QUEUE } else { 0 };
    let queue = open_queue_with(name, libc::IFF_NO_CARRIER | libc::IFF_TUN_EXCL | queues)?;
    if let Some(user) = access.user {
        ioctl_by_value(&queue, libc::TUNSETOWNER, user.into()).map_err(to_error("TUNSETOWNER"))?;
    }
    if let Some(group) = access.group {
        ioctl_by_value(&queue, libc::TUNSETGROUP, group.into()).map_err(to_error("TUNSETGROUP"))?;
    }
    Ok(queue)
}

/// Opens one queue of a TAP as a hypervisor does: with a virtio-net header, offloads and carrier.
/// Creates the device if necessary.
pub fn open_as_hypervisor(name: &str, is_multi_queue: bool) -> Result<OwnedFd, TapError> {
    let to_error = |source| TapError { device: name.to_owned(), step: "TUNSETOFFLOAD", source };
    let queue = open_queue_with(name, if is_multi_queue { libc::IFF_MULTI_QUEUE } else { 0 })?;
    set_offloads(&queue).map_err(to_error)?;
    Ok(queue)
}

/// Adds GSO in UDP tunnels to a TAP's offloads, as QEMU does from version 10.2. Its frames then have
/// a header of 24 bytes. Fails before Linux 6.17.
pub fn enable_tunnel_offloads(queue: &OwnedFd) -> Result<(), Errno> {
    const HEADER_LEN: c_int = 24;
    const TUN_F_UDP_TUNNEL_GSO_WITH_CSUM: c_ulong = 0x180;
    let tcp_offloads = c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6);
    ioctl_by_pointer(queue, libc::TUNSETVNETHDRSZ, HEADER_LEN)?;
    ioctl_by_value(queue, libc::TUNSETOFFLOAD, tcp_offloads | TUN_F_UDP_TUNNEL_GSO_WITH_CSUM)
}

/// Makes the kernel segment packets and finish their checksums before it passes them to any queue
/// of the device.
pub fn disable_offloads(queue: &OwnedFd) -> Result<(), Errno> {
    ioctl_by_value(queue, libc::TUNSETOFFLOAD, 0)
}

/// Sets the device's carrier, which shows whether all its queues are served.
///
/// # Errors
/// The kernel's error, when the device is gone.
pub fn set_carrier(queue: BorrowedFd<'_>, up: bool) -> Result<(), Errno> {
    ioctl_by_pointer(queue, libc::TUNSETCARRIER, c_int::from(up))
}

/// The current name of a queue's device; `None` if the device or its namespace was deleted.
pub fn name(queue: BorrowedFd<'_>) -> Option<String> {
    // SAFETY: all zeroes are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // SAFETY: TUNGETIFF writes one `ifreq`, which outlives the call.
    let result = unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNGETIFF, &raw mut request) };
    let name_chars = request.ifr_name.iter().take_while(|char| **char != 0);
    let name: Vec<u8> = name_chars.map(|char| char.to_ne_bytes()[0]).collect();
    (result >= 0).then(|| String::from_utf8_lossy(&name).into_owned())
}

/// Whether the descriptor is a queue of a TAP device that still exists.
pub fn is_there(queue: BorrowedFd<'_>) -> bool {
    name(queue).is_some()
}

/// Whether the device of a TAP queue was deleted. Unlike the ioctls, `tun_chr_poll` does not wait
/// for the RTNL lock.
pub fn is_deleted(queue: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(&queue, PollFlags::empty())];
    let result = rustix::event::poll(&mut fds, Some(&Timespec::default()));
    result.is_ok() && fds[0].revents().contains(PollFlags::ERR)
}

/// Makes the device persist without open queues, for the next process.
///
/// # Errors
/// The kernel's error, when the device is gone.
pub fn set_persistent(queue: BorrowedFd<'_>) -> Result<(), Errno> {
    ioctl_by_value(queue, libc::TUNSETPERSIST, 1)
}

pub(in crate::port) fn open_queue(name: &str) -> Result<OwnedFd, TapError> {
    open_queue_with(name, libc::IFF_MULTI_QUEUE | libc::IFF_NO_CARRIER)
}

fn open_queue_with(name: &str, device_flags: c_int) -> Result<OwnedFd, TapError> {
    let to_error = |step| move |source| TapError { device: name.to_owned(), step, source };
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let queue = rustix::fs::open("/dev/net/tun", flags, Mode::empty())
        .map_err(to_error("opening /dev/net/tun"))?;
    attach_queue(&queue, name, device_flags).map_err(to_error("TUNSETIFF"))?;
    #[expect(clippy::cast_possible_truncation, clippy::cast_possible_wrap, reason = "ten bytes")]
    ioctl_by_pointer(&queue, libc::TUNSETVNETHDRSZ, HEADER_LEN as c_int)
        .map_err(to_error("TUNSETVNETHDRSZ"))?;
    Ok(queue)
}

/// Makes an open `/dev/net/tun` a queue of the device `name`.
fn attach_queue(queue: &OwnedFd, name: &str, flags: c_int) -> Result<(), Errno> {
    // SAFETY: all zeroes are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    let max_len = request.ifr_name.len();
    if name.is_empty() || name.len() >= max_len {
        return Err(Errno::NAMETOOLONG);
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = c_char::from_ne_bytes([from]);
    }
    let flags = flags | libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR;
    request.ifr_ifru.ifru_flags = u16::try_from(flags).map_err(|_| Errno::INVAL)?.cast_signed();
    // SAFETY: TUNSETIFF reads and writes one `ifreq`, which outlives the call.
    let result = unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    check_result(result)
}

fn set_mac(queue: &OwnedFd, mac: MacAddr) -> Result<(), Errno> {
    let mut address = libc::sockaddr { sa_family: libc::ARPHRD_ETHER, sa_data: [0; 14] };
    for (to, from) in address.sa_data.iter_mut().zip(mac.0) {
        *to = c_char::from_ne_bytes([from]);
    }
    // SAFETY: all zeroes are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_ifru.ifru_hwaddr = address;
    // SAFETY: SIOCSIFHWADDR reads one `ifreq`, which outlives the call.
    check_result(unsafe { libc::ioctl(queue.as_raw_fd(), libc::SIOCSIFHWADDR, &raw const request) })
}

/// Enables checksum and segmentation offload on the TAP. Returns whether that includes UDP
/// segmentation, which kernels before 6.2 reject.
pub(in crate::port) fn set_offloads(queue: &OwnedFd) -> Result<bool, Errno> {
    let tcp_offloads = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6 | libc::TUN_F_TSO_ECN;
    let udp_offloads = libc::TUN_F_USO4 | libc::TUN_F_USO6;
    match ioctl_by_value(queue, libc::TUNSETOFFLOAD, (tcp_offloads | udp_offloads).into()) {
        Err(Errno::INVAL) => {
            ioctl_by_value(queue, libc::TUNSETOFFLOAD, tcp_offloads.into()).map(|()| false)
        }
        result => result.map(|()| true),
    }
}

/// Calls an ioctl that takes its argument by value.
fn ioctl_by_value(queue: impl AsFd, request: libc::Ioctl, value: c_ulong) -> Result<(), Errno> {
    // SAFETY: the request takes its argument by value and touches no process memory.
    check_result(unsafe { libc::ioctl(queue.as_fd().as_raw_fd(), request, value) })
}

fn ioctl_by_pointer(queue: impl AsFd, request: libc::Ioctl, value: c_int) -> Result<(), Errno> {
    // SAFETY: the kernel reads one int from the address, which outlives the call.
    check_result(unsafe { libc::ioctl(queue.as_fd().as_raw_fd(), request, &raw const value) })
}
