//! `/v1/upgrade`: passes a hot restart request to the control loop and waits for the result.

use std::path::PathBuf;

use daemon::hot_restart::UpgradeRequest;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::oneshot;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// The body of `/v1/upgrade`.
#[derive(Debug, Default, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Upgrade {
    /// Path of the new executable. Default: the path that the daemon was started from.
    binary: Option<PathBuf>,
}

impl Api {
    /// Performs the hot restart, and responds with its report or its error. It requires root, since
    /// the client chooses the executable.
    pub(crate) async fn upgrade(&self, body: Value) -> Reply {
        let Upgrade { binary } = body::parse(body)?;
        let (answer, outcome) = oneshot::channel();
        // Without a receiver, the request is dropped together with its reply channel, so the await
        // below fails.
        let sender = self.upgrade_sender.as_ref();
        let _ = sender.map(|upgrades| upgrades.send(UpgradeRequest { binary, answer }));
        let result = outcome.await.map_err(|_| ApiResponse::conflict("heddle is shutting down"))?;
        result.map(ApiResponse::ok).map_err(ApiResponse::conflict)
    }
}
