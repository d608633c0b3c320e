//! The host stack: heddle's own TCP/IP stack (smoltcp), the slow path for packets that workers
//! cannot answer in place. It has its own thread.
//!
//! On each network heddle is a host at the gateway addresses. Workers answer ARP, neighbour
//! discovery, echo and repeated DNS queries themselves. They punt the rest over one bounded ring
//! per worker to a TCP/IP stack per network. Its output goes over one ring to worker 0, which
//! processes it as received on the host stack's port in that network. The stack reassembles
//! fragments, answers echo, resets TCP connections and reports UDP ports as unreachable. Its only
//! sockets are for backend health checks and DNS over TCP; DNS queries go to [`crate::dns`].
//!
//! | state | writer | reader |
//! |---|---|---|
//! | punt rings, one per worker | that worker | the host thread |
//! | the return ring to worker 0 | the host thread | worker 0 |
//! | IGMP and MLD messages ([`crate::snooping`]), convergence probes, frames of [guests](crate::guest) | the host thread | control |
//! | [`Counters`] of a network | the host thread | control |
//!
//! No worker waits for this thread: a full punt ring is a counted drop, and forwarding continues
//! while the thread is slow or gone.
//!
//! Punts are rate-limited per network, and a worker wakes the thread once per batch. An ingress
//! filter (complete headers, an on-link source) and a quota per traffic class precede the TCP/IP
//! stack, which is created with the network's first packet. Output frames come from the thread's
//! own pool.
//!
//! A network is removed in this order: the tables drop the host stack's port; the thread drains its
//! rings, leaves the network and confirms; the workers process their pending messages and forget
//! the port. Only then can the port's ID be reused.

mod control_messages;
mod filter;
mod heartbeats;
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
use model::objects::Network;

use crate::dns::gateway_channel::DnsClientEnd;
use crate::health::{CheckPaths, ServiceChecks};
use crate::snooping::Outgoing;
use control_messages::{ControlEventSenders, EventReceiver, event_channel};
use phy::StackOutput;
use stack::{Command, Stack};

const PUNT_RING_CAPACITY: usize = 1024;
/// How long the control thread waits for the host thread to leave a network.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the control thread waits for queued frames to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// The host stack's addresses and MTU on one network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GatewayConfig {
    /// The gateway's MAC address.
    pub mac: MacAddr,
    /// The gateway's addresses, each with its subnet's prefix length.
    pub addresses: Vec<IpNet>,
    /// The network's MTU.
    pub mtu: Mtu,
}

impl GatewayConfig {
    /// The configuration for a network: the gateway address of every subnet that has one.
    pub fn of_network(network: &Network) -> Self {
        let addresses = network.spec.subnets.iter().filter_map(|subnet| {
            let gateway = subnet.gateway?;
            Some(IpNet::new_assert(gateway, subnet.prefix.prefix_len()))
        });
        Self { mac: network.gateway_mac, addresses: addresses.collect(), mtu: network.spec.mtu }
    }
}

/// One network's packet counters, written by the host thread.
#[derive(Debug, Default)]
pub struct Counters {
    /// Packets punted by workers.
    pub received: Counter,
    /// DNS queries passed to the DNS thread.
    pub questions: Counter,
    /// Packets sent to worker 0.
    pub sent: Counter,
    /// Receive and transmit drops, by reason. Packets that smoltcp itself ignores, such as those
    /// with a wrong checksum, are not counted.
    pub drops: Drops,
}

/// The rings on which workers punt packets to the host stack, and the host thread's waker. Both are
/// created before the threads start.
#[derive(Debug)]
pub struct Wiring {
    poll: Poll,
    waker: Arc<Bell>,
    punt_rings: Vec<Consumer<Punted>>,
}

impl Wiring {
    /// Creates the waker, without any rings.
    pub fn new() -> io::Result<Self> {
        let poll = Poll::new()?;
        let waker = Arc::new(Doorbell::new(Waker::new(poll.registry(), Token(0))?));
        Ok(Self { poll, waker, punt_rings: Vec::new() })
    }

    /// The host thread's waker.
    pub fn bell(&self) -> Arc<Bell> {
        Arc::clone(&self.waker)
    }

    /// Adds a punt ring for one worker, and returns its sender.
    pub fn way(&mut self) -> RingSender<Punted> {
        let (ring, punted) = RingBuffer::new(PUNT_RING_CAPACITY);
        self.punt_rings.push(punted);
        RingSender::new(ring, Some(Arc::clone(&self.waker)))
    }
}

