//! What heddle asks of Docker Engine by itself: never while the engine waits for an answer of heddle's.

use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::UnixStream;

/// An engine, by its socket.
#[derive(Debug)]
pub(super) struct Engine {
    socket: PathBuf,
}

/// How long an answer may take, and how long it may be.
const PATIENCE: Duration = Duration::from_secs(30);
const MOST_BYTES: usize = 64 << 20;

impl Engine {
    pub(super) fn at(socket: &Path) -> Self {
        Self { socket: socket.to_owned() }
    }

    /// What there is at `path`, as far as filters let it through: those of the engine's own API.
    ///
    /// # Errors
    ///
    /// What the engine says instead, or why it says nothing.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        path: &str,
        filters: &Value,
    ) -> Result<T, String> {
        self.fetch(&format!("{path}?filters={}", escaped(&filters.to_string()))).await
    }

    /// Whether this engine has no part in deciding what a swarm does. While it starts, that is not known.
    pub(super) async fn is_no_manager(&self) -> bool {
        let info: Result<Value, _> = self.fetch("/info").await;
        let swarm = info.map(|info| info["Swarm"].clone()).unwrap_or_default();
        let is_settled =
            swarm["LocalNodeState"] == "active" || swarm["LocalNodeState"] == "inactive";
        is_settled && swarm["ControlAvailable"] == false
    }

    async fn fetch<T: DeserializeOwned>(&self, path: &str) -> Result<T, String> {
        let answer = tokio::time::timeout(PATIENCE, self.ask(path)).await;
        let bytes = answer.map_err(|_| format!("no answer within {PATIENCE:?}"))??;
        serde_json::from_slice(&bytes).map_err(|error| format!("the engine's answer: {error}"))
    }

    async fn ask(&self, path: &str) -> Result<Bytes, String> {
        let place = |error| format!("{}: {error}", self.socket.display());
        let stream = UnixStream::connect(&self.socket).await.map_err(place)?;
        let broken = |error: hyper::Error| error.to_string();
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(broken)?;
        tokio::spawn(connection);
        let request = Request::get(path).header("host", "docker").body(Empty::<Bytes>::new());
        let request = request.map_err(|error| error.to_string())?;
        let response = sender.send_request(request).await.map_err(broken)?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MOST_BYTES).collect().await;
        let bytes = body.map_err(|error| error.to_string())?.to_bytes();
        if status.is_success() {
            return Ok(bytes);
        }
        let said: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        Err(said["message"].as_str().map_or_else(|| status.to_string(), str::to_owned))
    }
}

/// A text as a part of a query (RFC 3986, 2.1).
fn escaped(text: &str) -> String {
    let one = |byte: u8| match byte {
        byte if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        byte => format!("%{byte:02X}"),
    };
    text.bytes().map(one).collect()
}
