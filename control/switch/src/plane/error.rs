//! Errors of the data plane.

use std::time::Duration;

use dataplane::memory::ArenaError;
use dataplane::publish::Generation;
use dataplane::shm::SharedError;
use dataplane::worker::WorkerError;
use pipelines::tables::fdb;
use thiserror::Error;

/// A worker switches to new tables with its next batch; after this long it counts as unresponsive.
pub(super) const QUIESCE_TIMEOUT: Duration = Duration::from_secs(5);

/// An error of the data plane.
#[derive(Debug, Error)]
pub enum PlaneError {
    /// Packet memory cannot be allocated.
    #[error(transparent)]
    Arena(#[from] ArenaError),
    /// The MAC table cannot be allocated.
    #[error("cannot allocate the MAC table: {0}")]
    Fdb(#[from] SharedError),
    /// The MAC table's size is invalid.
    #[error(transparent)]
    FdbSize(#[from] fdb::BadSize),
    /// A worker failed.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// The tables have more subscribers than workers.
    #[error(transparent)]
    Subscribe(#[from] dataplane::publish::SubscribeError),
    /// The host stack's thread or descriptors cannot be created.
    #[error("cannot start the host stack: {0}")]
    Host(std::io::Error),
    /// A worker did not switch to new tables in time.
    #[error("a worker did not switch to table generation {0} within {QUIESCE_TIMEOUT:?}")]
    Stuck(Generation),
}