/// A host stack without a thread, which the caller polls together with one worker's engine. It is
/// deterministic: the same packets at the same times give the same replies.
pub struct SteppedHost(Stack);

impl SteppedHost {
    /// Creates a host stack that sends from `pool` over `ring`, and the sender for punted packets.
    pub fn new(pool: Pool, ring: Producer<WorkerMessage>) -> (Self, RingSender<Punted>) {
        let (sender, punted) = RingBuffer::new(PUNT_RING_CAPACITY);
        let (_, no_commands) = channel();
        let stack = Stack::new(StackOutput::new(pool, ring), vec![punted], no_commands);
        (Self(stack), RingSender::new(sender, None))
    }

    /// Adds the network with this host stack port, or updates its configuration, as [`Host::join`]
    /// does.
    pub fn join(&mut self, port: PortId, config: GatewayConfig) {
        self.0.join(port, config, Arc::default());
    }

    /// Processes pending packets and timers. Returns whether there was any work.
    pub fn turn(&mut self, now: Nanos) -> bool {
        self.0.poll_once(now)
    }
}

/// The control thread's handle on the host stack. Dropping it stops the thread.
#[derive(Debug)]
pub struct Host {
    commands: Sender<Command>,
    waker: Arc<Bell>,
    thread: Option<JoinHandle<()>>,
    counters: BTreeMap<PortId, Arc<Counters>>,
    memberships: EventReceiver<MembershipEvent>,
    probes: EventReceiver<ProbeEvent>,
    guests: EventReceiver<crate::guest::Event>,
    /// The channel that resumes the thread; `Some` only while the thread is paused.
    resume_sender: RefCell<Option<Sender<Reclaim>>>,
}

impl Host {
    /// Starts the host stack's thread, with no networks. It allocates frames from `pool`, sends
    /// them over `ring` to the worker that `worker` wakes, and passes DNS queries to `dns_channel`.
    pub fn start(
        wiring: Wiring,
        pool: Pool,
        ring: Producer<WorkerMessage>,
        worker: Arc<Bell>,
        dns_channel: Option<DnsClientEnd>,
        origin: Instant,
    ) -> io::Result<Self> {
        let Wiring { poll, waker, punt_rings } = wiring;
        let (commands, receiver) = channel();
        let mut output = StackOutput::new(pool, ring);
        output.has_random_seeds = true;
        let (membership_sender, memberships) = event_channel();
        let (probe_sender, probes) = event_channel();
        let (guest_sender, guests) = event_channel();
        let senders = ControlEventSenders {
            memberships: membership_sender,
            probes: probe_sender,
            guests: guest_sender,
        };
        output.dns_channel = dns_channel;
        output.event_senders = Some(senders);
        let mut stack = Stack::new(output, punt_rings, receiver);
        let thread_waker = Arc::clone(&waker);
        let thread = std::thread::Builder::new().name("host".to_owned()).spawn(move || {
            confine(SandboxProfile::Packets);
            stack.run(poll, &thread_waker, &worker, origin);
        })?;
        let (counters, resume_sender) = Default::default();
        let thread = Some(thread);
        Ok(Self { commands, waker, thread, counters, memberships, probes, guests, resume_sender })
    }

    /// Adds the network with this host stack port, or updates its configuration.
    pub fn join(&mut self, port: PortId, config: GatewayConfig) {
        let counters = Arc::clone(self.counters.entry(port).or_default());
        self.send_command(Command::Join(port, config, counters));
    }

    /// Removes a network. Afterwards nothing more is sent from its port, unless the thread is
    /// unresponsive. The tables must no longer refer to the port.
    pub fn leave(&mut self, port: PortId) {
        let (reply_sender, confirmation) = channel();
        self.counters.remove(&port);
        self.send_command(Command::Leave(port, reply_sender));
        if confirmation.recv_timeout(LEAVE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            tracing::error!(%port, "host stack did not leave the network within {LEAVE_TIMEOUT:?}");
        }
    }

    /// A network's counters.
    pub fn counters(&self, port: PortId) -> Option<&Arc<Counters>> {
        self.counters.get(&port)
    }

    /// The next IGMP or MLD message received.
    pub fn hear(&mut self) -> Option<MembershipEvent> {
        self.memberships.ring.pop().ok()
    }

