//! The embedded DNS server, which listens at each network's gateway addresses and at 127.0.0.11 in
//! containers.
//!
//! Clients resolve the names of their own networks: endpoints, aliases, services and service
//! backends. Other queries are forwarded to upstream resolvers and cached, unless the network is
//! internal. The server has its own thread:
//!
//! | state | writer | reader |
//! |---|---|---|
//! | ring of queries received at gateways | the host thread | the DNS thread |
//! | ring of their responses | the DNS thread | the host thread |
//! | channel of model changes | control | the DNS thread |
//! | [`access`], under a lock | both | both |
//! | [`Counters`] | the DNS thread | control |
//! | [`DnsResponses`], which workers repeat at gateways | the DNS thread | workers |
//!
//! The data path never waits for it: a query that finds the ring full is a counted drop.
//!
//! [`Zones`] is the name index, [`answer()`] builds authoritative responses, and [`Forwarder`]
//! tracks upstream queries. None of them has a socket or a clock.

pub mod access;
mod answer;
mod cache;
mod client;
mod compression;
pub(crate) mod connection_limit;
mod engine_resolver;
mod fair_queue;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod gateway_channel;
mod host_servers;
mod journal;
mod message;
mod netns_listeners;
mod netns_sockets;
mod random;
mod resolv;
mod server;
mod tcp_framing;
#[cfg(test)]
mod tests;
mod upstream;
mod zone;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dataplane::counters::Counter;
use dataplane::sleep::{Bell, Doorbell};
use mio::{Poll, Token, Waker};
use pipelines::tables::dns_responses::{DnsResponses, ResponseSource};

pub use answer::{TTL, answer};
pub use cache::{Cache, Key};
pub use client::{LOOKUP_PORTS, lookup, lookup_at};
pub use engine_resolver::RESOLVER_ADDRESS;
pub use forward::{Forwarder, QueryOutcome, QueryTimer, UpstreamOutcome};
pub use message::{InvalidQuery, QueryTransport, Request, Response};
pub use resolv::{LineFault, ResolvConf, UnusableLine};
pub use tcp_framing::{FrameDecoder, framed};
pub use zone::{NameMatch, SrvTarget, Zones, list};

use base::descriptor_store::DescriptorStore;
use base::privileges::{PrivilegedHelper, SandboxProfile, confine};
use model::objects::{Change, Model};

use gateway_channel::DnsClientEnd;
use netns_listeners::NetnsListeners;

pub(crate) const DNS_PORT: u16 = 53;
const WAKER: Token = Token(0);
/// How long the control thread waits for the DNS thread to pause. No packets are forwarded
/// meanwhile.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(1);

/// DNS counters, written by the DNS thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Queries received, without the [repeated](Self::repeated) ones.
    pub questions: Counter,
    /// Queries answered from heddle's own zones.
    pub own: Counter,
    /// Queries answered from the cache.
    pub cached: Counter,
    /// Queries forwarded to upstreams.
    pub forwarded: Counter,
    /// Queries that no upstream answered.
    pub failed: Counter,
    /// Messages that were malformed, unsupported or not queries.
    pub refused: Counter,
    /// Queries rejected by a limit on queued or in-flight queries.
    pub crowded: Counter,
    /// Responses that could not be sent to their clients.
    pub lost: Counter,
    /// Messages from upstreams that matched no query.
    pub strange: Counter,
    cache_entries: AtomicUsize,
    in_flight: AtomicUsize,
    /// Containers with a listener at 127.0.0.11.
    listener_count: AtomicUsize,
    responses: Arc<DnsResponses>,
}

impl Counters {
    /// The queries that workers have answered in addition to [`own`](Self::own), and to
    /// [`cached`](Self::cached).
    pub fn repeated(&self) -> [u64; 2] {
        [ResponseSource::Zones, ResponseSource::Cache].map(|source| self.responses.repeats(source))
    }

    /// The current numbers of cached responses, in-flight queries and containers with a listener.
    pub fn now(&self) -> [usize; 3] {
        [&self.cache_entries, &self.in_flight, &self.listener_count]
            .map(|gauge| gauge.load(Ordering::Relaxed))
    }
}

