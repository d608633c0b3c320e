//! Traffic shaping: a port wrapper that delays packets above an endpoint's rate limit, and drops
//! those that would wait too long.
//!
//! Each packet gets its departure time on arrival, so that a late worker loses none of the rate.
//! The queues of a port share one [`Meter`]. A timer makes the port readable when a packet is due,
//! so an otherwise idle worker can sleep.

mod meter;

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::{Port, ReceiveStatus, Refused};
use crate::counters::PortCounters;
use crate::drops;
use crate::memory::{Frame, Lent, Packet, Pool, drain_each};
use crate::offload::Capabilities;
use crate::time::Nanos;
use crate::wire::gso::Segmentation;

pub use meter::{Meter, Rate, Rates};

/// The maximum number of delayed packets per direction and worker. Further received packets stay in
/// the device's queue.
const MAX_QUEUED: usize = 512;
/// The minimum timer interval. Packets that become due within it are sent together.
const MIN_TIMER_INTERVAL: Nanos = Nanos(100_000);

/// A port's rate limits. Its queues share them, and they can change while in use.
#[derive(Debug, Default)]
pub struct Limits {
    /// The meter for received packets.
    pub received: Meter,
    /// The meter for transmitted packets.
    pub transmitted: Meter,
}

/// A queue of a port with [`Limits`].
pub struct Limited {
    port: Box<dyn Port>,
    limits: Arc<Limits>,
    /// The origin of the worker's clock.
    origin: Instant,
    /// Whether the worker polls the port in every iteration, rather than only when a descriptor is
    /// readable.
    is_always_polled: bool,
    timer: Timer,
    /// The timer's deadline. It stays set after expiry until the port is polled.
    deadline: Option<Nanos>,
    rx_queue: DelayQueue,
    tx_queue: DelayQueue,
    /// Scratch space for a batch; empty between calls.
    scratch_batch: Vec<Packet>,
}

/// A timerfd that makes a port readable when a packet is due.
#[derive(Debug)]
pub struct Timer(OwnedFd);

impl Timer {
    /// Creates a disarmed timer.
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self(timerfd_create(TimerfdClockId::Monotonic, flags)?))
    }

    /// Arms the timer. This cannot fail with valid arguments.
    fn arm(&self, after: Duration) {
        let tv_sec = i64::try_from(after.as_secs()).unwrap_or(i64::MAX);
        let it_value = Timespec { tv_sec, tv_nsec: after.subsec_nanos().into() };
        let one_shot = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        let _ = timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &one_shot);
    }
}

/// Delayed packets in order, with their departure times, and the version of the rate limits from
/// which those times were computed.
struct DelayQueue(VecDeque<(Nanos, Packet)>, u64);

impl DelayQueue {
    fn new() -> Self {
        Self(VecDeque::with_capacity(MAX_QUEUED), 0)
    }

    /// If the rate limit has changed, releases all queued packets at once, since their departure
    /// times are based on the old rate.
    fn apply_rate_change(&mut self, meter: &Meter) {
        let rate_version = meter.edition();
        if self.1 != rate_version {
            self.1 = rate_version;
            self.0.iter_mut().for_each(|(departure, _)| *departure = Nanos(0));
        }
    }

    fn free_capacity(&self) -> usize {
        MAX_QUEUED - self.0.len().min(MAX_QUEUED)
    }

    fn next_departure(&self) -> Option<Nanos> {
        self.0.front().map(|(departure, _)| *departure)
    }

    fn pop_due(&mut self, now: Nanos) -> Option<Packet> {
        self.0.pop_front_if(|(departure, _)| *departure <= now).map(|(_, packet)| packet)
    }
}

impl Limited {
    /// Applies `limits` to `port`, on a worker whose clock starts at `origin`.
    pub fn new(port: Box<dyn Port>, limits: Arc<Limits>, timer: Timer, origin: Instant) -> Self {
        let is_always_polled = port.readiness().is_empty() && !port.is_transmit_only();
        let deadline = None;
        let scratch_batch = Vec::with_capacity(MAX_QUEUED);
        let rx_queue = DelayQueue::new();
        let tx_queue = DelayQueue::new();
        Self {
            port,
            limits,
            origin,
            is_always_polled,
            timer,
            deadline,
            rx_queue,
            tx_queue,
            scratch_batch,
        }
    }

    /// Transmits the delayed packets that are due, and adds them to the transmit counters.
    fn transmit_due(&mut self, pool: &mut Pool, now: Nanos, counters: &PortCounters) {
        let mut due_packets = std::mem::take(&mut self.scratch_batch);
        let mut bytes = 0;
        while let Some(packet) = self.tx_queue.pop_due(now) {
            bytes += packet.len() as u64;
            due_packets.push(packet);
        }
        if !due_packets.is_empty() {
            let packets = due_packets.len() as u64;
            self.port.transmit(pool, &mut due_packets).update_counters(packets, bytes, counters);
        }
        self.scratch_batch = due_packets;
    }

