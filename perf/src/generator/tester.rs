//! Runs trials: starts the cores, and collects their counters.

use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Duration;

use dataplane::ids::MacAddr;
use dataplane::memory::{Packet, Pool};
use dataplane::port::Port;
use hdrhistogram::Histogram;

use super::fingerprint::Outstanding;
use super::live::LiveRates;
use super::outcome::{Counts, DeviceCounts, Offered, Outcome};
use super::pace::{to_cycles, truncate};
use super::replay::Replay;
use super::sender::{INGRESS_PORT, Lane};
use super::sink::{Arrivals, ControlFrames, Sink};
use super::stamp::{Control, Instant};
use super::stream::{Share, Stream};
use super::worker::{CoreIo, CorePort, Direction, Trial, Worker, total_sent};
use crate::cancel::Cancel;
use crate::document::Conditions;
use crate::pipeline::measure;
use crate::threads::join;

/// How long [`Tester::run`] waits for frames after the last arrival, by default.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(50);

/// How often the sink is read while a switch is timed. Each read takes the ring's cache lines from
/// the switch's core.
const POLL_INTERVAL: Duration = Duration::from_micros(30);

/// The part of a timed trial after which [`Outcome::queue_growth`] is measured.
const FINAL_PART: f64 = 0.9;

/// The source of the frames to send.
#[derive(Debug)]
pub enum Source {
    /// Generated frames.
    Stream(Box<Stream>),
    /// The frames of a capture.
    Replay(Replay),
}

/// The rate, burst size and length of a run.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Plan {
    /// Frames per second; `None` for the maximum rate, or for a replay's own timing.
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

/// How long a trial waits for frames after it has sent the last one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    pub(super) drain: Duration,
    pub(super) late: Duration,
    /// If not, frames that arrive after `drain` count as received.
    pub(super) marks_late: bool,
}

/// The counters and latencies of one run of the packet generator. [`Outcome`] has more detail.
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
    /// Latency from sending a frame to receiving it, in cycles.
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
    /// The first one runs on the calling thread.
    workers: Vec<Worker>,
    /// The cores of the other workers.
    more_cores: Vec<usize>,
    directions: Vec<Direction>,
    pub(super) drain_timeout: Duration,
    /// Frames that arrive this long after a run's end count as lost.
    pub(super) max_delay: Option<Duration>,
}

impl Source {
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

    pub(super) fn is_exhausted(&self) -> bool {
        matches!(self, Self::Replay(replay) if replay.is_finished())
    }

    pub(super) fn stream(&self) -> Option<&Stream> {
        match self {
            Self::Stream(stream) => Some(stream),
            Self::Replay(_) => None,
        }
    }

    pub(super) fn sink(&self) -> Sink {
        match self {
            Self::Stream(stream) => Sink::of_stream(stream.signature(), stream.flows()),
            Self::Replay(replay) => Sink::of_capture(Outstanding::new(replay.fingerprints())),
        }
    }
}

impl Plan {
    /// The number of frames to send, if that is known in advance.
    pub(super) fn frame_count(&self) -> Option<u64> {
        match self.amount {
            Amount::Frames(count) => Some(count),
            // The product can be slightly below the exact integer.
            Amount::Time(time) => self.rate.map(|rate| truncate(time.as_secs_f64() * rate + 1e-6)),
        }
    }
}

impl Timeouts {
    /// Frames that arrive more than `drain` after the last one was sent are late. While frames are
    /// missing, the trial then goes on until none has arrived for `late`.
    pub const fn new(drain: Duration, late: Duration) -> Self {
        Self { drain, late, marks_late: true }
    }
}

impl Default for Timeouts {
    /// Two seconds, as in RFC 2544, section 23, and one more for late frames.
    fn default() -> Self {
        Self::new(Duration::from_secs(2), Duration::from_secs(1))
    }
}

impl Run {
    /// Frames that were due and were not received, whether or not they were sent.
    pub fn lost(&self) -> u64 {
        self.intended.saturating_sub(self.arrivals.received)
    }
}

