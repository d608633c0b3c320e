//! The worker threads, their clock and their statistics.

use std::cell::RefCell;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use base::privileges::{SandboxProfile, confine};
use dataplane::cpu::Scheduling;
use dataplane::engine::{BATCH, RingSender, Rings, WorkerMessage};
use dataplane::ids::PortId;
use dataplane::memory::Pool;
use dataplane::publish::{Generation, Publication};
use dataplane::time::Nanos;
use dataplane::worker::{Handle, Policy, Worker, WorkerError, WorkerSlot};
use pipelines::context::state::{Balancing, Learning, WorkerState};
use pipelines::switch::Switch;
use pipelines::tables::duplicates::DuplicateLog;
use pipelines::tables::{Tables, conntrack};
use protocols::host_stack::Wiring;
use rtrb::{Producer, RingBuffer};

use super::attach_batch::Attachment;
use super::error::QUIESCE_TIMEOUT;
use super::{CountersByWorker, PlaneError};

/// Messages that may be queued from one worker to another.
const HANDOFF_RING_CAPACITY: usize = BATCH;
const MAX_DRAIN_ROUNDS: usize = 67;
/// The limit on the threads that close the queues at the end, and the fewest descriptors that are
/// worth one.
const MAX_CLOSING_THREADS: usize = 32;
const MIN_CLOSES_PER_THREAD: usize = 4;

pub(super) struct Workers {
    pub handles: Vec<Handle<Switch>>,
    pub learn_counters: Vec<Arc<Learning>>,
    /// The load-balancing counters of each worker, and of the task that maintains offloaded flows.
    pub balance_counters: Vec<Arc<Balancing>>,
    pub duplicate_logs: Vec<Arc<DuplicateLog>>,
    /// The zero of the workers' clock, which may be inherited from a previous process.
    pub origin: Instant,
    /// The queues that wait to be attached together; `None` if each port is attached at once.
    pub batch: RefCell<Option<Vec<Attachment>>>,
    are_held: bool,
}

impl Workers {
    pub(super) fn new(origin: Instant) -> Self {
        let (handles, learn_counters, balance_counters, duplicate_logs) = Default::default();
        Self {
            handles,
            learn_counters,
            balance_counters,
            duplicate_logs,
            origin,
            batch: RefCell::default(),
            are_held: false,
        }
    }

    /// Starts one more worker thread, and confines it with seccomp.
    pub(super) fn spawn(
        &mut self,
        slot: WorkerSlot,
        state: WorkerState,
        tables: &Publication<Tables>,
        pool: Pool,
        rings: Rings,
        policy: Policy,
    ) -> Result<(), PlaneError> {
        self.learn_counters.push(Arc::clone(&state.learning));
        self.duplicate_logs.push(Arc::clone(&state.duplicates));
        self.balance_counters.push(Arc::clone(&state.balancing));
        let switch = Switch::new(state, tables.subscribe(pool.owner())?);
        let worker = pipelines::worker::start(slot, switch, pool, rings, policy, self.origin)?;
        worker.ask(|_| confine(SandboxProfile::Packets))?;
        self.handles.push(worker);
        Ok(())
    }

    pub(super) fn set_held(&mut self, are_held: bool) -> Result<(), WorkerError> {
        if std::mem::replace(&mut self.are_held, are_held) == are_held {
            return Ok(());
        }
        self.handles.iter().try_for_each(|worker| worker.set_rx_paused(are_held))
    }

    pub(super) fn now(&self) -> Nanos {
        Nanos::from(self.origin.elapsed())
    }

    pub(super) fn new_counters(&self) -> CountersByWorker {
        self.handles.iter().map(|_| Arc::default()).collect()
    }

    pub(super) fn detach(&self, port: PortId) -> Result<(), WorkerError> {
        self.handles.iter().try_for_each(|worker| worker.detach(port))
    }

    /// Duplicates the descriptors of a port's queues, skipping those that cannot be duplicated.
    pub(super) fn duplicate_fds(&self, port: PortId) -> Vec<OwnedFd> {
        let duplicate =
            |worker: &Handle<Switch>| worker.ask(move |worker| worker.engine().descriptors(port));
        self.handles.iter().filter_map(|worker| duplicate(worker).ok()?.ok()).flatten().collect()
    }

    /// Pauses the workers and drains the rings between them, which takes two or three rounds.
    pub(super) fn drain(&self) -> Result<(), WorkerError> {
        for _ in 0..MAX_DRAIN_ROUNDS {
            let mut has_pending = false;
            for worker in &self.handles {
                has_pending |= worker.rest()?;
            }
            if !has_pending {
                break;
            }
        }
        Ok(())
    }

