//! The host stack: heddle's own TCP/IP stack (smoltcp), the slow path for packets that workers
//! cannot answer in place. It has its own thread.
//!
//! On each network heddle is a host at the gateway addresses. Workers answer ARP, neighbour
//! discovery and echo themselves. They punt the rest over one bounded ring per worker to a TCP/IP
//! stack per network. Its output goes over one ring to worker 0, which processes it as received on
//! the host stack's port in that network. The stack reassembles fragments, answers echo, resets TCP
//! connections and reports UDP ports as unreachable. Its only sockets are for backend health checks
//! and DNS over TCP; DNS queries go to [`crate::dns`].
//!
//! | state | writer | reader |
//! |---|---|---|
//! | punt rings, one per worker | that worker | the host thread |
//! | the return ring to worker 0 | the host thread | worker 0 |
//! | IGMP and MLD messages ([`crate::snooping`]), convergence probes | the host thread | control |
//! | [`Counters`] of a network | the host thread | control |
//!
//! No worker waits for this thread: a full punt ring is a counted drop, and forwarding continues
//! while the thread is slow or gone.
//!
//! Punts are rate-limited per network, and a worker wakes the thread once per batch. An ingress filter
//! (complete headers, an on-link source) and a quota per traffic class precede the TCP/IP stack, which
//! is created with the network's first packet. Output frames come from the thread's own pool.
//!
//! A network is removed in this order: the tables drop the host stack's port; the thread drains its
//! rings, leaves the network and confirms; the workers process their pending messages and forget the
//! port. Only then can the port's ID be reused.

mod control_messages;
mod filter;
mod neighbor_hint;
mod network;
mod phy;
pub mod quota;
mod stack;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use dataplane::counters::{Counter, Drops};
use dataplane::cpu::Scheduling;
use dataplane::engine::{Punted, RingSender, WorkerMessage};
use dataplane::ids::{MacAddr, Mtu, PortId};
use dataplane::memory::{Ledger, Pool, Reclaim};
use dataplane::sleep::{Bell, Doorbell};
use dataplane::time::Nanos;
use ipnet::IpNet;
use mio::{Poll, Token, Waker};
use rtrb::{Consumer, Producer, RingBuffer};
use tokio::sync::Notify;

pub use control_messages::{MembershipEvent, ProbeEvent};
pub use network::HealthWatch;

use base::privileges::{SandboxProfile, confine};
use model::Network;

use crate::dns::gateway_channel::DnsClientEnd;
use crate::snooping::Outgoing;
use control_messages::EventReceiver;
use stack::{Command, Stack};

/// Packets that may wait on each worker's ring to the host stack.
const PUNT_RING_CAPACITY: usize = 1024;
/// How long the control thread waits for the host thread to leave a network.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it waits for queued frames to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// The host stack's addresses and MTU on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayConfig {
    /// Its station's address.
    pub mac: MacAddr,
    /// Its addresses, each with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// The largest packet on the network.
    pub mtu: Mtu,
}

impl GatewayConfig {
    /// heddle on this network: at the gateway address of every subnet that has one.
    pub fn of(network: &Network) -> Self {
        let own = network.spec.subnets.iter().filter_map(|subnet| {
            let gateway = subnet.gateway?;
            Some(IpNet::new_assert(gateway, subnet.prefix.prefix_len()))
        });
        Self { mac: network.gateway_mac, addresses: own.collect(), mtu: network.spec.mtu }
    }
}

/// What happened to one network's packets here, written by the host thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Packets that workers gave.
    pub received: Counter,
    /// Those of them that were questions for names, and handed on.
    pub questions: Counter,
    /// Packets given to worker 0.
    pub sent: Counter,
    /// Packets received that were refused, and packets to be sent that were not, by reason. What
    /// the TCP/IP stack itself ignores, such as a wrong checksum, is in none of these.
    pub drops: Drops,
}

/// The rings and the doorbell, before the thread and the workers are there.
#[derive(Debug)]
pub struct Wiring {
    poll: Poll,
    bell: Arc<Bell>,
    punted: Vec<Consumer<Punted>>,
}

impl Wiring {
    /// A doorbell, and no ring yet.
    ///
    /// # Errors
    ///
    /// Those of the system, when it has no descriptor left.
    pub fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let bell = Arc::new(Doorbell::new(Waker::new(poll.registry(), Token(0))?));
        Ok(Self { poll, bell, punted: Vec::new() })
    }

    /// What wakes the host stack.
    pub fn bell(&self) -> Arc<Bell> {
        Arc::clone(&self.bell)
    }

    /// One more worker's way to the host stack.
    pub fn way(&mut self) -> RingSender<Punted> {
        let (ring, punted) = RingBuffer::new(PUNT_RING_CAPACITY);
        self.punted.push(punted);
        RingSender::new(ring, Some(Arc::clone(&self.bell)))
    }
}

/// The host stack without its thread, stepped by the caller alongside one worker's engine.
/// Deterministic: the same packets at the same times give the same replies.
pub struct SteppedHost(Stack);

impl SteppedHost {
    /// A host stack that sends from `pool` over `ring`, and the engine's way to it.
    pub fn new(pool: Pool, ring: Producer<WorkerMessage>) -> (Self, RingSender<Punted>) {
        let (way, punted) = RingBuffer::new(PUNT_RING_CAPACITY);
        let (_, nobody) = channel();
        let stack = Stack::new(pool, vec![punted], ring, nobody, None);
        (Self(stack), RingSender::new(way, None))
    }

    /// As [`Host::join`].
    pub fn join(&mut self, port: PortId, site: GatewayConfig) {
        self.0.join(port, site, Arc::default());
    }

