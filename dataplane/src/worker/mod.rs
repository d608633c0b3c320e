//! The worker loop: a pinned thread that owns one queue of every port and runs each frame to
//! completion.
//!
//! Ports that had frames at their last poll (*hot* ports) are polled again. The others are watched
//! with edge-triggered epoll, so a thousand idle ports cost nothing. With no hot port, the worker
//! polls briefly, then goes RCU-offline so that no grace period waits for it, and sleeps.
//!
//! Several receive queues of a NIC on one worker are bundled into one port. Removed ports are
//! closed by the control thread, because closing a queue blocks for 7 to 19 ms in a kernel RCU
//! grace period.

mod handle;
mod idle_time;
mod polling;
mod preemption;
mod schedule;

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};

use crate::counters::{Counter, PortCounters};
use crate::engine::{BATCH, Engine, Placement};
use crate::ids::{PortId, WorkerId};
use crate::memory::Packet;
use crate::pipeline::Pipeline;
use crate::port::{Port, ReceiveStatus};
use crate::sleep::{Bell, Doorbell};
use crate::time::Nanos;
use idle_time::IdleTime;
use polling::Polling;
use preemption::Preemption;
use schedule::Schedule;

/// A worker's scheduling settings.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The core to pin to; `None` leaves the choice to the scheduler.
    pub core: Option<usize>,
    /// How long to poll before sleeping, once all ports are idle; ten times as long during
    /// request/response traffic. The default, 20 µs, gave the best TCP throughput of the values
    /// from 0 to 100 µs: longer polling takes CPU time from containers on the same cores.
    pub linger: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self { core: None, linger: Duration::from_micros(20) }
    }
}

/// A worker's activity counters.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct WorkerCounters {
    /// Batches processed.
    pub batches: Counter,
    /// Packets processed.
    pub packets: Counter,
    /// The number of sleeps.
    pub sleeps: Counter,
    /// Nanoseconds asleep.
    pub asleep_ns: Counter,
}

/// A closure that the worker runs between two batches.
type Command<P> = Box<dyn FnOnce(&mut Worker<P>) + Send>;

/// The epoll instance and waker of a worker. They are created before the worker starts, so that
/// other threads can already get the waker.
#[derive(Debug)]
pub struct WorkerSlot {
    poll: Poll,
    doorbell: Arc<Bell>,
}

impl WorkerSlot {
    /// Creates the epoll instance and the waker of one worker.
    ///
    /// # Errors
    /// [`WorkerError::Start`] if the process is out of file descriptors.
    pub fn new(worker: WorkerId) -> Result<Self, WorkerError> {
        let to_error = |error| WorkerError::Start(worker, error);
        let poll = Poll::new().map_err(to_error)?;
        let waker = Waker::new(poll.registry(), WAKER_TOKEN).map_err(to_error)?;
        Ok(Self { poll, doorbell: Arc::new(Doorbell::new(waker)) })
    }

    /// The waker of the worker that will be started with this slot.
    pub fn bell(&self) -> &Arc<Bell> {
        &self.doorbell
    }
}

/// The control thread's handle to a running worker. Dropping it stops and joins the worker.
pub struct Handle<P> {
    id: WorkerId,
    doorbell: Arc<Bell>,
    commands: Sender<Command<P>>,
    counters: Arc<WorkerCounters>,
    thread: Option<JoinHandle<()>>,
}

/// An error of a worker or of a command to it.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The thread or its epoll instance could not be created.
    #[error("worker {0} can't start: {1}")]
    Start(WorkerId, io::Error),
    /// The device could not be registered with epoll.
    #[error("worker {0} can't watch port {1}: {2}")]
    Watch(WorkerId, PortId, io::Error),
    /// The worker's thread has ended.
    #[error("worker {0} has exited")]
    Ended(WorkerId),
}

