//! The host thread's event loop: dispatches punted packets to the per-network stacks, runs their
//! timers, and executes commands from the control thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use dataplane::cpu::Scheduling;
use dataplane::engine::{BATCH, Punted};
use dataplane::ids::PortId;
use dataplane::memory::{Ledger, Reclaim};
use dataplane::sleep::Bell;
use dataplane::time::Nanos;
use mio::{Events, Poll};
use rtrb::Consumer;

use super::control_messages::Outbox;
use super::heartbeats::Heartbeats;
use super::network::Network;
use super::phy::StackOutput;
use super::{Counters, GatewayConfig};
use crate::health::ServiceChecks;
use crate::snooping::Outgoing;

const FULL_RING_POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(super) enum Command {
    /// Add or update the network with this port.
    Join(PortId, GatewayConfig, Arc<Counters>),
    /// Remove the network with this port, and confirm.
    Leave(PortId, Sender<()>),
    Send(Vec<Outgoing>),
    Heartbeats(Vec<Outgoing>),
    /// Drop this sender once the worker has taken every queued frame.
    Flush(Sender<()>),
    /// Set health checks in the network with this port.
    Watch(PortId, ServiceChecks),
    /// Set the thread's scheduling policy, and reply with the previous one.
    Schedule(Scheduling, Sender<Scheduling>),
    /// Process all punted packets, and then drop this sender.
    Drain(Sender<()>),
    /// Release packet memory for another process, confirm, and block until resumed or stopped.
    Pause(Arc<Ledger>, Sender<()>, Receiver<Reclaim>),
    /// Reclaim the frames that another process has released.
    Reclaim(Arc<Ledger>, Reclaim),
    Stop,
}

pub(super) struct Stack {
    pub(super) output: StackOutput,
    punt_rings: Vec<Consumer<Punted>>,
    commands: Receiver<Command>,
    outbox: Outbox,
    heartbeats: Heartbeats,
    /// The reply channels of the [`Command::Flush`] commands that have not completed.
    flush_waiters: Vec<Sender<()>>,
    /// The networks, keyed by the host stack's port in each.
    networks: BTreeMap<PortId, Network>,
    is_running: bool,
}

impl Stack {
    pub(super) fn new(
        output: StackOutput,
        punt_rings: Vec<Consumer<Punted>>,
        commands: Receiver<Command>,
    ) -> Self {
        let (outbox, heartbeats, flush_waiters, networks) = Default::default();
        Self {
            output,
            punt_rings,
            commands,
            outbox,
            heartbeats,
            flush_waiters,
            networks,
            is_running: true,
        }
    }

    pub(super) fn join(&mut self, port: PortId, config: GatewayConfig, counters: Arc<Counters>) {
        let mut network = Network::new(port, self.output.next_unique_id(), config, counters);
        if let Some(old_network) = self.networks.remove(&port) {
            network.inherit_from(old_network);
        }
        self.networks.insert(port, network);
    }

    /// Runs until [`Command::Stop`]. `waker` wakes this thread, and `worker` wakes worker 0.
    pub(super) fn run(&mut self, mut poll: Poll, waker: &Bell, worker: &Bell, origin: Instant) {
        let mut events = Events::with_capacity(1);
        while self.is_running {
            if self.poll_once(Nanos::from(origin.elapsed())) {
                self.wake_worker(worker);
                continue;
            }
            let sleep_guard = waker.prepare();
            // Check for work once more after setting the sleep flag, so that no wake-up is lost.
            let now = Nanos::from(origin.elapsed());
            if self.poll_once(now) {
                self.wake_worker(worker);
            } else {
                // Treat an interrupted poll as one without events.
                let _ = poll.poll(&mut events, self.poll_timeout(now));
            }
            drop(sleep_guard);
        }
        self.remove_networks();
    }

    /// Processes commands, packets and timers. Returns whether there was any work.
    pub(super) fn poll_once(&mut self, now: Nanos) -> bool {
        let mut has_work = self.run_commands(now);
        if self.outbox.is_empty() && self.output.is_drained() {
            self.flush_waiters.clear();
        }
        for index in 0..self.punt_rings.len() {
            let queued_count = self.punt_rings[index].slots().min(BATCH);
            if queued_count > 0 {
                // Run pending commands first, so that a newly added network exists before its first
                // packet is processed.
                self.run_commands(now);
                self.drain_punt_ring(index, queued_count, now);
                has_work = true;
            }
        }
        for network in self.networks.values_mut() {
            has_work |= network.run_timers(&mut self.output, now);
        }
        has_work |= self.send_dns_responses(now);
        if let Some(frames) = self.heartbeats.poll(now) {
            self.outbox.push(frames);
        }
        if let Some(dns_channel) = &mut self.output.dns_channel {
            dns_channel.questions.ring();
        }
        self.output.pool.collect();
        has_work | self.outbox.send(&mut self.output)
    }

