//! TCP tests: bulk transfer, connection rate and reachability.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, SocketAddrV4, TcpListener, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_linger, set_socket_timeout, set_tcp_congestion};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use serde::Serialize;

use super::counters::Counters;
use super::pattern::Pattern;
use super::{
    CONNECT, Error, Pair, Result, STALL, any_address, bind_servers, check_cancelled,
    none_on_timeout, set_poll_timeouts, socket_error, with_servers,
};
use crate::cancel::Cancel;
use crate::lab::host::Container;
use crate::threads::join;

/// The default of most distributions. Without the fq qdisc, BBR paces with timers, which can double
/// the CPU time per byte of both ends, and so hides the differences between paths.
const MEASURED_CONGESTION_CONTROL: &str = "cubic";

/// Bytes per read and write.
const CHUNK_LEN: usize = 128 << 10;

/// The duration or size of a bulk transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Amount {
    /// Send as much as possible for this duration.
    Time(Duration),
    /// Send this many bytes on each stream, with no time limit while it makes progress.
    BytesPerStream(u64),
}

/// The direction of a bulk transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    /// From the connecting side to the listening side.
    ClientSends,
    /// From the listening side to the connecting side.
    ServerSends,
}

/// The parameters of a bulk transfer.
#[derive(Clone, Copy, Debug)]
pub struct Bulk {
    /// Parallel connections.
    pub streams: usize,
    /// The duration or size of the transfer.
    pub amount: Amount,
    /// The sending side.
    pub direction: Direction,
    /// The seed of a payload pattern whose every byte is verified. `None` sends a constant payload
    /// without verification and with CUBIC, for throughput.
    pub verify: Option<u64>,
}

impl Bulk {
    /// A measurement of throughput from client to server.
    pub fn throughput(streams: usize, time: Duration) -> Self {
        let amount = Amount::Time(time);
        Self { streams, amount, direction: Direction::ClientSends, verify: None }
    }
}

/// The result of a bulk transfer.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Transfer {
    /// Bytes received, all streams together.
    pub bytes: u64,
    /// The time from the first byte sent to the last byte received.
    pub seconds: f64,
    /// The client's and the server's kernel counters during the transfer.
    pub counters: [Counters; 2],
}

impl Transfer {
    /// The payload rate, in bits per second.
    pub fn bits_per_second(&self) -> f64 {
        self.bytes as f64 * 8.0 / self.seconds
    }

    /// TCP retransmissions on both sides.
    pub fn retransmissions(&self) -> u64 {
        self.counters.iter().map(|side| side.tcp_retransmissions).sum()
    }

    /// Segments that arrived with a wrong checksum, at either side.
    pub fn checksum_errors(&self) -> u64 {
        self.counters.iter().map(|side| side.tcp_checksum_errors).sum()
    }
}

/// Runs a bulk transfer, which fails unless all sent data arrives.
pub fn bulk(pair: &Pair<'_>, plan: &Bulk, cancel: &Cancel) -> Result<Transfer> {
    replicated_bulk(pair, &[], plan, cancel, Watch::none())
}

/// As [`bulk`], and calls `received` after every read with the stream's number and its received
/// bytes. Sending stops once `is_enough` is set.
pub fn watched_bulk(
    pair: &Pair<'_>,
    plan: &Bulk,
    cancel: &Cancel,
    is_enough: &AtomicBool,
    received: &(dyn Fn(usize, u64) + Sync),
) -> Result<Transfer> {
    bulk_with(pair, plan, cancel, Watch { is_enough, received, stall: STALL })
}

/// The progress callback, stop flag and stall timeout of a bulk transfer.
#[derive(Clone, Copy, derive_more::Debug)]
#[debug("Watch({stall:?})")]
pub struct Watch<'a> {
    /// A flag that stops the senders when it is set.
    pub is_enough: &'a AtomicBool,
    /// Called after every read, with the stream's number and the bytes that it has received.
    pub received: &'a (dyn Fn(usize, u64) + Sync),
    /// How long a stream may make no progress. [`STALL`] is too short for a path that is
    /// interrupted: the retransmission timeout doubles with every loss (RFC 6298, 5.5).
    pub stall: Duration,
}

