//! Hot restart (`heddle upgrade`): a new process takes over from the running one without packet
//! loss.
//!
//! The old process starts the new one with one end of a socket pair as its standard input:
//!
//! ```text
//! old process                                  new process
//!                   ◀───────────────────────   Hello: configuration loaded
//! releases the state file, and ends the key
//! exchange and cluster threads; gossip goes on
//!     handoff state ───────────────────────▶   starts from it, with workers paused
//!                   ◀───────────────────────   Ready, and what was reinitialized
//! workers finish their batches and pause
//!     SA sequence numbers ─────────────────▶   workers start
//!                   ◀───────────────────────   Forwarding
//!     port counters ───────────────────────▶
//! ends gossip
//!     commit: no more rollback ────────────▶   starts gossip, revokes outdated offloaded flows
//!                   ◀───────────────────────   FlowsAdopted
//! responds to the API request and exits        acquires the exclusive resources
//! ```
//!
//! During the pause, packets wait in the device queues. The descriptors of those queues and of the
//! shared-memory tables are passed on. Port and segment IDs are preserved, because the tables
//! contain them.
//!
//! On any failure before *Forwarding*, the old process kills the new one and resumes. It also
//! resumes if the new one exits right afterwards. Until then the new process modifies nothing
//! shared: no device, no row of a shared table, and no file except updates from the cluster's
//! managers.
//!
//! | part | versioned by | on a mismatch, the new process |
//! |---|---|---|
//! | message sequence | [`PROTOCOL`], passed as an argument | refuses, and reports its own version |
//! | handoff state | [`STATE_FORMAT`]; unknown fields and missing parts are skipped | is not given a newer format than it reads, and refuses what it cannot parse |
//! | conntrack tables | a layout number in each header | refuses |
//! | MAC table, packet memory | the same | reinitializes them, and reports it |
//!
//! No SA sequence number is ever used twice. The process that hands over a counter can no longer
//! use it ([`SaEnd::export_and_disable`](switch::sa::end::SaEnd::export_and_disable)), and a
//! rollback skips the numbers that the new process may have used.

mod channel;
mod daemon_state;
mod new_process;
mod old_process;

use std::io;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use dataplane::worker::WorkerError;
use serde::{Deserialize, Serialize};
use switch::plane::PlaneHandoffError;
use thiserror::Error;

use tokio::sync::oneshot;

pub use crate::handoff::{FixedSettings, HandoffRecords, HandoffState};

pub(crate) use daemon_state::StateTransfer;
pub use new_process::{OldProcess, TakenOver};
pub use old_process::hand_over;

/// The hot restart protocol version. It increases when the meaning of a message changes.
pub const PROTOCOL: u32 = 1;

/// The format of everything that a process leaves to the next: the handoff state, shared tables and
/// devices. It increases when an earlier version would lose part of that.
pub const STATE_FORMAT: u32 = 2;

/// The error message for a hot restart of PID 1. When that process exits, the kernel kills all
/// others in its PID namespace.
const INIT_PROCESS_REFUSAL: &str = "the running heddle is process 1, so its exit would end the new \
                                    process too: restart the container instead";

/// A request for a hot restart, with the channel for its result.
#[derive(Debug)]
pub struct UpgradeRequest {
    /// The new executable. Default: the file now at the path that this process was started from.
    pub binary: Option<PathBuf>,
    /// The channel for the result.
    pub answer: oneshot::Sender<Result<Report, Error>>,
}

/// The result of a hot restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Report {
    /// Version of the new process.
    pub version: String,
    /// Process ID of the new process.
    pub pid: u32,
    /// How long forwarding was paused, in microseconds. Packets were queued during the pause.
    pub pause_us: u64,
    /// Duration of the whole hot restart, in milliseconds.
    pub took_ms: u64,
    /// One message for each piece of state that was reinitialized instead of taken over, and for
    /// each stored object that is invalid in the new version.
    pub anew: Vec<String>,
}

/// The reason that a hot restart failed. The old process keeps running.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot start {}: {source}", path.display())]
    Start { path: PathBuf, source: io::Error },
    #[error("the new process refused to take over: {0}")]
    Refused(String),
    #[error("the new process exited before it took over ({0}): see the log")]
    Ended(ExitStatus),
    #[error("the new process did not respond within {0:?}")]
    Silent(Duration),
    #[error(
        "the new heddle (pid {0}) is a child of the program that was started: the wrapper must \
         `exec` it"
    )]
    Indirect(u32),
    #[error("unexpected message in the hot restart protocol")]
    Confused,
    #[error("the connection between the old and the new process failed: {0}")]
    Broken(#[from] io::Error),
    /// Ports and tables cannot be exported.
    #[error(transparent)]
    Export(#[from] PlaneHandoffError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
    /// The daemon cannot export or import its state.
    #[error(transparent)]
    Daemon(Box<crate::Error>),
    /// Standard input is not a socket to an old process.
    #[error("`--take-over` is internal to a hot restart: use `heddle upgrade`")]
    Alone,
    #[error(
        "the running heddle uses hot restart protocol version {0}, and this one version \
         {PROTOCOL}: stop it, then start this one"
    )]
    Protocol(u32),
    #[error(
        "the running heddle is older than 0.6.0: stop it and start this one, or upgrade to 0.6.0 first"
    )]
    TooOld,
    #[error(
        "the cluster has members with a version before 0.6.0 ({0}): upgrade them to 0.6.0, or remove \
         them with `heddle cluster rm`"
    )]
    OutdatedMembers(String),
    #[error(
        "a network with a LAN port no longer takes a default gateway: to keep the address in use, add \
         {0}, or else list the subnet in `no_gateway`"
    )]
    UnnamedGateways(String),
}

impl From<crate::Error> for Error {
    fn from(error: crate::Error) -> Self {
        Self::Daemon(Box::new(error))
    }
}
