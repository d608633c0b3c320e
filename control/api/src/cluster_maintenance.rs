//! `/v1/cluster/backup`, `recover` and `rotate-ca`.

use cluster::{Backup, Error, MaintenanceError};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::oneshot;

use super::response::{ApiResponse, Reply};
use super::{Api, body};

/// Maximum size of a `/v1/cluster/recover` request. It holds a backup, which is at most as large as a cluster RPC response.
pub(crate) const MAX_RECOVER_BYTES: usize = 64 << 20;

/// The body of `recover`.
#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Recover {
    /// A response of `/v1/cluster/backup`. Default: the state in this manager's Raft log.
    backup: Option<Backup>,
}

impl Api {
    pub(crate) async fn back_up_cluster(&self) -> Reply {
        let pending_reply = self.daemon.borrow().cluster().backup();
        await_response(pending_reply).await
    }

    pub(crate) async fn rotate_ca(&self) -> Reply {
        let pending_reply = self.daemon.borrow().cluster().rotate_ca();
        await_response(pending_reply).await
    }

    pub(crate) async fn recover_cluster(&self, body: Value) -> Reply {
        let Recover { backup } = body::parse(body)?;
        let (node_info, seeds) = (self.node_info()?, self.daemon.borrow().seeds().to_vec());
        let pending_reply = self.daemon.borrow().cluster().recover(node_info, seeds, backup);
        let response = await_response(pending_reply).await?;
        self.wait_for_membership(true).await;
        Ok(response)
    }
}

async fn await_response(
    outcome: oneshot::Receiver<Result<impl Serialize, MaintenanceError>>,
) -> Reply {
    outcome.await.unwrap_or(Err(Error::Ended.into())).map(ApiResponse::ok).map_err(|error| {
        let status = match error {
            MaintenanceError::Damaged(_) => StatusCode::BAD_REQUEST,
            MaintenanceError::Cluster(Error::System(..) | Error::Ended)
            | MaintenanceError::Log(_) => StatusCode::INTERNAL_SERVER_ERROR,
            _ => StatusCode::CONFLICT,
        };
        ApiResponse::error(status, error)
    })
}
