//! The worker loop: a pinned thread that owns one queue of every port and runs each frame to
//! completion.
//!
//! Ports that had frames are on the hot list and are polled again; the rest is watched by
//! edge-triggered readiness, so a thousand idle ports cost nothing. When nothing is hot the worker
//! polls briefly, then marks itself offline, so that no grace period waits for it, and sleeps.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token, Waker};

use crate::counters::{Counter, PortCounters};
use crate::engine::{BATCH, Engine, Neighbours, Place};
use crate::ids::{PortId, WorkerId};
use crate::memory::{Ledger, Left, Lent, Packet, Pool};
use crate::pipeline::Pipeline;
use crate::port::{Intake, Port};
use crate::sleep::{Bell, Doorbell};
use crate::time::Nanos;

/// How a worker is to run.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// The core to pin to; `None` leaves the choice to the scheduler.
    pub core: Option<usize>,
    /// How long to poll before sleeping, once nothing is hot.
    /// The default, 20 µs, gave the best TCP throughput of the values from 0 to 100 µs: longer
    /// polling takes CPU time from containers on the same cores.
    pub linger: Duration,
}

impl Default for Policy {
    fn default() -> Self {
        Self { core: None, linger: Duration::from_micros(20) }
    }
}

/// How the worker's time went.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct WorkerCounters {
    /// Batches taken through the pipeline.
    pub batches: Counter,
    /// Packets in them.
    pub packets: Counter,
    /// Times that it went to sleep.
    pub sleeps: Counter,
    /// Nanoseconds asleep.
    pub asleep_ns: Counter,
}

/// What is done between two batches.
type Command<P> = Box<dyn FnOnce(&mut Worker<P>) + Send>;

/// A worker before it starts: its waker can already be handed to other threads.
#[derive(Debug)]
pub struct Seat {
    poll: Poll,
    bell: Arc<Bell>,
}

impl Seat {
    /// A seat for one worker.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Start`] when the system has no descriptor left.
    pub fn new(worker: WorkerId) -> Result<Self, WorkerError> {
        let failed = |error| WorkerError::Start(worker, error);
        let poll = Poll::new().map_err(failed)?;
        let waker = Waker::new(poll.registry(), BELL).map_err(failed)?;
        Ok(Self { poll, bell: Arc::new(Doorbell::new(waker)) })
    }

    /// Wakes the worker that will sit here.
    pub fn bell(&self) -> &Arc<Bell> {
        &self.bell
    }
}

/// A running worker, as control sees it. Dropping it stops the worker and waits for its end.
pub struct Handle<P> {
    worker: WorkerId,
    bell: Arc<Bell>,
    commands: Sender<Command<P>>,
    counters: Arc<WorkerCounters>,
    thread: Option<JoinHandle<()>>,
}

/// Why a worker can't do what it is asked.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The thread or its readiness could not be made.
    #[error("worker {0} can't start: {1}")]
    Start(WorkerId, io::Error),
    /// The device can't be watched.
    #[error("worker {0} can't watch port {1}: {2}")]
    Watch(WorkerId, PortId, io::Error),
    /// The worker's thread has ended.
    #[error("worker {0} has exited")]
    Ended(WorkerId),
}

/// The worker itself; it lives on its thread.
pub struct Worker<P> {
    worker: WorkerId,
    engine: Engine<P>,
    policy: Policy,
    poll: Poll,
    bell: Arc<Bell>,
    commands: Receiver<Command<P>>,
    counters: Arc<WorkerCounters>,
    /// Ports that had frames when they were last asked.
    hot: Vec<PortId>,
    /// Ports without readiness, asked in every turn; what puts frames there rings the bell.
    unwatched: Vec<PortId>,
    batch: Vec<Packet>,
    origin: Instant,
    running: bool,
    rest: Rest,
}

/// Whether a worker serves its ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Rest {
    /// It does.
    No,
    /// It takes nothing from them, and finishes what others have for it. Whether there was anything since it was last asked.
    Finishing(bool),
    /// Another process has them.
    Whole,
}

/// How often a finishing worker polls for more packets.
const LOOK: Duration = Duration::from_micros(50);
/// The maximum number of packets that wait at a port.
const DEEPEST: usize = 1 << 16;

