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

/// Packets that wait in one direction on one worker, at most; the rest waits in the device.
const MAX_QUEUED: usize = 512;
/// The minimum time between two checks for due packets: those due meanwhile go together.
const MIN_TIMER_INTERVAL: Nanos = Nanos(100_000);

/// What may pass by a port. Shared by its queues, and changed while they are in use.
#[derive(Debug, Default)]
pub struct Limits {
    /// What its device gives.
    pub received: Meter,
    /// What its device gets.
    pub transmitted: Meter,
}

/// A queue of a port with [`Limits`].
pub struct Limited {
    port: Box<dyn Port>,
    limits: Arc<Limits>,
    /// The zero of the worker's time.
    origin: Instant,
    /// Whether the port is asked only when something is readable, else in every turn.
    is_watched: bool,
    timer: Timer,
    /// When the timer goes off, or went off without the port having been asked since.
    wakes: Option<Nanos>,
    received: DelayQueue,
    transmitted: DelayQueue,
    /// What the device has just given; empty between calls.
    fresh: Vec<Packet>,
}

/// What makes a port readable when something is due.
#[derive(Debug)]
pub struct Timer(OwnedFd);

impl Timer {
    /// A timer that does not go off yet.
    ///
    /// # Errors
    ///
    /// If the system has none left.
    pub fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self(timerfd_create(TimerfdClockId::Monotonic, flags)?))
    }

    /// Has it go off after a while. The kernel has no reason to refuse that.
    fn set(&self, after: Duration) {
        let tv_sec = i64::try_from(after.as_secs()).unwrap_or(i64::MAX);
        let it_value = Timespec { tv_sec, tv_nsec: after.subsec_nanos().into() };
        let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value };
        let _ = timerfd_settime(&self.0, TimerfdTimerFlags::empty(), &once);
    }
}

/// Packets that wait, in their order, each with the time at which it may go on, by the rates of this edition.
struct DelayQueue(VecDeque<(Nanos, Packet)>, u64);

impl DelayQueue {
    fn new() -> Self {
        Self(VecDeque::with_capacity(MAX_QUEUED), 0)
    }

    /// Has what waits by other rates than the meter's wait no longer.
    fn follow(&mut self, meter: &Meter) {
        let edition = meter.edition();
        if self.1 != edition {
            self.1 = edition;
            self.0.iter_mut().for_each(|(at, _)| *at = Nanos(0));
        }
    }

    fn room(&self) -> usize {
        MAX_QUEUED - self.0.len().min(MAX_QUEUED)
    }

    fn next(&self) -> Option<Nanos> {
        self.0.front().map(|(at, _)| *at)
    }

    /// The first one, if its time has come.
    fn take(&mut self, now: Nanos) -> Option<Packet> {
        self.0.pop_front_if(|(at, _)| *at <= now).map(|(_, packet)| packet)
    }
}

impl Limited {
    /// `port` with these limits, on a worker whose time begins at `origin`.
    pub fn new(port: Box<dyn Port>, limits: Arc<Limits>, timer: Timer, origin: Instant) -> Self {
        let is_watched = !port.readiness().is_empty();
        let (wakes, fresh) = (None, Vec::with_capacity(MAX_QUEUED));
        let (received, transmitted) = (DelayQueue::new(), DelayQueue::new());
        Self { port, limits, origin, is_watched, timer, wakes, received, transmitted, fresh }
    }

    /// Hands over what waited for its time, and counts it: before, it had not left.
    fn transmit_due(&mut self, pool: &mut Pool, now: Nanos, counters: &PortCounters) {
        let mut due = std::mem::take(&mut self.fresh);
        let mut bytes = 0;
        while let Some(packet) = self.transmitted.take(now) {
            bytes += packet.len() as u64;
            due.push(packet);
        }
        if !due.is_empty() {
            let packets = due.len() as u64;
            self.port.transmit(pool, &mut due).count((packets, bytes), counters);
        }
        self.fresh = due;
    }

    /// When the first packet that waits may go on.
    fn next(&self) -> Option<Nanos> {
        [self.received.next(), self.transmitted.next()].into_iter().flatten().min()
    }

