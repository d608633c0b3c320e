//! The key exchange thread: the I/O around a `Keyring`, on one TCP port.
//!
//! | state | writer | reader |
//! |---|---|---|
//! | desired state and SA usage | control | this thread |
//! | data plane commands and their confirmations | this thread, control | control, this thread |
//! | accepted fingerprints | this thread | this thread, during handshakes |
//!
//! Connections from addresses that belong to no peer get a TLS alert and are not read, unless a
//! peer may connect from any address. Each peer's address may have a few handshakes in progress,
//! and all others a few more together, for five seconds each; one more ends the oldest.
//! After the handshake, a connection lasts as long as the exchange and a few kilobytes are read
//! from it. Each peer has one exchange at a time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use aws_lc_rs::rand;
use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use config::{Fingerprint, KEY_EXCHANGE_PORT};
use rustix::time::{ClockId, clock_gettime};
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::keyring::{Action, ConnectionId, Event, Host, Keyring, Saved};
use super::message::{MAX_BYTES_PER_CONNECTION, Message};
use super::presenter::Presenter;
use super::rejections::Rejections;
use super::tls;
use super::vm_generation::KernelLog;
use super::{
    Command, Identity, KeyExchangeError, KeyingConfig, KeyingSpec, LinkIdentity, PathEvent, Peer,
    PeerId, Reachability, Rejection, Status, Usage,
};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_HANDSHAKES_PER_ADDRESS: usize = 4;
const MAX_HANDSHAKES_FROM_UNKNOWN: usize = 64;
/// Segments of this size fit the smallest path MTU of a tunnel, so an exchange needs no ICMP errors.
const MAX_SEGMENT: u16 = 1160;
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed `bind` or `accept`. It is also the timeout of queries to the thread.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The longest sleep. Tokio's clock stops during a system suspend, so the boot-time clock is
/// checked at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// Why the key exchange thread cannot start.
#[derive(Debug, Error)]
pub enum StartError {
    /// TLS cannot use the certificate.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The system has no thread or descriptor left.
    #[error("cannot start the key exchange thread: {0}")]
    System(#[from] io::Error),
}

/// The control thread's handle of the key exchange thread. Dropping it ends the thread and keeps
/// the SAs.
#[derive(Debug)]
pub struct Thread(ServiceThread<Request>);

/// SA commands for one peer, which are applied together.
#[derive(Debug)]
pub struct Batch {
    /// The peer of these SAs.
    pub peer: PeerId,
    /// The commands, in order.
    pub commands: Vec<Command>,
    path_event: Option<PathEvent>,
    ack_to: Option<(ConnectionId, EventSender)>,
}

#[derive(Debug)]
enum Request {
    Configure(KeyingConfig),
    SetLinkIdentity(LinkIdentity),
    Rejections(SyncSender<Vec<(IpAddr, Rejection)>>),
    Rekey(PeerId),
    ReportUsage(Vec<Usage>),
    Status(SyncSender<Vec<Status>>),
    Save(SyncSender<Saved>),
    SkipConfirmations,
    RequireConfirmations(SyncSender<()>),
}

/// The channel for events from connection tasks and from the control thread.
type EventSender = UnboundedSender<(ConnectionId, Event)>;
/// An authenticated connection, and the event that reports it.
type HandshakeResult = Result<(TlsStream<TcpStream>, Event), KeyExchangeError>;

impl Thread {
    /// Starts the thread in the caller's network namespace. It is idle until it gets a
    /// [spec](Thread::follow), and sends data plane commands on the returned channel. `workers` is
    /// this host's number of workers, from 1 to 255. `saved` is the result of a previous thread's
    /// [`save`](Thread::save). A port that is in use is not an error: the thread logs a warning and
    /// retries.
    pub fn start(
        identity: &Identity,
        workers: u8,
        saved: Saved,
    ) -> Result<(Self, UnboundedReceiver<Batch>), StartError> {
        let (batch_sender, batches) = unbounded_channel();
        let mut keyring =
            Keyring::new(Host { fingerprint: identity.fingerprint(), workers }, Box::new(random));
        keyring.restore(saved);
        let exchange_io = KeyExchangeIo {
            keyring,
            presenter: Presenter::new(identity)?,
            rejections: Rejections::default(),
            port: KEY_EXCHANGE_PORT,
            address: None,
            answers_any_address: false,
            listener: None,
            is_bind_error_logged: false,
            known_addresses: HashSet::new(),
            accepts_unknown_addresses: false,
            connections: HashMap::new(),
            handshakes: BTreeMap::new(),
            events: unbounded_channel(),
            batch_sender,
            skips_confirmations: false,
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let kernel_log = {
            let _context = runtime.enter();
            KernelLog::open()
        };
        let thread_main = move |requests| {
            confine(SandboxProfile::Serve);
            runtime.block_on(exchange_io.run(requests, kernel_log));
        };
        Ok((Self(ServiceThread::start("keys", thread_main)?), batches))
    }

    /// Sets the desired peers, address and policy.
    pub fn follow(&self, spec: KeyingSpec) {
        self.configure(KeyingConfig::from(&spec));
    }

    /// Like [`Thread::follow`], with peers that may be behind NAT.
    pub fn configure(&self, config: KeyingConfig) {
        self.0.ask(Request::Configure(config));
    }

    /// Sets the certificates for static peers. Until then, they get the host's own.
    pub fn set_link_identity(&self, identity: LinkIdentity) {
        self.0.ask(Request::SetLinkIdentity(identity));
    }

    /// The sources of the incoming handshakes that have lately failed over a fingerprint.
    pub fn rejections(&self) -> Vec<(IpAddr, Rejection)> {
        self.query(Request::Rejections).recv_timeout(RETRY_INTERVAL).unwrap_or_default()
    }

    /// Starts an exchange with a peer within a few seconds, unless this host is
    /// [passive](crate::Path::is_passive).
    pub fn rekey(&self, peer: PeerId) {
        self.0.ask(Request::Rekey(peer));
    }

    /// Reports the traffic counters of outbound SAs. Once every few seconds is enough.
    pub fn used(&self, usage: Vec<Usage>) {
        self.0.ask(Request::ReportUsage(usage));
    }

    /// Lets exchanges go on without waiting for [`Batch::published`]. Peers then send with SAs that
    /// are not installed yet, so the data plane must leave their packets queued until it has
    /// applied every batch that precedes [`Thread::require_confirmations`].
    pub fn skip_confirmations(&self) {
        self.0.ask(Request::SkipConfirmations);
    }

    /// Ends [`Thread::skip_confirmations`]. On return, all batches that need no confirmation are in
    /// the channel.
    pub fn require_confirmations(&self) {
        // An error means that the thread has exited, and sends no more batches.
        let _ = self.query(Request::RequireConfirmations).recv();
    }

    /// Stops the thread and returns its state, for a new thread or a hot restart. All its SA
    /// commands have been sent by then.
    pub fn save(&mut self) -> Saved {
        let saved = self.query(Request::Save).recv().unwrap_or_default();
        self.0.end();
        saved
    }

    /// The status of each peer. It has no secrets, and is empty if the thread does not answer in
    /// time.
    pub fn status(&self) -> Vec<Status> {
        self.query(Request::Status).recv_timeout(RETRY_INTERVAL).unwrap_or_default()
    }

    /// Sends a request to the key exchange thread, and returns the channel of its reply.
    fn query<T>(&self, request: fn(SyncSender<T>) -> Request) -> std::sync::mpsc::Receiver<T> {
        let (reply_to, reply) = sync_channel(1);
        self.0.ask(request(reply_to));
        reply
    }
}

impl Batch {
    /// A batch that reinstalls the SAs inherited from the previous process in a hot restart.
    pub fn inherited(peer: PeerId, commands: Vec<Command>) -> Self {
        Self { peer, commands, path_event: None, ack_to: None }
    }

