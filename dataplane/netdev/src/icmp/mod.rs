//! Raw ICMP sockets for path MTU probing on the underlay: echo requests of exact size that must not
//! be fragmented, their replies, and errors about this host's packets.
//!
//! Input is untrusted. A [`Message`] holds what a packet claims; the caller matches it to a probe.

mod message;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, ipproto};
use thiserror::Error;
use wire::checksum::Sum;
use wire::{icmp, icmpv6, ipv4, ipv6};
use zerocopy::{FromZeros, IntoBytes};

use crate::sockopt::{filter_icmp, never_fragment, set_receive_buffer, set_send_buffer};

pub use message::{Header, Ignored, MIN_SIZE, Message, Quote, Quoted, TOKEN_LEN};

/// The longest packet that a socket returns, in bytes.
pub const MAX_PACKET_LEN: usize = 65_535;
/// The size of each socket buffer, including the kernel's overhead: enough for simultaneous replies
/// from 2,000 hosts.
const BUFFER_BYTES: usize = 4 << 20;

/// A socket could not be opened.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("ICMP socket on {address}: {step}: {source}")]
pub struct OpenError {
    /// The local address.
    pub address: IpAddr,
    /// The operation that failed.
    pub step: &'static str,
    /// The kernel's error.
    pub source: Errno,
}

/// Why an echo request was not sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum SendError {
    /// The request exceeds the egress device's MTU.
    #[error("a packet of {0} bytes exceeds the device's MTU")]
    TooLong(u16),
    /// The requested size is too small for the headers and the token.
    #[error("{0} bytes are too few for an echo request")]
    TooShort(u16),
    /// The socket's send buffer is full.
    #[error("the socket's send buffer is full")]
    Full,
    /// Another kernel error, usually a missing route.
    #[error("echo request: {0}")]
    System(Errno),
}

/// An echo request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Probe {
    /// The packet's length in bytes, including its IP header.
    pub size: u16,
    /// The echo identifier, which identifies the prober.
    pub identifier: u16,
    /// The echo sequence number.
    pub sequence: u16,
    /// A random value that the reply echoes, so that off-path hosts cannot forge one.
    pub token: u64,
}

/// A raw ICMP or ICMPv6 socket, bound to one address.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    address: IpAddr,
}

impl Socket {
    /// Opens a socket in the calling thread's namespace. The kernel filters out everything except
    /// echo replies, destination unreachable and packet too big.
    ///
    /// # Errors
    /// [`OpenError`] names the step that the kernel refused: `bind` if the host has no such
    /// address.
    pub fn open(address: IpAddr) -> Result<Self, OpenError> {
        let to_error = |step| move |source| OpenError { address, step, source };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (family, protocol, allowed_types): (_, _, &[u8]) = match address {
            IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP, &ALLOWED_TYPES_V4),
            IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6, &ALLOWED_TYPES_V6),
        };
        let fd = rustix::net::socket_with(family, SocketType::RAW, flags, Some(protocol))
            .map_err(to_error("socket"))?;
        filter_icmp(&fd, address.is_ipv4(), allowed_types).map_err(to_error("ICMP_FILTER"))?;
        never_fragment(&fd, address.is_ipv4()).map_err(to_error("IP_MTU_DISCOVER"))?;
        set_receive_buffer(&fd, BUFFER_BYTES / 2).map_err(to_error("SO_RCVBUF"))?;
        set_send_buffer(&fd, BUFFER_BYTES / 2).map_err(to_error("SO_SNDBUF"))?;
        rustix::net::bind(&fd, &SocketAddr::new(address, 0)).map_err(to_error("bind"))?;
        Ok(Self { fd, address })
    }

    /// The local address.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Sends an echo request without blocking, with DF over IPv4 (RFC 8899, 3, item 1), ignoring
    /// the kernel's cached path MTU.
    pub fn send(&self, to: IpAddr, probe: Probe) -> Result<(), SendError> {
        let bytes = build_echo(probe, to.is_ipv4()).ok_or(SendError::TooShort(probe.size))?;
        let to = SocketAddr::new(to, 0);
        match rustix::net::sendto(&self.fd, &bytes, SendFlags::empty(), &to) {
            Ok(_) => Ok(()),
            Err(Errno::MSGSIZE) => Err(SendError::TooLong(probe.size)),
            Err(Errno::AGAIN | Errno::NOBUFS) => Err(SendError::Full),
            Err(error) => Err(SendError::System(error)),
        }
    }

    /// Receives the next message without blocking; `None` if none is queued. A packet longer than
    /// `buffer` is truncated, and so ignored.
    ///
    /// # Errors
    /// [`Ignored`] applies to one packet; the caller can continue.
    pub fn receive(&self, buffer: &mut [u8]) -> Option<Result<Message, Ignored>> {
        let received = rustix::net::recvfrom(&self.fd, &mut *buffer, RecvFlags::TRUNC);
        let (length, from) = match received {
            Ok((_, length, from)) => (length, from),
            Err(Errno::AGAIN) => return None,
            Err(_) => return Some(Err(Ignored::Socket)),
        };
        let Some(bytes) = buffer.get(..length) else { return Some(Err(Ignored::Short)) };
        let from = from.and_then(|from| SocketAddr::try_from(from).ok());
        Some(match (self.address, from) {
            (IpAddr::V4(_), _) => Message::of_v4(bytes),
            (IpAddr::V6(_), Some(from)) => Message::of_v6(from.ip(), bytes),
            (IpAddr::V6(_), None) => Err(Ignored::Short),
        })
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

const ALLOWED_TYPES_V4: [u8; 2] = [icmp::ECHO_REPLY, icmp::DESTINATION_UNREACHABLE];
const ALLOWED_TYPES_V6: [u8; 3] =
    [icmpv6::ECHO_REPLY, icmpv6::DESTINATION_UNREACHABLE, icmpv6::PACKET_TOO_BIG];

/// Builds the ICMP message of a probe; `None` if it is too short for header and token. The kernel
/// computes the ICMPv6 checksum, which covers the addresses.
fn build_echo(probe: Probe, v4: bool) -> Option<Vec<u8>> {
    let (ip_len, kind) = match v4 {
        true => (ipv4::HEADER_LEN, icmp::ECHO),
        false => (ipv6::HEADER_LEN, icmpv6::ECHO_REQUEST),
    };
    let mut bytes = vec![0; usize::from(probe.size).checked_sub(ip_len)?];
    let (header, payload) = bytes.split_at_mut_checked(size_of::<Header>())?;
    payload.get_mut(..TOKEN_LEN)?.copy_from_slice(&probe.token.to_be_bytes());
    let mut echo_header = Header::new_zeroed();
    echo_header.icmp.kind = kind;
    echo_header.echo.identifier.set(probe.identifier);
    echo_header.echo.sequence_number.set(probe.sequence);
    if v4 {
        echo_header.icmp.checksum =
            Sum::of(echo_header.as_bytes()).combine(Sum::of(payload)).checksum();
    }
    header.copy_from_slice(echo_header.as_bytes());
    Some(bytes)
}
