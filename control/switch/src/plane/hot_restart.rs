//! The data plane's steps of a hot restart, in both processes: pause, resume and finish.

use std::iter::repeat;
use std::sync::Arc;

use dataplane::cpu::Scheduling;
use dataplane::memory::Reclaim;
use dataplane::worker::WorkerError;

use super::Plane;
use super::takeover::InheritedState;

impl Plane {
    /// Whether this is the new process of a hot restart, and the old one is still running.
    pub fn is_taking_over(&self) -> bool {
        self.inherited.is_some()
    }

    /// One warning for each table or port that the hot restart does not take over.
    pub fn reset_warnings(&self) -> Vec<String> {
        self.inherited.iter().flat_map(InheritedState::warnings).collect()
    }

    /// Why a conntrack table of the old process could not be taken over, if so. Continuing would
    /// then break its connections.
    pub fn conntrack_takeover_error(&self) -> Option<&str> {
        self.inherited.as_ref()?.conntrack_error.as_deref()
    }

    /// Pauses the workers, the host stack and DNS after draining their pending packets, and
    /// releases packet memory for another process.
    pub fn pause(&self) -> Result<(), WorkerError> {
        let ledger = &self.resources.ledger;
        self.workers.drain()?;
        // Pause DNS and the host stack between two drains of the workers, because they may still
        // reply to the last packets.
        self.host_stack.drain();
        self.dns.pause();
        self.host_stack.rest(ledger);
        self.workers.drain()?;
        self.workers().iter().try_for_each(|worker| worker.leave(ledger))
    }

    /// Runs `work` with real-time priority for this thread, the workers and the host stack. Use it
    /// while no process forwards packets.
    // At normal priority, workers paused for up to 8 ms, and the host stack waited up to 110 ms for
    // a core behind them.
    pub fn urgently<R>(&self, work: impl FnOnce() -> R) -> Result<R, WorkerError> {
        let old_policy = Scheduling::FIRST.begin();
        // Raise the host stack's priority first: workers at real-time priority may never yield
        // their cores to it.
        let old_host_policy = self.host_stack.schedule(Scheduling::URGENT);
        let result = self.workers.set_scheduling(repeat(Scheduling::URGENT)).and_then(|policies| {
            let result = work();
            self.workers.set_scheduling(policies).map(|_| result)
        });
        if let Some(policy) = old_host_policy {
            self.host_stack.schedule_again(policy);
        }
        old_policy.begin();
        result
    }

    /// Resumes forwarding: in the new process once the old one has paused, or in the old process
    /// after a failed upgrade.
    pub fn resume(&self) -> Result<(), WorkerError> {
        let reclaim = if self.is_taking_over() { Reclaim::Free } else { Reclaim::All };
        let flows = self.resources.offload().loaded().map(|programs| &**programs.table());
        self.conntrack.tables.import_inherited(flows, self.now().tick());
        let ledger = &self.resources.ledger;
        let kernel_frames = Arc::new(ledger.lent_by_all());
        self.workers()
            .iter()
            .try_for_each(|worker| worker.resume(ledger, &kernel_frames, reclaim))?;
        self.host_stack.resume(reclaim);
        self.dns.resume();
        Ok(())
    }

    /// Completes a hot restart after the old process has exited, and returns the state inherited
    /// from it. `None` outside a hot restart.
    pub(super) fn finish_takeover(&mut self) -> Result<Option<InheritedState>, WorkerError> {
        let Some(inherited) = self.inherited.take() else { return Ok(None) };
        self.resources.store.finish_takeover();
        inherited.reclaim_frames(self.workers(), &self.host_stack, &self.resources.ledger)?;
        let (connections, datapath) = self.conntrack_parts();
        connections.finish_takeover(&datapath);
        Ok(Some(inherited))
    }
}