    /// The event of a batch without commands.
    pub fn path_event(&self) -> Option<PathEvent> {
        self.path_event
    }

    /// Confirms that all data plane workers have applied this batch. The key exchange continues
    /// only after this call.
    pub fn published(self) {
        if let Some((conn, events)) = self.ack_to {
            let _ = events.send((conn, Event::Applied));
        }
    }
}

/// The addresses of an incoming connection.
#[derive(Clone, Copy)]
struct Ends {
    source: IpAddr,
    destination: IpAddr,
}

struct Connection {
    outbox: UnboundedSender<Message>,
    /// The address of the other end.
    address: IpAddr,
    /// The fingerprint of this host's certificate.
    presented: Fingerprint,
}

struct KeyExchangeIo {
    keyring: Keyring,
    presenter: Presenter,
    rejections: Rejections,
    port: u16,
    address: Option<IpAddr>,
    answers_any_address: bool,
    listener: Option<TcpListener>,
    is_bind_error_logged: bool,
    known_addresses: HashSet<IpAddr>,
    accepts_unknown_addresses: bool,
    connections: HashMap<ConnectionId, Connection>,
    /// Incoming connections that are not authenticated yet, with their addresses.
    handshakes: BTreeMap<ConnectionId, Ends>,
    events: (EventSender, UnboundedReceiver<(ConnectionId, Event)>),
    batch_sender: UnboundedSender<Batch>,
    skips_confirmations: bool,
}

impl KeyExchangeIo {
    async fn run(mut self, mut requests: UnboundedReceiver<Request>, mut kernel_log: KernelLog) {
        loop {
            self.keyring.handle_timeout(now());
            self.execute_actions();
            self.listen();
            let until_timeout =
                self.keyring.next_timeout().map_or(MAX_SLEEP, |due| due.saturating_sub(now()));
            let needs_listener = self.address.is_some() && self.listener.is_none();
            let max_sleep = if needs_listener { RETRY_INTERVAL } else { MAX_SLEEP };
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.handle_request(request),
                    None => return,
                },
                Some((conn, event)) = self.events.1.recv() => self.handle_event(conn, event),
                (stream, from) = accept(self.listener.as_ref()) => self.accept_handshake(stream, from),
                () = kernel_log.next_restore() => {
                    tracing::info!("restored from a memory snapshot: replacing negotiated keys");
                    self.keyring.replace_all_keys(now());
                }
                () = sleep(until_timeout.min(max_sleep)) => {}
            }
        }
    }