impl<P: Pipeline + Send + 'static> Handle<P> {
    /// Starts a worker without ports. `origin` is the zero of its time.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Start`] when the system has no thread or descriptor left.
    pub fn start(
        seat: Seat,
        pipeline: P,
        pool: Pool,
        neighbours: Neighbours,
        policy: Policy,
        origin: Instant,
    ) -> Result<Self, WorkerError> {
        let worker = pool.owner();
        let failed = |error| WorkerError::Start(worker, error);
        let Seat { poll, bell } = seat;
        let counters = Arc::new(WorkerCounters::default());
        let (commands, receiver) = channel();
        let this = Worker {
            worker,
            engine: Engine::new(pipeline, pool, neighbours),
            policy,
            poll,
            bell: Arc::clone(&bell),
            commands: receiver,
            counters: Arc::clone(&counters),
            hot: Vec::new(),
            unwatched: Vec::new(),
            batch: Vec::with_capacity(BATCH),
            origin,
            running: true,
            rest: Rest::No,
        };
        let thread = std::thread::Builder::new()
            .name(format!("worker-{worker}"))
            .spawn(move || this.run())
            .map_err(failed)?;
        Ok(Self { worker, bell, commands, counters, thread: Some(thread) })
    }

    /// Which worker this is.
    pub fn id(&self) -> WorkerId {
        self.worker
    }

    /// Wakes it after something was put into one of its rings.
    pub fn bell(&self) -> &Arc<Bell> {
        &self.bell
    }

    /// How its time goes.
    pub fn counters(&self) -> &Arc<WorkerCounters> {
        &self.counters
    }

    /// Has `command` done by the worker between two batches, and waits for its answer.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] when the worker's thread is gone.
    pub fn ask<R: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Worker<P>) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        let ended = || WorkerError::Ended(self.worker);
        let (answer, answered) = channel();
        let command: Command<P> = Box::new(move |worker| {
            let _ = answer.send(command(worker));
        });
        self.commands.send(command).map_err(|_| ended())?;
        self.bell.ring().map_err(|_| ended())?;
        answered.recv().map_err(|_| ended())
    }

    /// Puts a port in its place on this worker. A queue that it has there until now gives way between two batches, once
    /// what has come by it is taken, and is closed.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Watch`] when its device has no readiness to give.
    pub fn attach(
        &self,
        port: PortId,
        place: Place,
        counters: Arc<PortCounters>,
    ) -> Result<(), WorkerError> {
        let part = self.farewell();
        let (attached, _before) = self.ask(move |worker| {
            worker.empty(port);
            let before = worker.detach(port).map(part);
            (worker.attach(port, place, counters), before)
        })?;
        attached
    }

    /// Puts another queue in the place of a port's, made of that one: between two batches, so that nothing
    /// that waits at it is lost. A worker that has no queue of the port is left alone.
    ///
    /// # Errors
    ///
    /// As [`attach`](Self::attach).
    pub fn extend(
        &self,
        port: PortId,
        counters: Arc<PortCounters>,
        extend: impl FnOnce(Box<dyn Port>) -> Box<dyn Port> + Send + 'static,
    ) -> Result<(), WorkerError> {
        self.ask(move |worker| {
            let has_queue = worker.engine.queue(port).is_some();
            match has_queue.then(|| worker.detach(port)).flatten() {
                Some(queue) => worker.attach(port, Place::Here(extend(queue)), counters),
                None => Ok(()),
            }
        })?
    }

    /// Has the worker take nothing more from its ports, and finish what it has begun and what others hand to it. Answers
    /// whether there was anything since it was last asked: what it has handed to others may come back. It still does what
    /// it is asked.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] when the worker's thread is gone.
    pub fn rest(&self) -> Result<bool, WorkerError> {
        self.ask(|worker| {
            let before = worker.rest;
            worker.finish();
            let now = std::mem::replace(&mut worker.rest, Rest::Finishing(false));
            [before, now].contains(&Rest::Finishing(true))
        })
    }

    /// Has the worker, once all rest, leave its free packet memory to another process.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] when the worker's thread is gone.
    pub fn leave(&self, ledger: &Arc<Ledger>) -> Result<(), WorkerError> {
        let ledger = Arc::clone(ledger);
        self.ask(move |worker| {
            worker.rest = Rest::Whole;
            worker.engine.pool().leave(&ledger);
        })
    }

    /// Has the worker serve its ports, with the packet memory that another process has left to it, and with what of that
    /// the kernel has.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] when the worker's thread is gone.
    pub fn resume(
        &self,
        ledger: &Arc<Ledger>,
        lent: &Arc<Lent>,
        left: Left,
    ) -> Result<(), WorkerError> {
        let (ledger, lent) = (Arc::clone(ledger), Arc::clone(lent));
        self.ask(move |worker| {
            worker.engine.resume(&ledger, &lent, left);
            worker.rest = Rest::No;
        })
    }

    /// Takes a port out, and closes this worker's queue of it. The worker goes on meanwhile; the
    /// frames of the queue come home before it does what it is asked next.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Ended`] when the worker's thread is gone.
    pub fn detach(&self, port: PortId) -> Result<(), WorkerError> {
        let part = self.farewell();
        self.ask(move |worker| worker.detach(port).map(part)).map(drop)
    }

    /// Closes a queue that has frames of this worker and was never attached. They come home as after
    /// [`detach`](Self::detach).
    pub fn close(&self, queue: Box<dyn Port>) {
        drop(self.farewell()(queue));
    }

    /// What becomes of a queue that the worker lets go of.
    fn farewell(&self) -> impl FnOnce(Box<dyn Port>) -> Leaving<P> + Send + use<P> {
        let (home, bell) = (self.commands.clone(), Arc::clone(&self.bell));
        move |queue| Leaving { queue: Some(queue), home, bell }
    }
}

