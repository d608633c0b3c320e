//! Userland TCP and UDP proxy for the clients of published ports that DNAT cannot serve: those at
//! `::1` or a link-local address, and those of an IP version that the backends lack. It connects to
//! the DNAT target as a local client would. It has its own thread.

mod backends;
mod datagram;

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc as blocking};
use std::time::Duration;

use base::privileges::{SandboxProfile, confine};
use dataplane::wire::protocol;
use rustix::net::sockopt::{set_socket_keepalive, set_socket_linger, set_tcp_keepidle};
use tokio::io::{Interest, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use backends::{Backends, OriginalPorts};
use datagram::Client;

/// Concurrent clients per socket. Further connections wait; further datagrams are dropped.
const MAX_CLIENTS: usize = 1024;
/// Concurrent clients of all sockets, which bounds memory and descriptors. Further ones are dropped.
const MAX_TOTAL_CLIENTS: usize = 4096;
/// Timeout for connecting to a backend.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// From one question whether the other end is still there to the next, so that the connection stays known.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Idle timeout of a UDP client (RFC 4787, 4.3).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Bytes that are on their way in each direction of a connection.
const BUFFER: usize = 16 << 10;
/// Datagrams queued per client.
const CLIENT_QUEUE_LEN: usize = 16;
/// Wait after an error that is likely to recur, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The thread that does it, as long as there is anything to do.
#[derive(Debug)]
pub(super) struct Proxy {
    runtime: Handle,
    room: Arc<Semaphore>,
    /// Started with the first long range.
    original_ports: Option<OriginalPorts>,
    /// Closing it ends the thread.
    _end: oneshot::Sender<()>,
}

/// A socket that is served. Dropping it closes the socket and ends what it had passed on.
#[derive(Debug)]
pub(super) struct Served {
    task: AbortHandle,
    targets: watch::Sender<Vec<SocketAddr>>,
    /// Is closed after the socket.
    closed: blocking::Receiver<()>,
}

impl Proxy {
    /// Starts the thread.
    ///
    /// # Errors
    ///
    /// Those of the system.
    pub(super) fn start() -> io::Result<Self> {
        let (end, ended) = oneshot::channel::<()>();
        let (said, heard) = blocking::channel();
        let work = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                confine(SandboxProfile::Talk);
                let _ = said.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(ended);
            }
            Err(error) => _ = said.send(Err(error)),
        };
        std::thread::Builder::new().name("proxy".to_owned()).spawn(work)?;
        let runtime = heard.recv().map_err(io::Error::other)??;
        let room = Arc::new(Semaphore::new(MAX_TOTAL_CLIENTS));
        Ok(Self { runtime, room, original_ports: None, _end: end })
    }

    /// Serves a bound UDP socket or a TCP listener. Clients go to the first of `targets` that
    /// accepts them. `redirected` are the ports whose clients also arrive at this socket.
    ///
    /// # Errors
    ///
    /// If conntrack cannot be searched for those.
    pub(super) fn serve(
        &mut self,
        protocol: u8,
        socket: Arc<OwnedFd>,
        targets: Vec<SocketAddr>,
        redirected: Option<RangeInclusive<u16>>,
    ) -> io::Result<Served> {
        if redirected.is_some() && self.original_ports.is_none() {
            self.original_ports = Some(OriginalPorts::start()?);
        }
        let (sender, targets) = watch::channel(targets);
        let to = Backends { protocol, targets, range: redirected.zip(self.original_ports.clone()) };
        let (open, closed) = blocking::channel();
        let room = Arc::clone(&self.room);
        // Before the first datagram is queued.
        let prepared = if protocol == protocol::TCP { Ok(()) } else { datagram::prepare(&socket) };
        let task = self.runtime.spawn(async move {
            // It goes last.
            let _open = open;
            let served = match protocol {
                protocol::TCP => pass_streams(socket, &to, room).await,
                _ => pass_datagrams(socket, &to, room).await,
            };
            if let Err(error) = prepared.and(served) {
                tracing::error!(%error, to = ?*to.targets.borrow(), "the proxy cannot serve a published port");
            }
        });
        Ok(Served { task: task.abort_handle(), targets: sender, closed })
    }
}

impl Served {
    /// Sends further clients to other targets.
    pub(super) fn redirect(&self, targets: Vec<SocketAddr>) {
        self.targets.send_replace(targets);
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.task.abort();
        // Whoever wants the port next finds it free.
        let _ = self.closed.recv_timeout(Duration::from_secs(1));
    }
}

async fn pass_streams(socket: Arc<OwnedFd>, to: &Backends, room: Arc<Semaphore>) -> io::Result<()> {
    let listener = TcpListener::from_std(socket.try_clone()?.into())?;
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = open.join_next() => {}
            accepted = listener.accept(), if open.len() < MAX_CLIENTS => {
                let Ok((client, _)) = accepted else {
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                };
                if let Ok(permit) = Arc::clone(&room).try_acquire_owned() {
                    let passed = pass_stream(client, to.clone());
                    open.spawn(async move { (passed.await, permit) });
                }
            }
        }
    }
}

/// Passes on both directions of a connection until both have ended, each by itself. The one end is told what becomes of
/// the other: where that fails, the client's is reset.
async fn pass_stream(mut client: TcpStream, to: Backends) {
    let passed = async {
        let to = to.of(client.local_addr()?, client.peer_addr()?).await;
        let mut server = timeout(CONNECT_TIMEOUT, TcpStream::connect(&*to)).await??;
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
            set_socket_keepalive(stream, true)?;
            set_tcp_keepidle(stream, KEEPALIVE)?;
        }
        copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER, BUFFER).await
    };
    if passed.await.is_err() {
        let _ = set_socket_linger(&client, Some(Duration::ZERO));
    }
}