    fn handle_request(&mut self, request: Request) {
        match request {
            Request::Configure(spec) => self.configure(spec),
            Request::SetLinkIdentity(identity) => {
                if let Err(error) = self.presenter.set_identity(&identity) {
                    tracing::error!(%error, "cannot use the certificate for static peers");
                }
            }
            Request::Rejections(reply) => _ = reply.send(self.rejections.recent(now())),
            Request::Rekey(peer) => self.keyring.request_rekey(peer, now()),
            Request::ReportUsage(usage) => {
                usage.into_iter().for_each(|usage| self.keyring.report_usage(usage, now()))
            }
            // A failed send is ignored, because the caller may have timed out.
            Request::Status(reply) => _ = reply.send(self.keyring.status(now())),
            Request::Save(reply) => {
                let saved = self.keyring.save(now());
                self.execute_actions();
                let _ = reply.send(saved);
            }
            Request::SkipConfirmations => self.skips_confirmations = true,
            Request::RequireConfirmations(reply) => {
                self.skips_confirmations = false;
                let _ = reply.send(());
            }
        }
    }

    fn configure(&mut self, spec: KeyingConfig) {
        let old = (self.address, self.port, self.answers_any_address);
        if old != (spec.address, spec.port, spec.answers_any_address) {
            self.answers_any_address = spec.answers_any_address;
            self.address = spec.address;
            self.port = spec.port;
            self.listener = None;
            self.is_bind_error_logged = false;
        }
        self.presenter.configure(&spec);
        self.accepts_unknown_addresses =
            spec.peers.iter().any(|(_, reachability)| *reachability == Reachability::AnyAddress);
        self.known_addresses = spec.hosts.iter().copied().collect();
        self.keyring.configure(spec, now());
    }