    /// Has the timer go off when the next packet is due. One that has gone off is left alone: setting it takes back that
    /// the port is readable, and a busy worker would never hear of it.
    fn wake(&mut self, now: Nanos) {
        let Some(next) = self.next().map(|next| next.max(Nanos(now.0 + MIN_TIMER_INTERVAL.0)))
        else {
            return;
        };
        if self.wakes.is_none_or(|wakes| next < wakes) {
            self.wakes = Some(next);
            self.timer.set(next.since(now).into());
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
        self.wakes.take_if(|wakes| *wakes <= now);
        self.received.follow(&self.limits.received);
        self.transmitted.follow(&self.limits.transmitted);
        self.transmit_due(pool, now, counters);
        let mut fresh = std::mem::take(&mut self.fresh);
        let mut intake = match budget.min(self.received.room()) {
            // What waits here makes the port readable again.
            0 => ReceiveStatus::Empty,
            room => self.port.receive(pool, &mut fresh, room, now, counters),
        };
        let (meter, held) = (&self.limits.received, &mut self.received.0);
        drain_each(&mut fresh, |packet| match meter.reserve(size(&packet), now) {
            Some(at) => held.push_back((at, packet)),
            None => {
                counters.drops.of(drops::OVER_LIMIT).add(1);
                pool.give(packet.into_frame());
            }
        });
        self.fresh = fresh;
        batch.extend(std::iter::from_fn(|| self.received.take(now)).take(budget));
        self.wake(now);
        if intake == ReceiveStatus::Empty && !self.is_watched && self.next().is_some() {
            intake = ReceiveStatus::More;
        }
        intake
    }

    fn transmit(&mut self, pool: &mut Pool, packets: &mut Vec<Packet>) -> Refused {
        let now = Nanos::from(self.origin.elapsed());
        let mut refused = Refused::default();
        let (meter, held) = (&self.limits.transmitted, &mut self.transmitted);
        held.follow(meter);
        let mut due = std::mem::take(&mut self.fresh);
        drain_each(packets, |packet| {
            // What has no room takes nothing of the rate, or a flood would leave none of it.
            let at = (held.room() > 0).then(|| meter.reserve(size(&packet), now));
            match at.flatten() {
                Some(at) if at <= now && held.0.is_empty() => due.push(packet),
                Some(at) => {
                    refused.held(&packet);
                    held.0.push_back((at, packet));
                }
                None => {
                    refused.limited(&packet);
                    pool.give(packet.into_frame());
                }
            }
        });
        if !due.is_empty() {
            refused.add(self.port.transmit(pool, &mut due));
        }
        self.fresh = due;
        self.wake(now);
        refused
    }

    fn capabilities(&self) -> Capabilities {
        self.port.capabilities()
    }

    fn readiness(&self) -> Vec<BorrowedFd<'_>> {
        let mut devices = self.port.readiness();
        if self.is_watched {
            devices.push(self.timer.0.as_fd());
        }
        devices
    }

    fn leftover(
        &mut self,
        pool: &mut Pool,
        batch: &mut Vec<Packet>,
        budget: usize,
        counters: &PortCounters,
    ) {
        // Rather too early than not at all.
        let now = Nanos(u64::MAX);
        self.transmit_due(pool, now, counters);
        batch.extend(std::iter::from_fn(|| self.received.take(now)).take(budget));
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
        let Self { port, received, transmitted, .. } = *self;
        let held = received.0.into_iter().chain(transmitted.0);
        frames.extend(held.map(|(_, packet)| packet.into_frame()));
        port.close(frames);
    }
}

/// Bytes and packets as they are on a wire: a super-packet counts as its segments.
fn size(packet: &Packet) -> (u64, u64) {
    let cut =
        packet.offload.is_super().then(|| Segmentation::plan(packet.data(), packet.offload).ok());
    match cut.flatten() {
        Some(cut) => (cut.total_len() as u64, cut.count() as u64),
        None => (packet.len() as u64, 1),
    }
}

#[cfg(test)]
mod tests;