    /// Does what there is to do now. Answers whether there was anything.
    pub fn turn(&mut self, now: Nanos) -> bool {
        self.0.turn(now)
    }
}

/// The running host stack, as control sees it. Dropping it ends the thread.
#[derive(Debug)]
pub struct Host {
    commands: Sender<Command>,
    bell: Arc<Bell>,
    thread: Option<JoinHandle<()>>,
    counters: BTreeMap<PortId, Arc<Counters>>,
    hearing: EventReceiver<MembershipEvent>,
    greetings: EventReceiver<ProbeEvent>,
    /// Has it go on, while it rests.
    resting: RefCell<Option<Sender<Reclaim>>>,
}

impl Host {
    /// Starts the thread, still without a network. It sends from `pool`, over `ring` to the
    /// worker that `bell` wakes, and has questions for names answered at `desk`.
    ///
    /// # Errors
    ///
    /// Those of the system, when it has no thread left.
    pub fn start(
        wiring: Wiring,
        pool: Pool,
        ring: Producer<WorkerMessage>,
        bell: Arc<Bell>,
        desk: Option<DnsClientEnd>,
        origin: Instant,
    ) -> io::Result<Self> {
        let Wiring { poll, bell: own, punted } = wiring;
        let (commands, receiver) = channel();
        let (ear, hearing, greetings) = control_messages::control_tap();
        let mut stack = Stack::new(pool, punted, ring, receiver, Some(ear));
        desk.into_iter().for_each(|desk| stack.set_desk(desk));
        let doorbell = Arc::clone(&own);
        let thread = std::thread::Builder::new().name("host".to_owned()).spawn(move || {
            confine(SandboxProfile::Packets);
            stack.run(poll, &doorbell, &bell, origin);
        })?;
        let (counters, resting) = Default::default();
        Ok(Self {
            commands,
            bell: own,
            thread: Some(thread),
            counters,
            hearing,
            greetings,
            resting,
        })
    }

    /// Makes heddle a host on a network, by its own port there; or changes what it is.
    pub fn join(&mut self, port: PortId, site: GatewayConfig) {
        let counters = Arc::clone(self.counters.entry(port).or_default());
        self.tell(Command::Join(port, site, counters));
    }

    /// Takes heddle off a network. When this returns, nothing more is sent in the port's name,
    /// unless the thread is stuck; workers must have let go of the port before.
    pub fn leave(&mut self, port: PortId) {
        let (done, gone) = channel();
        self.counters.remove(&port);
        self.tell(Command::Leave(port, done));
        if gone.recv_timeout(LEAVE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(%port, "host stack did not leave the network within {LEAVE_TIMEOUT:?}");
        }
    }

    /// What happened to a network's packets.
    pub fn counters(&self, port: PortId) -> Option<&Arc<Counters>> {
        self.counters.get(&port)
    }

    /// What somebody said of listeners to multicast, if there is more.
    pub fn hear(&mut self) -> Option<MembershipEvent> {
        self.hearing.next()
    }

    /// What is notified when there is something to hear.
    pub fn news(&self) -> Arc<Notify> {
        self.hearing.news()
    }

    /// The greetings of other heddles that have come since the last time.
    pub fn greeted(&mut self) -> Vec<ProbeEvent> {
        self.greetings.all()
    }

    /// What is notified when there are some.
    pub fn greetings(&self) -> Arc<Notify> {
        self.greetings.news()
    }

    /// Sends frames in networks, as far as they can wait.
    pub fn send(&self, frames: Vec<Outgoing>) {
        if !frames.is_empty() {
            self.tell(Command::Send(frames));
        }
    }

    /// Waits until a worker has taken the frames of [`Host::send`]. They name their port, and are
    /// dropped if that is removed first.
    pub fn flush(&self) {
        if self.resting.borrow().is_none() {
            let (done, flushed) = channel();
            self.tell(Command::Flush(done));
            let _ = flushed.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    /// Asks these backends in a network, by its port.
    pub fn watch(&self, port: PortId, watch: HealthWatch) {
        self.tell(Command::Watch(port, watch));
    }

    /// Has its thread scheduled like this, and answers how it was until now; nothing while it rests.
    pub fn schedule(&self, how: Scheduling) -> Option<Scheduling> {
        if self.resting.borrow().is_some() {
            return None;
        }
        let (answer, before) = channel();
        self.tell(Command::Schedule(how, answer));
        before.recv().ok()
    }

    /// The same without an answer: if it rests, as soon as it goes on.
    pub fn schedule_again(&self, how: Scheduling) {
        self.tell(Command::Schedule(how, channel().0));
    }

    /// Has it leave its packet memory to another process. What it is asked meanwhile it does later.
    pub fn rest(&self, ledger: &Arc<Ledger>) {
        let (rests, resting) = channel();
        let (resume, resumed) = channel();
        self.tell(Command::Rest(Arc::clone(ledger), rests, resumed));
        let _ = resting.recv();
        self.resting.replace(Some(resume));
    }

    /// Has it go on, with what another process has left of its packet memory.
    pub fn resume(&self, left: Reclaim) {
        if let Some(resting) = self.resting.take() {
            let _ = resting.send(left);
        }
    }

    /// Gives it what another process has left of its packet memory.
    pub fn take(&self, ledger: &Arc<Ledger>, left: Reclaim) {
        self.tell(Command::Take(Arc::clone(ledger), left));
    }

    /// A thread that has ended takes nothing, and needs nothing.
    fn tell(&self, command: Command) {
        let _ = self.commands.send(command);
        let _ = self.bell.ring();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.resting.take();
        self.tell(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
