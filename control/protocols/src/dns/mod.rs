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
//! | [`Counters`] | the DNS thread | control |
//!
//! No other thread waits for it: a query that finds the ring full is a counted drop.
//!
//! [`Zones`] is the name index, [`answer()`] builds authoritative responses, and [`Forwarder`]
//! tracks upstream queries. None of them has a socket or a clock.

mod answer;
mod cache;
mod compression;
pub(crate) mod connection_limit;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod gateway_channel;
mod host_servers;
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

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use dataplane::counters::Counter;
use dataplane::sleep::{Bell, Doorbell};
use mio::{Poll, Token, Waker};

pub use answer::{TTL, answer};
pub use cache::{Cache, Key};
pub use forward::{Forwarder, QueryOutcome, QueryTimer, UpstreamOutcome};
pub use message::{InvalidQuery, QueryTransport, Request, Response};
pub use resolv::{LineFault, ResolvConf, UnusableLine};
pub use tcp_framing::{FrameDecoder, framed};
pub use zone::{NameMatch, SrvTarget, Zones, list};

use base::privileges::{PrivilegedHelper, SandboxProfile, confine};
use model::{Change, Model};

use gateway_channel::DnsClientEnd;

/// What ends the thread's sleep.
const WAKER: Token = Token(0);

/// What happened to questions, written by the names thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Those that came.
    pub questions: Counter,
    /// Those that heddle answered by itself.
    pub own: Counter,
    /// Those whose answer was kept.
    pub cached: Counter,
    /// Those that others were asked.
    pub forwarded: Counter,
    /// Those that no upstream answered.
    pub failed: Counter,
    /// What was no question, or none that is answered.
    pub refused: Counter,
    /// Those for which too many were under way.
    pub crowded: Counter,
    /// Answers that found no way to their clients.
    pub lost: Counter,
    /// What came from upstreams and answered nothing.
    pub strange: Counter,
    /// Answers that are kept.
    kept: AtomicUsize,
    /// Questions that are under way.
    under_way: AtomicUsize,
    /// Containers that are served.
    containers: AtomicUsize,
}

impl Counters {
    /// Answers that are kept, questions that are under way, and containers that are served.
    pub fn now(&self) -> [usize; 3] {
        [&self.kept, &self.under_way, &self.containers].map(|gauge| gauge.load(Ordering::Relaxed))
    }

    fn set<C: Clone + Eq + std::hash::Hash, W>(&self, forwarder: &Forwarder<C, W>, homes: usize) {
        self.kept.store(forwarder.cache().len(), Ordering::Relaxed);
        self.under_way.store(forwarder.under_way(), Ordering::Relaxed);
        self.containers.store(homes, Ordering::Relaxed);
    }
}

/// What control tells the thread.
enum Command {
    /// This has changed, and that is what there is now.
    Follow(Vec<Change>, Box<Model>),
    /// End.
    Stop,
}

/// The control thread's handle on the DNS thread. Dropping it stops the thread.
pub struct DnsServer {
    commands: Sender<Command>,
    bell: Arc<Bell>,
    thread: Option<JoinHandle<()>>,
    counters: Arc<Counters>,
}

impl DnsServer {
    /// Starts the thread, still without a name. `host` wakes the host stack, which gets the desk.
    ///
    /// # Errors
    ///
    /// Those of the system, when it has no thread or descriptor left.
    pub fn start(host: Arc<Bell>) -> io::Result<(Self, DnsClientEnd)> {
        let poll = Poll::new()?;
        let bell: Arc<Bell> = Arc::new(Doorbell::new(Waker::new(poll.registry(), WAKER)?));
        let (commands, receiver) = channel();
        let (desk, office) = gateway_channel::open(host, Arc::clone(&bell));
        let (counters, own) = (Arc::<Counters>::default(), Arc::clone(&bell));
        let told = Arc::clone(&counters);
        let porter = PrivilegedHelper::start()?;
        let thread = std::thread::Builder::new().name("names".to_owned()).spawn(move || {
            confine(SandboxProfile::Talk);
            server::Server::new(poll, receiver, office, told, porter).run(&own, Instant::now());
        })?;
        Ok((Self { commands, bell, thread: Some(thread), counters }, desk))
    }

    /// Has the thread take up what has changed, and what there is now.
    pub fn follow(&self, changes: Vec<Change>, model: &Model) {
        self.tell(Command::Follow(changes, Box::new(model.clone())));
    }

    /// What happened to questions.
    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// A thread that has ended takes nothing, and needs nothing.
    fn tell(&self, command: Command) {
        let _ = self.commands.send(command);
        let _ = self.bell.ring();
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.tell(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
