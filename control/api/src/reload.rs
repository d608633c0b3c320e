//! `/v1/reload`, and what `/v1/status` says about the configuration file.
//!
//! A preview and a trial have paths of their own, because an earlier version would ignore a
//! parameter and apply the file.

use std::time::Duration;

use daemon::graceful;
use daemon::reload::{FileState, FileStatus, MAX_CONFIRM_TIMEOUT};
use doctor::Check;
use serde::Deserialize;
use serde_json::Value;

use super::objects::await_change;
use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// The body of `/v1/reload/trial`.
#[derive(Debug, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Trial {
    /// The time for `/v1/reload/confirm`.
    #[schemars(range(min = 1, max = MAX_CONFIRM_TIMEOUT.as_secs()))]
    confirm_seconds: u64,
}

impl Api {
    pub(crate) async fn reload(&self, query: Option<&str>, body: &Value) -> Reply {
        let has_keys = body.as_object().is_some_and(|keys| !keys.is_empty());
        if has_keys || query.is_some_and(|query| !query.is_empty()) {
            return Err(ApiResponse::bad_request(
                "a reload has no parameters: see /v1/reload/preview and /v1/reload/trial",
            ));
        }
        await_change(graceful::reload(&self.daemon, None)).await.map(ApiResponse::ok)
    }

    pub(crate) async fn try_reload(&self, body: Value) -> Reply {
        let Trial { confirm_seconds } = body::parse(body)?;
        let timeout = Duration::from_secs(confirm_seconds);
        if timeout.is_zero() || timeout > MAX_CONFIRM_TIMEOUT {
            let message = "the time for a confirmation must be from 1 second to 24 hours";
            return Err(ApiResponse::bad_request(message));
        }
        await_change(graceful::reload(&self.daemon, Some(timeout))).await.map(ApiResponse::ok)
    }
}

/// What the user still has to do about the file.
pub(crate) fn file_checks(file: &FileStatus) -> Vec<Check> {
    let check = || Check::new("file", &file.path);
    let mut checks = Vec::from_iter(match file.state {
        FileState::Applied => None,
        FileState::Differs => Some(check().warn(
            "differs from what runs",
            "see `heddle reload --dry-run`, and run `heddle reload`",
        )),
        FileState::RolledBack => Some(check().warn(
            "differs from what runs, since its reload was not confirmed",
            "correct it, and run `heddle reload`",
        )),
        FileState::Refused => Some(check().warn(
            "differs from what runs, and a reload would fail",
            "correct what `heddle reload --dry-run` names, before heddle next starts",
        )),
    });
    if let Some(seconds) = file.confirm_seconds {
        let problem = format!("its reload is rolled back in {seconds} s");
        checks.push(check().warn(problem, "run `heddle confirm` to keep it"));
    }
    if file.rollback_fails {
        let problem = "its reload was not confirmed, and the rollback fails";
        checks.push(check().fail(problem, "see the log, or run `heddle reload` to keep the file"));
    }
    let restart = |key| check().warn(format!("the new `{key}` is not in effect"), "restart heddle");
    checks.extend(file.needs_restart.iter().map(restart));
    checks
}
