//! The system calls of UDP sockets that have no safe wrapper (udp(7), `linux/udp.h`).
#![allow(unsafe_code)]

use std::ffi::c_int;
use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use arrayvec::ArrayVec;
use libc::socklen_t;
use rustix::io::Errno;
use zerocopy::byteorder::network_endian::U16;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use netdev::sockopt::{EMPTY_MMSGHDR, get, last_error, set};

/// The maximum number of messages per system call.
pub(super) const MESSAGES: usize = 32;

/// A socket address: `struct sockaddr_in6`, or the shorter `struct sockaddr_in` (`linux/in.h`,
/// `linux/in6.h`).
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, Default, FromBytes, IntoBytes, KnownLayout, Immutable,
)]
#[repr(C)]
pub(super) struct SockAddr {
    /// `AF_INET` or `AF_INET6`, in the machine's byte order.
    family: u16,
    pub(super) port: U16,
    /// The IPv4 address, or IPv6's flow information.
    pub(super) v4: [u8; 4],
    pub(super) v6: [u8; 16],
    scope: u32,
}

#[expect(clippy::cast_possible_truncation, reason = "2 and 10")]
const FAMILIES: [u16; 2] = [libc::AF_INET as u16, libc::AF_INET6 as u16];

impl SockAddr {
    #[inline(always)]
    pub(super) const fn v4(address: [u8; 4], port: U16) -> Self {
        Self { family: FAMILIES[0], port, v4: address, v6: [0; 16], scope: 0 }
    }

    #[inline(always)]
    pub(super) const fn v6(address: [u8; 16], port: U16) -> Self {
        Self { family: FAMILIES[1], port, v4: [0; 4], v6: address, scope: 0 }
    }

    #[inline(always)]
    fn len(&self) -> socklen_t {
        if self.family == FAMILIES[0] { V4_SOCKADDR_LEN } else { SOCKADDR_LEN }
    }
}

impl From<SocketAddr> for SockAddr {
    fn from(address: SocketAddr) -> Self {
        let port = U16::new(address.port());
        match address {
            SocketAddr::V4(v4) => Self::v4(v4.ip().octets(), port),
            SocketAddr::V6(v6) => Self { scope: v6.scope_id(), ..Self::v6(v6.ip().octets(), port) },
        }
    }
}

/// The metadata of a received message: one datagram, or a GRO batch of one flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Received {
    pub(super) len: usize,
    /// Payload bytes of each datagram but the last; zero when there is only one.
    pub(super) segment: usize,
    /// Whether the message was truncated.
    pub(super) truncated: bool,
    /// Type of service or traffic class, ECN included.
    pub(super) traffic_class: u8,
    /// The source address.
    pub(super) source: SockAddr,
}

/// An outgoing message: one datagram, or a GSO batch.
#[derive(Clone, Copy)]
pub(super) struct Message<'a> {
    /// The destination address.
    pub(super) to: &'a SockAddr,
    /// Type of service or traffic class, ECN included.
    pub(super) traffic_class: u8,
    /// The length of each packet's outer headers, for drop accounting.
    pub(super) headers: usize,
    /// The length of each datagram's payload but the last.
    pub(super) size: usize,
    /// The payloads. Each slice has one or more whole ones.
    pub(super) payloads: &'a [IoSlice<'a>],
}

impl Message<'_> {
    /// Whether it has several datagrams.
    #[inline(always)]
    pub(super) fn is_batch(&self) -> bool {
        !matches!(self.payloads, [only] if only.len() <= self.size)
    }

    /// The payload of each datagram.
    pub(super) fn datagrams(&self) -> impl Iterator<Item = &[u8]> {
        self.payloads.iter().flat_map(|slice| {
            let empty = slice.is_empty().then_some(&**slice);
            slice.chunks(self.size.max(1)).chain(empty)
        })
    }
}

