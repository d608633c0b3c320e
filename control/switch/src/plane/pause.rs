//! Drains, pauses, resumes and reschedules the workers during a hot restart.

use std::iter::repeat;
use std::sync::Arc;

use dataplane::cpu::Scheduling;
use dataplane::memory::Reclaim;
use dataplane::worker::WorkerError;

use super::Plane;

impl Plane {
    /// Has every worker leave its ports alone, once all that they have begun is done, and packet memory to another
    /// process.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn rest(&self) -> Result<(), WorkerError> {
        let ledger = self.backstage.ledger();
        self.finish()?;
        // It answers what it was given last.
        self.host.rest(ledger);
        self.finish()?;
        self.workers.iter().try_for_each(|worker| worker.leave(ledger))
    }

    /// Has workers finish until nobody has anything more for another one, which comes back at most once or twice.
    fn finish(&self) -> Result<(), WorkerError> {
        for _ in 0..MAX_DRAIN_ROUNDS {
            let mut busy = false;
            for worker in &self.workers {
                busy |= worker.rest()?;
            }
            if !busy {
                break;
            }
        }
        Ok(())
    }

    /// Does something before all others on this machine, and has workers and the host stack scheduled likewise: for the moment
    /// in which nobody forwards.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    // At normal priority, workers paused for up to 8 ms, and the host stack waited up to 110 ms for
    // a core behind them.
    pub fn urgently<R>(&self, work: impl FnOnce() -> R) -> Result<R, WorkerError> {
        let own = Scheduling::FIRST.begin();
        // Before workers, which may never pause.
        let host = self.host.schedule(Scheduling::URGENT);
        let done = self.schedule(repeat(Scheduling::URGENT)).and_then(|before| {
            let done = work();
            self.schedule(before).map(|_| done)
        });
        if let Some(before) = host {
            self.host.schedule_again(before);
        }
        own.begin();
        done
    }

    /// Has workers scheduled like this, and answers how they were until now.
    fn schedule(
        &self,
        how: impl IntoIterator<Item = Scheduling>,
    ) -> Result<Vec<Scheduling>, WorkerError> {
        let all = self.workers.iter().zip(how);
        all.map(|(worker, how)| worker.ask(move |_| how.begin())).collect()
    }

    /// Has every worker serve its ports, as soon as those of the heddle before rest, or after all: then the one that was
    /// to take over has ended.
    ///
    /// # Errors
    ///
    /// [`WorkerError`] when a worker is gone.
    pub fn resume(&self) -> Result<(), WorkerError> {
        let left = if self.is_heir() { Reclaim::Free } else { Reclaim::All };
        self.conntrack.import_handed(self.now().tick());
        if self.is_heir() {
            self.move_direct_egress(&self.tables());
        }
        let ledger = self.backstage.ledger();
        let lent = Arc::new(ledger.lent_by_all());
        self.workers.iter().try_for_each(|worker| worker.resume(ledger, &lent, left))?;
        self.host.resume(left);
        Ok(())
    }
}

/// Limit on the rounds in which workers drain their pending work.
const MAX_DRAIN_ROUNDS: usize = 67;
