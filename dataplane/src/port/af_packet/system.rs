//! The system calls of packet sockets that have no safe wrapper (packet(7), `linux/if_packet.h`).
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use libc::sockaddr_ll;
use netdev::sockopt::{check_result, get, length_of, set};
use rustix::io::Errno;
use zerocopy::FromBytes;

use crate::port::mmsg::{self, Control, Incoming, MAX_MESSAGES, Outgoing};
use crate::wire::ethernet;
use crate::wire::vlan::Tag;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Received {
    /// The length of the virtio-net header and the frame, before truncation.
    pub(super) len: usize,
    /// The VLAN tag that the kernel stripped.
    pub(super) tag: Option<Tag>,
}

/// Receives one frame into each set of vectors: see [`mmsg::receive`].
///
/// # Errors
/// The kernel's error; `EINVAL` if the virtio-net header can't describe a frame, which is lost
/// then.
#[inline]
pub(super) fn receive(
    socket: BorrowedFd<'_>,
    vectors: &mut [[IoSliceMut<'_>; 3]],
    received: &mut [Received; MAX_MESSAGES],
) -> Result<usize, Errno> {
    let vectors = vectors.iter_mut().map(|vectors| &mut vectors[..]);
    mmsg::receive(socket, vectors, libc::MSG_TRUNC, received, |message: Incoming<'_, ()>| {
        let auxdata = message.control.find(libc::SOL_PACKET, libc::PACKET_AUXDATA);
        Received { len: message.len, tag: auxdata.and_then(Auxdata::tag) }
    })
}

#[inline]
pub(super) fn send(socket: BorrowedFd<'_>, messages: &[&[IoSlice<'_>]]) -> Result<usize, Errno> {
    let messages = messages.iter();
    mmsg::send(
        socket,
        messages.map(|slices| Outgoing { destination: &[], control: Control::EMPTY, slices }),
    )
}

/// `struct tpacket_auxdata`.
#[derive(FromBytes)]
#[repr(C)]
struct Auxdata {
    status: u32,
    lengths_and_offsets: [u32; 3],
    vlan_tci: u16,
    vlan_tpid: u16,
}

const _: () = assert!(size_of::<Auxdata>() == size_of::<libc::tpacket_auxdata>());

impl Auxdata {
    /// The stripped VLAN tag, if any. Older kernels do not report the TPID; 802.1Q is assumed then.
    #[inline(always)]
    fn tag(self) -> Option<Tag> {
        let has_tpid = self.status & libc::TP_STATUS_VLAN_TPID_VALID != 0;
        let protocol = if has_tpid { self.vlan_tpid } else { ethernet::VLAN };
        let tag = Tag { protocol, control: self.vlan_tci };
        (self.status & libc::TP_STATUS_VLAN_VALID != 0).then_some(tag)
    }
}

/// Reads and resets the socket's drop counter.
pub(super) fn take_drops(socket: BorrowedFd<'_>) -> Result<u32, Errno> {
    let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    // SAFETY: the struct is plain integers.
    unsafe { get(socket, libc::SOL_PACKET, libc::PACKET_STATISTICS, &mut statistics) }?;
    Ok(statistics.tp_drops)
}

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
    bind_to_protocol(socket, index, libc::ETH_P_ALL)
}

/// Like [`bind`], for a socket that receives nothing.
pub(super) fn bind_for_transmit(socket: impl AsFd, index: u32) -> Result<(), Errno> {
    bind_to_protocol(socket, index, 0)
}

/// Gives the socket a transmit ring whose slots start with a `struct tpacket2_hdr`.
pub(super) fn create_transmit_ring(
    socket: impl AsFd,
    request: &libc::tpacket_req,
) -> Result<(), Errno> {
    set_packet_option(&socket, libc::PACKET_VERSION, libc::tpacket_versions::TPACKET_V2 as c_int)?;
    // SAFETY: the request holds no pointer.
    unsafe { set(socket, libc::SOL_PACKET, libc::PACKET_TX_RING, request) }
}

fn bind_to_protocol(socket: impl AsFd, index: u32, protocol: c_int) -> Result<(), Errno> {
    let mut address = zeroed_address();
    address.sll_family = u16::try_from(libc::AF_PACKET).map_err(|_| Errno::INVAL)?;
    address.sll_protocol = u16::try_from(protocol).map_err(|_| Errno::INVAL)?.to_be();
    address.sll_ifindex = index.cast_signed();
    let fd = socket.as_fd().as_raw_fd();
    let len = length_of(&address);
    // SAFETY: the kernel reads `len` bytes of the address, which outlives the call.
    check_result(unsafe { libc::bind(fd, (&raw const address).cast(), len) })
}

/// The index of the device that the socket is bound to; -1 if the device was deleted.
pub(super) fn bound_ifindex(socket: impl AsFd) -> Result<i32, Errno> {
    let mut address = zeroed_address();
    let fd = socket.as_fd().as_raw_fd();
    let mut len = length_of(&address);
    // SAFETY: the kernel writes at most `len` bytes of the address; both outlive the call.
    check_result(unsafe { libc::getsockname(fd, (&raw mut address).cast(), &raw mut len) })?;
    Ok(address.sll_ifindex)
}

fn zeroed_address() -> sockaddr_ll {
    // SAFETY: all zeroes are valid for this plain C struct.
    unsafe { std::mem::zeroed() }
}
