//! The system calls of packet sockets that have no safe wrapper (packet(7), `linux/if_packet.h`).
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use libc::sockaddr_ll;
use netdev::sockopt::{EMPTY_MMSGHDR, check_result, get, last_error, length_of, set};
use rustix::io::Errno;

use crate::port::coalesce;
use crate::wire::ethernet;
use crate::wire::vlan::Tag;

/// The maximum number of frames per system call.
pub(super) const MESSAGES: usize = coalesce::MESSAGES;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Received {
    /// The length of the virtio-net header and the frame, before truncation.
    pub(super) len: usize,
    /// The VLAN tag that the kernel stripped.
    pub(super) tag: Option<Tag>,
}

/// Receives one frame into each set of vectors without blocking, and returns their number. A short
/// count means that the socket is empty, or that the next call returns an error.
///
/// # Errors
/// The kernel's error; `EINVAL` if the virtio-net header can't describe a frame, which is lost
/// then.
#[inline]
pub(super) fn receive(
    socket: BorrowedFd<'_>,
    vectors: &mut [[IoSliceMut<'_>; 3]],
    received: &mut [Received; MESSAGES],
) -> Result<usize, Errno> {
    let mut controls = [const { Control::EMPTY }; MESSAGES];
    let mut messages = [const { EMPTY_MMSGHDR }; MESSAGES];
    let vlen = vectors.len().min(MESSAGES);
    for ((message, vectors), control) in messages.iter_mut().zip(vectors).zip(&mut controls) {
        message.msg_hdr.msg_iov = vectors.as_mut_ptr().cast();
        message.msg_hdr.msg_iovlen = vectors.len();
        message.msg_hdr.msg_control = (&raw mut *control).cast();
        message.msg_hdr.msg_controllen = size_of::<Control>();
    }
    let flags = libc::MSG_DONTWAIT | libc::MSG_TRUNC;
    let (fd, timeout) = (socket.as_raw_fd(), std::ptr::null_mut());
    #[expect(clippy::cast_possible_truncation, reason = "at most `MESSAGES`")]
    let vlen = vlen as u32;
    // SAFETY: an `IoSliceMut` is an `iovec` whose bytes are writable; each control buffer is
    // as long as its stated length; all outlive the call.
    let count = unsafe { libc::recvmmsg(fd, messages.as_mut_ptr(), vlen, flags, timeout) };
    let count = usize::try_from(count).map_err(|_| last_error())?;
    for ((received, message), control) in
        received.iter_mut().zip(&messages).zip(&controls).take(count)
    {
        *received = Received { len: message.msg_len as usize, tag: control.tag() };
    }
    Ok(count)
}

/// Sends messages without blocking, and returns the number sent before the first failure.
///
/// # Errors
/// The kernel's error, if the first message fails.
#[inline]
pub(super) fn send(socket: BorrowedFd<'_>, slices: &[&[IoSlice<'_>]]) -> Result<usize, Errno> {
    let mut messages = [const { EMPTY_MMSGHDR }; MESSAGES];
    let vlen = slices.len().min(MESSAGES);
    for (message, slices) in messages.iter_mut().zip(slices) {
        // The kernel only reads these buffers.
        message.msg_hdr.msg_iov = slices.as_ptr().cast_mut().cast();
        message.msg_hdr.msg_iovlen = slices.len();
    }
    #[expect(clippy::cast_possible_truncation, reason = "at most `MESSAGES`")]
    let vlen = vlen as u32;
    // SAFETY: an `IoSlice` is an `iovec` whose bytes may be read; all outlive the call.
    let count = unsafe {
        libc::sendmmsg(socket.as_raw_fd(), messages.as_mut_ptr(), vlen, libc::MSG_DONTWAIT)
    };
    usize::try_from(count).map_err(|_| last_error())
}

/// The one control message of a frame: `struct cmsghdr`, then what `PACKET_AUXDATA` gives.
#[repr(C)]
struct Control {
    len: usize,
    level: c_int,
    kind: c_int,
    data: libc::tpacket_auxdata,
}

