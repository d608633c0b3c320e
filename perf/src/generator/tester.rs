//! The generator's send and receive loop. One thread does both, so no frame waits for another
//! thread and both ends use the same clock.

use std::time::Duration;

use dataplane::counters::PortCounters;
use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Frame, Packet, Pool};
use dataplane::port::Port;
use dataplane::time::Nanos;
use hdrhistogram::Histogram;

use super::pace::{Pacer, duration, to_cycles};
use super::replay::Replay;
use super::sink::{Arrivals, Sink};
use super::stamp::Instant;
use super::stream::Stream;
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::pipeline::measure::CpuShareMeter;
#[doc(hidden)]
pub use crate::released::generator::tester::*;

/// Frames that are sent, and taken, at a time.
const BATCH: usize = 64;

/// The tester's frames are of no port.
const PORT: PortId = PortId(0);

/// The default wait for frames after the last arrival. RFC 2544, section 23 specifies two seconds,
/// for devices that buffer that long.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// What is sent.
#[derive(Debug)]
pub enum Source {
    /// Frames that are made.
    Stream(Box<Stream>),
    /// Frames of a capture, at their own times.
    Replay(Replay),
}

/// How much is sent, and how fast.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Plan {
    /// Frames per second; `None` for as many as go. A replay has its own times.
    pub rate: Option<f64>,
    /// Frames that leave together, at least one.
    pub burst: u64,
    /// When it ends.
    pub amount: Amount,
}

/// When sending ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Amount {
    /// After so long.
    Time(Duration),
    /// After so many frames.
    Frames(u64),
}

/// What came of a plan.
#[derive(Clone, Debug)]
pub struct Run {
    /// Frames that were due.
    pub intended: u64,
    /// Frames that the first device took.
    pub sent: u64,
    /// From the first frame until the last was sent, in seconds.
    pub seconds: f64,
    /// Frames that arrived, and that the kernel has lost since the tester was late: the subject is not to be
    /// blamed for them.
    pub missed: u64,
    /// What arrived.
    pub arrivals: Arrivals,
    /// From the moment at which each was due until it was taken, in clocks.
    pub latencies: Histogram<u64>,
    /// How undisturbed the tester was.
    pub conditions: Conditions,
}

/// The packet memory and ports of a tester.
pub struct TesterIo {
    /// Memory for its frames.
    pub pool: Pool,
    /// The port to send by, and all others at which frames may arrive.
    pub ports: Vec<Box<dyn Port>>,
}

/// The generator and the sink.
pub struct Tester {
    pool: Pool,
    ports: Vec<Box<dyn Port>>,
    source: Source,
    sink: Sink,
    batch: Vec<Packet>,
    /// Frames of each packet that is sent.
    train: u64,
    counters: PortCounters,
    pub(super) drain_timeout: Duration,
}

impl Source {
    /// The next frames, if they are due and there is memory: one, or a train of so many.
    #[inline(always)]
    fn next(
        &mut self,
        pool: &mut Pool,
        pace: &mut Pacer,
        (now, count): (Instant, u64),
    ) -> Option<Packet> {
        match self {
            Self::Stream(stream) => {
                let room = stream.longest() * usize::try_from(count).unwrap_or(1);
                let mut packet = Packet::with_room(pool, PORT, room).ok()?;
                let Some(due) = pace.next(now, count) else {
                    pool.give(packet.into_frame());
                    return None;
                };
                let length = match u32::try_from(count) {
                    Ok(0 | 1) | Err(_) => stream.write(packet.room(), due),
                    Ok(count) => {
                        let (length, offload) = stream.write_train(packet.room(), due, count);
                        packet.offload = offload;
                        length
                    }
                };
                let fits = packet.set_len(length);
                debug_assert!(fits, "there is room for the longest");
                Some(packet)
            }
            Self::Replay(replay) => {
                let packet = Packet::holding(pool, PORT, replay.due(now)?).ok()?;
                replay.advance();
                Some(packet)
            }
        }
    }

    /// Bytes of a frame, on average.
    pub fn mean_len(&self) -> f64 {
        match self {
            Self::Stream(stream) => stream.mean_len(),
            Self::Replay(replay) => replay.mean_len(),
        }
    }

    /// Station addresses that the frames are for, if they are known before.
    pub fn destinations(&self) -> Vec<MacAddr> {
        match self {
            Self::Stream(stream) => stream.destinations(),
            Self::Replay(_) => Vec::new(),
        }
    }

    fn rewind(&mut self) {
        if let Self::Replay(replay) = self {
            replay.rewind();
        }
    }

    /// Whether there will be no more frames.
    fn is_over(&self) -> bool {
        matches!(self, Self::Replay(replay) if replay.is_over())
    }
}

impl Plan {
    /// Frames that it has, if that is known before.
    fn planned(&self) -> u64 {
        match (self.amount, self.rate) {
            (Amount::Frames(count), _) => count,
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "it saturates"
            )]
            (Amount::Time(time), Some(rate)) => (time.as_secs_f64() * rate) as u64,
            (Amount::Time(_), None) => 0,
        }
    }
}