    /// Returns whether there were any.
    fn send_dns_responses(&mut self, now: Nanos) -> bool {
        let mut has_work = false;
        while let Some(response) = self.output.next_response() {
            has_work = true;
            if let Some(network) = self.networks.get_mut(&response.visitor.host) {
                network.send_response(response, &mut self.output, now);
            }
        }
        has_work
    }

    fn wake_worker(&mut self, worker: &Bell) {
        if self.output.take_sent_flag() {
            // The error is ignored: after a failed wake-up, the worker processes the packets when
            // it next wakes.
            let _ = worker.ring();
        }
    }

    fn poll_timeout(&self, now: Nanos) -> Option<Duration> {
        let deadline = self.networks.values().filter_map(Network::next_deadline);
        let deadline = deadline.chain(self.heartbeats.deadline()).min();
        let timeout = deadline.map(|timeout| timeout.since(now).into());
        // The worker does not signal when its ring has room again, so keep polling while output is
        // pending.
        let is_idle =
            self.outbox.is_empty() && self.flush_waiters.is_empty() && !self.output.has_responses();
        timeout.into_iter().chain((!is_idle).then_some(FULL_RING_POLL_INTERVAL)).min()
    }

    fn drain_punt_ring(&mut self, index: usize, limit: usize, now: Nanos) {
        for _ in 0..limit {
            let Ok(mut punted) = self.punt_rings[index].pop() else { break };
            if let Some(network) = self.networks.get_mut(&punted.packet.in_port) {
                network.receive(&mut punted, &mut self.output, now);
            } else if let Some(senders) = &mut self.output.event_senders {
                // The sender's port has counted the frame as punted, and these protocols repeat
                // their messages.
                _ = senders.receive_for_port(&mut punted);
            }
            self.output.pool.give(punted.packet.into_frame());
        }
    }

    fn take_all_punted(&mut self, now: Nanos) {
        for index in 0..self.punt_rings.len() {
            self.drain_punt_ring(index, self.punt_rings[index].slots(), now);
        }
    }

    fn run_commands(&mut self, now: Nanos) -> bool {
        let mut has_work = false;
        while let Ok(command) = self.commands.try_recv() {
            has_work = true;
            match command {
                Command::Join(port, config, counters) => {
                    if let Some(network) = self.networks.get_mut(&port) {
                        network.abort_health_checks(&mut self.output, now);
                    }
                    self.join(port, config, counters);
                }
                Command::Leave(port, reply_sender) => {
                    // Drain the punt rings first, so that this network's packets cannot reach a
                    // later network that reuses its port ID.
                    self.take_all_punted(now);
                    self.networks.remove(&port);
                    self.outbox.remove_network(port);
                    self.heartbeats.remove_network(port);
                    let _ = reply_sender.send(());
                }
                Command::Send(frames) => {
                    let network = frames.first().and_then(|frame| self.networks.get(&frame.host));
                    if let (drop_count @ 1.., Some(network)) = (self.outbox.push(frames), network) {
                        network.count_outbox_drops(drop_count);
                    }
                }
                Command::Heartbeats(frames) => self.heartbeats = Heartbeats::new(frames, now),
                Command::Flush(reply_sender) => self.flush_waiters.push(reply_sender),
                Command::Watch(port, checks) => {
                    if let Some(network) = self.networks.get_mut(&port) {
                        network.probes.set_checks(checks, now.into());
                    }
                }
                Command::Schedule(policy, policy_sender) => _ = policy_sender.send(policy.begin()),
                Command::Drain(_waiter) => self.take_all_punted(now),
                Command::Pause(ledger, paused_sender, resume_receiver) => {
                    self.take_all_punted(now);
                    for network in self.networks.values_mut() {
                        network.abort_health_checks(&mut self.output, now);
                    }
                    self.send_dns_responses(now);
                    self.outbox.send(&mut self.output);
                    self.output.pool.leave(&ledger);
                    let _ = paused_sender.send(());
                    if let Ok(reclaim) = resume_receiver.recv() {
                        self.output.pool.take_over(&ledger, reclaim);
                    }
                }
                Command::Reclaim(ledger, reclaim) => self.output.pool.take_over(&ledger, reclaim),
                Command::Stop => self.is_running = false,
            }
        }
        has_work
    }

    pub(super) fn remove_networks(&mut self) {
        self.networks.clear();
        self.take_all_punted(Nanos::default());
    }
}
