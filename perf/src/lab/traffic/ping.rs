//! ICMP and ICMPv6 echo over raw sockets; unprivileged ping sockets would need a sysctl in each
//! namespace.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use dataplane::wire::checksum::Sum;
use netdev::netns::Netns;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, connect, ipproto, recv,
    send, socket_with,
};

use super::pattern::Pattern;
use super::{Result, RoundTrips, check_cancelled, set_poll_timeouts, socket_error};
use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};

/// How long to wait for a reply. The first request also waits for ARP or ND.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Sends `count` echo requests with `payload` bytes, each after the previous reply or a timeout of
/// 0.5 s. Only a reply with the right payload counts.
///
/// # Errors
/// If the socket or its namespace fails, or `cancel` is set. Loss, an unreachable network and an
/// oversized packet are not errors.
pub fn ping(
    client: &Netns,
    address: IpAddr,
    count: u16,
    payload: usize,
    cancel: &Cancel,
) -> Result<RoundTrips> {
    let destination = SocketAddr::new(address, 0);
    let to_error =
        |operation| move |errno: Errno| socket_error(operation, destination)(errno.into());
    let echo = match client.run(|| Echo::open(address, payload))? {
        Err(Errno::NETUNREACH | Errno::HOSTUNREACH) => {
            return Ok(RoundTrips::new(count.into(), vec![]));
        }
        result => result.map_err(to_error("open a raw socket to"))?,
    };
    let mut times = Vec::new();
    for sequence in 0..count {
        check_cancelled(cancel)?;
        times.extend(echo.round_trip(sequence, REPLY_TIMEOUT).map_err(to_error("ping"))?);
    }
    Ok(RoundTrips::new(count.into(), times))
}

/// Pings `address` repeatedly, and returns the time until the first reply; `None` if there is none
/// within `timeout`.
pub fn until_answered(
    client: &Netns,
    address: IpAddr,
    timeout: Duration,
    cancel: &Cancel,
) -> Result<Option<Duration>> {
    let to_error = |errno: Errno| socket_error("ping", SocketAddr::new(address, 0))(errno.into());
    let started = Instant::now();
    let mut sequence = 0;
    while started.elapsed() < timeout {
        check_cancelled(cancel)?;
        // Open a new socket each time, because a missing route may appear.
        let echo = client.run(|| Echo::open(address, 0))?;
        if let Ok(echo) = echo
            && echo.round_trip(sequence, CANCEL_POLL_INTERVAL).map_err(to_error)?.is_some()
        {
            return Ok(Some(started.elapsed()));
        }
        sequence = sequence.wrapping_add(1);
    }
    Ok(None)
}

struct Echo {
    socket: OwnedFd,
    is_v4: bool,
    identifier: u16,
    payload: Vec<u8>,
}

impl Echo {
    fn open(address: IpAddr, payload: usize) -> Result<Self, Errno> {
        static NEXT_IDENTIFIER: AtomicU16 = AtomicU16::new(1);
        let identifier = NEXT_IDENTIFIER.fetch_add(1, Ordering::Relaxed);
        let mut payload_bytes = vec![0; payload];
        Pattern::new(identifier.into()).fill(0, &mut payload_bytes);
        let socket = raw_socket(address)?;
        Ok(Self { socket, is_v4: address.is_ipv4(), identifier, payload: payload_bytes })
    }

    fn round_trip(&self, sequence: u16, timeout: Duration) -> Result<Option<Duration>, Errno> {
        let request = self.echo_message(if self.is_v4 { 8 } else { 128 }, sequence);
        let reply = self.echo_message(if self.is_v4 { 0 } else { 129 }, sequence);
        let started = Instant::now();
        match send(&self.socket, &request, SendFlags::empty()) {
            Err(error) if is_unreachable(error) => return Ok(None),
            sent => sent?,
        };
        let mut buffer = [0; 64 << 10];
        let deadline = Instant::now() + timeout;
        loop {
            // The socket is drained after the deadline, so that a delay of this thread cannot count
            // as a loss.
            let is_overdue = Instant::now() >= deadline;
            let flags = if is_overdue { RecvFlags::DONTWAIT } else { RecvFlags::empty() };
            match recv(&self.socket, &mut buffer[..], flags) {
                Ok((_, length)) if self.is_reply(&buffer[..length], &reply) => {
                    return Ok(Some(started.elapsed()));
                }
                Err(error) if is_unreachable(error) => return Ok(None),
                Err(Errno::AGAIN) if is_overdue => return Ok(None),
                Ok(_) | Err(Errno::AGAIN | Errno::INTR) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Builds an echo message: type, code, checksum, identifier, sequence number and payload (RFC
    /// 792; RFC 4443, 4.1).
    fn echo_message(&self, kind: u8, sequence: u16) -> Vec<u8> {
        let header = [[kind, 0], [0, 0], self.identifier.to_be_bytes(), sequence.to_be_bytes()];
        let mut message = [header.as_flattened(), &self.payload].concat();
        if self.is_v4 {
            let checksum = Sum::of(&message).checksum().to_bytes();
            message[2..4].copy_from_slice(&checksum);
        }
        message
    }

    /// Whether a packet is the expected reply. An IPv4 one includes its IP header. The kernel
    /// verifies the ICMPv6 checksum (RFC 3542, 3.1), so that is not compared.
    fn is_reply(&self, received: &[u8], expected: &[u8]) -> bool {
        if !self.is_v4 {
            return received.len() == expected.len()
                && received[..2] == expected[..2]
                && received[4..] == expected[4..];
        }
        let header_len = received.first().map_or(0, |byte| usize::from(byte & 0x0f) * 4);
        received.get(header_len..) == Some(expected)
    }
}

fn raw_socket(address: IpAddr) -> Result<OwnedFd, Errno> {
    let (family, protocol): (_, Protocol) = match address {
        IpAddr::V4(_) => (AddressFamily::INET, ipproto::ICMP),
        IpAddr::V6(_) => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let socket = socket_with(family, SocketType::RAW, SocketFlags::CLOEXEC, Some(protocol))?;
    set_poll_timeouts(&socket).map_err(|e| Errno::from_io_error(&e).unwrap_or(Errno::IO))?;
    connect(&socket, &SocketAddr::new(address, 0))?;
    Ok(socket)
}

fn is_unreachable(error: Errno) -> bool {
    matches!(
        error,
        Errno::NETUNREACH
            | Errno::HOSTUNREACH
            | Errno::CONNREFUSED
            | Errno::ACCESS
            | Errno::PROTO
            | Errno::MSGSIZE
    )
}
