//! UDP tests: sequential round trips, and a paced flow that measures loss and gaps.

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

use serde::Serialize;

use super::{
    Error, Pair, RoundTrips, is_timeout, set_poll_timeouts, socket_error, wildcard, with_servers,
};
use crate::cancel::Cancel;
use crate::lab::host::Container;

/// How long to wait for a reply, or for the last datagram of a flow.
const REPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// Larger than any datagram.
const BUFFER_LEN: usize = 64 << 10;

/// The length of the sequence number at the start of each datagram.
const SEQUENCE_LEN: usize = 8;

/// Sends requests of `payload` bytes (at least 8) for `time`, each after the previous reply or a timeout of 200
/// ms.
/// Loss is not an error.
pub fn round_trips(
    pair: &Pair<'_>,
    payload: usize,
    time: Duration,
    cancel: &Cancel,
) -> Result<RoundTrips, Error> {
    replicated_round_trips(pair, &[], payload, time, cancel)
}

/// As [`round_trips`], with further servers behind the pair's address.
pub(crate) fn replicated_round_trips(
    pair: &Pair<'_>,
    replicas: &[Container],
    payload: usize,
    time: Duration,
    cancel: &Cancel,
) -> Result<RoundTrips, Error> {
    let (servers, client, address) = open(pair, replicas)?;
    with_servers((&servers, address), echo, || {
        let started = Instant::now();
        let mut request = vec![0x5a; payload.max(SEQUENCE_LEN)];
        let mut times = Vec::new();
        let mut sent = 0_u64;
        while started.elapsed() < time {
            if cancel.is_cancelled() {
                return Err(Error::Cancelled);
            }
            request[..SEQUENCE_LEN].copy_from_slice(&sent.to_be_bytes());
            sent += 1;
            times.extend(
                round_trip(&client, &request)
                    .map_err(socket_error("send a request to", address))?,
            );
        }
        Ok(RoundTrips::new(sent, times))
    })
    .map(|(trips, _)| trips)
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
pub fn flow(pair: &Pair<'_>, flow: &Flow, cancel: &Cancel) -> Result<Arrivals, Error> {
    let (servers, client, address) = open(pair, &[])?;
    let send = || send_paced(&client, flow, cancel).map_err(socket_error("send to", address));
    let (sent, arrivals) = with_servers((&servers, address), collect, send)?;
    if cancel.is_cancelled() {
        return Err(Error::Cancelled);
    }
    Ok(Arrivals { sent, ..arrivals[0] })
}

/// Sockets on one port in the server and in each replica, a connected one in the client, and the address.
fn open(
    pair: &Pair<'_>,
    replicas: &[Container],
) -> Result<(Vec<UdpSocket>, UdpSocket, SocketAddr), Error> {
    let (mut servers, mut address) = (Vec::new(), SocketAddr::new(pair.address, 0));
    for server in [pair.server].into_iter().chain(replicas.iter().map(Container::netns)) {
        let bind = || {
            // Fall back to the wildcard address, because a server does not own a virtual IP.
            let socket = UdpSocket::bind(&[address, wildcard(address.ip(), address.port())][..])?;
            set_poll_timeouts(&socket)?;
            Ok((socket.local_addr()?.port(), socket))
        };
        let (port, socket) = server.run(bind)?.map_err(socket_error("listen at", address))?;
        address.set_port(port);
        servers.push(socket);
    }
    let connect = || {
        let socket = UdpSocket::bind(wildcard(address.ip(), 0))?;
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
    while started.elapsed() < REPLY_TIMEOUT {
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

/// Whether an error is an ICMP error about an earlier datagram.
fn is_icmp_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused
            | io::ErrorKind::HostUnreachable
            | io::ErrorKind::NetworkUnreachable
    )
}

fn echo(server: &UdpSocket, stop: &AtomicBool) -> io::Result<()> {
    let mut buffer = [0; BUFFER_LEN];
    while !stop.load(Ordering::Relaxed) {
        match server.recv_from(&mut buffer) {
            Ok((length, from)) => drop(server.send_to(&buffer[..length], from)),
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Sends at the flow's rate, catching up after a delay. A datagram that the local kernel rejects counts as
/// sent, so that it shows as a loss.
fn send_paced(client: &UdpSocket, flow: &Flow, cancel: &Cancel) -> io::Result<u64> {
    let mut datagram = vec![0x5a; flow.payload.max(SEQUENCE_LEN)];
    let started = Instant::now();
    let mut due = Duration::ZERO;
    let mut sent = 0_u64;
    while due < flow.time && !cancel.is_cancelled() {
        if let Some(delay) = due.checked_sub(started.elapsed()) {
            thread::sleep(delay);
        }
        datagram[..SEQUENCE_LEN].copy_from_slice(&sent.to_be_bytes());
        match client.send(&datagram) {
            Err(error) if !is_icmp_error(&error) && !is_timeout(&error) => return Err(error),
            _ => sent += 1,
        }
        due += flow.interval;
    }
    Ok(sent)
}

/// Counts arrivals until the sender has stopped and [`REPLY_TIMEOUT`] has passed without a datagram.
fn collect(server: &UdpSocket, stop: &AtomicBool) -> io::Result<Arrivals> {
    let mut buffer = [0; BUFFER_LEN];
    let mut arrivals = Arrivals::default();
    let mut seen = Vec::new();
    let mut last_arrival: Option<Instant> = None;
    let mut quiet_since = Instant::now();
    loop {
        match server.recv(&mut buffer) {
            Ok(length) if length >= SEQUENCE_LEN => {
                let now = Instant::now();
                let gap = last_arrival.map_or(0, |last_arrival| (now - last_arrival).as_micros());
                arrivals.longest_gap_us =
                    arrivals.longest_gap_us.max(u64::try_from(gap).unwrap_or(u64::MAX));
                arrivals.record(&buffer, &mut seen);
                (last_arrival, quiet_since) = (Some(now), now);
            }
            Ok(_) => {}
            Err(error) if is_timeout(&error) => {
                if stop.load(Ordering::Relaxed) && quiet_since.elapsed() > REPLY_TIMEOUT {
                    return Ok(arrivals);
                }
            }
            Err(error) => return Err(error),
        }
    }
}

impl Arrivals {
    /// Counts one datagram. `seen` has a flag for each sequence number.
    fn record(&mut self, datagram: &[u8; BUFFER_LEN], seen: &mut Vec<bool>) {
        let [a, b, c, d, e, f, g, h, ..] = *datagram;
        let Ok(number) = usize::try_from(u64::from_be_bytes([a, b, c, d, e, f, g, h])) else {
            return;
        };
        if number < seen.len() {
            self.out_of_order += 1;
        } else {
            seen.resize(number + 1, false);
        }
        self.received += u64::from(!seen[number]);
        seen[number] = true;
    }
}