impl Tester {
    /// Creates a tester that sends from `source` on the first port, and verifies what arrives on
    /// any port.
    pub fn new(TesterIo { pool, ports }: TesterIo, source: Source) -> Self {
        let receiving = |port| CorePort { port, receives: Some(0), counters: Arc::default() };
        let io = CoreIo::new(pool, ports.into_iter().map(receiving).collect());
        let sinks = vec![source.sink()];
        let lanes = vec![Lane { source, share: Share::ALL, port: 0, mtu: usize::MAX }];
        Self::with_workers(vec![Worker { io, lanes }], Vec::new(), sinks)
    }

    /// Sends and receives traffic as `plan` specifies. Frames of earlier runs are not counted.
    pub fn run(&mut self, plan: &Plan, cancel: &Cancel) -> Run {
        let counts = self.trial(plan, self.run_timeouts(), cancel).swap_remove(0);
        Outcome::new(counts, DeviceCounts::default()).into()
    }

    /// Closes the ports, and returns the pool with their buffers.
    pub fn close(self) -> Pool {
        Vec::from_iter(self.workers.into_iter().map(|worker| worker.io.close())).swap_remove(0)
    }

    /// There is at least one worker and one sink, and each worker sends to each sink.
    pub(super) fn with_workers(
        workers: Vec<Worker>,
        more_cores: Vec<usize>,
        sinks: Vec<Sink>,
    ) -> Self {
        let directions = sinks.into_iter().map(Direction::new).collect();
        Self { workers, more_cores, directions, drain_timeout: DRAIN_TIMEOUT, max_delay: None }
    }

    /// The timeouts of [`Tester::run`].
    pub(super) fn run_timeouts(&self) -> Timeouts {
        let drain = self.max_delay.unwrap_or_default();
        Timeouts { drain, late: self.drain_timeout, marks_late: self.max_delay.is_some() }
    }

    /// Runs one trial, and returns the counters of each direction.
    pub(super) fn trial(
        &mut self,
        plan: &Plan,
        timeouts: Timeouts,
        cancel: &Cancel,
    ) -> Vec<Counts> {
        self.start_sinks(plan);
        let results = self.run_workers(plan, timeouts, cancel);
        let worst = |worst, (_, own): &(_, Conditions)| Conditions::worse_of(worst, Some(*own));
        let conditions = results.iter().fold(None, worst).unwrap_or(results[0].1);
        let counts_of = |(index, direction): (usize, &Direction)| {
            let mut offered = Offered::default();
            results.iter().for_each(|(lanes, _)| offered.add(lanes[index]));
            let sink = direction.sink();
            let tally = self.has_receiver().then(|| sink.tally().clone());
            Counts { offered, conditions, has_stamps: sink.signature().is_some(), tally }
        };
        self.directions.iter().enumerate().map(counts_of).collect()
    }

    pub(super) fn core_count(&self) -> usize {
        self.workers.len()
    }

    /// The stream of a direction, unless that is a replay.
    pub(super) fn stream(&self, direction: usize) -> Option<&Stream> {
        self.workers[0].lanes.get(direction)?.source.stream()
    }

    pub(super) fn show_live_rates(&self) -> Option<LiveRates> {
        let totals = self.directions.iter().map(|direction| Arc::clone(&direction.progress));
        LiveRates::start(totals.collect(), self.has_receiver())
    }

    /// Sends a control frame in a direction. It is dropped if the device has no room.
    pub(super) fn send_control_frame(&mut self, direction: usize, frame: &[u8]) {
        let Worker { io, lanes } = &mut self.workers[0];
        let Some(io) = io.transmit_side(lanes[direction].port) else { return };
        io.batch.extend(Packet::holding(io.pool, INGRESS_PORT, frame));
        io.port.transmit(io.pool, io.batch);
    }

    /// The frame that checks the path of a flow, unless the direction is no stream.
    pub(super) fn probe(&self, direction: usize, flow: u32) -> Option<Vec<u8>> {
        let stream = self.stream(direction)?;
        let dialogue = self.workers[0].io.dialogue.as_ref();
        Some(match dialogue.and_then(|dialogue| dialogue.client.as_ref()) {
            Some(client) => client.probe(stream.run(), flow),
            None => stream.control_frame(Control::Probe, flow, 0),
        })
    }