/// The state of a worker thread.
pub struct Worker<P> {
    id: WorkerId,
    engine: Engine<P>,
    policy: Policy,
    busy_poll: Polling,
    preemption: Preemption,
    idle_time: IdleTime,
    poll: Poll,
    doorbell: Arc<Bell>,
    commands: Receiver<Command<P>>,
    counters: Arc<WorkerCounters>,
    schedule: Schedule,
    /// Ports without a readiness descriptor, which are polled in every iteration. A thread that
    /// sends to one wakes the worker itself.
    always_polled_ports: Vec<PortId>,
    batch: Vec<Packet>,
    clock_origin: Instant,
    is_running: bool,
    pause_state: PauseState,
}

/// Whether a worker receives packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PauseState {
    Running,
    /// The worker waits for its first tables.
    Held,
    /// The worker receives no new frames, but still processes packets from other workers. The flag
    /// is set if it has processed any since the control thread last asked.
    Finishing(bool),
    /// A hot restart has handed the ports to another process.
    HandedOff,
}

const DRAIN_POLL_INTERVAL: Duration = Duration::from_micros(50);
const DEDICATED_HOLD_TIME: Nanos = Nanos(1_000_000_000);
/// How often a worker with a dedicated core checks epoll, while it polls the ports that have had
/// packets.
const DEDICATED_EPOLL_INTERVAL: Nanos = Nanos(50_000);
const MAX_DRAIN_PACKETS: usize = 1 << 16;

impl<P: Pipeline> Worker<P> {
    /// The worker's engine, for use by commands.
    pub fn engine(&mut self) -> &mut Engine<P> {
        &mut self.engine
    }

    /// Sets whether the worker polls for [`Policy::linger`] before it sleeps.
    pub fn set_busy_poll(&mut self, is_enabled: bool) {
        self.busy_poll = Polling::new(if is_enabled { self.policy.linger } else { Duration::ZERO });
    }

    /// Sets whether the worker has its core to itself. It then polls each port until that has been
    /// idle for a second.
    pub fn set_dedicated(&mut self, is_dedicated: bool) {
        self.schedule.hold_time = if is_dedicated { DEDICATED_HOLD_TIME } else { Nanos(0) };
    }

    fn run(mut self) {
        // A core that does not exist leaves the worker unpinned. A CPU set cannot name all of those.
        if let Some(core) = self.policy.core.filter(|core| *core < rustix::thread::CpuSet::MAX_CPU)
        {
            core_affinity::set_for_current(core_affinity::CoreId { id: core });
        }
        let mut events = Events::with_capacity(BATCH);
        let mut was_drained = false;
        let mut next_epoll = Nanos(0);
        while self.is_running {
            if self.pause_state != PauseState::Running {
                self.wait_for_command();
                continue;
            }
            let now = self.now();
            if was_drained
                && self.busy_poll.expects_response()
                && let [port] = self.schedule.hot_ports[..]
                && !self.schedule.is_heavy(port, now)
            {
                // In request/response traffic, poll this port for one packet first, before spending
                // system calls on queues that are probably empty.
                self.poll_port(port, 1, now);
            }
            let was_busy = self.poll_once(now);
            if !self.is_running || self.pause_state != PauseState::Running {
                continue;
            }
            was_drained = self.schedule.hot_ports.is_empty();
            self.busy_poll.extend_suspension(now, || self.idle_time.read());
            // A worker that does not poll sleeps as soon as its ports are empty: the sleep checks
            // them all.
            let is_done =
                was_drained && self.always_polled_ports.is_empty() && self.busy_poll.is_off(now);
            if self.busy_poll.should_sleep(was_busy && !is_done, now) {
                self.sleep(&mut events);
                continue;
            }
            if !was_busy {
                self.yield_core();
            }
            if self.schedule.hold_time > Nanos(0) && !was_drained && now < next_epoll {
                continue;
            }
            // Otherwise check epoll in every iteration, or a busy port would delay packets on other
            // ports.
            next_epoll = Nanos(now.0 + DEDICATED_EPOLL_INTERVAL.0);
            let result = self.poll.poll(&mut events, Some(Duration::ZERO));
            self.mark_readable(&events, result.is_ok());
        }
    }

