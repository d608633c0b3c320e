//! Errors of the data plane.

use std::time::Duration;

use dataplane::memory::ArenaError;
use dataplane::publish::Generation;
use dataplane::shm::SharedError;
use dataplane::worker::WorkerError;
use pipelines::tables::fdb;
use thiserror::Error;

/// How long to wait for workers to switch to new tables, which they do with their next batch,
/// before they count as unresponsive.
pub(super) const QUIESCE_TIMEOUT: Duration = Duration::from_secs(5);

/// An error of the data plane.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PlaneError {
    #[error(transparent)]
    Arena(#[from] ArenaError),
    #[error("cannot allocate the MAC table: {0}")]
    Fdb(#[from] SharedError),
    #[error(transparent)]
    FdbSize(#[from] fdb::BadSize),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    #[error(transparent)]
    Subscribe(#[from] dataplane::publish::SubscribeError),
    #[error("cannot start the host stack: {0}")]
    Host(std::io::Error),
    #[error("a worker did not switch to table generation {0} within {QUIESCE_TIMEOUT:?}")]
    Stuck(Generation),
}
