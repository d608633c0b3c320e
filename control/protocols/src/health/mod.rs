//! Health checks of service backends: targets, results, and the channel that takes results to the
//! control thread.
//!
//! The host stack probes local backends from the gateway address. Remote backends are probed by
//! their own hosts.

mod rise_fall;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use config::Health;
use config::service::BackendTarget;
use dataplane::ids::MacAddr;
use thiserror::Error;
use tokio::sync::Notify;

pub use rise_fall::RiseFall;

/// A backend of a service that is asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// As its service names it.
    pub backend: BackendTarget,
    /// Where it is asked.
    pub at: SocketAddr,
    /// Its station's address.
    pub mac: MacAddr,
    /// What it is asked, and how often.
    pub rule: Health,
}

/// A backend's health, and the outcome of its latest check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckResult {
    /// Whether it counts as up.
    pub is_up: bool,
    /// What was wrong with the last answer.
    pub ailment: Option<CheckFailure>,
}

/// Why a health check failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CheckFailure {
    /// Nobody listens there.
    #[error("refused")]
    Refused,
    /// No answer came in time.
    #[error("no answer")]
    Silent,
    /// It accepted the connection, and ended it without an answer.
    #[error("closed without an answer")]
    Closed,
    /// It does not speak HTTP.
    #[error("not HTTP")]
    Strange,
    /// It answered a request with this status.
    #[error("status {0}")]
    Status(u16),
}

/// Passes the latest result for each backend from the host stack to the control thread.
#[derive(Debug, Clone, Default)]
pub struct CheckResults {
    latest: Arc<Mutex<BTreeMap<(String, BackendTarget), CheckResult>>>,
    news: Arc<Notify>,
}

impl CheckResults {
    /// Tells what was found of a service's backend.
    pub fn tell(&self, service: &str, backend: &BackendTarget, finding: CheckResult) {
        let mut latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        latest.insert((service.to_owned(), backend.clone()), finding);
        self.news.notify_one();
    }

    /// Takes out what is new, by service and backend.
    pub fn take(&self) -> BTreeMap<(String, BackendTarget), CheckResult> {
        std::mem::take(&mut self.latest.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// What is notified when there is something new.
    pub fn news(&self) -> Arc<Notify> {
        Arc::clone(&self.news)
    }
}
