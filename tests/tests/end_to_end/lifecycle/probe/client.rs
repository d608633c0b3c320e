//! The request loop of each kind of probe.

use rustix::net::sockopt;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net;
use tokio::time::{self, sleep, sleep_until, timeout};
use zerocopy::{FromZeros, IntoBytes};

use super::server::Message;
use super::*;
use crate::dns;

const INTERVAL: Duration = Duration::from_millis(150);
/// Without replies, the interval grows to this multiple, so that the probes overflow no queue.
const MAX_SLOWDOWN: u32 = 6;
/// How long a new socket waits for its reply.
const SOCKET_LIFETIME: Duration = Duration::from_secs(120);
/// The same on a forbidden route. It ends before TCP repeats the SYN.
const FORBIDDEN_SOCKET_LIFETIME: Duration = Duration::from_millis(900);
/// How long the first handshake of an established connection may take before another is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

pub(super) async fn run(probe: Arc<Probe>) {
    // Spreads the probes over the interval, so that a short gap hits some of them.
    sleep(INTERVAL * u32::try_from(probe.number * 7 % 16).unwrap() / 16).await;
    loop {
        match probe.kind {
            Kind::EstablishedTcp => use_connection(&probe).await,
            Kind::EstablishedUdp => use_udp_flow(&probe).await,
            Kind::NewTcp | Kind::NewUdp | Kind::Dns(_) => spawn_request(Arc::clone(&probe)),
        }
        sleep(interval(&probe)).await;
    }
}

/// Opens a connection, and sends requests until one fails.
async fn use_connection(probe: &Probe) {
    let Ok(Ok(mut stream)) = timeout(CONNECT_TIMEOUT, connect_tcp(probe)).await else { return };
    enable_keepalive(&stream).unwrap();
    loop {
        let request = probe.start_request();
        request.finish(exchange(&mut stream, message(probe, &request)).await);
        if !request.is_answered() {
            return;
        }
        sleep(INTERVAL).await;
    }
}

/// A client that only waits for a reply would never learn that the server's end was reset. The
/// limit is beyond the longest event.
fn enable_keepalive(stream: &net::TcpStream) -> rustix::io::Result<()> {
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, 100)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// Sends requests from one socket, without waiting for the replies. All must come from the same
/// server.
async fn use_udp_flow(probe: &Probe) {
    let Ok(socket) = connect_udp(probe) else { return };
    let mut pending = BTreeMap::new();
    let mut server = None;
    let mut reply = Message::new_zeroed();
    let mut next_request = time::Instant::now();
    loop {
        let result = tokio::select! {
            () = sleep_until(next_request) => {
                let request = probe.start_request();
                let message = message(probe, &request);
                pending.insert(request.sequence, request);
                next_request = time::Instant::now() + interval(probe);
                socket.send(message.as_bytes()).await.map(drop)
            }
            received = receive(&socket, reply.as_mut_bytes()) => received.map(|_| {
                let outcome = check_server(server.replace(reply.server), reply.server);
                pending.remove(&reply.sequence).inspect(|request| request.finish(outcome));
            }),
        };
        if let Err(error) = result {
            // An ICMP error does not tell which datagram caused it.
            probe.start_request().finish(Err(error));
        }
    }
}

fn check_server(previous: Option<u64>, server: u64) -> io::Result<()> {
    let has_moved = previous.is_some_and(|previous| previous != server);
    if has_moved { Err(io::Error::other("the flow has moved to another backend")) } else { Ok(()) }
}

fn spawn_request(probe: Arc<Probe>) {
    let is_forbidden = probe.route.is_forbidden();
    let lifetime = if is_forbidden { FORBIDDEN_SOCKET_LIFETIME } else { SOCKET_LIFETIME };
    tokio::spawn(timeout(lifetime, async move {
        let request = probe.start_request();
        request.finish(request_from_new_socket(&probe, message(&probe, &request)).await);
    }));
}

async fn request_from_new_socket(probe: &Probe, message: Message) -> io::Result<()> {
    match probe.kind {
        Kind::Dns(name) => {
            let response = exchange_datagrams(probe, &dns::query(name)).await?;
            let address = dns::first_address(&response);
            address.map(drop).ok_or_else(|| io::Error::other("the response has no address"))
        }
        Kind::NewTcp => exchange(&mut connect_tcp(probe).await?, message).await,
        _ => exchange_datagrams(probe, message.as_bytes()).await.map(drop),
    }
}

async fn exchange(stream: &mut net::TcpStream, mut message: Message) -> io::Result<()> {
    stream.write_all(message.as_bytes()).await?;
    stream.read_exact(message.as_mut_bytes()).await.map(drop)
}

async fn exchange_datagrams(probe: &Probe, request: &[u8]) -> io::Result<Vec<u8>> {
    let socket = connect_udp(probe)?;
    socket.send(request).await?;
    let mut reply = [0; 512];
    let length = receive(&socket, &mut reply).await?;
    Ok(reply[..length].to_vec())
}

/// Receives a datagram, or the error that an ICMP message has left on the socket.
async fn receive(socket: &net::UdpSocket, buffer: &mut [u8]) -> io::Result<usize> {
    let read = || Ok(rustix::io::read(socket, &mut *buffer)?);
    socket.async_io(Interest::READABLE | Interest::ERROR, read).await
}

async fn connect_tcp(probe: &Probe) -> io::Result<net::TcpStream> {
    let server = probe.route.server;
    let open = if server.is_ipv4() { net::TcpSocket::new_v4 } else { net::TcpSocket::new_v6 };
    let socket = probe.netns.within(open).unwrap()?;
    socket.connect(server).await
}

fn connect_udp(probe: &Probe) -> io::Result<net::UdpSocket> {
    let wildcard = if probe.route.server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
    let socket = probe.netns.within(|| UdpSocket::bind(wildcard)).unwrap()?;
    socket.connect(probe.route.server)?;
    socket.set_nonblocking(true)?;
    net::UdpSocket::from_std(socket)
}

fn message(probe: &Probe, request: &Request) -> Message {
    Message { probe: probe.number, sequence: request.sequence, server: 0 }
}

fn interval(probe: &Probe) -> Duration {
    if probe.route.is_forbidden() {
        return INTERVAL;
    }
    let requests = probe.requests.lock().unwrap();
    let unanswered = requests.iter().rev().take_while(|request| request.is_pending()).count();
    INTERVAL * u32::try_from(unanswered / 4).unwrap().clamp(1, MAX_SLOWDOWN)
}
