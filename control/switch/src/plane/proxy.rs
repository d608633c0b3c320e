//! Userland TCP and UDP proxy for the clients of published ports that DNAT cannot serve: those at
//! `::1` or a link-local address, and those of an IP version that the backends lack. It connects to
//! the DNAT target as a local client would, and names its client to access rules. It has its own
//! thread. A hot restart passes its connections on.

mod backends;
mod clients;
mod datagram;
mod stream;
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
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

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
/// Idle timeout of a UDP client (RFC 4787, 4.3).
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(300);
const CLIENT_QUEUE_LEN: usize = 16;
/// How long the control thread waits for the proxy's thread to give up a socket.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// The socket is served once this has been used or dropped.
    start: Option<oneshot::Sender<Vec<Connection>>>,
    stop: watch::Sender<()>,
    /// A channel that disconnects once the socket has been closed. After a stop, it first delivers
    /// the open connections.
    closed: blocking::Receiver<Vec<Connection>>,
}

/// The sockets of one client. In a handoff, `F` is the index of a descriptor.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Connection<F = OwnedFd> {
    /// There is no `server` if no backend has accepted the connection yet.
    Tcp {
        client: F,
        server: Option<F>,
    },
    Udp {
        client: Client,
        server: F,
    },
}

impl<F> Connection<F> {
    /// `None` if `convert` fails for a socket.
    pub(super) fn map_files<G>(
        self,
        mut convert: impl FnMut(F) -> Option<G>,
    ) -> Option<Connection<G>> {
        Some(match self {
            Self::Tcp { client, server: None } => {
                Connection::Tcp { client: convert(client)?, server: None }
            }
            Self::Tcp { client, server: Some(server) } => {
                Connection::Tcp { client: convert(client)?, server: Some(convert(server)?) }
            }
            Self::Udp { client, server } => Connection::Udp { client, server: convert(server)? },
        })
    }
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
    /// serving it fails without access to conntrack. Clients wait for [`ProxiedSocket::start`].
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
        let (start, inherited) = oneshot::channel();
        let (stop, stopped) = watch::channel(());
        let task = self.runtime.spawn(async move {
            let (socket, open_guard) = { guarded_socket };
            // Declared after the guard, so that it is dropped first.
            let socket = { socket };
            let inherited = inherited.await.unwrap_or_default();
            let relay_result = if protocol == protocol::TCP {
                stream::relay_clients(socket, &backends, client_permits, inherited, stopped).await
            } else {
                relay_udp_clients(socket, &backends, client_permits, inherited, stopped).await
            };
            match setup_result.and(relay_result) {
                Ok(connections) => _ = open_guard.send(connections),
                Err(error) => tracing::error!(%error, to = ?*backends.targets.borrow(), "the proxy cannot serve a published port"),
            }
        });
        Ok(ProxiedSocket {
            task: task.abort_handle(),
            targets: sender,
            start: Some(start),
            stop,
            closed: closed_receiver,
        })
    }
}

impl ProxiedSocket {
    pub(super) fn set_targets(&self, targets: Vec<SocketAddr>) {
        self.targets.send_replace(targets);
    }

    /// Starts to serve the socket, and the connections that another process has stopped relaying.
    /// Only the first call has an effect.
    pub(super) fn start(&mut self, inherited: Vec<Connection>) {
        if let Some(start) = self.start.take() {
            let _ = start.send(inherited);
        }
    }

    /// Stops serving the socket and its connections, and leaves them open.
    pub(super) fn stop(&self) {
        self.stop.send_replace(());
    }

    /// Waits for the connections that were open at [`Self::stop`].
    pub(super) fn take_connections(&self) -> Vec<Connection> {
        self.closed.recv_timeout(CLOSE_TIMEOUT).unwrap_or_default()
    }
}

impl Drop for ProxiedSocket {
    fn drop(&mut self) {
        self.task.abort();
        // Wait until the socket is closed, so that the port can be bound again at once.
        let _ = self.closed.recv_timeout(CLOSE_TIMEOUT);
    }
}

