//! Userland TCP and UDP proxy for the clients of published ports that DNAT cannot serve: those at
//! `::1` or a link-local address, and those of an IP version that the backends lack. It connects to
//! the DNAT target as a local client would, and names its client to access rules. It has its own
//! thread.

mod backends;
mod clients;
mod datagram;
mod upstream;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::sync::{Arc, mpsc as blocking};
use std::time::Duration;

use base::privileges::{SandboxProfile, confine};
use dataplane::wire::protocol;
use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_keepalive, set_socket_linger, set_tcp_keepidle};
use tokio::io::{Interest, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use backends::{Backends, OriginalPorts};
pub(crate) use clients::SnatClients;
use datagram::Client;
use upstream::Connector;

/// The maximum number of concurrent clients per socket. Further TCP connections wait; datagrams
/// from further UDP clients are dropped.
const MAX_CLIENTS: usize = 1024;
/// The maximum number of concurrent clients of all sockets, which bounds memory and descriptors.
/// Further clients are dropped.
const MAX_TOTAL_CLIENTS: usize = 4096;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The TCP keepalive idle time, which keeps conntrack entries of idle connections alive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Idle timeout of a UDP client (RFC 4787, 4.3).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The buffer size for each direction of a connection, in bytes.
const BUFFER_BYTES: usize = 16 << 10;
const CLIENT_QUEUE_LEN: usize = 16;
/// Wait after an error that is likely to recur, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Proxy {
    runtime: Handle,
    client_permits: Arc<Semaphore>,
    connector: Connector,
    snat_clients: SnatClients,
    /// Looks up clients' original destination ports in conntrack. Started when the first port range
    /// is redirected to one socket.
    original_ports: Option<OriginalPorts>,
    /// Dropping this sender stops the thread.
    _stop: oneshot::Sender<()>,
}

/// A socket that the proxy serves. Dropping it closes the socket and its connections.
#[derive(Debug)]
pub(super) struct ProxiedSocket {
    task: AbortHandle,
    targets: watch::Sender<Vec<SocketAddr>>,
    /// A channel that disconnects once the socket has been closed.
    closed: blocking::Receiver<()>,
}

impl Proxy {
    pub(super) fn start(snat_clients: SnatClients) -> io::Result<Self> {
        let connector = Connector::start()?;
        let (stop_sender, stop_receiver) = oneshot::channel::<()>();
        let (started_sender, started_receiver) = blocking::channel();
        let thread_main = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                confine(SandboxProfile::Talk);
                let _ = started_sender.send(Ok(runtime.handle().clone()));
                let _ = runtime.block_on(stop_receiver);
            }
            Err(error) => _ = started_sender.send(Err(error)),
        };
        std::thread::Builder::new().name("proxy".to_owned()).spawn(thread_main)?;
        let runtime = started_receiver.recv().map_err(io::Error::other)??;
        let client_permits = Arc::new(Semaphore::new(MAX_TOTAL_CLIENTS));
        Ok(Self {
            runtime,
            client_permits,
            connector,
            snat_clients,
            original_ports: None,
            _stop: stop_sender,
        })
    }

    /// Serves a bound UDP socket or a TCP listener, relaying each client to the first of `targets`
    /// that accepts it. `redirected` is a port range that nftables redirects to this socket;
    /// serving it fails without access to conntrack.
    pub(super) fn serve(
        &mut self,
        protocol: u8,
        socket: Arc<OwnedFd>,
        targets: Vec<SocketAddr>,
        redirected: Option<RangeInclusive<u16>>,
    ) -> io::Result<ProxiedSocket> {
        if redirected.is_some() && self.original_ports.is_none() {
            self.original_ports = Some(OriginalPorts::start()?);
        }
        let (sender, targets) = watch::channel(targets);
        let port_range = redirected.zip(self.original_ports.clone());
        let backends = Backends {
            protocol,
            targets,
            port_range,
            connector: self.connector.clone(),
            snat_clients: self.snat_clients.clone(),
        };
        let (open_guard, closed_receiver) = blocking::channel();
        let client_permits = Arc::clone(&self.client_permits);
        // `IP_PKTINFO` must be enabled before the first datagram is queued.
        let setup_result =
            if protocol == protocol::TCP { Ok(()) } else { datagram::enable_packet_info(&socket) };
        // The guard signals that the socket is closed, so it must be dropped last, also if the task
        // is aborted before its first poll.
        let guarded_socket = (socket, open_guard);
        let task = self.runtime.spawn(async move {
            let (socket, _open_guard) = { guarded_socket };
            let relay_result = match protocol {
                protocol::TCP => relay_tcp_clients(socket, &backends, client_permits).await,
                _ => relay_udp_clients(socket, &backends, client_permits).await,
            };
            if let Err(error) = setup_result.and(relay_result) {
                tracing::error!(%error, to = ?*backends.targets.borrow(), "the proxy cannot serve a published port");
            }
        });
        Ok(ProxiedSocket { task: task.abort_handle(), targets: sender, closed: closed_receiver })
    }
}

