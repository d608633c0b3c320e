//! Health checks of service backends: targets, results, and the channel that takes results to the
//! control thread.
//!
//! The host stack probes local and external backends from the gateway address. Remote backends are
//! probed by their own hosts.

mod rise_fall;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use config::Health;
use config::service::BackendTarget;
use dataplane::ids::MacAddr;
use thiserror::Error;
use tokio::sync::Notify;

pub use rise_fall::RiseFall;

/// The target of a health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The backend, as its service lists it.
    pub backend: BackendTarget,
    /// The address and port to check.
    pub at: SocketAddr,
    /// The backend's MAC address.
    pub mac: MacAddr,
    /// The kind of check, its interval and its thresholds.
    pub rule: Health,
}

/// How the checks of an external backend leave, by the backend's address.
pub type CheckPaths = BTreeMap<IpAddr, CheckPath>;

/// The addresses by which the checks of an external backend leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckPath {
    /// The source address.
    pub source: IpAddr,
    /// The backend itself, or the router that has the [target's MAC address](Target::mac).
    pub next_hop: IpAddr,
}

impl From<model::ExternalPath<'_>> for CheckPath {
    fn from(path: model::ExternalPath<'_>) -> Self {
        Self { source: path.source, next_hop: path.next_hop }
    }
}

/// A backend's health, and the outcome of its latest check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult {
    /// Whether the backend is up.
    pub is_up: bool,
    /// The failure of the latest check, if it failed.
    pub ailment: Option<CheckFailure>,
}

/// Why a health check failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CheckFailure {
    /// The backend refused the connection, or its UDP port is unreachable.
    #[error("refused")]
    Refused,
    /// The check timed out.
    #[error("no answer")]
    Silent,
    /// The backend closed the connection without a response.
    #[error("closed without an answer")]
    Closed,
    /// The response is not HTTP.
    #[error("not HTTP")]
    Strange,
    /// The HTTP status indicates an error.
    #[error("status {0}")]
    Status(u16),
}

/// Passes the latest result for each backend from the host stack to the control thread.
#[derive(Debug, Clone, Default)]
pub struct CheckResults {
    latest: Arc<Mutex<BTreeMap<(String, BackendTarget), CheckResult>>>,
    notify: Arc<Notify>,
}

impl CheckResults {
    /// Records the latest result for a service's backend.
    pub fn tell(&self, service: &str, backend: &BackendTarget, result: CheckResult) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.insert((service.to_owned(), backend.clone()), result);
        self.notify.notify_one();
    }

    /// Takes the new results, by service and backend.
    pub fn take(&self) -> BTreeMap<(String, BackendTarget), CheckResult> {
        std::mem::take(&mut self.latest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notified when there are new results.
    pub fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.notify)
    }
}
