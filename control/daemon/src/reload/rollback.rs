//! Returns to the previous configuration after a reload that is not confirmed in time.
//!
//! The state directory has the text of both versions, so the user's file is never written. A start
//! takes the previous one for as long as the file has the settings that were rejected.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use base::clock::since_epoch;
use base::state_files::ROLLBACK;
use config::Configuration;
use model::{LostAllocations, store};
use serde::{Deserialize, Serialize};

use crate::reconcile::{FilePlan, LocalState};
use crate::{Daemon, Error};

/// The time between the attempts of a rollback that fails.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The last unconfirmed reload, if any, and its timer.
#[derive(Debug, Clone)]
pub(crate) struct Rollback {
    directory: PathBuf,
    record: Option<Record>,
    /// Set until the reload is confirmed or rolled back.
    timer: Option<Timer>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    /// The text of the last confirmed configuration.
    previous: String,
    /// The text of the file that has replaced it.
    unconfirmed: String,
    /// The time for a confirmation, since the Unix epoch; `None` after the rollback.
    window: Option<Window>,
    lost: LostAllocations,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Window {
    start: Duration,
    end: Duration,
}

#[derive(Debug, Clone)]
struct Timer {
    deadline: Instant,
    next_attempt: Instant,
    has_failed: bool,
}

impl Daemon {
    /// Keeps the configuration that awaits a confirmation.
    pub fn confirm_reload(&mut self) -> Result<(), Error> {
        if self.rollback.seconds_left().is_none() {
            let is_late = self.rollback.record.is_some();
            return Err(if is_late { Error::LateConfirmation } else { Error::NothingToConfirm });
        }
        self.rollback.replace(None, None)?;
        self.local.prune_backend_states();
        self.adopt_objects();
        tracing::info!("the reload is confirmed");
        Ok(())
    }

    /// When to call [`graceful::roll_back`](crate::graceful::roll_back).
    pub fn next_rollback(&self) -> Option<Instant> {
        self.rollback.timer.as_ref().map(|timer| timer.next_attempt)
    }

    /// Plans the return to the previous configuration; `None` unless that is due.
    pub(crate) fn plan_rollback(&mut self) -> Option<Result<FilePlan, Error>> {
        let Self { rollback, local, cluster, .. } = self;
        let timer = rollback.timer.as_mut().filter(|timer| timer.deadline <= Instant::now())?;
        timer.next_attempt = Instant::now() + RETRY_INTERVAL;
        let record = rollback.record.as_ref()?;
        Some(record.previous(&rollback.directory).and_then(|file| {
            let objects = cluster.objects_to_keep(local, &file);
            local.plan_earlier_file(&cluster.state, file, objects, &record.lost)
        }))
    }

    /// Returns to the previous configuration, if that is due. It is repeated after an error.
    pub(crate) fn roll_back(&mut self) -> Result<(), Error> {
        let Some(planned) = self.plan_rollback() else { return Ok(()) };
        let result = planned.and_then(|planned| self.apply_file(planned));
        let super::Reloaded { added, changed, removed, .. } = result.inspect_err(|_| {
            self.rollback.timer.iter_mut().for_each(|timer| timer.has_failed = true);
        })?;
        tracing::warn!(added, changed, removed, "the reload was not confirmed, and is rolled back");
        self.rollback.finish();
        self.local.prune_backend_states();
        Ok(())
    }
}

impl Rollback {
    /// Loads the stored state, and chooses the configuration for a start with the user's `file`.
    /// A timer goes on. If it has run out, the rollback follows the start and returns the
    /// allocations.
    pub(crate) fn load(file: Configuration) -> Result<(Self, Configuration), Error> {
        let directory = file.host.state.clone();
        let Some(mut record) = ROLLBACK.load::<Record>(&directory)? else {
            return Ok((Self { directory, record: None, timer: None }, file));
        };
        let time_left = record.window.map(|window| window.time_left(since_epoch()));
        let config = if time_left.is_some_and(|time| !time.is_zero()) {
            file.text().clone_into(&mut record.unconfirmed);
            file
        } else if record.has_settings_of(&file) {
            tracing::warn!(
                "the file's reload was not confirmed, so heddle starts with the previous \
                 configuration; `heddle reload` applies the file"
            );
            record.previous(&directory)?
        } else {
            return Ok((Self { directory, record: None, timer: None }, file));
        };
        Ok((Self { directory, record: Some(record), timer: time_left.map(Timer::after) }, config))
    }

    /// Stores what [`Self::load`] has concluded. Call it once the start has succeeded.
    pub(crate) fn store_or_log(&self) {
        if let Err(error) = self.store(self.record.as_ref()) {
            tracing::error!(%error, "cannot update {}", ROLLBACK.name);
        }
    }

