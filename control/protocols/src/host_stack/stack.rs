//! The host thread's event loop: dispatches punted packets to the per-network stacks, runs their
//! timers, and executes commands from the control thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use dataplane::cpu::Scheduling;
use dataplane::engine::{BATCH, Punted, WorkerMessage};
use dataplane::ids::PortId;
use dataplane::memory::{Ledger, Pool, Reclaim};
use dataplane::sleep::Bell;
use dataplane::time::Nanos;
use mio::{Events, Poll};
use rtrb::{Consumer, Producer};

use super::control_messages::{ControlTap, Outbox, is_message};
use super::network::{HealthWatch, Network};
use super::phy::StackOutput;
use super::{Counters, GatewayConfig};
use crate::dns::gateway_channel::DnsClientEnd;
use crate::snooping::Outgoing;

/// How long a full ring is left alone.
const RETRY: Duration = Duration::from_millis(1);

/// What control asks of the thread.
#[derive(Debug)]
pub(super) enum Command {
    /// Be this on the network with this port.
    Join(PortId, GatewayConfig, Arc<Counters>),
    /// Leave the network with this port, and say so.
    Leave(PortId, Sender<()>),
    /// Send these.
    Send(Vec<Outgoing>),
    /// Drop this sender when the worker has taken every frame that was to be sent.
    Flush(Sender<()>),
    /// Ask these backends in the network with this port.
    Watch(PortId, HealthWatch),
    /// Have the thread scheduled like this, and say how it was until now.
    Schedule(Scheduling, Sender<Scheduling>),
    /// Leave packet memory to another process, say so, and wait until this one has it again, or has to end.
    Rest(Arc<Ledger>, Sender<()>, Receiver<Reclaim>),
    /// Take what another process has left of packet memory.
    Take(Arc<Ledger>, Reclaim),
    /// End.
    Stop,
}

/// What lives on the thread.
pub(super) struct Stack {
    way: StackOutput,
    punted: Vec<Consumer<Punted>>,
    commands: Receiver<Command>,
    /// What hears listeners to multicast, if anything does.
    ear: Option<ControlTap>,
    /// What is sent to them.
    outbox: Outbox,
    /// The senders of [`Command::Flush`] that are not done.
    flushes: Vec<Sender<()>>,
    /// By the host stack's port.
    networks: BTreeMap<PortId, Network>,
    running: bool,
}

impl Stack {
    pub(super) fn new(
        pool: Pool,
        punted: Vec<Consumer<Punted>>,
        ring: Producer<WorkerMessage>,
        commands: Receiver<Command>,
        ear: Option<ControlTap>,
    ) -> Self {
        let (way, networks) = (StackOutput::new(pool, ring), BTreeMap::new());
        let (outbox, flushes) = Default::default();
        Self { way, punted, commands, ear, outbox, flushes, networks, running: true }
    }

    /// Has questions for names answered.
    pub(super) fn set_desk(&mut self, desk: DnsClientEnd) {
        self.way.desk = Some(desk);
    }

    pub(super) fn join(&mut self, port: PortId, site: GatewayConfig, counters: Arc<Counters>) {
        let network = Network::new((port, self.way.number()), site, counters);
        let before = self.networks.insert(port, network);
        if let (Some(network), Some(before)) = (self.networks.get_mut(&port), before) {
            network.succeed(before);
        }
    }

    /// Works until it is told to stop. `own` wakes this thread, `worker` the one that it sends to.
    pub(super) fn run(&mut self, mut poll: Poll, own: &Bell, worker: &Bell, origin: Instant) {
        let mut events = Events::with_capacity(1);
        while self.running {
            if self.turn(Nanos::from(origin.elapsed())) {
                self.wake(worker);
                continue;
            }
            let asleep = own.prepare();
            // What came before the declaration is found here; what comes after it rings.
            let now = Nanos::from(origin.elapsed());
            if self.turn(now) {
                self.wake(worker);
            } else {
                // An interrupted wait is an empty one.
                let _ = poll.poll(&mut events, self.patience(now));
            }
            drop(asleep);
        }
        self.leave_all();
    }

