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
    /// Starts a worker without ports. `origin` is the zero of its time.
    ///
    /// # Errors
    ///
    /// [`WorkerError::Start`] when the system has no thread or descriptor left.
    pub fn start(
        seat: WorkerSlot,
        pipeline: P,
        pool: Pool,
        neighbours: Rings,
        policy: Policy,
        origin: Instant,
    ) -> Result<Self, WorkerError> {
        let worker = pool.owner();
        let failed = |error| WorkerError::Start(worker, error);
        let WorkerSlot { poll, bell } = seat;
        let counters = Arc::new(WorkerCounters::default());
        let (commands, receiver) = channel();
        let this = Worker {
            worker,
            engine: Engine::new(pipeline, pool, neighbours),
            policy,
            polling: super::Polling::new(policy.linger),
            poll,
            bell: Arc::clone(&bell),
            commands: receiver,
            counters: Arc::clone(&counters),
            hot: Vec::new(),
            unwatched: Vec::new(),
            batch: Vec::with_capacity(BATCH),
            origin,
            running: true,
            rest: PauseState::No,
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
        place: Placement,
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
                Some(queue) => worker.attach(port, Placement::Here(extend(queue)), counters),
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
            let now = std::mem::replace(&mut worker.rest, PauseState::Finishing(false));
            [before, now].contains(&PauseState::Finishing(true))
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
            worker.rest = PauseState::Whole;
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
        left: Reclaim,
    ) -> Result<(), WorkerError> {
        let (ledger, lent) = (Arc::clone(ledger), Arc::clone(lent));
        self.ask(move |worker| {
            worker.engine.resume(&ledger, &lent, left);
            worker.rest = PauseState::No;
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
    fn farewell(&self) -> impl FnOnce(Box<dyn Port>) -> DetachedQueue<P> + Send + use<P> {
        let (home, bell) = (self.commands.clone(), Arc::clone(&self.bell));
        move |queue| DetachedQueue { queue: Some(queue), home, bell }
    }
}

/// A queue that its worker has let go of. It is closed where this is dropped, be it because
/// control ended while it waited, and its frames go home as the worker's next command.
struct DetachedQueue<P: Pipeline> {
    queue: Option<Box<dyn Port>>,
    home: Sender<Command<P>>,
    bell: Arc<Bell>,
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
