//! Relays TCP connections. Bytes leave one socket's queue only after the other socket has taken
//! them, so the kernel has a connection's whole state, and another process can continue it.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{set_socket_keepalive, set_socket_linger, set_tcp_keepidle};
use rustix::net::{RecvFlags, Shutdown, recv, shutdown};
use tokio::io::Interest;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::task::coop::consume_budget;
use tokio::time::{sleep, timeout};

use super::backends::Backends;
use super::{Connection, MAX_CLIENTS};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The TCP keepalive idle time, which keeps conntrack entries of idle connections alive.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The most bytes that one step relays.
const CHUNK_BYTES: usize = 64 << 10;
/// Wait after an error that is likely to recur, such as too many open files.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Relays the `inherited` connections and those of a listener until `stop` changes. Returns the
/// connections that are open then.
pub(super) async fn relay_clients(
    socket: Arc<OwnedFd>,
    backends: &Backends,
    client_permits: Arc<Semaphore>,
    inherited: Vec<Connection>,
    mut stop: watch::Receiver<()>,
) -> io::Result<Vec<Connection>> {
    let listener = TcpListener::from_std(socket.try_clone()?.into())?;
    let stop_of_tasks = stop.clone();
    let spawn = |tasks: &mut JoinSet<_>, client, server| {
        if let Ok(permit) = Arc::clone(&client_permits).try_acquire_owned() {
            let relay = Relay { client, server }.run(backends.clone(), stop_of_tasks.clone());
            tasks.spawn(async move { (relay.await, permit) });
        }
    };
    let mut tasks = JoinSet::new();
    for Relay { client, server } in inherited.into_iter().filter_map(Relay::resume) {
        spawn(&mut tasks, client, server);
    }
    let mut open = Vec::new();
    loop {
        tokio::select! {
            _ = stop.changed() => break,
            Some(Ok((connection, _))) = tasks.join_next() => open.extend(connection),
            result = listener.accept(), if tasks.len() < MAX_CLIENTS => match result {
                Ok((client, _)) => spawn(&mut tasks, client, None),
                Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    }
    open.extend(tasks.join_all().await.into_iter().filter_map(|(connection, _)| connection));
    Ok(open)
}

struct Relay {
    client: TcpStream,
    /// `None` until a backend has accepted the connection.
    server: Option<TcpStream>,
}

impl Relay {
    fn resume(connection: Connection) -> Option<Self> {
        let Connection::Tcp { client, server } = connection else { return None };
        let register = |socket: OwnedFd| TcpStream::from_std(socket.into());
        let server = server.map(register).transpose().ok()?;
        Some(Self { client: register(client).ok()?, server })
    }

    /// Returns the connection if `stop` changes before its end. Resets the client if the backend
    /// fails.
    async fn run(
        mut self,
        backends: Backends,
        mut stop: watch::Receiver<()>,
    ) -> Option<Connection> {
        let result = tokio::select! {
            result = self.relay(&backends) => result,
            _ = stop.changed() => return self.suspend().ok(),
        };
        if result.is_err() {
            let _ = set_socket_linger(&self.client, Some(Duration::ZERO));
        }
        None
    }

    /// Relays both directions until each has closed.
    async fn relay(&mut self, backends: &Backends) -> io::Result<()> {
        let server = match &mut self.server {
            Some(server) => server,
            unconnected => unconnected.insert(connect(&self.client, backends).await?),
        };
        tokio::try_join!(forward(&self.client, server), forward(server, &self.client)).map(drop)
    }

    fn suspend(self) -> io::Result<Connection> {
        let deregister = |stream: TcpStream| stream.into_std().map(OwnedFd::from);
        let server = self.server.map(deregister).transpose()?;
        Ok(Connection::Tcp { client: deregister(self.client)?, server })
    }
}

async fn connect(client: &TcpStream, backends: &Backends) -> io::Result<TcpStream> {
    let (local, remote) = (client.local_addr()?, client.peer_addr()?);
    let published = backends.published(local, remote).await;
    let published = published.ok_or(io::ErrorKind::ConnectionRefused)?;
    let targets = backends.of(published);
    let connect = backends.connector.connect_tcp(&targets, backends.option(published, remote));
    let server = timeout(CONNECT_TIMEOUT, connect).await??;
    for stream in [client, &server] {
        stream.set_nodelay(true)?;
        set_socket_keepalive(stream, true)?;
        set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    }
    Ok(server)
}

/// Relays one direction, including its end.
async fn forward(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    loop {
        from.readable().await?;
        match forward_chunk(from, to) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => to.writable().await?,
            Err(error) => return Err(error),
        }
        consume_budget().await;
    }
    match shutdown(to, Shutdown::Write) {
        // The previous process has shut it down, and the other end has closed since.
        Err(Errno::NOTCONN) => Ok(()),
        result => Ok(result?),
    }
}

/// Returns the number of bytes, which is zero at the end of the stream.
fn forward_chunk(from: &TcpStream, to: &TcpStream) -> io::Result<usize> {
    let mut buffer = [MaybeUninit::uninit(); CHUNK_BYTES];
    let space = &mut buffer[..];
    let peek = move || Ok(recv(from, space, RecvFlags::PEEK)?);
    let ((bytes, _), _) = from.try_io(Interest::READABLE, peek)?;
    if bytes.is_empty() {
        return Ok(0);
    }
    let length = to.try_write(bytes)?;
    // With `MSG_TRUNC`, TCP discards the bytes without a copy: see tcp(7).
    recv(from, &mut bytes[..length], RecvFlags::TRUNC)?;
    Ok(length)
}
