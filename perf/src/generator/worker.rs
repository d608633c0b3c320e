//! The loop of one of the generator's cores, which sends its share of each direction and polls its
//! share of the receive queues.
//!
//! | shared state | written by | read by |
//! |---|---|---|
//! | a direction's [`Sink`] | any core, under its lock, once for each batch | any core, under its lock |
//! | [`Progress`] | any core; answers under the lock of their frames' sink | the display of live rates; any core, once `sending_cores` is zero |

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use dataplane::counters::PortCounters;
use dataplane::memory::{Packet, Pool};
use dataplane::port::Port;
use dataplane::time::Nanos;

use super::client::Client;
use super::dialogue::Dialogue;
use super::live::Progress;
use super::outcome::Offered;
use super::pace::to_cycles;
use super::sender::{BATCH_SIZE, Lane, Sender, Transmit};
use super::sink::{ArrivalTime, Sink};
use super::stamp::Instant;
use super::stream::Stream;
use super::tester::{Plan, Source, Timeouts};
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::pipeline::measure::CpuShareMeter;
use crate::threads::parallel_map;

/// The most batches that are read from a queue before the core sends again: a full ring.
const MAX_RECEIVE_BATCHES: usize = 64;

/// After the last frame has arrived, duplicates are awaited for this fraction of
/// [`Timeouts::late`].
const DUPLICATE_WAIT_DIVISOR: u32 = 20;

/// The packet memory and the ports of one core.
pub(super) struct CoreIo {
    pub(super) pool: Pool,
    pub(super) ports: Vec<CorePort>,
    batch: Vec<Packet>,
    /// Sends the second direction, if that answers the first.
    pub(super) dialogue: Option<Box<Dialogue>>,
}

pub(super) struct CorePort {
    pub(super) port: Box<dyn Port>,
    /// The direction whose frames arrive here; `None` if the port only sends.
    pub(super) receives: Option<usize>,
    pub(super) counters: Arc<PortCounters>,
}

/// One core of a tester.
pub(super) struct Worker {
    pub(super) io: CoreIo,
    /// One lane for each direction, except that of answers.
    pub(super) lanes: Vec<Lane>,
}

/// The state of one direction that all cores share.
pub(super) struct Direction {
    sink: Mutex<Sink>,
    pub(super) progress: Arc<Progress>,
}

/// The state of one trial that all cores share.
pub(super) struct Trial<'a> {
    pub(super) plan: &'a Plan,
    pub(super) timeouts: Timeouts,
    pub(super) cancel: &'a Cancel,
    pub(super) directions: &'a [Direction],
    /// Whether any core receives.
    pub(super) is_received: bool,
    pub(super) sending_cores: AtomicUsize,
    /// The frames that were sent in all directions before the trial.
    pub(super) sent_before: u64,
}

impl Direction {
    pub(super) fn new(sink: Sink) -> Self {
        Self { sink: Mutex::new(sink), progress: Arc::default() }
    }

    pub(super) fn sink(&self) -> MutexGuard<'_, Sink> {
        self.sink.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Worker {
    /// Runs this core's part of a trial. Returns what it has sent in each direction.
    pub(super) fn run(&mut self, trial: &Trial<'_>) -> (Vec<Offered>, Conditions) {
        let meter = CpuShareMeter::start();
        let (mut offered, longest_gap) = self.send(trial);
        let conditions = meter.stop(longest_gap);
        trial.sending_cores.fetch_sub(1, Ordering::Release);
        while trial.sending_cores.load(Ordering::Acquire) > 0 {
            self.io.receive(trial.directions, false);
        }
        self.io.drain(trial);
        if let Some(dialogue) = &mut self.io.dialogue {
            offered[0].connections = dialogue.client.as_mut().map(Client::take_counts);
            let Offered { seconds, is_interrupted, .. } = offered[0];
            offered.push(Offered { seconds, is_interrupted, ..dialogue.take_offered() });
        }
        (offered, conditions)
    }

    /// The sequence number of this core's next frame in a direction, unless that is a replay.
    pub(super) fn next_sequence(&self, direction: usize) -> Option<u32> {
        match self.lanes.get(direction) {
            Some(lane) => lane.source.stream().map(Stream::next_sequence),
            None => self.io.dialogue.as_ref().map(|dialogue| dialogue.next_sequence()),
        }
    }

    /// Also returns the longest time between two rounds, in cycles.
    fn send(&mut self, trial: &Trial<'_>) -> (Vec<Offered>, u64) {
        let Self { io, lanes } = self;
        let start = |lane| io.start_sender(lane, trial);
        let mut senders: Vec<_> = lanes.iter_mut().map(start).collect();
        let (mut last, mut longest_gap) = (Instant::now(), 0);
        while !senders.iter().all(Sender::is_done) {
            for (sender, direction) in senders.iter_mut().zip(trial.directions) {
                let now = Instant::now();
                longest_gap = longest_gap.max(now.0.saturating_sub(last.0));
                last = now;
                if trial.cancel.is_cancelled() {
                    sender.interrupt(now);
                }
                io.send_due(sender, direction, now);
                io.receive(trial.directions, false);
            }
        }
        (senders.into_iter().map(|sender| sender.finish(&mut io.pool)).collect(), longest_gap)
    }
}

impl CoreIo {
    pub(super) fn new(pool: Pool, ports: Vec<CorePort>) -> Self {
        Self { pool, ports, batch: Vec::with_capacity(2 * BATCH_SIZE), dialogue: None }
    }