    /// Notified when an IGMP or MLD message arrives; [`Host::hear`] returns it.
    pub fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.memberships.notify)
    }

    /// The reachability (convergence) probes and probe replies that have arrived from peers since
    /// the last call.
    pub fn greeted(&mut self) -> Vec<ProbeEvent> {
        (0..self.probes.ring.slots()).filter_map(|_| self.probes.ring.pop().ok()).collect()
    }

    /// Notified when a reachability probe or its reply arrives from a peer; [`Host::greeted`]
    /// returns them.
    pub fn greetings(&self) -> Arc<Notify> {
        Arc::clone(&self.probes.notify)
    }

    /// The frames of guests and the notices of hosts that have arrived since the last call.
    pub fn take_guest_events(&mut self) -> Vec<crate::guest::Event> {
        (0..self.guests.ring.slots()).filter_map(|_| self.guests.ring.pop().ok()).collect()
    }

    /// Notified when [`Host::take_guest_events`] has something to return.
    pub fn guest_signal(&self) -> Arc<Notify> {
        Arc::clone(&self.guests.notify)
    }

    /// Queues frames for sending. Those that do not fit into the outbox are dropped.
    pub fn send(&self, frames: Vec<Outgoing>) {
        if !frames.is_empty() {
            self.send_command(Command::Send(frames));
        }
    }

    /// Replaces the frames that the thread repeats while this method is not called again.
    pub fn set_heartbeats(&self, frames: Vec<Outgoing>) {
        self.send_command(Command::Heartbeats(frames));
    }

    /// Waits until a worker has dequeued the frames from [`Host::send`]. Call it before removing
    /// their port, or they are dropped.
    pub fn flush(&self) {
        if self.resume_sender.borrow().is_none() {
            let (flush_sender, flush_receiver) = channel();
            self.send_command(Command::Flush(flush_sender));
            let _ = flush_receiver.recv_timeout(FLUSH_TIMEOUT);
        }
    }

    /// Sets a service's health checks in the network with this host stack port.
    pub fn watch(&self, port: PortId, watch: HealthWatch) {
        self.watch_by_paths(port, watch, CheckPaths::new());
    }

    /// Like [`Host::watch`], for a service with external backends.
    pub fn watch_by_paths(&self, port: PortId, watch: HealthWatch, paths: CheckPaths) {
        self.set_checks(port, watch.into_checks(&paths));
    }

    /// Replaces a service's health checks in the network with this host stack port.
    pub fn set_checks(&self, port: PortId, checks: ServiceChecks) {
        self.send_command(Command::Watch(port, checks));
    }

    /// Sets the thread's scheduling policy, and returns the previous one; `None` while it is
    /// paused.
    pub fn schedule(&self, policy: Scheduling) -> Option<Scheduling> {
        if self.resume_sender.borrow().is_some() {
            return None;
        }
        let (reply_sender, previous_policy) = channel();
        self.send_command(Command::Schedule(policy, reply_sender));
        previous_policy.recv().ok()
    }

    /// Sets the scheduling policy without waiting. A paused thread applies it when it resumes.
    pub fn schedule_again(&self, policy: Scheduling) {
        self.send_command(Command::Schedule(policy, channel().0));
    }

    /// Waits until the thread has processed the packets that workers have punted so far. The thread
    /// must not be paused.
    pub fn drain(&self) {
        let (sender, done) = channel();
        self.send_command(Command::Drain(sender));
        let _ = done.recv();
    }

    /// Pauses the thread and releases its packet memory for another process. Commands wait until it
    /// resumes.
    pub fn rest(&self, ledger: &Arc<Ledger>) {
        let (paused_sender, paused_receiver) = channel();
        let (resume_sender, resume_receiver) = channel();
        self.send_command(Command::Pause(Arc::clone(ledger), paused_sender, resume_receiver));
        let _ = paused_receiver.recv();
        self.resume_sender.replace(Some(resume_sender));
    }

    /// Resumes the thread, which reclaims its share of packet memory.
    pub fn resume(&self, reclaim: Reclaim) {
        if let Some(resume) = self.resume_sender.take() {
            let _ = resume.send(reclaim);
        }
    }

    /// Makes the thread reclaim the packet buffers that another process has released.
    pub fn take(&self, ledger: &Arc<Ledger>, reclaim: Reclaim) {
        self.send_command(Command::Reclaim(Arc::clone(ledger), reclaim));
    }

    /// Errors are ignored: a thread that has exited needs no commands.
    fn send_command(&self, command: Command) {
        let _ = self.commands.send(command);
        let _ = self.waker.ring();
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.resume_sender.take();
        self.send_command(Command::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