    /// Yields the CPU, since the process that receives the packets just sent may be waiting to run
    /// on this core.
    fn yield_core(&mut self) {
        let start = self.now();
        if self.busy_poll.should_yield(start) {
            std::thread::yield_now();
            self.busy_poll.record_yield(start, self.now(), || self.idle_time.read());
        }
    }

    /// Polls every hot port, and handles messages and commands. Returns whether there was any work.
    fn poll_once(&mut self, now: Nanos) -> bool {
        let mut had_work = !self.schedule.hot_ports.is_empty();
        let now = self.poll_hot_ports(now);
        for index in 0..self.always_polled_ports.len() {
            had_work |= self.poll_port(self.always_polled_ports[index], BATCH, now);
        }
        had_work |= self.engine.process_pending(&mut self.batch, now);
        self.engine.flush();
        self.engine.pool().collect();
        had_work | self.run_commands()
    }

    /// Gives each hot port a turn. Heavy ones skip theirs if an earlier port had packets, whose
    /// replies would otherwise wait for them. Returns the time after the last turn.
    fn poll_hot_ports(&mut self, mut now: Nanos) -> Nanos {
        let mut had_packets = false;
        let mut index = 0;
        while let Some(&port) = self.schedule.hot_ports.get(index) {
            if had_packets && self.schedule.is_heavy(port, now) {
                index += 1;
                continue;
            }
            let old_count = self.counters.packets.read();
            if self.poll_port(port, self.schedule.budget(port), now)
                || self.schedule.is_held(port, now)
            {
                index += 1;
            } else {
                self.schedule.hot_ports.remove(index);
            }
            if let Ok(packets @ 1..) = usize::try_from(self.counters.packets.read() - old_count) {
                let start = std::mem::replace(&mut now, self.now());
                self.schedule.record_turn(port, packets, [start, now]);
                had_packets = true;
            }
        }
        now
    }

    /// Receives and processes one batch from a port. Returns whether more may be queued.
    fn poll_port(&mut self, port: PortId, budget: usize, now: Nanos) -> bool {
        let status = self.engine.receive_batches(port, &mut self.batch, budget, now);
        if !self.batch.is_empty() {
            self.busy_poll.record_batch(port, now);
            self.counters.batches.add(1);
            self.counters.packets.add(self.batch.len() as u64);
            self.engine.process_batches(port, &mut self.batch, now);
            self.engine.flush();
            // If the reply was offloaded to the kernel, still count this as request/response
            // traffic. Otherwise the worker would stop busy polling, and each new connection would
            // have to wake it.
            if self.engine.pipeline().take_bypassed_reply() {
                self.busy_poll.record_batch(PortId(u16::MAX), now);
            }
        }
        status == ReceiveStatus::More
    }

    /// Sleeps until a port is readable or another thread wakes it, unless a last check finds work.
    fn sleep(&mut self, events: &mut Events) {
        let started = self.now();
        let doorbell = Arc::clone(&self.doorbell);
        let sleep_guard = doorbell.prepare();
        // This last poll finds work that arrived before the worker was marked asleep; later work
        // triggers a wake-up.
        if self.poll_once(started) {
            // Work from other threads must not keep the ports from being checked.
            let result = self.poll.poll(events, Some(Duration::ZERO));
            self.mark_readable(events, result.is_ok());
        } else {
            self.counters.sleeps.add(1);
            let Self { engine, poll, .. } = self;
            let timeout = engine.deferred_until().map(|due| due.since(started).into());
            // An interrupted wait (EINTR) is treated as a wait without events.
            let result = engine.pipeline().offline(|| poll.poll(events, timeout));
            self.mark_readable(events, result.is_ok());
            let ended = self.now();
            self.counters.asleep_ns.add(ended.since(started).0);
            self.preemption.adapt(started, ended);
        }
        drop(sleep_guard);
    }

