//! The key exchange thread: the I/O around a `Keyring`, on one TCP port.
//!
//! | state | writer | reader |
//! |---|---|---|
//! | desired state and SA usage | control | this thread |
//! | data plane commands and their confirmations | this thread, control | control, this thread |
//! | accepted fingerprints | this thread | this thread, during handshakes |
//!
//! Connections from addresses that belong to no peer get a TLS alert and are not read. Each
//! address may have a few handshakes in progress, for five seconds each; one more ends the oldest.
//! After the handshake, a connection lasts as long as the exchange and a few kilobytes are read
//! from it. Each peer has one exchange at a time.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use aws_lc_rs::rand;
use base::privileges::{SandboxProfile, confine};
use base::service_thread::ServiceThread;
use config::{Fingerprint, KEY_EXCHANGE_PORT};
use rustix::time::{ClockId, clock_gettime};
use rustls::pki_types::ServerName;
use thiserror::Error;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::keyring::{Action, ConnectionId, Host, Keyring, Saved};
use super::message::{MAX_BYTES_PER_CONNECTION, Message};
use super::secret::Secret;
use super::tls::{self, PinnedFingerprints, Tls};
use super::{Command, Identity, KeyExchangeError, KeyingSpec, Peer, PeerId, Status, Usage};

/// The timeout of an incoming TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum concurrent handshakes from one address.
const MAX_HANDSHAKES_PER_ADDRESS: usize = 4;
/// The timeout for closing a TLS connection.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay after a failed `bind` or `accept`. It is also the timeout of queries to the thread.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The runtime's clock stops during suspend, so the boot-time clock is checked at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(10);

/// Why the thread can't start.
#[derive(Debug, Error)]
pub enum StartError {
    /// The certificate is of no use to TLS.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The system has no thread or descriptor left.
    #[error("cannot start the key exchange thread: {0}")]
    System(#[from] io::Error),
}

/// The running thread, as control sees it. Dropping it ends the thread; SAs stay as they are.
#[derive(Debug)]
pub struct Thread(ServiceThread<Request>);

/// Commands that belong together.
#[derive(Debug)]
pub struct Batch {
    /// With whom these associations are.
    pub peer: PeerId,
    /// In this order.
    pub commands: Vec<Command>,
    confirmation: Option<(ConnectionId, UnboundedSender<Event>)>,
}

#[derive(Debug)]
enum Request {
    Follow(KeyingSpec),
    Used(Vec<Usage>),
    Show(SyncSender<Vec<Status>>),
    Save(SyncSender<Saved>),
}

/// What connections and control have to say.
#[derive(Debug)]
enum Event {
    Accepted { link: ConnectionId, from: Fingerprint, secret: Secret },
    Connected { link: ConnectionId, secret: Secret },
    Received { link: ConnectionId, message: Message },
    Closed { link: ConnectionId, failure: KeyExchangeError },
    Applied(ConnectionId),
}

impl Thread {
    /// Starts the thread in the network namespace of the calling one. It does nothing until it is told
    /// what is [wished](Thread::follow). Commands for the data plane come by the channel. `workers` is how
    /// many this host has, from one to 255. It goes on with the SAs that another one has [`saved`](Thread::save).
    ///
    /// # Errors
    ///
    /// [`StartError`]. That the port is taken is no error: it is tried again, and warned of.
    pub fn start(
        identity: &Identity,
        workers: u8,
        saved: Saved,
    ) -> Result<(Self, UnboundedReceiver<Batch>), StartError> {
        let (commands, batches) = unbounded_channel();
        let exchanges = Exchanges::new(identity, workers, commands, saved)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let work = move |wishes| {
            confine(SandboxProfile::Serve);
            runtime.block_on(exchanges.run(wishes));
        };
        Ok((Self(ServiceThread::start("keys", work)?), batches))
    }

    /// Says who shares an encrypted network with this host, and the rest of what is wished.
    pub fn follow(&self, wish: KeyingSpec) {
        self.0.ask(Request::Follow(wish));
    }

    /// Says what outbound SAs have carried; every few seconds is often enough.
    pub fn used(&self, usage: Vec<Usage>) {
        self.0.ask(Request::Used(usage));
    }