    fn handle_event(&mut self, conn: ConnectionId, event: Event) {
        let ends = self.handshakes.remove(&conn);
        if let Event::Accepted(fingerprint, _) = &event
            && !ends.is_some_and(|Ends { source, .. }| {
                self.known_addresses.contains(&source)
                    || self.keyring.accepts_any_address(fingerprint)
            })
        {
            self.connections.remove(&conn);
            return;
        }
        self.note_authentication(conn, &event, ends.is_some());
        if let Event::Closed(_) = event {
            self.connections.remove(&conn);
        }
        self.keyring.handle_event(conn, event, now());
        if let Some(Ends { source, destination }) = ends {
            self.keyring.set_source(conn, source);
            self.keyring.set_destination(conn, destination);
        }
    }

    /// Records whether the ends of a connection have accepted each other's certificates. A client
    /// learns that only from the server's first message.
    fn note_authentication(&mut self, conn: ConnectionId, event: &Event, is_incoming: bool) {
        let Some(&Connection { address, presented, .. }) = self.connections.get(&conn) else {
            return;
        };
        match *event {
            Event::Accepted(..) | Event::Received(Message::Accept { .. }) => {
                self.rejections.forget(address);
                self.keyring.set_accepted(conn, event, presented);
            }
            Event::Closed(KeyExchangeError::Refused) => {
                self.presenter.on_refused(address, presented);
                if is_incoming {
                    self.rejections.record(address, Rejection::Refused, now());
                }
            }
            Event::Closed(KeyExchangeError::Stranger(offered)) if is_incoming => {
                self.rejections.record(address, Rejection::Offered(offered), now());
            }
            _ => {}
        }
    }

    fn execute_actions(&mut self) {
        while let Some(action) = self.keyring.next_action() {
            self.execute(action);
        }
    }

    fn execute(&mut self, action: Action) {
        match action {
            Action::Connect(conn, peer) => self.connect(conn, peer),
            Action::Send(conn, message) => {
                // A send error is ignored: if the connection has just closed, the keyring gets a
                // `Closed` event next.
                let _ = self.connections.get(&conn).map(|it| it.outbox.send(message));
            }
            Action::Close(conn) => _ = self.connections.remove(&conn),
            Action::Apply { peer, commands, conn } => self.send_batch(peer, commands, conn),
            Action::Report(peer, event) => {
                let batch =
                    Batch { peer, commands: Vec::new(), path_event: Some(event), ack_to: None };
                // This fails only after the control thread has exited.
                let _ = self.batch_sender.send(batch);
            }
            // A refusal is expected if the peer has no endpoint in the network, or has not learned
            // of this host yet.
            Action::LogFailure(Peer { address, .. }, failure @ KeyExchangeError::Refused) => {
                tracing::info!(%address, %failure, "peer refused the key exchange");
            }
            Action::LogFailure(Peer { address, .. }, failure) => {
                tracing::warn!(%address, %failure,
                    "key exchange with a peer failed; existing SAs stay in use until they expire");
            }
            Action::LogUdpFallback(Peer { address, .. }) => {
                tracing::warn!(%address,
                    "no plain ESP received from a peer: switching both directions to ESP in UDP");
            }
            Action::LogExpiry(Peer { address, .. }) => {
                tracing::error!(%address,
                    "the SAs of a peer have reached three quarters of their lifetime without \
                     rekeying");
            }
            Action::LogRecovery(Peer { address, .. }) => {
                tracing::info!(%address, "key exchange with a peer succeeded again");
            }
        }
    }

    fn send_batch(&self, peer: PeerId, commands: Vec<Command>, mut conn: Option<ConnectionId>) {
        if let Some(conn) = conn.take_if(|_| self.skips_confirmations) {
            let _ = self.events.0.send((conn, Event::Applied));
        }
        let ack_to = conn.map(|conn| (conn, self.events.0.clone()));
        // This fails only after the control thread has exited.
        let _ = self.batch_sender.send(Batch { peer, commands, path_event: None, ack_to });
    }