impl ProxiedSocket {
    pub(super) fn set_targets(&self, targets: Vec<SocketAddr>) {
        self.targets.send_replace(targets);
    }
}

impl Drop for ProxiedSocket {
    fn drop(&mut self) {
        self.task.abort();
        // Wait until the socket is closed, so that the port can be bound again at once.
        let _ = self.closed.recv_timeout(Duration::from_secs(1));
    }
}

async fn relay_tcp_clients(
    socket: Arc<OwnedFd>,
    backends: &Backends,
    client_permits: Arc<Semaphore>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(socket.try_clone()?.into())?;
    let mut tasks = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = tasks.join_next() => {}
            result = listener.accept(), if tasks.len() < MAX_CLIENTS => {
                let Ok((client, _)) = result else {
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                };
                if let Ok(permit) = Arc::clone(&client_permits).try_acquire_owned() {
                    let relay = relay_tcp_client(client, backends.clone());
                    tasks.spawn(async move { (relay.await, permit) });
                }
            }
        }
    }
}

/// Relays both directions of a connection until each has closed. Resets the client if the backend
/// fails.
async fn relay_tcp_client(mut client: TcpStream, backends: Backends) {
    let relay = async {
        let (local, remote) = (client.local_addr()?, client.peer_addr()?);
        let published = backends.published(local, remote).await;
        let published = published.ok_or(io::ErrorKind::ConnectionRefused)?;
        let targets = backends.of(published);
        let connect = backends.connector.connect_tcp(&targets, backends.option(published, remote));
        let mut server = timeout(CONNECT_TIMEOUT, connect).await??;
        for stream in [&client, &server] {
            stream.set_nodelay(true)?;
            set_socket_keepalive(stream, true)?;
            set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
        }
        copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await
    };
    if relay.await.is_err() {
        let _ = set_socket_linger(&client, Some(Duration::ZERO));
    }
}

async fn relay_udp_clients(
    socket: Arc<OwnedFd>,
    backends: &Backends,
    client_permits: Arc<Semaphore>,
) -> io::Result<()> {
    let udp_socket = UdpSocket::from_std(socket.try_clone()?.into())?;
    let bound_address = udp_socket.local_addr()?;
    let receive = || read_datagram(|bytes| datagram::receive(&socket, bytes));
    let (mut clients, mut tasks) = (HashMap::<_, mpsc::Sender<_>>::new(), JoinSet::new());
    loop {
        tokio::select! {
            Some(_) = tasks.join_next() => clients.retain(|_, client| !client.is_closed()),
            result = udp_socket.async_io(Interest::READABLE, receive) => {
                let Ok((datagram, client)) = result else { continue };
                let (local, remote) = client.socket_pair(bound_address);
                let Some(published) = backends.published(local, remote).await else { continue };
                let target = backends.of(published)[0];
                let old_queue = clients.get(&(client, target)).filter(|client| !client.is_closed()).cloned();
                let Some(queue) = old_queue.or_else(|| {
                    let permit = Arc::clone(&client_permits).try_acquire_owned().ok();
                    let permit = permit.filter(|_| tasks.len() < MAX_CLIENTS)?;
                    let (queue, datagrams) = mpsc::channel(CLIENT_QUEUE_LEN);
                    let socket = Arc::clone(&socket);
                    let connector = backends.connector.clone();
                    let option = backends.option(published, remote);
                    let relay = async move {
                        let upstream = connector.connect_udp(target, option).await?;
                        relay_udp_client(socket, client, upstream, datagrams).await
                    };
                    tasks.spawn(async move { (relay.await, permit) });
                    Some(queue)
                }) else {
                    continue;
                };
                let _ = queue.try_send(datagram);
                clients.insert((client, target), queue);
            }
        }
    }
}

