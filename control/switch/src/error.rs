//! Errors of the switch.

use dataplane::worker::WorkerError;
use model::PlanError;
use thiserror::Error;

use crate::plane::PlaneError;

/// Why the switch can't do what is asked.
#[derive(Debug, Error)]
pub enum SwitchError {
    /// The data plane failed.
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// A worker failed.
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// What is desired can't be had.
    #[error("{}", list(.0))]
    Plan(Vec<PlanError>),
    /// The system gives no random numbers.
    #[error("cannot get random numbers: {0}")]
    Random(rustix::io::Errno),
}

fn list(errors: &[PlanError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}
