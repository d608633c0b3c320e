//! Errors of the switch.

use base::join_errors;
use dataplane::worker::WorkerError;
use model::PlanError;
use thiserror::Error;

use crate::plane::PlaneError;

/// An error of the switch. Unless a method says otherwise, it fails only if a worker has exited or
/// is unresponsive.
#[derive(Debug, Error)]
pub enum SwitchError {
    /// A state file cannot be read.
    #[error(transparent)]
    State(#[from] base::state_files::Unreadable),
    /// The data plane failed.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// A worker failed.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// The desired state cannot be planned.
    #[error("{}", join_errors(.0))]
    Plan(Vec<PlanError>),
    /// `getrandom` failed.
    #[error("cannot get random numbers: {0}")]
    Random(rustix::io::Errno),
}