/// Like [`stream::relay_clients`], for a UDP socket.
async fn relay_udp_clients(
    socket: Arc<OwnedFd>,
    backends: &Backends,
    client_permits: Arc<Semaphore>,
    inherited: Vec<Connection>,
    mut stop: watch::Receiver<()>,
) -> io::Result<Vec<Connection>> {
    let udp_socket = UdpSocket::from_std(socket.try_clone()?.into())?;
    let bound_address = udp_socket.local_addr()?;
    let receive = || read_datagram(|bytes| datagram::receive(&socket, bytes));
    let (queues, tasks) = Default::default();
    let mut clients = UdpClients { socket: Arc::clone(&socket), client_permits, queues, tasks };
    for connection in inherited {
        clients.resume(connection);
    }
    loop {
        tokio::select! {
            _ = stop.changed() => return Ok(clients.suspend().await),
            Some(_) = clients.tasks.join_next() => clients.queues.retain(|_, it| !it.is_closed()),
            result = udp_socket.async_io(Interest::READABLE, receive) => {
                let Ok((datagram, client)) = result else { continue };
                let (local, remote) = client.socket_pair(bound_address);
                let Some(published) = backends.published(local, remote).await else { continue };
                let key @ (_, target) = (client, backends.of(published)[0]);
                if clients.queues.get(&key).is_none_or(mpsc::Sender::is_closed) {
                    let connector = backends.connector.clone();
                    let option = backends.option(published, remote);
                    clients.add(key, async move { connector.connect_udp(target, option).await });
                }
                if let Some(queue) = clients.queues.get(&key) {
                    let _ = queue.try_send(datagram);
                }
            }
        }
    }
}

/// The clients of one UDP socket, each with a task.
struct UdpClients {
    socket: Arc<OwnedFd>,
    client_permits: Arc<Semaphore>,
    /// By client and target.
    queues: HashMap<(Client, SocketAddr), mpsc::Sender<Vec<u8>>>,
    tasks: JoinSet<io::Result<Connection>>,
}

impl UdpClients {
    /// Does nothing if there are too many clients.
    fn add(
        &mut self,
        key @ (client, _): (Client, SocketAddr),
        upstream: impl Future<Output = io::Result<UdpSocket>> + Send + 'static,
    ) {
        let permit = Arc::clone(&self.client_permits).try_acquire_owned().ok();
        let Some(permit) = permit.filter(|_| self.tasks.len() < MAX_CLIENTS) else { return };
        let (queue, datagrams) = mpsc::channel(CLIENT_QUEUE_LEN);
        let socket = Arc::clone(&self.socket);
        self.tasks.spawn(async move {
            let _permit = permit;
            relay_udp_client(socket, client, upstream.await?, datagrams).await
        });
        self.queues.insert(key, queue);
    }

    fn resume(&mut self, connection: Connection) {
        let Connection::Udp { client, server } = connection else { return };
        let server = std::net::UdpSocket::from(server);
        if let Ok(target) = server.peer_addr() {
            self.add((client, target), async { UdpSocket::from_std(server) });
        }
    }

    async fn suspend(mut self) -> Vec<Connection> {
        self.queues.clear();
        self.tasks.join_all().await.into_iter().flatten().collect()
    }
}

/// Relays a client's datagrams and the replies, until the idle timeout or a socket error. Returns
/// the connection once the queue is closed and empty.
async fn relay_udp_client(
    socket: Arc<OwnedFd>,
    client: Client,
    upstream: UdpSocket,
    mut datagrams: mpsc::Receiver<Vec<u8>>,
) -> io::Result<Connection> {
    loop {
        tokio::select! {
            datagram = datagrams.recv() => {
                let Some(datagram) = datagram else {
                    return Ok(Connection::Udp { client, server: upstream.into_std()?.into() });
                };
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
            () = sleep(UDP_IDLE_TIMEOUT) => return Err(io::ErrorKind::TimedOut.into()),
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
        let mut proxied_socket =
            proxy.serve(protocol, Arc::new(socket.into()), vec![to], None).unwrap();
        proxied_socket.start(Vec::new());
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
    fn another_proxy_continues_a_half_closed_connection_with_full_queues() {
        netdev::require_root!();
        enter_new_netns();
        let [backend, listener] = [(); 2].map(|()| net::TcpListener::bind("127.0.0.1:0").unwrap());
        listener.set_nonblocking(true).unwrap();
        let to = backend.local_addr().unwrap();
        let (_old_proxy, old) = served(protocol::TCP, listener.try_clone().unwrap(), to);
        let mut client = net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let (mut server, _) = backend.accept().unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        let payload = Vec::from_iter(0..=250_u8).repeat(1 << 17);
        server.set_nonblocking(true).unwrap();
        let mut sent = 0;
        while let Ok(length @ 1..) = server.write(&payload[sent..]) {
            sent += length;
        }
        old.stop();
        let connections = old.take_connections();
        assert_eq!(connections.len(), 1);
        let mut proxy = Proxy::start(SnatClients::default()).unwrap();
        let mut new =
            proxy.serve(protocol::TCP, Arc::new(listener.into()), vec![to], None).unwrap();
        new.start(connections);
        drop(server);
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert!(received == payload[..sent], "{} of {sent} bytes", received.len());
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
                client.set_read_timeout(Some(stream::CONNECT_TIMEOUT)).unwrap();
                let mut reply = [0; 67];
                let (length, from) = client.recv_from(&mut reply).unwrap();
                assert_eq!((&reply[..length], from), (&[round, number][..], address));
            }
        }
    }
}
