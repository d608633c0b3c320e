//! The generator's send and receive loop. One thread does both, so no frame waits for another
//! thread and both ends use the same clock.

use std::time::Duration;

use dataplane::counters::PortCounters;
use dataplane::ids::{MacAddr, PortId};
use dataplane::memory::{Frame, Packet, Pool};
use dataplane::port::Port;
use dataplane::time::Nanos;
use hdrhistogram::Histogram;

use super::pace::{Pacer, to_cycles, to_duration, truncate};
use super::replay::Replay;
use super::sink::{Arrivals, Sink};
use super::stamp::Instant;
use super::stream::Stream;
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::pipeline::measure::CpuShareMeter;
#[doc(hidden)]
pub use crate::released::generator::tester::*;

const BATCH_SIZE: usize = 64;

/// A placeholder for the ingress port of generated frames.
const INGRESS_PORT: PortId = PortId(0);

/// The default wait for frames after the last arrival. RFC 2544, section 23 specifies two seconds,
/// for devices that buffer that long.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// How often the sink is read while a switch is timed. Each read takes the ring's cache lines from
/// the switch's core.
const POLL_INTERVAL: Duration = Duration::from_micros(30);

/// The source of the frames to send.
#[derive(Debug)]
pub enum Source {
    /// Generated frames.
    Stream(Box<Stream>),
    /// The frames of a capture, with their original timing.
    Replay(Replay),
}

/// The rate, burst size and length of a run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Plan {
    /// Frames per second; `None` for the maximum rate. A replay uses its own timing.
    pub rate: Option<f64>,
    /// Frames per burst, at least one.
    pub burst: u64,
    /// The duration or frame count after which sending stops.
    pub amount: Amount,
}

/// The length of a run: a duration or a number of frames.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Amount {
    /// After this duration.
    Time(Duration),
    /// After this number of frames.
    Frames(u64),
}

/// The counters and latencies of one run of the packet generator.
#[derive(Clone, Debug)]
pub struct Run {
    /// The number of frames that were scheduled to be sent.
    pub intended: u64,
    /// Frames that the sending device accepted.
    pub sent: u64,
    /// The time from the first sent frame to the last, in seconds.
    pub seconds: f64,
    /// Frames that arrived but were dropped because the tester fell behind. The system under test
    /// did not lose them.
    pub missed: u64,
    /// The counters of received frames.
    pub arrivals: Arrivals,
    /// Latency from each frame's scheduled send time to its reception, in cycles.
    pub latencies: Histogram<u64>,
    /// The scheduling conditions of the tester's thread.
    pub conditions: Conditions,
}

/// The packet memory and ports of a packet generator and its sink.
pub struct TesterIo {
    /// The buffer pool for the tester's frames.
    pub pool: Pool,
    /// The sending port, followed by all other ports at which frames may arrive.
    pub ports: Vec<Box<dyn Port>>,
}

/// A packet generator combined with the sink that verifies its frames.
pub struct Tester {
    pool: Pool,
    ports: Vec<Box<dyn Port>>,
    source: Source,
    sink: Sink,
    batch: Vec<Packet>,
    /// Frames per sent packet: more than one with GSO.
    gso_segments: u64,
    counters: PortCounters,
    pub(super) drain_timeout: Duration,
    /// Frames that arrive this long after a run's end count as lost.
    pub(super) max_delay: Option<Duration>,
}