    /// Binds the key exchange port if it is not bound yet. A failure does not affect outgoing
    /// exchanges.
    fn listen(&mut self) {
        let Some(address) = self.address.filter(|_| self.listener.is_none()) else { return };
        let address = SocketAddr::new(address, self.port);
        // The kernel may lack IPv6, and another instance may have the port at another address.
        let wildcards: [IpAddr; 2] = [Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()];
        let mut wildcards = wildcards.into_iter().filter(|_| self.answers_any_address);
        let listener = wildcards.find_map(|ip| bind_listener(SocketAddr::new(ip, self.port)).ok());
        match listener.map_or_else(|| bind_listener(address), Ok) {
            Ok(listener) => {
                self.listener = Some(listener);
                // Binding failed earlier, probably because the local address was missing. Outgoing
                // exchanges failed too, so they are retried.
                if std::mem::take(&mut self.is_bind_error_logged) {
                    self.keyring.retry_failed_peers(now());
                }
            }
            Err(error) if !self.is_bind_error_logged => {
                self.is_bind_error_logged = true;
                tracing::warn!(%address, %error, "cannot listen for key exchanges; retrying");
            }
            Err(_) => {}
        }
    }

    fn connect(&mut self, conn: ConnectionId, peer: Peer) {
        let to = SocketAddr::new(peer.address, self.port);
        let from = self.keyring.local_address(peer.id);
        let client = self.presenter.tls_for(peer.address).client_config(peer.fingerprint);
        self.spawn_connection(conn, peer.address, async move {
            let connector = TlsConnector::from(client.map_err(tls_failure)?);
            let stream = connect_from(from, to).await;
            let stream = stream.map_err(|error| KeyExchangeError::Unreachable(error.kind()))?;
            let stream = connector.connect(to.ip().into(), stream).await.map_err(classify_error)?;
            let secret = tls::export_secret(stream.get_ref().1).map_err(tls_failure)?;
            Ok((stream.into(), Event::Connected(secret)))
        });
    }

    /// Starts the TLS handshake of an incoming connection, if a peer may have its address.
    fn accept_handshake(&mut self, stream: TcpStream, from: IpAddr) {
        let Ok(local) = stream.local_addr() else { return };
        let is_known = self.known_addresses.contains(&from);
        if !is_known && !self.accepts_unknown_addresses {
            tracing::debug!(%from, "key exchange connection refused: not a peer's address");
            // The write cannot block, because the socket is non-blocking and its send buffer is
            // empty. An error is ignored.
            let _ = stream.into_std().and_then(|mut stream| stream.write(&tls::REFUSAL_ALERT));
            return;
        }
        // At the limit, the oldest handshake is closed instead of the new one, so that other
        // clients at a peer's address cannot block the peer.
        let oldest_at_limit = |limit: usize, counts: &dyn Fn(&IpAddr) -> bool| {
            let pending = || self.handshakes.iter().filter(|(_, ends)| counts(&ends.source));
            pending().next().map(|(conn, _)| *conn).filter(|_| pending().count() >= limit)
        };
        let is_unknown = |address: &IpAddr| !is_known && !self.known_addresses.contains(address);
        let oldest = oldest_at_limit(MAX_HANDSHAKES_PER_ADDRESS, &|address| *address == from)
            .or_else(|| oldest_at_limit(MAX_HANDSHAKES_FROM_UNKNOWN, &is_unknown));
        if let Some(oldest) = oldest {
            self.handshakes.remove(&oldest);
            self.connections.remove(&oldest);
        }
        let conn = self.keyring.next_connection_id();
        let server = Arc::clone(&self.presenter.tls_for(from).server);
        self.handshakes.insert(conn, Ends { source: from, destination: local.ip().to_canonical() });
        self.spawn_connection(conn, from, async move {
            let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(server).accept(stream));
            let stream =
                handshake.await.map_err(|_| KeyExchangeError::Silent)?.map_err(classify_error)?;
            let connection = stream.get_ref().1;
            let secret = tls::export_secret(connection).map_err(tls_failure)?;
            let client_fingerprint = tls::peer_fingerprint(connection).map_err(tls_failure)?;
            Ok((stream.into(), Event::Accepted(client_fingerprint, secret)))
        });
    }

    /// Establishes a connection, then relays messages in both directions until its outbox is
    /// dropped.
    fn spawn_connection(
        &mut self,
        conn: ConnectionId,
        address: IpAddr,
        handshake: impl Future<Output = HandshakeResult> + Send + 'static,
    ) {
        let (outbox, mut messages) = unbounded_channel();
        let events = self.events.0.clone();
        let presented = self.presenter.tls_for(address).fingerprint;
        self.connections.insert(conn, Connection { outbox, address, presented });
        tokio::spawn(async move {
            let send_event = |event| _ = events.send((conn, event));
            let established = tokio::select! {
                established = handshake => established,
                // Nothing is sent on this channel before the handshake completes, so `recv` returns
                // here only if the connection was cancelled.
                _ = messages.recv() => return,
            };
            if let Err(failure) = relay_messages(established, messages, send_event).await {
                send_event(Event::Closed(failure));
            }
        });
    }
}