enum Command {
    /// The VNIs of the networks in which names of other hosts may still be unknown.
    SetIncomplete(BTreeSet<u32>),
    /// Apply these configuration changes to the zones. The model is the state after the changes.
    Update(Vec<Change>, Box<Model>),
    /// Open all missing listeners, close the sockets of an earlier process that are left over, and
    /// then drop this sender.
    Listen(Sender<()>),
    /// Open and close the listeners that access control asks for, and then drop this sender.
    FollowAccess(Sender<()>),
    /// Stop reading at 127.0.0.11, handle the gateways' queued queries, and then drop this sender.
    Pause(Sender<()>),
    Resume,
    Stop,
}

/// The control thread's handle on the DNS thread. Dropping it stops the thread.
pub struct DnsServer {
    commands: Sender<Command>,
    waker: Arc<Bell>,
    thread: Option<JoinHandle<()>>,
    counters: Arc<Counters>,
    access: access::DnsAccess,
}

impl DnsServer {
    /// Starts the DNS thread with empty zones. `host` wakes the host stack, which gets the returned
    /// end of the gateway channel. `responses` is the workers' table, and `origin` the start of
    /// their clock. The sockets at 127.0.0.11 are kept in `store`, from which those of an earlier
    /// process are adopted.
    pub fn start(
        host: Arc<Bell>,
        store: DescriptorStore,
        responses: Arc<DnsResponses>,
        origin: Instant,
    ) -> io::Result<(Self, DnsClientEnd)> {
        let poll = Poll::new()?;
        let waker: Arc<Bell> = Arc::new(Doorbell::new(Waker::new(poll.registry(), WAKER)?));
        let (commands, receiver) = channel();
        let (client_end, server_end) = gateway_channel::open(host, Arc::clone(&waker));
        let counters =
            Arc::new(Counters { responses: Arc::clone(&responses), ..Counters::default() });
        let thread_waker = Arc::clone(&waker);
        let thread_counters = Arc::clone(&counters);
        let helper = PrivilegedHelper::start()?;
        let journal_file = journal::open_file(&store)?;
        let access = access::DnsAccess::new(responses);
        let thread_access = access.clone();
        let thread = std::thread::Builder::new().name("names".to_owned()).spawn(move || {
            confine(SandboxProfile::Talk);
            let listeners = NetnsListeners::new(store, thread_access);
            server::Server::new(
                poll,
                receiver,
                server_end,
                thread_counters,
                helper,
                listeners,
                journal_file,
            )
            .run(&thread_waker, origin);
        })?;
        Ok((Self { commands, waker, thread: Some(thread), counters, access }, client_end))
    }

    /// Sends configuration changes to the DNS thread. `model` is the state after the changes.
    pub fn update(&self, changes: Vec<Change>, model: &Model) {
        self.send_command(Command::Update(changes, Box::new(model.clone())));
    }

    /// Waits until every container has its listener at 127.0.0.11, and closes the other sockets of
    /// an earlier process.
    pub fn wait_for_listeners(&self) {
        let (sender, done) = channel();
        self.send_command(Command::Listen(sender));
        let _ = done.recv();
    }

    /// The state of access control.
    pub const fn access(&self) -> &access::DnsAccess {
        &self.access
    }

    /// Waits until heddle answers in the containers of Docker Engine for which [access
    /// control](Self::access) asks that, or has failed to.
    pub fn wait_for_interception(&self) {
        let (sender, done) = channel();
        self.send_command(Command::FollowAccess(sender));
        let _ = done.recv();
    }

    /// Leaves new queries at 127.0.0.11 to another process. Returns when the queries that the host
    /// stack has passed on are answered or forwarded.
    pub fn pause(&self) {
        let (sender, done) = channel();
        self.send_command(Command::Pause(sender));
        let _ = done.recv_timeout(PAUSE_TIMEOUT);
    }

    /// Ends a [pause](Self::pause).
    pub fn resume(&self) {
        self.send_command(Command::Resume);
    }

    /// Sets the VNIs of the networks in which names of other hosts may still be unknown. Queries
    /// for such names are held meanwhile.
    pub fn set_incomplete_networks(&self, vnis: BTreeSet<u32>) {
        self.send_command(Command::SetIncomplete(vnis));
    }

    /// The DNS counters.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Errors are ignored: a thread that has exited needs no commands. Later queries see the
    /// command's effect, because workers repeat no earlier response.
    fn send_command(&self, command: Command) {
        let _ = self.commands.send(command);
        self.counters.responses.invalidate();
        let _ = self.waker.ring();
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.send_command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
