//! The control plane's side of a worker: starts its thread and sends it commands, which it runs
//! between two batches.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use super::{Command, Handle, PauseState, Policy, Worker, WorkerCounters, WorkerError, WorkerSlot};
use crate::counters::PortCounters;
use crate::engine::{BATCH, Engine, Placement, Rings};
use crate::ids::{PortId, WorkerId};
use crate::memory::{Ledger, Lent, Pool, Reclaim};
use crate::pipeline::Pipeline;
use crate::port::Port;
use crate::sleep::Bell;

impl<P: Pipeline + Send + 'static> Handle<P> {
    /// Starts a worker without ports. `clock_origin` is the origin of its clock.
    ///
    /// # Errors
    /// [`WorkerError::Start`] if the process is out of threads or file descriptors.
    pub fn start(
        worker_slot: WorkerSlot,
        pipeline: P,
        pool: Pool,
        rings: Rings,
        policy: Policy,
        clock_origin: Instant,
    ) -> Result<Self, WorkerError> {
        let id = pool.owner();
        let WorkerSlot { poll, doorbell } = worker_slot;
        let counters = Arc::new(WorkerCounters::default());
        let (commands, receiver) = channel();
        let worker_state = Worker {
            preemption: super::Preemption::default(),
            id,
            engine: Engine::new(pipeline, pool, rings),
            policy,
            busy_poll: super::Polling::new(policy.linger),
            idle_time: super::IdleTime::open(),
            poll,
            doorbell: Arc::clone(&doorbell),
            commands: receiver,
            counters: Arc::clone(&counters),
            schedule: super::Schedule::default(),
            always_polled_ports: Vec::new(),
            batch: Vec::with_capacity(BATCH),
            clock_origin,
            is_running: true,
            pause_state: PauseState::Running,
        };
        let builder = std::thread::Builder::new().name(format!("worker-{id}"));
        let thread =
            builder.spawn(move || worker_state.run()).map_err(|e| WorkerError::Start(id, e))?;
        Ok(Self { id, doorbell, commands, counters, thread: Some(thread) })
    }

    /// The worker's number.
    pub fn id(&self) -> WorkerId {
        self.id
    }

    /// The worker's waker, to be called after pushing to one of its rings.
    pub fn bell(&self) -> &Arc<Bell> {
        &self.doorbell
    }

    /// The worker's counters.
    pub fn counters(&self) -> &Arc<WorkerCounters> {
        &self.counters
    }

    /// Runs `command` on the worker between two batches, and waits for its result.
    pub fn ask<R: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Worker<P>) -> R + Send + 'static,
    ) -> Result<R, WorkerError> {
        self.submit(command)()
    }

    /// Sends `command` to the worker. Returns a function that waits for its result.
    fn submit<R: Send + 'static>(
        &self,
        command: impl FnOnce(&mut Worker<P>) -> R + Send + 'static,
    ) -> impl FnOnce() -> Result<R, WorkerError> {
        let (reply, result) = channel();
        let command: Command<P> = Box::new(move |worker| {
            let _ = reply.send(command(worker));
        });
        let is_sent = self.commands.send(command).is_ok() && self.doorbell.ring().is_ok();
        move || is_sent.then(|| result.recv().ok()).flatten().ok_or(WorkerError::Ended(self.id))
    }

    /// Attaches a port to this worker. An existing queue of the port is drained, replaced between
    /// two batches, and closed.
    ///
    /// # Errors
    /// [`WorkerError::Watch`] if the device cannot be registered with epoll.
    pub fn attach(
        &self,
        port: PortId,
        placement: Placement,
        counters: Arc<PortCounters>,
    ) -> Result<(), WorkerError> {
        self.begin_attach(port, placement, counters)()
    }

    /// Like [`attach`](Self::attach), but returns a function that waits for the result, so that all
    /// workers can attach a port at once.
    pub fn begin_attach(
        &self,
        port: PortId,
        placement: Placement,
        counters: Arc<PortCounters>,
    ) -> impl FnOnce() -> Result<(), WorkerError> {
        let close_later = self.deferred_close();
        let wait = self.submit(move |worker| {
            worker.drain_port(port);
            let previous = worker.detach(port).map(close_later);
            (worker.attach(port, placement, counters), previous)
        });
        move || wait().and_then(|(result, _previous)| result)
    }

    /// Replaces a port's queue by `extend(queue)` between two batches, so that no queued frame is
    /// lost. Does nothing if the worker has no queue of the port.
    pub fn extend(
        &self,
        port: PortId,
        counters: Arc<PortCounters>,
        extend: impl FnOnce(Box<dyn Port>) -> Box<dyn Port> + Send + 'static,
    ) -> Result<(), WorkerError> {
        self.ask(move |worker| {
            let has_queue = worker.engine.queue(port).is_some();
            match has_queue.then(|| worker.detach(port)).flatten() {
                Some(queue) => worker.attach(port, Placement::Here(extend(queue)), counters),
                None => Ok(()),
            }
        })?
    }

    /// Keeps a new worker from receiving, or lets it receive again. Packets wait in the ports'
    /// queues meanwhile.
    pub fn set_rx_paused(&self, is_held: bool) -> Result<(), WorkerError> {
        self.ask(move |worker| match (worker.pause_state, is_held) {
            (PauseState::Running, true) => worker.pause_state = PauseState::Held,
            (PauseState::Held, false) => worker.pause_state = PauseState::Running,
            _ => {}
        })
    }

    /// Pauses the worker: it stops receiving, but still processes buffered packets, packets from
    /// other workers, and commands. Returns true if it was running or has processed packets since
    /// the last call; it may then have handed some to workers that were paused before it.
    pub fn rest(&self) -> Result<bool, WorkerError> {
        self.ask(|worker| {
            let was_running = worker.pause_state == PauseState::Running;
            worker.drain_pending();
            let drained_state =
                std::mem::replace(&mut worker.pause_state, PauseState::Finishing(false));
            was_running || drained_state == PauseState::Finishing(true)
        })
    }

    /// Releases the worker's free frames to the new process of a hot restart. All workers must be
    /// paused.
    pub fn leave(&self, ledger: &Arc<Ledger>) -> Result<(), WorkerError> {
        let ledger = Arc::clone(ledger);
        self.ask(move |worker| {
            worker.pause_state = PauseState::HandedOff;
            worker.engine.pool().leave(&ledger);
        })
    }

    /// Resumes the worker after a hot restart, taking over the frames that the other process has
    /// released and those that the kernel holds.
    pub fn resume(
        &self,
        ledger: &Arc<Ledger>,
        lent: &Arc<Lent>,
        reclaim: Reclaim,
    ) -> Result<(), WorkerError> {
        let ledger = Arc::clone(ledger);
        let lent = Arc::clone(lent);
        self.ask(move |worker| {
            worker.engine.resume(&ledger, &lent, reclaim);
            worker.pause_state = PauseState::Running;
        })
    }

    /// Detaches a port, and closes this worker's queue of it without blocking the worker. The
    /// queue's frames are freed before the worker's next command.
    pub fn detach(&self, port: PortId) -> Result<(), WorkerError> {
        let close_later = self.deferred_close();
        self.ask(move |worker| worker.detach(port).map(close_later)).map(drop)
    }

    /// Closes a queue that was never attached but holds frames of this worker. The frames are freed
    /// as in [`detach`](Self::detach).
    pub fn close(&self, queue: Box<dyn Port>) {
        drop(self.deferred_close()(queue));
    }

    /// Returns a function that wraps a detached queue in a guard, which closes the queue on the
    /// thread that drops it.
    fn deferred_close(&self) -> impl FnOnce(Box<dyn Port>) -> DetachedQueue<P> + Send + use<P> {
        let commands = self.commands.clone();
        let doorbell = Arc::clone(&self.doorbell);
        move |queue| DetachedQueue { queue: Some(queue), commands, doorbell }
    }
}

/// A detached queue. Dropping it closes the queue, even if the control thread has exited meanwhile,
/// and frees its frames through a command to the worker.
struct DetachedQueue<P: Pipeline> {
    queue: Option<Box<dyn Port>>,
    commands: Sender<Command<P>>,
    doorbell: Arc<Bell>,
}

impl<P: Pipeline> Drop for DetachedQueue<P> {
    fn drop(&mut self) {
        let mut frames = Vec::new();
        if let Some(queue) = self.queue.take() {
            queue.close(&mut frames);
        }
        if frames.is_empty() {
            return;
        }
        let free_frames = move |worker: &mut Worker<P>| {
            frames.into_iter().for_each(|frame| worker.engine.pool().give(frame));
        };
        // A send error is harmless: it means that the worker has exited, and its frame pool with
        // it.
        if self.commands.send(Box::new(free_frames)).is_ok() {
            let _ = self.doorbell.ring();
        }
    }
}

impl<P> Drop for Handle<P> {
    fn drop(&mut self) {
        let _ = self.commands.send(Box::new(|worker| worker.is_running = false));
        let _ = self.doorbell.ring();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