async fn relay_messages(
    established: HandshakeResult,
    mut messages: UnboundedReceiver<Message>,
    report: impl Fn(Event),
) -> Result<(), KeyExchangeError> {
    let (stream, event) = established?;
    report(event);
    let (reader, mut writer) = tokio::io::split(stream);
    let mut lines = BufReader::new(reader.take(MAX_BYTES_PER_CONNECTION)).lines();
    loop {
        tokio::select! {
            message = messages.recv() => match message {
                // After a write error, the next read reports the cause, which may be the peer's
                // alert.
                Some(message) => _ = writer.write_all(&message.encode()).await,
                None => {
                    // The peer may be gone, so a failed shutdown is ignored.
                    let _ = timeout(SHUTDOWN_TIMEOUT, writer.shutdown()).await;
                    return Ok(());
                }
            },
            line = lines.next_line() => {
                let line = line.map_err(classify_error)?.ok_or(KeyExchangeError::Broken)?;
                report(Event::Received(Message::decode(&line).ok_or(KeyExchangeError::Confused)?));
            }
        }
    }
}

/// Waits for the next incoming connection, and returns it with its source address.
async fn accept(listener: Option<&TcpListener>) -> (TcpStream, IpAddr) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((stream, from)) => {
                // With Nagle's algorithm, a message could wait for a delayed ACK. Failing to
                // disable it costs only that time.
                let _ = stream.set_nodelay(true);
                return (stream, from.ip().to_canonical());
            }
            // The process is out of descriptors, or the connection was aborted.
            Err(error) => {
                tracing::debug!(%error, "cannot accept a key exchange connection");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

fn bind_listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_socket(address.ip())?;
    // Connections of a previous process may be in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

/// Connects from this host's underlay address, which the peer checks.
async fn connect_from(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = new_socket(to.ip())?;
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn new_socket(address: IpAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if address.is_ipv6() {
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    }
    netdev::sockopt::set_max_segment(&socket, MAX_SEGMENT)?;
    Ok(socket)
}

fn tls_failure(error: rustls::Error) -> KeyExchangeError {
    tls::classify_failure(&error)
}

/// Classifies an I/O error of a connection, by its TLS error if it has one.
fn classify_error(error: io::Error) -> KeyExchangeError {
    let tls_error = error.get_ref().and_then(|source| source.downcast_ref());
    tls_error.map_or(KeyExchangeError::Broken, tls::classify_failure)
}

/// The time since boot, including suspend.
fn now() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

fn random() -> u32 {
    let mut bytes = [0; 4];
    rand::fill(&mut bytes).expect("AWS-LC ends the process rather than give no random numbers");
    u32::from_ne_bytes(bytes)
}

#[cfg(test)]
mod tests;