    /// Drains a port that no longer receives new frames.
    fn drain_port(&mut self, port: PortId) {
        let now = self.now();
        // The loop is bounded, in case frames still arrive.
        let _ =
            (0..MAX_DRAIN_PACKETS / BATCH).take_while(|_| self.poll_port(port, BATCH, now)).count();
    }

    /// Processes the packets that ports have buffered or other workers have passed on.
    fn drain_pending(&mut self) {
        let now = self.now();
        let had_work = self.engine.finish(&mut self.batch, now);
        self.pause_state =
            PauseState::Finishing(had_work || self.pause_state == PauseState::Finishing(true));
    }

    /// Waits for the next command while the worker is paused, and polls for packets from other
    /// workers until the new process takes over. The ports are not watched, because frames meant
    /// for the new process would keep waking this worker.
    fn wait_for_command(&mut self) {
        let started = self.now();
        let Self { engine, commands, pause_state, .. } = self;
        let next_command = engine.pipeline().offline(|| match pause_state {
            PauseState::Finishing(_) => commands.recv_timeout(DRAIN_POLL_INTERVAL),
            _ => commands.recv().map_err(|_| RecvTimeoutError::Disconnected),
        });
        self.counters.asleep_ns.add(self.now().since(started).0);
        match next_command {
            Ok(command) => command(self),
            Err(RecvTimeoutError::Timeout) => self.drain_pending(),
            Err(RecvTimeoutError::Disconnected) => self.is_running = false,
        }
    }

    /// Runs the pending commands. Returns whether there were any.
    fn run_commands(&mut self) -> bool {
        let mut had_commands = false;
        while let Ok(command) = self.commands.try_recv() {
            command(self);
            had_commands = true;
        }
        had_commands
    }

    /// Adds ports that have become readable to those that are polled.
    fn mark_readable(&mut self, events: &Events, poll_succeeded: bool) {
        for event in events.iter().filter(|_| poll_succeeded) {
            if let Ok(port) = u16::try_from(event.token().0) {
                self.schedule.mark_hot(PortId(port));
            }
        }
    }

    fn attach(
        &mut self,
        port: PortId,
        placement: Placement,
        counters: Arc<PortCounters>,
    ) -> Result<(), WorkerError> {
        let receives = matches!(&placement, Placement::Here(queue) if !queue.is_transmit_only());
        self.engine.attach(port, placement, counters);
        if !receives {
            return Ok(());
        }
        let readiness_fds = self.engine.queue(port).map(Port::readiness).unwrap_or_default();
        for device in &readiness_fds {
            let result = register_fd(&self.poll, *device, port);
            result.map_err(|error| WorkerError::Watch(self.id, port, error))?;
        }
        if readiness_fds.is_empty() {
            self.always_polled_ports.push(port);
        } else {
            self.schedule.add(port);
            self.schedule.mark_hot(port);
        }
        Ok(())
    }

    fn detach(&mut self, port: PortId) -> Option<Box<dyn Port>> {
        // Process pending messages for this port now, so that they cannot reach a later port with
        // the same number.
        let now = self.now();
        self.engine.process_pending(&mut self.batch, now);
        for device in self.engine.queue(port).map(Port::readiness).unwrap_or_default() {
            // Deregister from epoll explicitly, since a duplicate of the queue's descriptor would
            // keep it registered after closing.
            let _ = self.poll.registry().deregister(&mut SourceFd(&device.as_raw_fd()));
        }
        self.schedule.hot_ports.retain(|&other| other != port);
        self.always_polled_ports.retain(|&other| other != port);
        self.engine.detach(port)
    }

    fn now(&self) -> Nanos {
        Nanos::from(self.clock_origin.elapsed())
    }
}

fn register_fd(poll: &Poll, device: BorrowedFd<'_>, port: PortId) -> io::Result<()> {
    let token = Token(port.index());
    poll.registry().register(&mut SourceFd(&device.as_raw_fd()), token, Interest::READABLE)
}

/// The epoll token of the waker, above all port numbers.
const WAKER_TOKEN: Token = Token(usize::MAX);