impl Control {
    const EMPTY: Self = Self {
        len: 0,
        level: 0,
        kind: 0,
        data: libc::tpacket_auxdata {
            tp_status: 0,
            tp_len: 0,
            tp_snaplen: 0,
            tp_mac: 0,
            tp_net: 0,
            tp_vlan_tci: 0,
            tp_vlan_tpid: 0,
        },
    };

    /// The stripped VLAN tag, if any. Older kernels do not report the TPID; 802.1Q is assumed then.
    #[inline(always)]
    fn tag(&self) -> Option<Tag> {
        let libc::tpacket_auxdata { tp_status, tp_vlan_tci, tp_vlan_tpid, .. } = self.data;
        let is_auxdata = self.level == libc::SOL_PACKET && self.kind == libc::PACKET_AUXDATA;
        if !is_auxdata || tp_status & libc::TP_STATUS_VLAN_VALID == 0 {
            return None;
        }
        let has_tpid = tp_status & libc::TP_STATUS_VLAN_TPID_VALID != 0;
        let protocol = if has_tpid { tp_vlan_tpid } else { ethernet::VLAN };
        Some(Tag { protocol, control: tp_vlan_tci })
    }
}

/// Reads and resets the socket's drop counter.
pub(super) fn take_drops(socket: BorrowedFd<'_>) -> Result<u32, Errno> {
    let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    // SAFETY: the struct is plain integers.
    unsafe { get(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS, &mut statistics) }?;
    Ok(statistics.tp_drops)
}

/// Sets an option of `SOL_PACKET` whose value is an int.
pub(super) fn set_packet_option(
    socket: impl AsFd,
    option: c_int,
    value: c_int,
) -> Result<(), Errno> {
    // SAFETY: an int holds no address.
    unsafe { set(socket, libc::SOL_PACKET, option, &value) }
}

/// Reads an option of `SOL_PACKET` whose value is an int.
pub(super) fn packet_option(socket: impl AsFd, option: c_int) -> Result<c_int, Errno> {
    let mut value = 0;
    // SAFETY: any bytes are a valid int.
    unsafe { get(socket, libc::SOL_PACKET, option, &mut value) }?;
    Ok(value)
}

/// Requests promiscuous or all-multicast mode until the socket is closed.
pub(super) fn add_membership(socket: impl AsFd, index: u32, kind: c_int) -> Result<(), Errno> {
    let request = libc::packet_mreq {
        mr_ifindex: index.cast_signed(),
        mr_type: u16::try_from(kind).map_err(|_| Errno::INVAL)?,
        mr_alen: 0,
        mr_address: [0; 8],
    };
    // SAFETY: the request holds no pointer.
    unsafe { set(socket, libc::SOL_PACKET, libc::PACKET_ADD_MEMBERSHIP, &request) }
}

/// Binds to the device with this index, for frames of all protocols.
///
/// # Errors
/// The kernel's error; `ENODEV` if there is no such device.
pub(super) fn bind(socket: impl AsFd, index: u32) -> Result<(), Errno> {
    let mut address = zeroed_address();
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(|_| Errno::INVAL)?;
    address.sll_protocol = u16::try_from(libc::ETH_P_ALL).map_err(|_| Errno::INVAL)?.to_be();
    address.sll_ifindex = index.cast_signed();
    let (fd, len) = (socket.as_fd().as_raw_fd(), length_of(&address));
    // SAFETY: the kernel reads `len` bytes of the address, which outlives the call.
    check_result(unsafe { libc::bind(fd, (&raw const address).cast(), len) })
}

/// The index of the device that the socket is bound to; -1 once that is gone.
pub(super) fn device_of(socket: impl AsFd) -> Result<i32, Errno> {
    let mut address = zeroed_address();
    let (fd, mut len) = (socket.as_fd().as_raw_fd(), length_of(&address));
    // SAFETY: the kernel writes at most `len` bytes of the address; both outlive the call.
    check_result(unsafe { libc::getsockname(fd, (&raw mut address).cast(), &raw mut len) })?;
    Ok(address.sll_ifindex)
}

fn zeroed_address() -> sockaddr_ll {
    // SAFETY: all zeroes are valid for this plain C struct.
    unsafe { std::mem::zeroed() }
}