    /// A probe of the longest size, if a path's MTU may be too small for it and the sender's is not.
    /// A firewall would drop one that belongs to no connection.
    pub(super) fn long_probe(&self, direction: usize) -> Option<Vec<u8>> {
        /// Every path carries packets of this size (RFC 8200, 5).
        const MIN_MTU: usize = 1280;
        let (stream, Worker { io, lanes }) = (self.stream(direction)?, &self.workers[0]);
        let has_connections = io.dialogue.as_ref().is_some_and(|it| it.client.is_some());
        let is_doubtful = (MIN_MTU + 1..=lanes[direction].mtu).contains(&stream.longest_packet());
        stream.long_probe().filter(|_| is_doubtful && !has_connections)
    }

    /// Whether the second direction answers the first.
    pub(super) fn has_answers(&self) -> bool {
        self.workers[0].io.dialogue.is_some()
    }

    pub(super) fn start_queues(&mut self) {
        self.workers.iter_mut().for_each(|worker| worker.io.start_queues());
    }

    /// Returns the control frames of a direction that have arrived since the last call.
    pub(super) fn take_control_frames(&mut self, direction: usize) -> ControlFrames {
        self.receive();
        self.directions[direction].sink().take_control_frames()
    }

    pub(super) fn count_only(&mut self) {
        *self.directions[0].sink() = Sink::of_strangers();
    }

    /// Receives until `count` frames have arrived since the last run began, and none is waiting.
    /// Returns their number and the time; `None` if they do not arrive.
    pub(super) fn wait_for(&mut self, count: u64) -> Option<(u64, Instant)> {
        let deadline = Instant::now().0 + to_cycles(4 * self.drain_timeout);
        loop {
            self.receive();
            let now = Instant::now();
            let received = self.directions[0].sink().arrivals().received;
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

    /// Receives the waiting frames of all cores on this thread. That also fills their fill rings.
    pub(super) fn receive(&mut self) {
        for worker in &mut self.workers {
            worker.io.receive(&self.directions, false);
        }
    }

    fn has_receiver(&self) -> bool {
        self.workers[0].io.ports.iter().any(|port| port.receives.is_some())
    }

    fn start_sinks(&mut self, plan: &Plan) {
        self.receive();
        for (index, direction) in self.directions.iter().enumerate() {
            let mut sink = direction.sink();
            sink.start_trial(self.workers.iter().filter_map(|worker| worker.next_sequence(index)));
            if let Amount::Time(time) = plan.amount {
                let offset = to_cycles(time.mul_f64(FINAL_PART));
                sink.set_final_part(Instant(Instant::now().0.saturating_add(offset)));
            }
        }
    }

    fn run_workers(
        &mut self,
        plan: &Plan,
        timeouts: Timeouts,
        cancel: &Cancel,
    ) -> Vec<(Vec<Offered>, Conditions)> {
        let Self { workers, more_cores, directions, .. } = self;
        let (sending_cores, sent_before) =
            (AtomicUsize::new(workers.len()), total_sent(directions));
        let is_received = workers.iter().any(|worker| worker.io.has_receiving_port());
        let trial =
            Trial { plan, timeouts, cancel, directions, is_received, sending_cores, sent_before };
        let start = Barrier::new(workers.len());
        let run = |worker: &mut Worker| {
            start.wait();
            worker.run(&trial)
        };
        let run_on = |worker, core| {
            // The core was checked at the start. If it has gone offline since, the thread shares
            // another one, which its conditions show.
            let _ = measure::pin(core);
            run(worker)
        };
        let (first, others) = workers.split_at_mut(1);
        thread::scope(|scope| {
            let spawn = |(worker, &core)| scope.spawn(move || run_on(worker, core));
            let threads: Vec<_> = others.iter_mut().zip(&*more_cores).map(spawn).collect();
            let first = run(&mut first[0]);
            [first].into_iter().chain(threads.into_iter().map(join)).collect()
        })
    }
}