impl Watch<'_> {
    /// No callback, no early stop, and the default stall timeout.
    pub(crate) fn none() -> Self {
        static NEVER: AtomicBool = AtomicBool::new(false);
        Self { is_enough: &NEVER, received: &|_, _| {}, stall: STALL }
    }
}

/// As [`watched_bulk`], with the caller's stall timeout.
pub fn bulk_with(
    pair: &Pair<'_>,
    plan: &Bulk,
    cancel: &Cancel,
    watch: Watch<'_>,
) -> Result<Transfer> {
    replicated_bulk(pair, &[], plan, cancel, watch)
}

/// Like [`bulk_with`], with additional servers behind the same virtual IP. The kernel counters of
/// those servers are not read.
pub(crate) fn replicated_bulk(
    pair: &Pair<'_>,
    replicas: &[Container],
    plan: &Bulk,
    cancel: &Cancel,
    watch: Watch<'_>,
) -> Result<Transfer> {
    let (listeners, address) = bind_servers(pair, replicas, listen)?;
    let congestion = plan.verify.is_none().then_some(MEASURED_CONGESTION_CONTROL);
    let connect_all =
        || (0..plan.streams).map(|_| connect(&listeners, address, congestion)).collect();
    let connections = pair.client.run::<Result<Vec<_>, _>>(connect_all)??;
    drop(listeners);
    let read_counters = || Ok::<_, Error>([Counters::of(pair.client)?, Counters::of(pair.server)?]);
    let counters_before = read_counters()?;
    let started = Instant::now();
    let bytes = thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, (client, server)) in connections.iter().enumerate() {
            let is_upload = plan.direction == Direction::ClientSends;
            let (from, to) = if is_upload { (client, server) } else { (server, client) };
            let pattern = plan.verify.map(|seed| Pattern::new(seed ^ index as u64));
            let stream = Stream { index, address, pattern, limit: plan.amount, watch, cancel };
            let sender = scope.spawn(move || stream.send(from));
            threads.push((stream, sender, scope.spawn(move || stream.receive(to))));
        }
        let finish =
            |(stream, sender, receiver)| Stream::check_totals(stream, join(sender), join(receiver));
        threads.into_iter().map(finish).sum::<Result<u64>>()
    })?;
    let seconds = started.elapsed().as_secs_f64();
    let counters_after = read_counters()?;
    let counters = [counters_after[0] - counters_before[0], counters_after[1] - counters_before[1]];
    Ok(Transfer { bytes, seconds, counters })
}

/// The result of a connection rate test.
#[derive(Clone, Copy, PartialEq, Debug, Serialize)]
pub struct Connections {
    /// The number of completed connections.
    pub count: u64,
    /// The test's duration, in seconds.
    pub seconds: f64,
}

impl Connections {
    /// Connections per second.
    pub fn per_second(&self) -> f64 {
        self.count as f64 / self.seconds
    }
}

/// Opens connections sequentially for `time`. Each carries one byte from the server, which proves
/// both directions, and is then reset to avoid TIME_WAIT.
///
/// # Errors
/// [`Error::Socket`] if one of them fails, [`Error::Cancelled`].
pub fn connections(pair: &Pair<'_>, time: Duration, cancel: &Cancel) -> Result<Connections> {
    replicated_connections(pair, &[], time, cancel)
}

/// Like [`connections`], with additional servers behind the same virtual IP.
pub(crate) fn replicated_connections(
    pair: &Pair<'_>,
    replicas: &[Container],
    time: Duration,
    cancel: &Cancel,
) -> Result<Connections> {
    connections_by(pair, replicas, time, cancel, |to| TcpStream::connect_timeout(&to, CONNECT))
}

/// Like [`connections`], each from the address that `next_source` returns. The client's namespace
/// must have those addresses.
pub(crate) fn connections_from(
    pair: &Pair<'_>,
    mut next_source: impl FnMut() -> Ipv4Addr + Send,
    time: Duration,
    cancel: &Cancel,
) -> Result<Connections> {
    connections_by(pair, &[], time, cancel, |to| connect_from(next_source(), to))
}