    /// Does what there is to do now. Answers whether there was anything.
    pub(super) fn turn(&mut self, now: Nanos) -> bool {
        let mut busy = self.run_commands(now);
        if self.outbox.is_empty() && self.way.is_drained() {
            self.flushes.clear();
        }
        for index in 0..self.punted.len() {
            let there = self.punted[index].slots().min(BATCH);
            // A network's first packet may have come just after the command to join it.
            busy |= there > 0 && self.run_commands(now);
            busy |= self.take_punted(index, there, now);
        }
        for network in self.networks.values_mut() {
            busy |= network.tend(&mut self.way, now);
        }
        while let Some(letter) = self.way.answer() {
            busy = true;
            let network = self.networks.get_mut(&letter.visitor.host);
            if let Some(network) = network.filter(|network| network.has_asked(&letter.visitor)) {
                network.answer(letter, &mut self.way, now);
            }
        }
        if let Some(desk) = &mut self.way.desk {
            desk.questions.ring();
        }
        self.way.pool.collect();
        busy | self.outbox.send(&mut self.way)
    }

    fn wake(&mut self, worker: &Bell) {
        if self.way.take_sent() {
            // If the wake-up fails, the packets wait for the next one.
            let _ = worker.ring();
        }
    }

    /// How long there is nothing to do, unless something comes.
    fn patience(&self, now: Nanos) -> Option<Duration> {
        let next = self.networks.values().filter_map(Network::due).min();
        let next = next.map(|next| next.since(now).into());
        // There was no room for what waits: the worker takes long, and does not say when it has.
        let is_idle = self.outbox.is_empty() && self.flushes.is_empty() && !self.way.has_answers();
        if is_idle { next } else { Some(next.map_or(RETRY, |next| RETRY.min(next))) }
    }

    /// Takes at most so many packets of one ring.
    fn take_punted(&mut self, index: usize, most: usize, now: Nanos) -> bool {
        let Self { way, punted, networks, ear, .. } = self;
        let mut busy = false;
        for _ in 0..most {
            let Ok(mut punted) = punted[index].pop() else { break };
            busy = true;
            if let Some(network) = networks.get_mut(&punted.packet.in_port) {
                match ear {
                    Some(ear) if is_message(&punted.packet) => network.overhear(&mut punted, ear),
                    _ => network.receive(&mut punted.packet, way, now),
                }
            }
            way.pool.give(punted.packet.into_frame());
        }
        busy
    }

    /// Takes what is there at this moment.
    fn take_all_punted(&mut self, now: Nanos) {
        for index in 0..self.punted.len() {
            self.take_punted(index, self.punted[index].slots(), now);
        }
    }

    fn run_commands(&mut self, now: Nanos) -> bool {
        let mut busy = false;
        while let Ok(command) = self.commands.try_recv() {
            busy = true;
            match command {
                Command::Join(port, site, counters) => self.join(port, site, counters),
                Command::Leave(port, done) => {
                    // What still waits in its name must not meet a later owner of the number.
                    self.take_all_punted(now);
                    self.networks.remove(&port);
                    self.outbox.forget(port);
                    let _ = done.send(());
                }
                Command::Send(frames) => {
                    let first = frames.first().and_then(|f| self.networks.get(&f.host));
                    if let (Err(lost), Some(network)) = (self.outbox.put(frames), first) {
                        network.miss(lost);
                    }
                }
                Command::Flush(done) => self.flushes.push(done),
                Command::Watch(port, watch) => {
                    if let Some(network) = self.networks.get_mut(&port) {
                        network.watch(watch, now);
                    }
                }
                Command::Schedule(how, before) => {
                    let _ = before.send(how.begin());
                }
                Command::Rest(ledger, rests, resumed) => {
                    self.take_all_punted(now);
                    self.outbox.send(&mut self.way);
                    self.way.pool.leave(&ledger);
                    let _ = rests.send(());
                    if let Ok(left) = resumed.recv() {
                        self.way.pool.take_over(&ledger, left);
                    }
                }
                Command::Take(ledger, left) => self.way.pool.take_over(&ledger, left),
                Command::Stop => self.running = false,
            }
        }
        busy
    }

    /// Gives home what nobody will look at.
    pub(super) fn leave_all(&mut self) {
        self.networks.clear();
        self.take_all_punted(Nanos::default());
    }
}

#[cfg(test)]
impl Stack {
    /// Free frames of the stack's own: small ones and runs.
    pub(super) fn free(&self) -> (usize, usize) {
        self.way.pool.free()
    }

    /// One of the stack's own small frames, as a packet.
    pub(super) fn hold(&mut self) -> Option<dataplane::memory::Packet> {
        dataplane::memory::Packet::with_room(&mut self.way.pool, PortId(0), 64).ok()
    }
}
