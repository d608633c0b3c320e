//! UDP tests: sequential round trips, and a paced flow that measures loss and gaps.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use serde::Serialize;

use super::{
    Pair, Result, RoundTrips, any_address, bind_servers, check_cancelled, is_timeout,
    none_on_timeout, peer_timeout, socket_error, with_servers,
};
use crate::cancel::Cancel;
use crate::lab::host::Container;

/// How long to wait for a reply, or for the last datagram of a flow.
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// The size of the receive buffer, which fits any UDP datagram.
const BUFFER_LEN: usize = 64 << 10;

/// The length of the sequence number at the start of each datagram.
const SEQUENCE_LEN: usize = 8;

/// Sends requests of `payload` bytes (at least 8) for `time`, each after the previous reply or a
/// timeout of 200 ms. Loss is not an error.
pub fn round_trips(
    pair: &Pair<'_>,
    payload: usize,
    time: Duration,
    cancel: &Cancel,
) -> Result<RoundTrips> {
    replicated_round_trips(pair, &[], payload, time, cancel)
}

/// Like [`round_trips`], with additional servers behind the same virtual IP.
pub(crate) fn replicated_round_trips(
    pair: &Pair<'_>,
    replicas: &[Container],
    payload: usize,
    time: Duration,
    cancel: &Cancel,
) -> Result<RoundTrips> {
    let (servers, client, address) = open_sockets(pair, replicas)?;
    let send_requests = || {
        let started = Instant::now();
        let mut request = vec![0x5a; payload.max(SEQUENCE_LEN)];
        let mut rtts = Vec::new();
        let mut sent = 0_u64;
        while sent == 0 || started.elapsed() < time {
            check_cancelled(cancel)?;
            request[..SEQUENCE_LEN].copy_from_slice(&sent.to_be_bytes());
            sent += 1;
            let result = round_trip(&client, &request);
            rtts.extend(result.map_err(socket_error("send a request to", address))?);
        }
        Ok(RoundTrips::new(sent, rtts))
    };
    Ok(with_servers(&servers, address, serve_echo, send_requests)?.0)
}

/// The parameters of a paced UDP flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flow {
    /// The time between two datagrams.
    pub interval: Duration,
    /// Payload bytes per datagram, at least 8.
    pub payload: usize,
    /// The flow's duration.
    pub time: Duration,
}

/// The result of a paced flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Arrivals {
    /// Datagrams sent.
    pub sent: u64,
    /// Datagrams that arrived, each counted once.
    pub received: u64,
    /// Reordered or duplicate datagrams.
    pub out_of_order: u64,
    /// The longest time between two arrivals, in microseconds.
    pub longest_gap_us: u64,
}

/// Sends a paced flow from client to server.
/// Loss is not an error.
pub fn flow(pair: &Pair<'_>, flow: &Flow, cancel: &Cancel) -> Result<Arrivals> {
    let (servers, client, address) = open_sockets(pair, &[])?;
    let send = || send_paced(&client, flow, cancel).map_err(socket_error("send to", address));
    let (sent, arrivals) = with_servers(&servers, address, count_arrivals, send)?;
    check_cancelled(cancel)?;
    Ok(Arrivals { sent, ..arrivals[0] })
}

/// Returns the sockets of the server and its replicas (all on one port), the client's connected
/// socket, and the destination address.
fn open_sockets(
    pair: &Pair<'_>,
    replicas: &[Container],
) -> Result<(Vec<UdpSocket>, UdpSocket, SocketAddr)> {
    // Fall back to the wildcard address, because a server does not own a virtual IP.
    let (servers, address) = bind_servers(pair, replicas, |address| {
        UdpSocket::bind(&[address, any_address(address.ip(), address.port())][..])
    })?;
    let connect = || {
        let socket = UdpSocket::bind(any_address(address.ip(), 0))?;
        socket.connect(address)?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        Ok(socket)
    };
    let client = pair.client.run(connect)?.map_err(socket_error("connect to", address))?;
    Ok((servers, client, address))
}