    /// Ends the thread, and answers what another one needs to go on: in this process or the next. What the data plane
    /// has to do before is in the channel by then.
    pub fn save(&mut self) -> Saved {
        let (answer, saved) = sync_channel(1);
        self.0.ask(Request::Save(answer));
        let saved = saved.recv_timeout(RETRY_INTERVAL).unwrap_or_default();
        self.0.end();
        saved
    }

    /// What there is with each peer. No secrets.
    pub fn status(&self) -> Vec<Status> {
        let (answer, status) = sync_channel(1);
        self.0.ask(Request::Show(answer));
        status.recv_timeout(RETRY_INTERVAL).unwrap_or_default()
    }
}

impl Batch {
    /// What another process has agreed on with a peer.
    pub fn inherited(peer: PeerId, commands: Vec<Command>) -> Self {
        Self { peer, commands, confirmation: None }
    }

    /// Says that all workers use the tables with these commands. Until then the peer is not told of them;
    /// if it is never said, there are no new keys.
    pub fn published(self) {
        if let Some((link, events)) = self.confirmation {
            let _ = events.send(Event::Applied(link));
        }
    }
}

/// All connections of this host.
struct Exchanges {
    ring: Keyring,
    tls: Tls,
    known: Arc<PinnedFingerprints>,
    port: u16,
    address: Option<IpAddr>,
    listener: Option<TcpListener>,
    /// Whether people know that the port can't be had.
    warned: bool,
    known_addresses: HashSet<IpAddr>,
    links: HashMap<ConnectionId, UnboundedSender<Message>>,
    /// Those who have not shown who they are, and their addresses.
    greetings: BTreeMap<ConnectionId, IpAddr>,
    events: (UnboundedSender<Event>, UnboundedReceiver<Event>),
    commands: UnboundedSender<Batch>,
}

impl Exchanges {
    fn new(
        identity: &Identity,
        workers: u8,
        commands: UnboundedSender<Batch>,
        saved: Saved,
    ) -> Result<Self, StartError> {
        let known = Arc::new(PinnedFingerprints::default());
        let host = Host { fingerprint: identity.fingerprint(), workers };
        let mut ring = Keyring::new(host, Box::new(random));
        ring.restore(saved);
        Ok(Self {
            ring,
            tls: Tls::new(identity, Arc::clone(&known))?,
            known,
            port: KEY_EXCHANGE_PORT,
            address: None,
            listener: None,
            warned: false,
            known_addresses: HashSet::new(),
            links: HashMap::new(),
            greetings: BTreeMap::new(),
            events: unbounded_channel(),
            commands,
        })
    }