fn connections_by(
    pair: &Pair<'_>,
    replicas: &[Container],
    time: Duration,
    cancel: &Cancel,
    open: impl FnMut(SocketAddr) -> io::Result<TcpStream> + Send,
) -> Result<Connections> {
    let (listeners, address) = bind_servers(pair, replicas, listen)?;
    let client = || pair.client.run(|| connect_repeatedly(address, time, cancel, open))?;
    Ok(with_servers(&listeners, address, serve_connections, client)?.0)
}

/// Whether the client can connect to the server within `time`. A refusal or an unreachable network
/// gives `false`, not an error.
///
/// # Errors
/// [`Error::Socket`] if the server can't listen; [`Error::Netns`].
pub fn reaches(pair: &Pair<'_>, time: Duration) -> Result<bool> {
    let (_listeners, address) = bind_servers(pair, &[], listen)?;
    Ok(pair.client.run(|| TcpStream::connect_timeout(&address, time).is_ok())?)
}

#[derive(Clone, Copy)]
struct Stream<'a> {
    index: usize,
    address: SocketAddr,
    pattern: Option<Pattern>,
    limit: Amount,
    watch: Watch<'a>,
    cancel: &'a Cancel,
}

impl Stream<'_> {
    /// Sends the data and shuts down the write side. Returns the number of bytes sent.
    fn send(&self, mut socket: &TcpStream) -> Result<u64> {
        let mut chunk = vec![0x5a; CHUNK_LEN];
        let started = Instant::now();
        let mut progress = Progress { bytes: 0, last_transfer: started };
        while let length @ 1.. = self.next_chunk_len(progress.bytes, started) {
            if let Some(pattern) = &self.pattern {
                pattern.fill(progress.bytes, &mut chunk[..length]);
            }
            let result = socket.write(&chunk[..length]);
            self.record_io(&mut progress, "send to", result)?;
        }
        socket.shutdown(Shutdown::Write).map_err(socket_error("finish", self.address))?;
        Ok(progress.bytes)
    }

    /// Receives and verifies data until end of stream. Returns the number of bytes received.
    fn receive(&self, mut socket: &TcpStream) -> Result<u64> {
        let mut chunk = vec![0; CHUNK_LEN];
        let mut scratch = Vec::new();
        let mut progress = Progress { bytes: 0, last_transfer: Instant::now() };
        loop {
            let offset = progress.bytes;
            let result = socket.read(&mut chunk);
            if matches!(result, Ok(0)) {
                return Ok(offset);
            }
            let length = self.record_io(&mut progress, "receive from", result)?;
            (self.watch.received)(self.index, progress.bytes);
            if let Some(pattern) = self.pattern
                && let Some(index) = pattern.mismatch(offset, &chunk[..length], &mut scratch)
            {
                let (stream, address) = (self.index, self.address);
                return Err(Error::Damaged { stream, address, offset: offset + index as u64 });
            }
        }
    }

    /// How many bytes to send next; zero at the end.
    fn next_chunk_len(&self, sent: u64, started: Instant) -> usize {
        match self.limit {
            _ if self.watch.is_enough.load(Ordering::Relaxed) => 0,
            Amount::Time(time) if started.elapsed() >= time => 0,
            Amount::Time(_) => CHUNK_LEN,
            Amount::BytesPerStream(bytes) => usize::try_from(bytes - sent)
                .map_or(CHUNK_LEN, |remaining| remaining.min(CHUNK_LEN)),
        }
    }

    /// Records the result of one read or write. A socket timeout is an error only after the stall
    /// timeout.
    fn record_io(
        &self,
        progress: &mut Progress,
        operation: &'static str,
        result: io::Result<usize>,
    ) -> Result<usize> {
        check_cancelled(self.cancel)?;
        let Self { index: stream, address, .. } = *self;
        if let Some(length) = none_on_timeout(result).map_err(socket_error(operation, address))? {
            progress.bytes += length as u64;
            progress.last_transfer = Instant::now();
            Ok(length)
        } else if progress.last_transfer.elapsed() < self.watch.stall {
            Ok(0)
        } else {
            Err(Error::Stalled { stream, address, bytes: progress.bytes })
        }
    }

    /// Compares the byte counts of both ends. The receiver's error takes precedence, because it
    /// causes the sender's broken pipe.
    fn check_totals(self, sent: Result<u64>, received: Result<u64>) -> Result<u64> {
        let (stream, address, received, sent) = (self.index, self.address, received?, sent?);
        if sent == received {
            Ok(received)
        } else {
            Err(Error::Short { stream, address, sent, received })
        }
    }
}