    pub(super) fn transmit_side(&mut self, port: usize) -> Option<Transmit<'_>> {
        let port = &mut *self.ports.get_mut(port)?.port;
        let client = self.dialogue.as_mut().and_then(|dialogue| dialogue.client.as_mut());
        Some(Transmit { pool: &mut self.pool, port, batch: &mut self.batch, client })
    }

    /// Gives buffers to all queues, and discards what has arrived. Without buffers, a zero-copy
    /// queue also drops the host's frames.
    pub(super) fn start_queues(&mut self) {
        let Self { pool, ports, batch, .. } = self;
        for CorePort { port, counters, .. } in ports {
            port.receive(pool, batch, BATCH_SIZE, Nanos::default(), counters);
            batch.drain(..).for_each(|packet| pool.give(packet.into_frame()));
        }
    }

    pub(super) fn has_receiving_port(&self) -> bool {
        self.ports.iter().any(|port| port.receives.is_some())
    }

    /// Receives and verifies the waiting frames of each port.
    #[inline]
    pub(super) fn receive(&mut self, directions: &[Direction], is_late: bool) {
        self.pool.collect();
        for index in 0..self.ports.len() {
            let Some(direction) = self.ports[index].receives else { continue };
            for _ in 0..MAX_RECEIVE_BATCHES {
                let count = self.receive_batch(index, directions, direction, is_late);
                if let Some(dialogue) = &mut self.dialogue {
                    dialogue.flush(&mut self.ports, &mut self.pool, &directions[1].progress);
                }
                if count < BATCH_SIZE {
                    break;
                }
            }
        }
    }

    /// Closes the ports, and returns the pool with their buffers.
    pub(super) fn close(self) -> Pool {
        let Self { mut pool, ports, .. } = self;
        let close = |entry: CorePort| {
            let mut frames = Vec::new();
            entry.port.close(&mut frames);
            Ok::<_, !>(frames)
        };
        // Closing a socket waits for an RCU grace period, which concurrent calls share.
        let Ok(frames) = parallel_map(ports, close);
        frames.into_iter().flatten().for_each(|frame| pool.give(frame));
        pool
    }

    fn start_sender<'a>(&mut self, lane: &'a mut Lane, trial: &Trial<'_>) -> Sender<'a> {
        let io = self.transmit_side(lane.port);
        Sender::new(lane, trial.plan, io.as_ref(), trial.is_received)
    }

    #[inline]
    fn send_due(&mut self, sender: &mut Sender<'_>, direction: &Direction, now: Instant) {
        let Some(mut io) = self.transmit_side(sender.lane.port) else { return sender.abandon() };
        let batch = sender.send_due(&mut io, now);
        if batch.built == 0 {
            return;
        }
        direction.progress.add_sent(batch.sent);
        if matches!(sender.lane.source, Source::Replay(_)) {
            direction.sink().add_replayed(batch.built);
        }
    }

    #[inline]
    fn receive_batch(
        &mut self,
        index: usize,
        directions: &[Direction],
        number: usize,
        is_late: bool,
    ) -> usize {
        let Self { pool, ports, batch, dialogue } = self;
        let direction = &directions[number];
        let CorePort { port, counters, .. } = &mut ports[index];
        port.receive(pool, batch, BATCH_SIZE, Nanos::default(), counters);
        let count = batch.len();
        if count > 0 {
            let time = ArrivalTime { now: Instant::now(), is_late };
            let mut sink = direction.sink();
            let before = sink.arrivals();
            for packet in batch.drain(..) {
                sink.take_at(&packet, time, &mut |frame, stamp| {
                    if let Some(dialogue) = dialogue {
                        dialogue.take(number, frame, stamp, pool);
                    }
                });
                pool.give(packet.into_frame());
            }
            if let Some(dialogue) = dialogue {
                dialogue.count_built(&directions[1].progress);
            }
            direction.progress.add_received(before, sink.arrivals());
        }
        count
    }

    /// Receives the frames still in flight, until all have arrived or the timeouts have passed.
    fn drain(&mut self, trial: &Trial<'_>) {
        if self.ports.iter().all(|port| port.receives.is_none()) {
            return;
        }
        let Timeouts { drain, late, marks_late } = trial.timeouts;
        let (late_wait, duplicate_wait) =
            (to_cycles(late), to_cycles(late / DUPLICATE_WAIT_DIVISOR));
        let mut last_arrival = Instant::now().0;
        let deadline = last_arrival.saturating_add(to_cycles(drain));
        let (mut accounted, mut is_late) = (0, false);
        loop {
            // The clock is read before the queues, so that a stall of this thread cannot make a
            // waiting frame late or lost.
            let now = Instant::now().0;
            self.receive(trial.directions, is_late);
            is_late = marks_late && now >= deadline;
            let before = std::mem::replace(&mut accounted, trial.accounted());
            if accounted > before {
                last_arrival = now;
            }
            let end = match accounted + trial.sent_before >= total_sent(trial.directions) {
                true => last_arrival.saturating_add(duplicate_wait),
                false => last_arrival.max(deadline).saturating_add(late_wait),
            };
            if now >= end {
                return;
            }
        }
    }
}

impl Trial<'_> {
    fn accounted(&self) -> u64 {
        self.directions.iter().map(|direction| direction.sink().tally().accounted()).sum()
    }
}

/// The frames that were sent in all directions and trials.
pub(super) fn total_sent(directions: &[Direction]) -> u64 {
    directions.iter().map(|direction| direction.progress.sent()).sum()
}