    /// Works until nobody wishes anything any more.
    async fn run(mut self, mut requests: UnboundedReceiver<Request>) {
        loop {
            self.ring.tend(now());
            while let Some(action) = self.ring.action() {
                self.act(action);
            }
            self.listen();
            let due = self.ring.due().map_or(MAX_SLEEP, |due| due.saturating_sub(now()));
            let longest = if self.is_deaf() { RETRY_INTERVAL } else { MAX_SLEEP };
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.obey(request),
                    None => return,
                },
                Some(event) = self.events.1.recv() => self.take(event),
                (stream, from) = accept(self.listener.as_ref()) => self.greet(stream, from),
                () = sleep(due.min(longest)) => {}
            }
        }
    }

    fn obey(&mut self, request: Request) {
        match request {
            Request::Follow(wish) => self.follow(&wish),
            Request::Used(usage) => usage.into_iter().for_each(|one| self.ring.used(one, now())),
            // Who asked may have gone.
            Request::Show(answer) => _ = answer.send(self.ring.status(now())),
            Request::Save(answer) => {
                let saved = self.ring.save(now());
                while let Some(action) = self.ring.action() {
                    self.act(action);
                }
                let _ = answer.send(saved);
            }
        }
    }

    fn follow(&mut self, wish: &KeyingSpec) {
        if (self.address, self.port) != (wish.address, wish.port) {
            (self.address, self.port) = (wish.address, wish.port);
            (self.listener, self.warned) = (None, false);
        }
        self.known.replace(wish.peers.iter().map(|peer| peer.fingerprint));
        self.known_addresses = wish.hosts.iter().copied().collect();
        self.ring.follow(wish, now());
    }

    fn take(&mut self, event: Event) {
        match event {
            Event::Accepted { link, from, secret } => {
                self.greetings.remove(&link);
                self.ring.accepted(link, from, secret, now());
            }
            Event::Connected { link, secret } => self.ring.connected(link, secret, now()),
            Event::Received { link, message } => self.ring.received(link, message, now()),
            Event::Closed { link, failure } => {
                self.greetings.remove(&link);
                self.links.remove(&link);
                self.ring.closed(link, failure, now());
            }
            Event::Applied(link) => self.ring.applied(link, now()),
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Connect { link, peer } => self.connect(link, peer),
            Action::Send { link, message } => {
                // A connection that has just ended says so next.
                let _ = self.links.get(&link).map(|outbox| outbox.send(message));
            }
            Action::Close(link) => _ = self.links.remove(&link),
            Action::Apply { peer, commands, link } => {
                let confirmation = link.map(|link| (link, self.events.0.clone()));
                // Without control there is no data plane either.
                let _ = self.commands.send(Batch { peer, commands, confirmation });
            }
            // It has no endpoint on the network, or is still to be told of this host.
            Action::Warn {
                peer: Peer { address, .. },
                failure: failure @ KeyExchangeError::Refused,
            } => {
                tracing::info!(%address, %failure, "peer refused the key exchange");
            }
            Action::Warn { peer: Peer { address, .. }, failure } => {
                tracing::warn!(%address, %failure,
                    "key exchange with a peer failed; existing SAs stay in use until they expire");
            }
            Action::Detour(Peer { address, .. }) => {
                tracing::warn!(%address,
                    "no plain ESP received from a peer: switching both directions to ESP in UDP");
            }
            Action::Alarm(Peer { address, .. }) => {
                tracing::error!(%address,
                    "the SAs of a peer have reached three quarters of their lifetime without \
                     rekeying");
            }
            Action::Relieve(Peer { address, .. }) => {
                tracing::info!(%address, "key exchange with a peer succeeded again");
            }
        }
    }

    fn is_deaf(&self) -> bool {
        self.address.is_some() && self.listener.is_none()
    }

    /// Opens the port if it is not open. Without it this host still connects to others.
    fn listen(&mut self) {
        let Some(address) = self.address.filter(|_| self.listener.is_none()) else { return };
        let address = SocketAddr::new(address, self.port);
        match listener(address) {
            Ok(listener) => {
                self.listener = Some(listener);
                // The address was not there, and so nobody could be reached from it.
                if std::mem::take(&mut self.warned) {
                    self.ring.retry(now());
                }
            }
            Err(error) if !self.warned => {
                self.warned = true;
                tracing::warn!(%address, %error, "cannot listen for key exchanges; retrying");
            }
            Err(_) => {}
        }
    }

    /// Begins a connection to a peer.
    fn connect(&mut self, link: ConnectionId, peer: Peer) {
        let (outbox, messages) = unbounded_channel();
        let events = self.events.0.clone();
        self.links.insert(link, outbox);
        let to = SocketAddr::new(peer.address, self.port);
        let (from, client) = (self.address, self.tls.client(peer.fingerprint));
        tokio::spawn(run_connection(link, messages, events.clone(), async move {
            let client = client.map_err(|error| tls::failure(&error))?;
            let stream =
                dial(from, to).await.map_err(|e| KeyExchangeError::Unreachable(e.kind()))?;
            let name = ServerName::from(to.ip());
            let stream = TlsConnector::from(client).connect(name, stream).await.map_err(broken)?;
            let secret = tls::secret(stream.get_ref().1).map_err(|error| tls::failure(&error))?;
            let _ = events.send(Event::Connected { link, secret });
            Ok(TlsStream::from(stream))
        }));
    }

    /// Lets somebody show who he is, if that can be a peer.
    fn greet(&mut self, stream: TcpStream, from: IpAddr) {
        if !self.known_addresses.contains(&from) {
            tracing::debug!(%from, "key exchange connection refused: not a peer's address");
            // The socket is non-blocking, and its send buffer is empty.
            let _ = stream.into_std().and_then(|mut stream| stream.write(&tls::REFUSAL_ALERT));
            return;
        }
        // Others than the peer may connect from its address, and must not keep it out.
        let open = self.greetings.iter().filter(|(_, address)| **address == from);
        let (count, oldest) = (open.clone().count(), open.map(|(link, _)| *link).next());
        if let Some(oldest) = oldest.filter(|_| count >= MAX_HANDSHAKES_PER_ADDRESS) {
            self.greetings.remove(&oldest);
            self.links.remove(&oldest);
        }
        let link = self.ring.link();
        let (outbox, messages) = unbounded_channel();
        let (events, server) = (self.events.0.clone(), self.tls.server());
        self.links.insert(link, outbox);
        self.greetings.insert(link, from);
        tokio::spawn(run_connection(link, messages, events.clone(), async move {
            let handshake = timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(server).accept(stream));
            let stream = handshake.await.map_err(|_| KeyExchangeError::Silent)?.map_err(broken)?;
            let connection = stream.get_ref().1;
            let secret = tls::secret(connection).map_err(|error| tls::failure(&error))?;
            let from = tls::peer(connection).map_err(|error| tls::failure(&error))?;
            let _ = events.send(Event::Accepted { link, from, secret });
            Ok(TlsStream::from(stream))
        }));
    }
}