    /// The time that is left for a confirmation, rounded up; `None` if none is awaited.
    pub(crate) fn seconds_left(&self) -> Option<u64> {
        let left = self.timer.as_ref()?.deadline.checked_duration_since(Instant::now())?;
        Some(left.as_secs() + u64::from(left.subsec_nanos() > 0))
    }

    /// Whether an attempt to roll back has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.timer.as_ref().is_some_and(|timer| timer.has_failed)
    }

    /// Whether the time for confirming the settings of `file` has run out.
    pub(super) fn has_rejected(&self, file: &Configuration) -> bool {
        self.seconds_left().is_none()
            && self.record.as_ref().is_some_and(|record| record.has_settings_of(file))
    }

    /// A start looks for the timer in the directory that the file names.
    pub(crate) fn check_state_directory(
        &self,
        file: &Configuration,
        timeout: Option<Duration>,
    ) -> Result<(), Error> {
        let needs_timer = timeout.is_some() || self.seconds_left().is_some();
        if needs_timer && file.host.state != self.directory {
            return Err(Error::UnconfirmableState);
        }
        Ok(())
    }

    /// Stores the timer for a reload, if that has a `timeout` or joins a running timer. It then
    /// returns the state that it has replaced.
    pub(super) fn arm(
        &mut self,
        local: &LocalState,
        planned: &FilePlan,
        timeout: Option<Duration>,
    ) -> Result<Option<Self>, Error> {
        let remaining = || self.timer.as_ref()?.deadline.checked_duration_since(Instant::now());
        let Some(timeout) = timeout.or_else(remaining) else { return Ok(None) };
        let (previous, mut lost) = match self.record.as_ref().filter(|_| self.timer.is_some()) {
            Some(record) => (record.previous.clone(), record.lost.clone()),
            None => (local.config().text().to_owned(), LostAllocations::default()),
        };
        lost.record(&local.switch.inventory, planned.inventory());
        let start = since_epoch();
        let window = Some(Window { start, end: start + timeout });
        let record = Record { previous, unconfirmed: planned.file.text().to_owned(), window, lost };
        self.replace(Some(record), Some(Timer::after(timeout))).map(Some)
    }

    /// Undoes [`Self::arm`].
    pub(super) fn reset_to(&mut self, replaced: Self) {
        *self = replaced;
        self.store_or_log();
    }

    /// Forgets a rejected file, after a reload that needs no confirmation.
    pub(super) fn forget_or_log(&mut self) {
        self.timer = None;
        if self.record.take().is_some() {
            self.store_or_log();
        }
    }

    /// If the record cannot be stored, the next start finds its window expired.
    fn finish(&mut self) {
        self.timer = None;
        if let Some(record) = &mut self.record {
            (record.window, record.lost) = Default::default();
        }
        self.store_or_log();
    }

    fn replace(&mut self, record: Option<Record>, timer: Option<Timer>) -> Result<Self, Error> {
        let path = self.directory.join(ROLLBACK.name);
        self.store(record.as_ref()).map_err(|source| store::Error::Directory { path, source })?;
        Ok(std::mem::replace(self, Self { directory: self.directory.clone(), record, timer }))
    }

    fn store(&self, record: Option<&Record>) -> io::Result<()> {
        match record {
            Some(record) => ROLLBACK.store(&self.directory, record),
            // A power loss must not bring the timer of a confirmed reload back.
            None if self.directory.join(ROLLBACK.name).exists() => {
                ROLLBACK.remove(&self.directory)?;
                std::fs::File::open(&self.directory)?.sync_all()
            }
            None => Ok(()),
        }
    }
}

impl Record {
    /// Flaws are accepted, since the host has run with them.
    fn previous(&self, directory: &Path) -> Result<Configuration, Error> {
        let name =
            format!("the previous configuration in {}", directory.join(ROLLBACK.name).display());
        Ok(Configuration::load_text(&self.previous, &name)?.config)
    }

    /// Whether `file` is the unconfirmed one, apart from comments and spelling.
    fn has_settings_of(&self, file: &Configuration) -> bool {
        file.text() == self.unconfirmed
            || Configuration::load_text(&self.unconfirmed, "").is_ok_and(|it| it.config == *file)
    }
}

impl Window {
    /// No time is left if the clock was set back, as on a host without a real-time clock.
    fn time_left(self, now: Duration) -> Duration {
        if now < self.start { Duration::ZERO } else { self.end.saturating_sub(now) }
    }
}

impl Timer {
    fn after(timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout.min(super::MAX_CONFIRM_TIMEOUT);
        Self { deadline, next_attempt: deadline, has_failed: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_was_set_back_leaves_no_time() {
        let window = Window { start: Duration::from_secs(100), end: Duration::from_secs(160) };
        let left = [99, 100, 130, 160, 161].map(|now| window.time_left(Duration::from_secs(now)));
        assert_eq!(left.map(|time| time.as_secs()), [0, 60, 30, 0, 0]);
    }
}