    /// The earliest departure time of a delayed packet.
    fn next(&self) -> Option<Nanos> {
        [self.rx_queue.next_departure(), self.tx_queue.next_departure()].into_iter().flatten().min()
    }

    /// Arms the timer for the next due packet. An expired timer is not rearmed, because that would
    /// clear its readiness before a busy worker has noticed it.
    fn arm_timer(&mut self, now: Nanos) {
        let Some(departure) =
            self.next().map(|departure| departure.max(Nanos(now.0 + MIN_TIMER_INTERVAL.0)))
        else {
            return;
        };
        if self.deadline.is_none_or(|deadline| departure < deadline) {
            self.deadline = Some(departure);
            self.timer.arm(departure.since(now).into());
        }
    }
}

impl Port for Limited {
    fn receive(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        now: Nanos,
        counters: &PortCounters,
    ) -> ReceiveStatus {
        self.deadline.take_if(|deadline| *deadline <= now);
        self.rx_queue.apply_rate_change(&self.limits.received);
        self.tx_queue.apply_rate_change(&self.limits.transmitted);
        self.transmit_due(pool, now, counters);
        let mut scratch = std::mem::take(&mut self.scratch_batch);
        let mut status = match budget.min(self.rx_queue.free_capacity()) {
            // The delay queue is full, so receive nothing. The timer wakes the worker when a queued
            // packet is due.
            0 => ReceiveStatus::Empty,
            room => self.port.receive(pool, &mut scratch, room, now, counters),
        };
        let meter = &self.limits.received;
        let queue = &mut self.rx_queue.0;
        drain_each(&mut scratch, |packet| match meter.reserve(wire_size(&packet), now) {
            Some(departure) => queue.push_back((departure, packet)),
            None => {
                counters.drops.of(drops::OVER_LIMIT).add(1);
                pool.give(packet.into_frame());
            }
        });
        self.scratch_batch = scratch;
        batch.extend(std::iter::from_fn(|| self.rx_queue.pop_due(now)).take(budget));
        self.arm_timer(now);
        if status == ReceiveStatus::Empty && self.is_always_polled && self.next().is_some() {
            status = ReceiveStatus::More;
        }
        status
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let now = Nanos::from(self.origin.elapsed());
        let mut refused = Refused::default();
        let meter = &self.limits.transmitted;
        let queue = &mut self.tx_queue;
        queue.apply_rate_change(meter);
        let mut due_packets = std::mem::take(&mut self.scratch_batch);
        drain_each(packets, |packet| {
            // Charge the rate limit only for packets that fit the delay queue; otherwise dropped
            // packets of a flood would use up the rate.
            let departure =
                (queue.free_capacity() > 0).then(|| meter.reserve(wire_size(&packet), now));
            match departure.flatten() {
                Some(departure) if departure <= now && queue.0.is_empty() => {
                    due_packets.push(packet)
                }
                Some(departure) => {
                    refused.held(&packet);
                    queue.0.push_back((departure, packet));
                }
                None => {
                    refused.limited(&packet);
                    pool.give(packet.into_frame());
                }
            }
        });
        if !due_packets.is_empty() {
            refused.add(self.port.transmit(pool, &mut due_packets));
        }
        self.scratch_batch = due_packets;
        self.arm_timer(now);
        refused
    }

    fn capabilities(&self) -> Capabilities {
        self.port.capabilities()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        let mut readiness_fds = self.port.readiness();
        if !self.is_always_polled {
            readiness_fds.push(self.timer.0.as_fd());
        }
        readiness_fds
    }

    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        counters: &PortCounters,
    ) {
        // At a hot restart, delayed packets are released early rather than lost.
        let now = Nanos(u64::MAX);
        self.transmit_due(pool, now, counters);
        batch.extend(std::iter::from_fn(|| self.rx_queue.pop_due(now)).take(budget));
        if batch.len() < budget {
            self.port.leftover(pool, batch, budget - batch.len(), counters);
        }
    }

    fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.port.descriptors()
    }

    fn parameters(&self) -> Vec<u64> {
        self.port.parameters()
    }

    fn resume(&mut self, pool: &mut Pool, lent: &Lent) {
        self.port.resume(pool, lent);
    }

    fn close(self: Box<Self>, frames: &mut Vec<Frame>) {
        let Self { port, rx_queue, tx_queue, .. } = *self;
        let delayed = rx_queue.0.into_iter().chain(tx_queue.0);
        frames.extend(delayed.map(|(_, packet)| packet.into_frame()));
        port.close(frames);
    }
}

/// The number of bytes and packets that a packet occupies on the wire. A GSO packet counts as all
/// its segments.
fn wire_size(packet: &Packet) -> (u64, u64) {
    let plan =
        packet.offload.is_super().then(|| Segmentation::plan(packet.data(), packet.offload).ok());
    match plan.flatten() {
        Some(plan) => (plan.total_len() as u64, plan.count() as u64),
        None => (packet.len() as u64, 1),
    }
}

#[cfg(test)]
mod tests;