/// A queue that its worker has let go of. It is closed where this is dropped, be it because
/// control ended while it waited, and its frames go home as the worker's next command.
struct Leaving<P: Pipeline> {
    queue: Option<Box<dyn Port>>,
    home: Sender<Command<P>>,
    bell: Arc<Bell>,
}

impl<P: Pipeline> Drop for Leaving<P> {
    fn drop(&mut self) {
        let mut frames = Vec::new();
        if let Some(queue) = self.queue.take() {
            queue.close(&mut frames);
        }
        if frames.is_empty() {
            return;
        }
        let give = move |worker: &mut Worker<P>| {
            frames.into_iter().for_each(|frame| worker.engine.pool().give(frame));
        };
        // A worker that has ended has no pool any more that could miss them.
        if self.home.send(Box::new(give)).is_ok() {
            let _ = self.bell.ring();
        }
    }
}

impl<P> Drop for Handle<P> {
    fn drop(&mut self) {
        let _ = self.commands.send(Box::new(|worker| worker.running = false));
        let _ = self.bell.ring();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl<P: Pipeline> Worker<P> {
    /// The engine, for what is done between batches.
    pub fn engine(&mut self) -> &mut Engine<P> {
        &mut self.engine
    }

    fn run(mut self) {
        if let Some(core) = self.policy.core {
            core_affinity::set_for_current(core_affinity::CoreId { id: core });
        }
        let mut events = Events::with_capacity(BATCH);
        let mut quiet_since = None;
        while self.running {
            if self.rest != Rest::No {
                self.wait_for_command();
                continue;
            }
            let now = self.now();
            if self.turn(now) {
                quiet_since = None;
            } else {
                let since = *quiet_since.get_or_insert(now);
                if now.since(since) >= Nanos::from(self.policy.linger) {
                    self.sleep(&mut events);
                    quiet_since = None;
                    continue;
                }
            }
            // In every turn, or the answers on other ports would wait for a busy one.
            let looked = self.poll.poll(&mut events, Some(Duration::ZERO));
            self.warm(&events, looked.is_ok());
        }
    }

    /// Asks every hot port, and does errands and commands. Answers whether there was any work.
    fn turn(&mut self, now: Nanos) -> bool {
        let mut busy = !self.hot.is_empty();
        let mut index = 0;
        while let Some(&port) = self.hot.get(index) {
            if self.serve(port, now) {
                index += 1;
            } else {
                self.hot.swap_remove(index);
            }
        }
        for index in 0..self.unwatched.len() {
            busy |= self.serve(self.unwatched[index], now);
        }
        busy |= self.engine.run_errands(&mut self.batch, now);
        self.engine.flush();
        self.engine.pool().collect();
        busy | self.run_commands()
    }

    /// Takes one batch of a port through the pipeline. Answers whether there may be more.
    fn serve(&mut self, port: PortId, now: Nanos) -> bool {
        let intake = self.engine.receive(port, &mut self.batch, BATCH, now);
        if !self.batch.is_empty() {
            self.counters.batches.add(1);
            self.counters.packets.add(self.batch.len() as u64);
            self.engine.process(port, &mut self.batch, now);
            self.engine.flush();
        }
        intake == Intake::More
    }

    /// Sleeps until a port is readable or the bell rings, unless there is work after all.
    fn sleep(&mut self, events: &mut Events) {
        let started = self.now();
        let bell = Arc::clone(&self.bell);
        let asleep = bell.prepare();
        // What came before the declaration is found here; what comes after it rings.
        if !self.turn(started) {
            self.counters.sleeps.add(1);
            let Self { engine, poll, .. } = self;
            // An interrupted wait is an empty one; the loop comes back here.
            let woken = engine.pipeline().offline(|| poll.poll(events, None));
            self.warm(events, woken.is_ok());
            self.counters.asleep_ns.add(self.now().since(started).0);
        }
        drop(asleep);
    }

    /// Takes what waits at a port that gets nothing more.
    fn empty(&mut self, port: PortId) {
        let now = self.now();
        // It would never end if more came after all.
        let _ = (0..DEEPEST / BATCH).take_while(|_| self.serve(port, now)).count();
    }

    /// Finishes what was begun, here or elsewhere.
    fn finish(&mut self) {
        let now = self.now();
        let worked = self.engine.finish(&mut self.batch, now);
        self.rest = Rest::Finishing(worked || self.rest == Rest::Finishing(true));
    }

    /// Waits for the next thing that control asks for, and looks after what others hand over as long as they may. Ports are
    /// not waited for: frames that another process takes would wake whoever does.
    fn wait_for_command(&mut self) {
        let Self { engine, commands, rest, .. } = self;
        let next = engine.pipeline().offline(|| match rest {
            Rest::Finishing(_) => commands.recv_timeout(LOOK),
            _ => commands.recv().map_err(|_| RecvTimeoutError::Disconnected),
        });
        match next {
            Ok(command) => command(self),
            Err(RecvTimeoutError::Timeout) => self.finish(),
            Err(RecvTimeoutError::Disconnected) => self.running = false,
        }
    }

    /// Does what control asked for. Answers whether there was anything.
    fn run_commands(&mut self) -> bool {
        let mut busy = false;
        while let Ok(command) = self.commands.try_recv() {
            command(self);
            busy = true;
        }
        busy
    }

    /// Puts ports that have become readable on the hot list.
    fn warm(&mut self, events: &Events, valid: bool) {
        for event in events.iter().filter(|_| valid) {
            if let Ok(port) = u16::try_from(event.token().0) {
                warm(&mut self.hot, PortId(port));
            }
        }
    }

    fn attach(
        &mut self,
        port: PortId,
        place: Place,
        counters: Arc<PortCounters>,
    ) -> Result<(), WorkerError> {
        let mine = matches!(place, Place::Here(_));
        self.engine.attach(port, place, counters);
        if !mine {
            return Ok(());
        }
        let devices = self.engine.queue(port).map(Port::readiness).unwrap_or_default();
        for device in &devices {
            let watched = watch(&self.poll, *device, port);
            watched.map_err(|error| WorkerError::Watch(self.worker, port, error))?;
        }
        if devices.is_empty() {
            self.unwatched.push(port);
        } else {
            warm(&mut self.hot, port);
        }
        Ok(())
    }

    fn detach(&mut self, port: PortId) -> Option<Box<dyn Port>> {
        // What was handed over in its name must not meet a later owner of the number.
        let now = self.now();
        self.engine.run_errands(&mut self.batch, now);
        for device in self.engine.queue(port).map(Port::readiness).unwrap_or_default() {
            // Explicitly, since another descriptor of the same queue would keep it registered.
            let _ = self.poll.registry().deregister(&mut SourceFd(&device.as_raw_fd()));
        }
        self.hot.retain(|&other| other != port);
        self.unwatched.retain(|&other| other != port);
        self.engine.detach(port)
    }

    fn now(&self) -> Nanos {
        Nanos::from(self.origin.elapsed())
    }
}

fn watch(poll: &Poll, device: BorrowedFd<'_>, port: PortId) -> io::Result<()> {
    let token = Token(port.index());
    poll.registry().register(&mut SourceFd(&device.as_raw_fd()), token, Interest::READABLE)
}

fn warm(hot: &mut Vec<PortId>, port: PortId) {
    if !hot.contains(&port) {
        hot.push(port);
    }
}

/// The token of the doorbell, beyond all ports.
const BELL: Token = Token(usize::MAX);