async fn pass_datagrams(
    socket: Arc<OwnedFd>,
    backends: &Backends,
    room: Arc<Semaphore>,
) -> io::Result<()> {
    let readable = UdpSocket::from_std(socket.try_clone()?.into())?;
    let own = readable.local_addr()?;
    let receive = || read(|bytes| datagram::receive(&socket, bytes));
    let (mut clients, mut open) = (HashMap::<_, mpsc::Sender<_>>::new(), JoinSet::new());
    loop {
        tokio::select! {
            Some(_) = open.join_next() => clients.retain(|_, client| !client.is_closed()),
            received = readable.async_io(Interest::READABLE, receive) => {
                let Ok((datagram, client)) = received else { continue };
                let (local, remote) = client.ends(own);
                let to = backends.of(local, remote).await[0];
                let known = clients.get(&(client, to)).filter(|client| !client.is_closed()).cloned();
                let Some(way) = known.or_else(|| {
                    let permit = Arc::clone(&room).try_acquire_owned().ok();
                    let permit = permit.filter(|_| open.len() < MAX_CLIENTS)?;
                    let (way, asked) = mpsc::channel(CLIENT_QUEUE_LEN);
                    let relayed = relay_udp_client(Arc::clone(&socket), client, to, asked);
                    open.spawn(async move { (relayed.await, permit) });
                    Some(way)
                }) else {
                    continue;
                };
                let _ = way.try_send(datagram);
                clients.insert((client, to), way);
            }
        }
    }
}

/// Relays a client's datagrams and the replies, until the idle timeout or a socket error.
async fn relay_udp_client(
    socket: Arc<OwnedFd>,
    client: Client,
    to: SocketAddr,
    mut asked: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let any =
        if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let way = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    way.connect(to).await?;
    loop {
        tokio::select! {
            Some(datagram) = asked.recv() => {
                way.send(&datagram).await?;
            }
            ready = way.readable() => {
                ready?;
                match read(|bytes| Ok((way.try_recv(bytes)?, ()))) {
                    // A reply that finds the socket's buffer full is dropped.
                    Ok((reply, ())) => _ = datagram::send(&socket, &reply, client),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            () = sleep(UDP_IDLE_TIMEOUT) => return Ok(()),
        }
    }
}

/// A datagram, and what else is known of it.
fn read<T>(receive: impl FnOnce(&mut [u8]) -> io::Result<(usize, T)>) -> io::Result<(Vec<u8>, T)> {
    let mut bytes = vec![0; usize::from(u16::MAX)];
    let (length, more) = receive(&mut bytes)?;
    bytes.truncate(length);
    bytes.shrink_to_fit();
    Ok((bytes, more))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{self, Shutdown};
    use std::thread;

    use super::*;

    fn served<S: Into<OwnedFd>>(protocol: u8, socket: S, to: SocketAddr) -> (Proxy, Served) {
        let mut proxy = Proxy::start().unwrap();
        let served = proxy.serve(protocol, Arc::new(socket.into()), vec![to], None).unwrap();
        (proxy, served)
    }

    #[test]
    fn each_direction_of_a_connection_ends_by_itself() {
        let backend = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (to, at) = (backend.local_addr().unwrap(), listener.local_addr().unwrap());
        let served = served(protocol::TCP, listener, to);
        let sent: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        let expected = sent.clone();
        // It answers only when it has heard the end.
        let answering = thread::spawn(move || {
            let (mut client, _) = backend.accept().unwrap();
            let mut heard = Vec::new();
            client.read_to_end(&mut heard).unwrap();
            client.write_all(&heard).unwrap();
        });
        let mut client = net::TcpStream::connect(at).unwrap();
        client.write_all(&sent).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut got = Vec::new();
        client.read_to_end(&mut got).unwrap();
        answering.join().unwrap();
        assert!(got == expected, "{} bytes", got.len());
        // Nobody is there any more.
        let mut refused = net::TcpStream::connect(at).unwrap();
        assert!(refused.read(&mut [0]).is_err(), "reset");
        drop(served);
        assert!(net::TcpStream::connect(at).is_err(), "closed");
    }

    #[test]
    fn each_client_gets_its_own_answers() {
        let backend = net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let socket = net::UdpSocket::bind("[::]:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        // Not the address that the kernel would reply from.
        let at = SocketAddr::from(([127, 0, 0, 67], socket.local_addr().unwrap().port()));
        let to = backend.local_addr().unwrap();
        let _served = served(protocol::UDP, socket, to);
        thread::spawn(move || {
            let mut bytes = [0; 100];
            while let Ok((length, client)) = backend.recv_from(&mut bytes) {
                backend.send_to(&bytes[..length], client).unwrap();
            }
        });
        let clients: Vec<_> =
            (0..67).map(|_| net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        for round in 0..2_u8 {
            for (own, client) in (0_u8..).zip(&clients) {
                client.send_to(&[round, own], at).unwrap();
            }
            for (own, client) in (0_u8..).zip(&clients) {
                client.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
                let mut answer = [0; 67];
                let (length, from) = client.recv_from(&mut answer).unwrap();
                assert_eq!((&answer[..length], from), (&[round, own][..], at));
            }
        }
    }
}