struct Progress {
    bytes: u64,
    last_transfer: Instant,
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    TcpListener::bind(any_address(address.ip(), address.port()))
}

/// Opens one connection, and returns the client's and the server's socket. The kernel completes the
/// handshake before `accept`, so one thread can do both ends.
fn connect(
    listeners: &[TcpListener],
    address: SocketAddr,
    congestion: Option<&str>,
) -> Result<(TcpStream, TcpStream)> {
    // A socket keeps BBR's pacing if its congestion control changes after the handshake.
    let prepare = |client: BorrowedFd<'_>| {
        let mut sockets = listeners.iter().map(AsFd::as_fd).chain([client]);
        congestion.map_or(Ok(()), |name| sockets.try_for_each(|fd| set_tcp_congestion(fd, name)))
    };
    let client = connect_with(address, prepare).map_err(socket_error("connect to", address))?;
    let server = accept_any(listeners).map_err(socket_error("accept at", address))?;
    for socket in [&client, &server] {
        set_poll_timeouts(socket).map_err(socket_error("prepare", address))?;
    }
    Ok((client, server))
}

fn accept_any(listeners: &[TcpListener]) -> io::Result<TcpStream> {
    let mut fds: Vec<_> = listeners.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    let timeout = Timespec::try_from(CONNECT).map_err(io::Error::other)?;
    rustix::io::retry_on_intr(|| poll(&mut fds, Some(&timeout)))?;
    let ready_index = fds.iter().position(|fd| !fd.revents().is_empty());
    Ok(listeners[ready_index.ok_or(io::ErrorKind::TimedOut)?].accept()?.0)
}

fn serve_connections(listener: &TcpListener, stop: &AtomicBool) -> io::Result<()> {
    while !stop.load(Ordering::Relaxed) {
        if let Some((mut socket, _)) = none_on_timeout(listener.accept())? {
            socket.write_all(b"!")?;
        }
    }
    Ok(())
}

fn connect_from(source: Ipv4Addr, to: SocketAddr) -> io::Result<TcpStream> {
    connect_with(to, |socket| rustix::net::bind(socket, &SocketAddrV4::new(source, 0)))
}

fn connect_with(
    to: SocketAddr,
    prepare: impl FnOnce(BorrowedFd<'_>) -> Result<(), Errno>,
) -> io::Result<TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    prepare(socket.as_fd())?;
    // The send timeout also limits `connect`, which then fails with `EINPROGRESS` (socket(7)).
    set_socket_timeout(&socket, Timeout::Send, Some(CONNECT))?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) => Ok(socket.into()),
        Err(Errno::INPROGRESS) => Err(io::ErrorKind::TimedOut.into()),
        Err(errno) => Err(errno.into()),
    }
}

fn connect_repeatedly(
    address: SocketAddr,
    time: Duration,
    cancel: &Cancel,
    mut open: impl FnMut(SocketAddr) -> io::Result<TcpStream>,
) -> Result<Connections> {
    let mut connect_once = || {
        let mut socket = open(address)?;
        socket.set_read_timeout(Some(CONNECT))?;
        socket.read_exact(&mut [0])?;
        set_socket_linger(&socket, Some(Duration::ZERO))?;
        Ok(())
    };
    let started = Instant::now();
    let mut count = 0;
    while count == 0 || started.elapsed() < time {
        check_cancelled(cancel)?;
        connect_once().map_err(socket_error("connect to", address))?;
        count += 1;
    }
    Ok(Connections { count, seconds: started.elapsed().as_secs_f64() })
}