/// Sends a request and waits for its reply. Late replies to earlier requests are ignored.
fn round_trip(client: &UdpSocket, request: &[u8]) -> io::Result<Option<Duration>> {
    let mut reply = [0; BUFFER_LEN];
    let started = Instant::now();
    match client.send(request) {
        // An ICMP error for the previous request is reported by this call.
        Err(error) if is_icmp_error(&error) => return Ok(None),
        sent => sent?,
    };
    while started.elapsed() < peer_timeout(REPLY_TIMEOUT) {
        match client.recv(&mut reply) {
            Ok(length) if reply[..length] == *request => return Ok(Some(started.elapsed())),
            Ok(_) => {}
            Err(error) if is_timeout(&error) => {}
            Err(error) if is_icmp_error(&error) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

fn is_icmp_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    matches!(error.kind(), ConnectionRefused | HostUnreachable | NetworkUnreachable)
}

fn serve_echo(server: &UdpSocket, stop: &AtomicBool) -> io::Result<()> {
    let mut buffer = [0; BUFFER_LEN];
    while !stop.load(Ordering::Relaxed) {
        if let Some((length, from)) = none_on_timeout(server.recv_from(&mut buffer))? {
            _ = server.send_to(&buffer[..length], from);
        }
    }
    Ok(())
}

/// Sends at the flow's rate, catching up after a delay. A datagram that the local kernel rejects
/// counts as sent, so that it shows as a loss.
fn send_paced(client: &UdpSocket, flow: &Flow, cancel: &Cancel) -> io::Result<u64> {
    let mut datagram = vec![0x5a; flow.payload.max(SEQUENCE_LEN)];
    let started = Instant::now();
    let mut next_send = Duration::ZERO;
    let mut sent = 0_u64;
    while next_send < flow.time && !cancel.is_cancelled() {
        thread::sleep(next_send.saturating_sub(started.elapsed()));
        datagram[..SEQUENCE_LEN].copy_from_slice(&sent.to_be_bytes());
        match client.send(&datagram) {
            Err(error) if !is_icmp_error(&error) && !is_timeout(&error) => return Err(error),
            _ => sent += 1,
        }
        next_send += flow.interval;
    }
    Ok(sent)
}

/// Counts arrivals until the sender has stopped and [`REPLY_TIMEOUT`] has passed without a
/// datagram.
fn count_arrivals(server: &UdpSocket, stop: &AtomicBool) -> io::Result<Arrivals> {
    let mut buffer = [0; BUFFER_LEN];
    let mut arrivals = Arrivals::default();
    let mut seen_sequences = Vec::new();
    let (started, mut last_arrival) = (Instant::now(), None);
    loop {
        // This is decided before the last read, so that a delay of this thread cannot count as a
        // loss.
        let is_over = stop.load(Ordering::Relaxed)
            && last_arrival.unwrap_or(started).elapsed() > REPLY_TIMEOUT;
        if let Some(length) = none_on_timeout(server.recv(&mut buffer))? {
            let Some(sequence) = buffer[..length].first_chunk() else { continue };
            let now = Instant::now();
            let gap = now - last_arrival.replace(now).unwrap_or(now);
            arrivals.record(u64::from_be_bytes(*sequence), gap, &mut seen_sequences);
        } else if is_over {
            return Ok(arrivals);
        }
    }
}

impl Arrivals {
    /// Counts one datagram, which came `gap` after the previous one. `is_received` has a flag for
    /// each sequence number.
    fn record(&mut self, sequence: u64, gap: Duration, is_received: &mut Vec<bool>) {
        let gap_us = u64::try_from(gap.as_micros()).unwrap_or(u64::MAX);
        self.longest_gap_us = self.longest_gap_us.max(gap_us);
        let Ok(number) = usize::try_from(sequence) else { return };
        self.out_of_order += u64::from(number < is_received.len());
        is_received.resize(is_received.len().max(number + 1), false);
        self.received += u64::from(!is_received[number]);
        is_received[number] = true;
    }
}