/// Relays a client's datagrams and the replies, until the idle timeout or a socket error.
async fn relay_udp_client(
    socket: Arc<OwnedFd>,
    client: Client,
    upstream: UdpSocket,
    mut datagrams: mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    loop {
        tokio::select! {
            Some(datagram) = datagrams.recv() => {
                match upstream.send(&datagram).await {
                    Err(error) if is_path_mtu_report(&error) => upstream.send(&datagram).await?,
                    result => result?,
                };
            }
            ready = upstream.readable() => {
                ready?;
                match read_datagram(|bytes| Ok((upstream.try_recv(bytes)?, ()))) {
                    // A reply that finds the socket's buffer full is dropped.
                    Ok((reply, ())) => _ = datagram::send(&socket, &reply, client),
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) if is_path_mtu_report(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            () = sleep(UDP_IDLE_TIMEOUT) => return Ok(()),
        }
    }
}

/// Whether an error may only report that an earlier datagram exceeded the path MTU. The kernel
/// fragments the following ones.
fn is_path_mtu_report(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MSGSIZE)
}

fn read_datagram<T>(
    receive: impl FnOnce(&mut [u8]) -> io::Result<(usize, T)>,
) -> io::Result<(Vec<u8>, T)> {
    let mut bytes = vec![0; usize::from(u16::MAX)];
    let (length, metadata) = receive(&mut bytes)?;
    bytes.truncate(length);
    bytes.shrink_to_fit();
    Ok((bytes, metadata))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{self, Shutdown};
    use std::thread;

    use netdev::testing::enter_new_netns;

    use super::*;

    fn served<S: Into<OwnedFd>>(protocol: u8, socket: S, to: SocketAddr) -> (Proxy, ProxiedSocket) {
        let mut proxy = Proxy::start(SnatClients::default()).unwrap();
        let proxied_socket =
            proxy.serve(protocol, Arc::new(socket.into()), vec![to], None).unwrap();
        (proxy, proxied_socket)
    }

    #[test]
    fn tcp_proxy_relays_half_close_and_resets_without_a_backend() {
        netdev::require_root!();
        enter_new_netns();
        let backend = net::TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (to, address) = (backend.local_addr().unwrap(), listener.local_addr().unwrap());
        let proxy = served(protocol::TCP, listener, to);
        let payload: Vec<u8> = (0..=250).cycle().take(1 << 20).collect();
        let expected = payload.clone();
        // The backend replies only after it has read EOF.
        let echo = thread::spawn(move || {
            let (mut client, _) = backend.accept().unwrap();
            let mut received = Vec::new();
            client.read_to_end(&mut received).unwrap();
            client.write_all(&received).unwrap();
        });
        let mut client = net::TcpStream::connect(address).unwrap();
        client.write_all(&payload).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut echoed_bytes = Vec::new();
        client.read_to_end(&mut echoed_bytes).unwrap();
        echo.join().unwrap();
        assert!(echoed_bytes == expected, "{} bytes", echoed_bytes.len());
        // The backend has stopped listening, so the proxy must reset the next client. It may do so
        // before `connect` returns.
        let result = net::TcpStream::connect(address).and_then(|mut client| client.read(&mut [0]));
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        drop(proxy);
        assert!(net::TcpStream::connect(address).is_err(), "the listener is closed");
    }

    #[test]
    fn udp_proxy_replies_to_each_client_from_the_address_it_used() {
        let backend = net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let socket = net::UdpSocket::bind("[::]:0").unwrap();
        socket.set_nonblocking(true).unwrap();
        // Send to an address other than the kernel's default source address, to check that replies
        // come from it.
        let address = SocketAddr::from(([127, 0, 0, 67], socket.local_addr().unwrap().port()));
        let backend_addr = backend.local_addr().unwrap();
        let _served = served(protocol::UDP, socket, backend_addr);
        thread::spawn(move || {
            let mut bytes = [0; 100];
            while let Ok((length, client)) = backend.recv_from(&mut bytes) {
                backend.send_to(&bytes[..length], client).unwrap();
            }
        });
        let clients: Vec<_> =
            (0..67).map(|_| net::UdpSocket::bind("127.0.0.1:0").unwrap()).collect();
        for round in 0..2_u8 {
            for (number, client) in (0_u8..).zip(&clients) {
                client.send_to(&[round, number], address).unwrap();
            }
            for (number, client) in (0_u8..).zip(&clients) {
                client.set_read_timeout(Some(CONNECT_TIMEOUT)).unwrap();
                let mut reply = [0; 67];
                let (length, from) = client.recv_from(&mut reply).unwrap();
                assert_eq!((&reply[..length], from), (&[round, number][..], address));
            }
        }
    }
}