/// Receives one message into every `count` vectors without blocking, and returns their number. A
/// short count means that the socket is empty, or that the next call returns an error.
#[inline]
pub(super) fn receive(
    socket: BorrowedFd<'_>,
    vectors: &mut [IoSliceMut<'_>],
    count: usize,
    received: &mut [Received; MESSAGES],
) -> Result<usize, Errno> {
    let vectors = vectors.chunks_exact_mut(count.max(1)).take(MESSAGES);
    let mut metadata = ArrayVec::<_, MESSAGES>::new();
    metadata.extend((0..vectors.len()).map(|_| (SockAddr::default(), Control::EMPTY)));
    let mut messages = ArrayVec::<_, MESSAGES>::new();
    messages.extend(metadata.iter().map(|_| EMPTY_MMSGHDR));
    let mut vlen = 0;
    for ((message, vectors), (name, control)) in messages.iter_mut().zip(vectors).zip(&mut metadata)
    {
        let header = &mut message.msg_hdr;
        (header.msg_iov, header.msg_iovlen) = (vectors.as_mut_ptr().cast(), vectors.len());
        (header.msg_name, header.msg_namelen) = ((&raw mut *name).cast(), SOCKADDR_LEN);
        header.msg_control = control.0.as_mut_ptr().cast();
        header.msg_controllen = size_of::<Control>();
        vlen += 1;
    }
    let (fd, timeout) = (socket.as_raw_fd(), std::ptr::null_mut());
    // SAFETY: an `IoSliceMut` is an `iovec` whose bytes are writable; names and control
    // buffers have their stated lengths; `vlen` messages are filled in; all outlive the call.
    let count =
        unsafe { libc::recvmmsg(fd, messages.as_mut_ptr(), vlen, libc::MSG_DONTWAIT, timeout) };
    let count = usize::try_from(count).map_err(|_| last_error())?;
    let parts = messages.iter().zip(&metadata).take(count);
    for (received, (message, (name, control))) in received.iter_mut().zip(parts) {
        *received = describe(message, control, name);
    }
    Ok(count)
}

/// Extracts a message's metadata from its header and control messages.
#[inline(always)]
fn describe(message: &libc::mmsghdr, control: &Control, name: &SockAddr) -> Received {
    let mut received = Received {
        len: message.msg_len as usize,
        truncated: message.msg_hdr.msg_flags & libc::MSG_TRUNC != 0,
        source: *name,
        ..Received::default()
    };
    control.each(message.msg_hdr.msg_controllen, |level, kind, data| match (level, kind) {
        (libc::SOL_UDP, libc::UDP_GRO) => {
            let size = c_int::read_from_prefix(data).map_or(0, |(size, _)| size);
            received.segment = usize::try_from(size).unwrap_or(0);
        }
        (libc::IPPROTO_IP, libc::IP_TOS) => received.traffic_class = *data.first().unwrap_or(&0),
        (libc::IPPROTO_IPV6, libc::IPV6_TCLASS) => {
            let class = c_int::read_from_prefix(data).map_or(0, |(class, _)| class);
            received.traffic_class = u8::try_from(class).unwrap_or(0);
        }
        _ => {}
    });
    received
}

/// Sends messages without blocking, and returns the number sent before the first failure.
///
/// # Errors
/// The kernel's error, if the first message fails.
#[inline]
pub(super) fn send(socket: BorrowedFd<'_>, messages: &[Message<'_>]) -> Result<usize, Errno> {
    let mut controls = ArrayVec::<_, MESSAGES>::new();
    controls.extend(messages.iter().take(MESSAGES).map(|_| Control::EMPTY));
    let mut headers = ArrayVec::<_, MESSAGES>::new();
    headers.extend(controls.iter().map(|_| EMPTY_MMSGHDR));
    let mut vlen = 0;
    for ((header, control), message) in headers.iter_mut().zip(&mut controls).zip(messages) {
        let used_len = control.write_for(message);
        let header = &mut header.msg_hdr;
        // The kernel only reads these buffers.
        header.msg_name = (&raw const *message.to).cast_mut().cast();
        header.msg_namelen = message.to.len();
        header.msg_iov = message.payloads.as_ptr().cast_mut().cast();
        header.msg_iovlen = message.payloads.len();
        header.msg_control = control.0.as_mut_ptr().cast();
        header.msg_controllen = used_len;
        vlen += 1;
    }
    let fd = socket.as_raw_fd();
    // SAFETY: an `IoSlice` is an `iovec` whose bytes may be read; names and control messages have
    // their stated lengths; `vlen` messages are filled in; all outlive the call.
    let count = unsafe { libc::sendmmsg(fd, headers.as_mut_ptr(), vlen, libc::MSG_DONTWAIT) };
    usize::try_from(count).map_err(|_| last_error())
}

/// Enables `UDP_GRO`.
///
/// # Errors
/// The kernel's error, before Linux 5.0.
pub(super) fn enable_gro(socket: impl AsFd) -> Result<(), Errno> {
    // SAFETY: an int holds no address.
    unsafe { set(socket, libc::SOL_UDP, libc::UDP_GRO, &c_int::from(true)) }
}

