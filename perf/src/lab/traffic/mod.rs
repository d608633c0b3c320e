//! The built-in traffic tool: threads that drive kernel sockets in two namespaces. A socket stays
//! in the namespace that created it, so only its creation runs there.
//!
//! Every operation is bounded: sockets have timeouts, a transfer without progress fails after
//! [`STALL`], and the lab's [`Cancel`] stops it immediately.

pub mod counters;
pub mod flood;
pub mod http;
pub mod inject;
pub mod listen;
pub mod multicast;
pub mod pattern;
pub mod ping;
pub mod tcp;
pub mod udp;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use netdev::netns::{self, Netns};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::Serialize;
use thiserror::Error;

use crate::cancel::{CANCEL_POLL_INTERVAL, Cancel};
use crate::lab::host::Container;
use crate::threads::join;

/// How long traffic may make no progress at all before it counts as stalled.
pub const STALL: Duration = Duration::from_secs(3);

/// How long a connection may take to be established.
pub const CONNECT: Duration = Duration::from_secs(3);

type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a traffic test. Streams are numbered from zero.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error(transparent)]
    Netns(#[from] netns::Error),
    #[error("cannot {operation} {address}: {source}")]
    Socket { operation: &'static str, address: SocketAddr, source: io::Error },
    #[error("cannot capture frames: {0}")]
    Listen(io::Error),
    /// A TCP stream made no progress for its stall timeout, by default [`STALL`].
    #[error("stream {stream} to {address} stalled after {bytes} bytes")]
    Stalled { stream: usize, address: SocketAddr, bytes: u64 },
    #[error("stream {stream} to {address} is corrupt at byte {offset}")]
    Damaged { stream: usize, address: SocketAddr, offset: u64 },
    #[error("stream {stream} to {address} delivered {received} of {sent} bytes")]
    Short { stream: usize, address: SocketAddr, sent: u64, received: u64 },
    #[error("cancelled")]
    Cancelled,
}

/// The client and the server of a traffic test.
#[derive(Clone, Copy, Debug)]
pub struct Pair<'a> {
    /// The client's namespace.
    pub client: &'a Netns,
    /// The server's namespace.
    pub server: &'a Netns,
    /// The address that the client connects to.
    pub address: IpAddr,
}

/// The loss and round-trip times of a series of requests.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct RoundTrips {
    /// Requests sent.
    pub sent: u64,
    /// Replies received in time.
    pub received: u64,
    /// The median round-trip time, in microseconds; zero without replies.
    pub p50_us: f64,
    /// The 99th percentile of the round-trip time, in microseconds.
    pub p99_us: f64,
    /// The 99.9th percentile of the round-trip time, in microseconds.
    pub p999_us: f64,
}

impl RoundTrips {
    fn new(sent: u64, mut times: Vec<Duration>) -> Self {
        times.sort_unstable();
        let quantile_us = |permille: usize| {
            let rank = (times.len() * permille).div_ceil(1000).saturating_sub(1);
            times.get(rank).map_or(0.0, |time| time.as_secs_f64() * 1e6)
        };
        let [p50_us, p99_us, p999_us] = [500, 990, 999].map(quantile_us);
        Self { sent, received: times.len() as u64, p50_us, p99_us, p999_us }
    }

    /// Requests without a reply.
    pub fn lost(&self) -> u64 {
        self.sent - self.received
    }
}

/// The time to wait for a peer that is a thread of this process. This crate's tests expect no loss,
/// so their timeout has to outlast any time for which that thread is descheduled.
const fn peer_timeout(timeout: Duration) -> Duration {
    if cfg!(test) { Duration::from_secs(60) } else { timeout }
}

fn socket_error(
    operation: &'static str,
    address: SocketAddr,
) -> impl FnOnce(io::Error) -> Error + Copy {
    move |source| Error::Socket { operation, address, source }
}

fn check_cancelled(cancel: &Cancel) -> Result<()> {
    if cancel.is_cancelled() { Err(Error::Cancelled) } else { Ok(()) }
}

/// Binds a socket to a free port in the server's namespace, and to the same port in each replica.
/// Also returns the address for the client, which may be a NAT address.
fn bind_servers<Socket: AsFd + Send>(
    pair: &Pair<'_>,
    replicas: &[Container],
    bind: fn(SocketAddr) -> io::Result<Socket>,
) -> Result<(Vec<Socket>, SocketAddr)> {
    let (mut sockets, mut address) = (Vec::new(), SocketAddr::new(pair.address, 0));
    for server in [pair.server].into_iter().chain(replicas.iter().map(Container::netns)) {
        let open = || {
            let socket = bind(address)?;
            set_poll_timeouts(&socket)?;
            Ok((SocketAddr::try_from(rustix::net::getsockname(&socket)?)?.port(), socket))
        };
        let (port, socket) = server.run(open)?.map_err(socket_error("listen at", address))?;
        address.set_port(port);
        sockets.push(socket);
    }
    Ok((sockets, address))
}

/// Sets a stop flag on drop, so that the server thread also exits after an error or a panic.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `serve` on a thread for each server socket until `client` is done. Returns the results of
/// both.
fn with_servers<Socket: Sync, C, S: Send>(
    sockets: &[Socket],
    address: SocketAddr,
    serve: impl Fn(&Socket, &AtomicBool) -> io::Result<S> + Sync,
    client: impl FnOnce() -> Result<C>,
) -> Result<(C, Vec<S>)> {
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let threads: Vec<_> =
            sockets.iter().map(|socket| scope.spawn(|| serve(socket, &stop))).collect();
        let client_result = {
            let _stop = StopOnDrop(&stop);
            client()
        };
        let server_results: io::Result<Vec<S>> = threads.into_iter().map(join).collect();
        Ok((client_result?, server_results.map_err(socket_error("serve", address))?))
    })
}

fn any_address(address: IpAddr, port: u16) -> SocketAddr {
    SocketAddr::new(if address.is_ipv4() { [0; 4].into() } else { [0; 16].into() }, port)
}

/// Makes every receive and accept on a socket return after [`CANCEL_POLL_INTERVAL`], with or
/// without success.
fn set_poll_timeouts<Fd: AsFd>(socket: &Fd) -> io::Result<()> {
    set_socket_timeout(socket, Timeout::Recv, Some(CANCEL_POLL_INTERVAL))?;
    set_socket_timeout(socket, Timeout::Send, Some(CANCEL_POLL_INTERVAL))?;
    Ok(())
}

/// The result of a socket call; `None` if it timed out or was interrupted.
fn none_on_timeout<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if is_timeout(&error) { Ok(None) } else { Err(error) })
}

/// Whether an error is only a socket timeout or an interrupted call.
fn is_timeout(error: &io::Error) -> bool {
    use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
    matches!(error.kind(), WouldBlock | TimedOut | Interrupted)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let times = (1..=67).map(Duration::from_micros).collect();
        let rtts = RoundTrips::new(70, times);
        assert_eq!((rtts.received, rtts.lost()), (67, 3));
        assert!((rtts.p50_us - 34.0).abs() < 0.01 && (rtts.p99_us - 67.0).abs() < 0.01);
        assert_eq!(RoundTrips::new(2, vec![]).lost(), 2);
    }
}
