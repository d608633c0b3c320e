//! Health checks of service backends: targets, results, and the channel that takes results to the
//! control thread.
//!
//! The host stack probes local and external backends from the gateway address. Remote backends are
//! probed by their own hosts.

mod exchange;
mod http;
mod rise_fall;
mod tls;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use config::Health;
use config::service::BackendTarget;
use dataplane::ids::MacAddr;
use thiserror::Error;
use tokio::sync::Notify;

pub(crate) use exchange::Exchange;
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
    /// The check.
    pub rule: Health,
}

/// All that the host stack needs for the checks of one target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckSpec {
    /// The backend, and the schedule.
    pub target: Target,
    /// The first port of the listener that the result applies to; `None` for all listeners.
    pub listener: Option<u16>,
    /// `None` for an endpoint.
    pub path: Option<CheckPath>,
}

/// The state of a target until it has results.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InitialState {
    /// Whether it counts as up.
    pub is_up: bool,
    /// Whether it is checked at once, and its first answer decides without `rise` and `fall`.
    pub is_provisional: bool,
}

/// The checks of a service. They replace its previous ones.
#[derive(Debug)]
pub struct ServiceChecks {
    /// The service's name.
    pub service: String,
    /// The targets.
    pub checks: Vec<(CheckSpec, InitialState)>,
    /// The channel for the results.
    pub results: CheckResults,
}

/// How the checks of an external backend leave, by the backend's address.
pub type CheckPaths = BTreeMap<IpAddr, CheckPath>;

/// The addresses by which the checks of an external backend leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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

/// A [`CheckResult`] with the cause of its failure in full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckReport {
    /// The state, and the kind of failure.
    pub result: CheckResult,
    /// What was wrong with an answer, if the kind does not say it.
    pub detail: Option<String>,
}

impl CheckReport {
    /// `answered`, or why the latest check has failed.
    pub fn outcome(&self) -> String {
        let failure = self.result.ailment.map(|failure| failure.to_string());
        self.detail.clone().or(failure).unwrap_or_else(|| "answered".to_owned())
    }
}

/// A check's service, backend and [listener](CheckSpec::listener).
pub type CheckKey = (String, BackendTarget, Option<u16>);

/// A failed check: its kind, and an optional [detail](CheckReport::detail).
pub(crate) type Failure = (CheckFailure, Option<String>);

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
    /// The response is not HTTP, or not the expected one.
    #[error("not HTTP")]
    NotHttp,
    /// The HTTP status indicates an error.
    #[error("status {0}")]
    Status(u16),
}

/// Passes the latest result for each backend from the host stack to the control thread.
#[derive(Debug, Clone, Default)]
pub struct CheckResults {
    latest: Arc<Mutex<BTreeMap<CheckKey, CheckReport>>>,
    notify: Arc<Notify>,
}

impl CheckResults {
    /// Records the latest result for a service's backend.
    pub fn tell(&self, service: &str, backend: &BackendTarget, result: CheckResult) {
        self.report(
            (service.to_owned(), backend.clone(), None),
            CheckReport { result, detail: None },
        );
    }

    pub(crate) fn report(&self, key: CheckKey, report: CheckReport) {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).insert(key, report);
        self.notify.notify_one();
    }

    /// Takes the new results, by service and backend.
    pub fn take(&self) -> BTreeMap<(String, BackendTarget), CheckResult> {
        let reports = self.take_reports().into_iter();
        reports.map(|((service, backend, _), report)| ((service, backend), report.result)).collect()
    }

    /// Takes the new results of all checks.
    pub fn take_reports(&self) -> BTreeMap<CheckKey, CheckReport> {
        std::mem::take(&mut self.latest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Notified when there are new results.
    pub fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.notify)
    }
}