/// The socket's total number of drops, for a full buffer or a bad checksum (`SO_MEMINFO`). A GRO
/// batch counts as one.
///
/// # Errors
/// The kernel's error, before Linux 4.12.
pub(super) fn drops(socket: BorrowedFd<'_>) -> Result<u32, Errno> {
    let mut values = [0u32; MEMINFO_VALUES];
    // SAFETY: the values are plain integers.
    unsafe { get(socket, libc::SOL_SOCKET, libc::SO_MEMINFO, &mut values) }?;
    Ok(values[MEMINFO_VALUES - 1])
}

/// The number of `SO_MEMINFO` values, of which the drops are the last (`linux/sock_diag.h`,
/// `SK_MEMINFO_DROPS`).
const MEMINFO_VALUES: usize = 9;

const SOCKADDR_LEN: socklen_t = 28;
const V4_SOCKADDR_LEN: socklen_t = 16;
const _: () = assert!(SOCKADDR_LEN as usize == size_of::<SockAddr>());
const _: () = assert!(SOCKADDR_LEN as usize == size_of::<libc::sockaddr_in6>());
const _: () = assert!(V4_SOCKADDR_LEN as usize == size_of::<libc::sockaddr_in>());

/// Room for two control messages, each `struct cmsghdr` and a value of up to 8 bytes.
#[repr(C, align(8))]
struct Control([u8; 2 * CONTROL_LEN]);

/// `struct cmsghdr` (`linux/socket.h`).
#[derive(FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct ControlHeader {
    /// Bytes of header and value.
    len: usize,
    level: c_int,
    kind: c_int,
}

const HEADER_LEN: usize = size_of::<ControlHeader>();
const CONTROL_LEN: usize = HEADER_LEN + 8;

impl Control {
    const EMPTY: Self = Self([0; 2 * CONTROL_LEN]);

    /// Hands level, kind and value of each message within the first `used_len` bytes to `visit`.
    #[inline(always)]
    fn each(&self, used_len: usize, mut visit: impl FnMut(c_int, c_int, &[u8])) {
        let mut rest = self.0.get(..used_len).unwrap_or_default();
        while let Ok((header, _)) = ControlHeader::read_from_prefix(rest) {
            let Some(value) = rest.get(HEADER_LEN..header.len) else { return };
            visit(header.level, header.kind, value);
            rest = rest.get(header.len.next_multiple_of(size_of::<usize>())..).unwrap_or_default();
        }
    }

    /// Writes the control messages for segment size and traffic class, and returns their length.
    #[inline(always)]
    fn write_for(&mut self, message: &Message<'_>) -> usize {
        let mut used_len = 0;
        if message.is_batch() {
            #[expect(clippy::cast_possible_truncation, reason = "a datagram is below 64 KiB")]
            let size = message.size as u16;
            used_len += self.put(used_len, libc::SOL_UDP, libc::UDP_SEGMENT, &size.to_ne_bytes());
        }
        if message.traffic_class != 0 {
            let class = c_int::from(message.traffic_class).to_ne_bytes();
            let (level, kind) = if message.to.family == FAMILIES[0] {
                (libc::IPPROTO_IP, libc::IP_TOS)
            } else {
                (libc::IPPROTO_IPV6, libc::IPV6_TCLASS)
            };
            used_len += self.put(used_len, level, kind, &class);
        }
        used_len
    }

    #[inline(always)]
    fn put(&mut self, offset: usize, level: c_int, kind: c_int, value: &[u8]) -> usize {
        let header = ControlHeader { len: HEADER_LEN + value.len(), level, kind };
        let target = &mut self.0[offset..][..CONTROL_LEN];
        target[..HEADER_LEN].copy_from_slice(header.as_bytes());
        target[HEADER_LEN..][..value.len()].copy_from_slice(value);
        CONTROL_LEN
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn oversized_datagram_is_flagged_as_truncated() {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let local = socket.local_addr().unwrap();
        let sizes = [257, 0, 10, 11];
        for size in sizes {
            socket.send_to(&vec![7; size], local).unwrap();
        }
        let mut buffers = [[0; 4]; 5 * 3];
        let mut vectors: Vec<_> = buffers.iter_mut().map(|p| IoSliceMut::new(&mut p[..])).collect();
        let mut received = [Received::default(); MESSAGES];
        // Each message has three vectors, 12 bytes in total.
        assert_eq!(receive(socket.as_fd(), &mut vectors, 3, &mut received), Ok(4));
        for (received, size) in received.iter().zip(sizes) {
            assert_eq!((received.truncated, received.len), (size > 12, size.min(12)));
            assert_eq!((received.source, received.segment), (local.into(), 0));
        }
        assert_eq!(receive(socket.as_fd(), &mut vectors, 3, &mut received), Err(Errno::AGAIN));
    }
}
