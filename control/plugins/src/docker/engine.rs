//! Client for the Docker Engine API, used by the swarm watcher. It must never be called while Docker
//! waits for a reply from the plug-in.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use thiserror::Error;
use tokio::net::UnixStream;

use super::engine_objects::Info;

/// Why a request to Docker failed.
#[derive(Debug, Error)]
pub(super) enum EngineError {
    #[error("cannot connect to Docker at {}: {source}", socket.display())]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("request to Docker failed: {0}")]
    Http(Box<dyn std::error::Error + Send + Sync>),
    #[error("Docker did not respond within {RESPONSE_TIMEOUT:?}")]
    Timeout,
    #[error("unexpected response from Docker: {0}")]
    Decode(#[from] serde_json::Error),
    #[error("{0}")]
    Rejected(String),
}

#[derive(Deserialize)]
struct ErrorBody {
    message: String,
}

/// A Docker Engine, by its API socket.
#[derive(Debug)]
pub(super) struct Engine {
    socket: PathBuf,
}

/// Limits on the duration and size of a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

impl Engine {
    pub(super) fn at(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// Lists the objects at `path` that pass Docker's `filters`.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        filters: &Value,
    ) -> Result<Vec<T>, EngineError> {
        let filters = filters.to_string();
        let path = format!("{path}?filters={}", utf8_percent_encode(&filters, NON_ALPHANUMERIC));
        self.fetch(&path).await.map(decode_each)
    }

    /// Whether the node is known not to be a swarm manager; false while Docker starts.
    pub(super) async fn is_not_manager(&self) -> bool {
        let Ok(Info { swarm }) = self.fetch("/info").await else { return false };
        matches!(&*swarm.local_node_state, "active" | "inactive")
            && swarm.control_available == Some(false)
    }

    async fn fetch<T: DeserializeOwned>(&self, path: &str) -> Result<T, EngineError> {
        let answer = tokio::time::timeout(RESPONSE_TIMEOUT, self.get(path)).await;
        let bytes = answer.map_err(|_| EngineError::Timeout)??;
        Ok(serde_json::from_slice(&bytes)?)
    }

    async fn get(&self, path: &str) -> Result<Bytes, EngineError> {
        let unreachable = |source| EngineError::Unreachable { socket: self.socket.clone(), source };
        let stream = UnixStream::connect(&self.socket).await.map_err(unreachable)?;
        let broken = |error: hyper::Error| EngineError::Http(error.into());
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(connection);
        let request = Request::get(path).header("host", "docker").body(Empty::<Bytes>::new());
        let request = request.map_err(|error| EngineError::Http(error.into()))?;
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let bytes = body.map_err(EngineError::Http)?.to_bytes();
        if status.is_success() {
            return Ok(bytes);
        }
        let message = serde_json::from_slice(&bytes).map(|body: ErrorBody| body.message);
        Err(EngineError::Rejected(message.unwrap_or_else(|_| status.to_string())))
    }
}

/// Decodes a list, skipping malformed items.
pub(super) fn decode_each<T: DeserializeOwned>(items: Vec<Value>) -> Vec<T> {
    items.into_iter().filter_map(|item| serde_json::from_value(item).ok()).collect()
}