impl Amount {
    /// Frames that may still be sent after so much time and so many frames.
    #[inline(always)]
    fn left(self, passed: Duration, sent: u64) -> u64 {
        match self {
            Self::Time(time) if passed >= time => 0,
            Self::Time(_) => u64::MAX,
            Self::Frames(count) => count.saturating_sub(sent),
        }
    }
}

impl Run {
    /// Frames that were due and did not arrive.
    pub fn lost(&self) -> u64 {
        self.intended.saturating_sub(self.arrivals.received)
    }
}

impl Tester {
    /// Sends what `source` makes by the first port, and judges what comes by any of them.
    pub fn new(TesterIo { pool, ports }: TesterIo, source: Source) -> Self {
        let sink = match &source {
            Source::Stream(stream) => Sink::new(stream.run(), stream.flows()),
            Source::Replay(_) => Sink::of_strangers(),
        };
        let batch = Vec::with_capacity(BATCH);
        Self {
            pool,
            ports,
            source,
            sink,
            batch,
            train: 1,
            counters: PortCounters::default(),
            drain_timeout: DRAIN_TIMEOUT,
        }
    }

    /// Carries a plan out. What was on its way before is forgotten first.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        while self.take() > 0 {}
        self.sink.reset();
        self.source.rewind();
        let watch = CpuShareMeter::start();
        let mut pace = Pacer::new(plan.rate, plan.burst);
        self.train = self.longest_train().min(plan.burst).max(1);
        let (mut intended, mut sent) = (0, 0);
        let (start, mut last, mut longest_gap) = (pace.start(), pace.start(), 0);
        while !cancel.is_cancelled() {
            let now = Instant::now();
            longest_gap = longest_gap.max(now.0 - last.0);
            last = now;
            let left = plan.amount.left(duration(now.0 - start.0), intended);
            if left == 0 || self.source.is_over() {
                break;
            }
            let made = self.make(&mut pace, now, left);
            intended += made;
            sent += self.send(made);
            self.take();
        }
        let seconds = duration(last.0 - start.0).as_secs_f64();
        let conditions = watch.stop(longest_gap);
        self.settle(sent);
        let (arrivals, latencies) = (self.sink.arrivals(), self.sink.latencies().clone());
        // A capture can end before the plan does.
        let intended = if self.source.is_over() { intended } else { intended.max(plan.planned()) };
        Run { intended, sent, seconds, missed: 0, arrivals, latencies, conditions }
    }

    /// How many frames of a burst can go as a super-packet, which the kernel cuts.
    fn longest_train(&self) -> u64 {
        match (&self.source, self.ports.first()) {
            (Source::Stream(stream), Some(out)) if out.capabilities().udp_gso => {
                stream.train().into()
            }
            _ => 1,
        }
    }

    /// Makes the frames that are due, at most so many and a batch, and answers how many there are.
    fn make(&mut self, pace: &mut Pacer, now: Instant, most: u64) -> u64 {
        let Self { pool, source, batch, train, .. } = self;
        let (most, mut made) = (most.min(BATCH as u64), 0);
        while made < most {
            let each = most.min(*train);
            let Some(packet) = source.next(pool, pace, (now, each)) else { break };
            batch.push(packet);
            made += each;
        }
        made
    }

    /// Answers how many of `made` frames the device took.
    fn send(&mut self, made: u64) -> u64 {
        let Some(out) = self.ports.first_mut().filter(|_| made > 0) else { return 0 };
        let refused = out.transmit(&mut self.pool, &mut self.batch);
        made.saturating_sub((refused.full + refused.failed) * self.train)
    }

    /// Judges a batch of each port; answers how many frames there were.
    fn take(&mut self) -> usize {
        let Self { pool, ports, sink, batch, counters, .. } = self;
        let mut taken = 0;
        pool.collect();
        for port in ports {
            port.receive(pool, batch, BATCH, Nanos::default(), counters);
            let now = Instant::now();
            taken += batch.len();
            for packet in batch.drain(..) {
                sink.take(&packet, now);
                pool.give(packet.into_frame());
            }
        }
        taken
    }

    /// Takes what is still on its way.
    fn settle(&mut self, sent: u64) {
        let mut last = Instant::now();
        let timeout = to_cycles(self.drain_timeout);
        while self.sink.arrivals().received < sent {
            // The clock is read first, so that a delay of this thread cannot count as a loss.
            let (now, before) = (Instant::now(), self.sink.arrivals().received);
            self.take();
            if self.sink.arrivals().received > before {
                last = now;
            } else if now.0 - last.0 >= timeout {
                break;
            }
        }
    }

    /// Lets the ports go; answers the memory, with the frames that they had.
    pub fn close(self) -> Pool {
        let Self { mut pool, ports, .. } = self;
        let mut frames: Vec<Frame> = Vec::new();
        ports.into_iter().for_each(|port| port.close(&mut frames));
        frames.into_iter().for_each(|frame| pool.give(frame));
        pool
    }
}