/// A connection's life: it is made, says what it is given and tells what it hears, until nobody gives it
/// anything any more.
async fn run_connection(
    link: ConnectionId,
    mut messages: UnboundedReceiver<Message>,
    events: UnboundedSender<Event>,
    made: impl Future<Output = Result<TlsStream<TcpStream>, KeyExchangeError>>,
) {
    let stream = tokio::select! {
        stream = made => stream,
        // Nothing is said before the connection is there: it is not wanted any more.
        _ = messages.recv() => return,
    };
    let ended = match stream {
        Ok(stream) => relay_messages(link, stream, messages, &events).await,
        Err(failure) => Err(failure),
    };
    if let Err(failure) = ended {
        let _ = events.send(Event::Closed { link, failure });
    }
}

async fn relay_messages(
    link: ConnectionId,
    stream: TlsStream<TcpStream>,
    mut messages: UnboundedReceiver<Message>,
    events: &UnboundedSender<Event>,
) -> Result<(), KeyExchangeError> {
    let (reader, mut writer) = tokio::io::split(stream);
    let mut lines = BufReader::new(reader.take(MAX_BYTES_PER_CONNECTION)).lines();
    loop {
        tokio::select! {
            message = messages.recv() => match message {
                // If that fails, reading says why: the peer's alert may be there.
                Some(message) => _ = writer.write_all(&message.encode()).await,
                None => {
                    // The peer may be gone, and needs no farewell then.
                    let _ = timeout(SHUTDOWN_TIMEOUT, writer.shutdown()).await;
                    return Ok(());
                }
            },
            line = lines.next_line() => {
                let line = line.map_err(broken)?.ok_or(KeyExchangeError::Broken)?;
                let message = Message::decode(&line).ok_or(KeyExchangeError::Confused)?;
                let _ = events.send(Event::Received { link, message });
            }
        }
    }
}

/// The next connection that somebody makes, and from where.
async fn accept(listener: Option<&TcpListener>) -> (TcpStream, IpAddr) {
    let Some(listener) = listener else { return std::future::pending().await };
    loop {
        match listener.accept().await {
            Ok((stream, from)) => return (stream, from.ip()),
            // The system has no descriptor left, or the connection is gone already.
            Err(error) => {
                tracing::debug!(%error, "cannot accept a key exchange connection");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

fn listener(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(address.ip())?;
    // Connections of an earlier start may still be known to the system.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(128)
}

/// Connects from this host's address on the underlay, by which the peer knows it.
async fn dial(from: Option<IpAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket(to.ip())?;
    if let Some(from) = from {
        socket.bind(SocketAddr::new(from, 0))?;
    }
    let stream = socket.connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn socket(address: IpAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

/// Why a connection that was there is gone: TLS may know more than the system.
fn broken(error: io::Error) -> KeyExchangeError {
    let tls = error.get_ref().and_then(|source| source.downcast_ref());
    tls.map_or(KeyExchangeError::Broken, tls::failure)
}

/// Since the host was started, sleep included.
fn now() -> Duration {
    let time = clock_gettime(ClockId::Boottime);
    Duration::try_from(time).unwrap_or_default()
}

fn random() -> u32 {
    let mut octets = [0; 4];
    rand::fill(&mut octets).expect("AWS-LC ends the process rather than give no random numbers");
    u32::from_ne_bytes(octets)
}

#[cfg(test)]
mod tests;