impl Source {
    /// Builds the next packet, if it is due and a buffer is free: a single frame, or a GSO packet
    /// of `count` frames.
    #[inline(always)]
    fn next_packet(
        &mut self,
        pool: &mut Pool,
        pacer: &mut Pacer,
        now: Instant,
        count: u64,
    ) -> Option<Packet> {
        match self {
            Self::Stream(stream) => {
                let capacity = stream.longest() * usize::try_from(count).unwrap_or(1);
                let mut packet = Packet::with_room(pool, INGRESS_PORT, capacity).ok()?;
                let Some(due) = pacer.next_due(now, count) else {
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
                let has_room = packet.set_len(length);
                debug_assert!(has_room, "there is room for the longest");
                Some(packet)
            }
            Self::Replay(replay) => {
                let packet = Packet::holding(pool, INGRESS_PORT, replay.due_frame(now)?).ok()?;
                replay.advance();
                Some(packet)
            }
        }
    }

    /// The mean frame length in bytes.
    pub fn mean_len(&self) -> f64 {
        match self {
            Self::Stream(stream) => stream.mean_len(),
            Self::Replay(replay) => replay.mean_len(),
        }
    }

    /// The destination MAC addresses; empty for a replay.
    pub fn destinations(&self) -> Vec<MacAddr> {
        match self {
            Self::Stream(stream) => stream.destinations(),
            Self::Replay(_) => Vec::new(),
        }
    }

    fn is_exhausted(&self) -> bool {
        matches!(self, Self::Replay(replay) if replay.is_finished())
    }
}

impl Plan {
    /// The number of frames to send, or zero if that is not known in advance.
    fn frame_count(&self) -> u64 {
        match (self.amount, self.rate) {
            (Amount::Frames(count), _) => count,
            (Amount::Time(time), Some(rate)) => truncate(time.as_secs_f64() * rate),
            (Amount::Time(_), None) => 0,
        }
    }
}

impl Amount {
    #[inline(always)]
    fn frames_left(self, elapsed: Duration, sent: u64) -> u64 {
        match self {
            Self::Time(time) if elapsed >= time => 0,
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
    /// Creates a tester that sends from `source` on the first port, and verifies what arrives on
    /// any port.
    pub fn new(TesterIo { pool, ports }: TesterIo, source: Source) -> Self {
        let sink = match &source {
            Source::Stream(stream) => Sink::new(stream.run(), stream.flows()),
            Source::Replay(_) => Sink::of_strangers(),
        };
        let (batch, counters) = (Vec::with_capacity(BATCH_SIZE), PortCounters::default());
        let drain_timeout = DRAIN_TIMEOUT;
        Self {
            pool,
            ports,
            source,
            sink,
            batch,
            gso_segments: 1,
            counters,
            drain_timeout,
            max_delay: None,
        }
    }

    /// Sends and receives traffic as `plan` specifies. Frames that earlier runs left in the receive
    /// queues are discarded first.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        while self.receive() > 0 {}
        self.sink.reset();
        if let Source::Replay(replay) = &mut self.source {
            replay.rewind();
        }
        let meter = CpuShareMeter::start();
        let mut pacer = Pacer::new(dataplane::cpu::tsc_frequency(), plan.rate, plan.burst);
        self.gso_segments = self.max_gso_segments().min(plan.burst).max(1);
        let (mut intended, mut sent) = (0, 0);
        let (start, mut last, mut longest_gap) = (pacer.start, pacer.start, 0);
        while !cancel.is_cancelled() {
            let now = Instant::now();
            longest_gap = longest_gap.max(now.0 - last.0);
            last = now;
            let remaining = plan.amount.frames_left(to_duration(now.0 - start.0), intended);
            if remaining == 0 || self.source.is_exhausted() {
                break;
            }
            let batch_len = self.build_batch(&mut pacer, now, remaining);
            intended += batch_len;
            sent += self.send(batch_len);
            self.receive();
        }
        // If this thread is descheduled at the end, the last frames are sent late, as after any
        // other stall. A backlog of more than a batch means that the load was not offered, and
        // counts as lost.
        let overdue_frames = plan.frame_count().saturating_sub(intended);
        if overdue_frames <= BATCH_SIZE as u64 && !cancel.is_cancelled() {
            let batch_len = self.build_batch(&mut pacer, last, overdue_frames);
            intended += batch_len;
            sent += self.send(batch_len);
        }
        let seconds = to_duration(last.0 - start.0).as_secs_f64();
        let conditions = meter.stop(longest_gap);
        let timely_arrivals = self.max_delay.map(|delay| self.receive_for(delay));
        self.drain(sent);
        let arrivals = timely_arrivals.unwrap_or(self.sink.arrivals());
        let latencies = self.sink.latencies().clone();
        // A replayed capture can end before the planned number of frames; the remainder does not
        // count as scheduled.
        let intended =
            if self.source.is_exhausted() { intended } else { intended.max(plan.frame_count()) };
        Run { intended, sent, seconds, missed: 0, arrivals, latencies, conditions }
    }

    fn max_gso_segments(&self) -> u64 {
        match (&self.source, self.ports.first()) {
            (Source::Stream(stream), Some(port)) if port.capabilities().udp_gso => {
                stream.train().into()
            }
            _ => 1,
        }
    }

    /// Builds the frames that are due, up to `limit` and one batch, and returns their number.
    fn build_batch(&mut self, pacer: &mut Pacer, now: Instant, limit: u64) -> u64 {
        let Self { pool, source, batch, gso_segments, .. } = self;
        let mut frame_count = 0;
        while frame_count < limit.min(BATCH_SIZE as u64) {
            let segments = (limit - frame_count).min(*gso_segments);
            let Some(packet) = source.next_packet(pool, pacer, now, segments) else { break };
            batch.push(packet);
            frame_count += segments;
        }
        frame_count
    }

    /// Transmits the batch of `frame_count` frames, and returns how many the device accepted.
    fn send(&mut self, frame_count: u64) -> u64 {
        let Some(port) = self.ports.first_mut().filter(|_| frame_count > 0) else { return 0 };
        let drops = port.transmit(&mut self.pool, &mut self.batch);
        frame_count.saturating_sub((drops.full + drops.failed) * self.gso_segments)
    }

    /// Receives and verifies one batch from each port, and returns the number of frames.
    fn receive(&mut self) -> usize {
        let Self { pool, ports, sink, batch, counters, .. } = self;
        let mut received = 0;
        pool.collect();
        for port in ports {
            port.receive(pool, batch, BATCH_SIZE, Nanos::default(), counters);
            let now = Instant::now();
            received += batch.len();
            for packet in batch.drain(..) {
                sink.take(&packet, now);
                pool.give(packet.into_frame());
            }
        }
        received
    }

    fn receive_for(&mut self, time: Duration) -> Arrivals {
        let end = Instant::now().0 + to_cycles(time);
        while Instant::now().0 < end {
            self.receive();
        }
        self.sink.arrivals()
    }

    /// Receives the frames still in flight, until all have arrived or the drain timeout passes.
    fn drain(&mut self, sent: u64) {
        let mut last_arrival = Instant::now();
        let timeout = to_cycles(self.drain_timeout);
        while self.sink.arrivals().received < sent {
            // The clock is read first, so that a delay of this thread cannot count as a loss.
            let (now, before) = (Instant::now(), self.sink.arrivals().received);
            self.receive();
            if self.sink.arrivals().received > before {
                last_arrival = now;
            } else if now.0 - last_arrival.0 >= timeout {
                break;
            }
        }
    }

    pub(super) fn count_only(&mut self) {
        self.sink = Sink::of_strangers();
    }

    /// Receives until `count` frames have arrived since the last run began, and none is waiting.
    /// Returns their number and the time; `None` if they do not arrive.
    pub(super) fn wait_for(&mut self, count: u64) -> Option<(u64, Instant)> {
        let deadline = Instant::now().0 + to_cycles(4 * self.drain_timeout);
        loop {
            while self.receive() >= BATCH_SIZE {}
            let now = Instant::now();
            let received = self.sink.arrivals().received;
            if received >= count {
                return Some((received, now));
            }
            if now.0 > deadline {
                return None;
            }
            let next_poll = now.0 + to_cycles(POLL_INTERVAL);
            while Instant::now().0 < next_poll {
                std::hint::spin_loop();
            }
        }
    }

    /// Closes the ports, and returns the pool with their buffers.
    pub fn close(self) -> Pool {
        let Self { mut pool, ports, .. } = self;
        let mut frames: Vec<Frame> = Vec::new();
        ports.into_iter().for_each(|port| port.close(&mut frames));
        frames.into_iter().for_each(|frame| pool.give(frame));
        pool
    }
}