    /// Pauses all workers between two batches, and resumes them with the conntrack tables that
    /// `prepare` returns. Packets queue up meanwhile.
    pub(super) fn replace_conntrack(
        &self,
        prepare: impl FnOnce() -> [Arc<conntrack::Table>; 2],
    ) -> Result<(), WorkerError> {
        std::thread::scope(|scope| {
            // This channel is a barrier. Nothing is sent on it: `recv` returns once all senders are
            // dropped.
            let (running, all_stopped) = channel::<()>();
            let pause_worker = |worker| {
                let (resume, resumed) = channel();
                let running = running.clone();
                let command = move |worker: &mut Worker<Switch>| {
                    drop(running);
                    resumed.recv().map(|tables| worker.engine().pipeline().set_conntrack(tables))
                };
                // The previous tables are unmapped on this thread, not on the worker.
                (resume, scope.spawn(move || Handle::ask(worker, command).map(drop)))
            };
            let (resume, threads): (Vec<_>, Vec<_>) = self.handles.iter().map(pause_worker).unzip();
            drop(running);
            let _ = all_stopped.recv();
            let tables = prepare();
            for resume in resume {
                _ = resume.send(tables.clone());
            }
            threads.into_iter().try_for_each(|thread| thread.join().unwrap_or(Ok(())))
        })
    }

    /// Sets each worker's scheduling policy, and returns the previous ones.
    pub(super) fn set_scheduling(
        &self,
        policies: impl IntoIterator<Item = Scheduling>,
    ) -> Result<Vec<Scheduling>, WorkerError> {
        let pairs = self.handles.iter().zip(policies);
        pairs.map(|(worker, policy)| worker.ask(move |_| policy.begin())).collect()
    }
}

impl Drop for Workers {
    /// Stops the workers, and closes their queues on several threads. The last close of a packet
    /// socket waits for an RCU grace period, and concurrent waits share one.
    fn drop(&mut self) {
        let duplicate_queues = |worker: &Handle<Switch>| {
            worker.ask(|worker| worker.engine().export_queues()).ok()?.ok()
        };
        let queues = self.handles.iter().filter_map(duplicate_queues).flatten();
        let mut files: Vec<OwnedFd> = queues.flat_map(|queue| queue.files).collect();
        self.handles.clear();
        let share = files.len().div_ceil(MAX_CLOSING_THREADS).max(MIN_CLOSES_PER_THREAD);
        std::thread::scope(|scope| {
            while files.len() > share {
                let part = files.split_off(files.len() - share);
                // If the thread cannot be spawned, its part is closed here.
                _ = std::thread::Builder::new().spawn_scoped(scope, move || drop(part));
            }
            drop(files);
        });
    }
}

/// Waits until every worker has reported `generation` or is offline.
pub(super) fn quiesce(
    tables: &Publication<Tables>,
    generation: Generation,
) -> Result<(), PlaneError> {
    let deadline = Instant::now() + QUIESCE_TIMEOUT;
    while !tables.quiesced(generation) {
        if Instant::now() > deadline {
            return Err(PlaneError::Stuck(generation));
        }
        std::thread::sleep(Duration::from_micros(50));
    }
    Ok(())
}

/// Creates the hand-off rings from each worker to every other and to the host stack, and from the
/// host stack to the first worker.
pub(super) fn connect_rings(
    slots: &[WorkerSlot],
    host: &mut Wiring,
) -> (Vec<Rings>, Producer<WorkerMessage>) {
    let mut rings: Vec<Rings> =
        slots.iter().map(|_| Rings { host: Some(host.way()), ..Rings::default() }).collect();
    for from in 0..slots.len() {
        for (to, slot) in slots.iter().enumerate() {
            let (producer, consumer) = RingBuffer::<WorkerMessage>::new(HANDOFF_RING_CAPACITY);
            let sender = RingSender::new(producer, Some(Arc::clone(slot.bell())));
            rings[from].to.push((to != from).then_some(sender));
            if to != from {
                rings[to].from.push(consumer);
            }
        }
    }
    // The ring holds at most one batch: detaching a port relies on a worker draining it in a single
    // pass.
    let (from_host, consumer) = RingBuffer::new(BATCH);
    if let Some(first) = rings.first_mut() {
        first.from.push(consumer);
    }
    (rings, from_host)
}
