//! `/v1/capture`: streams frames as pcapng while the client stays connected.
//!
//! The workers' rings are drained on a timer, and only while there is a client. One capture runs at
//! a time. A second request (`DELETE`) ends it cleanly; a disconnect ends it at once.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::str::FromStr;
use std::time::Duration;

use daemon::Daemon;
use diagnostics::capture::{Capture, DEFAULT_BUFFER_BYTES, Error, FULL_SNAPLEN, Request};
use hyper::StatusCode;
use hyper::body::Bytes;
use serde_json::json;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::timeout;

use super::response::ApiResponse;
use super::{Api, CLIENT_TIMEOUT, query};

/// The state of the API's single capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CaptureState {
    /// Nobody captures.
    #[default]
    Off,
    /// Frames are captured.
    On,
    /// No more are, but some wait to be sent.
    Ending,
}

impl CaptureState {
    /// The stage that comes next when somebody wants the end.
    pub(crate) fn ending(self) -> Self {
        if self == Self::Off { Self::Off } else { Self::Ending }
    }
}

/// Polling interval of the workers' rings while they are empty.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Bytes read and sent at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks queued for the client.
const QUEUE_LEN: usize = 8;

/// A running capture. Dropping it stops the capture.
struct ActiveCapture {
    daemon: Rc<RefCell<Daemon>>,
    stage: Rc<Cell<CaptureState>>,
    capture: Option<Capture>,
    pieces: Sender<Bytes>,
}

impl Api {
    /// Captures what is asked for.
    pub(crate) fn capture(&self, asked: Option<&str>) -> Result<ApiResponse, ApiResponse> {
        let request = request(asked)?;
        if self.capturing.get() != CaptureState::Off {
            let error = "a capture is already running; only one can run at a time";
            return Err(ApiResponse::refusal(StatusCode::CONFLICT, error));
        }
        let capture = Capture::start(self.daemon.borrow().switch(), &request)?;
        self.capturing.set(CaptureState::On);
        let (daemon, stage) = (Rc::clone(&self.daemon), Rc::clone(&self.capturing));
        let (pieces, client) = channel(QUEUE_LEN);
        let going = ActiveCapture { daemon, stage, capture: Some(capture), pieces };
        tokio::task::spawn_local(going.go_on());
        Ok(ApiResponse::pcapng(client))
    }

    /// Ends the capture that goes on.
    pub(crate) fn end_capture(&self) -> Result<ApiResponse, ApiResponse> {
        if self.capturing.get() == CaptureState::Off {
            return Err(ApiResponse::refusal(StatusCode::NOT_FOUND, "no capture is running"));
        }
        self.capturing.set(self.capturing.get().ending());
        Ok(ApiResponse::ok(json!({})))
    }
}

impl ActiveCapture {
    async fn go_on(mut self) {
        loop {
            let ending = self.stage.get() == CaptureState::Ending;
            let (blocks, over) = self.look(ending);
            if !blocks.is_empty() {
                if !self.send(blocks).await {
                    return;
                }
                // There is other work on this thread.
                tokio::task::yield_now().await;
            } else if ending || over {
                break;
            } else if timeout(POLL_INTERVAL, self.pieces.closed()).await.is_ok() {
                return;
            }
        }
        let capture = self.stop();
        let end = capture.map(|capture| capture.finish(self.daemon.borrow().switch()));
        self.send(end.unwrap_or_default()).await;
    }

    /// The next blocks, and whether there can be no more.
    fn look(&mut self, ending: bool) -> (Vec<u8>, bool) {
        let Some(capture) = &mut self.capture else { return (Vec::new(), true) };
        let daemon = self.daemon.borrow();
        if ending {
            capture.stop(daemon.switch());
        }
        (capture.look(daemon.switch(), CHUNK_BYTES), capture.is_over())
    }

    /// Sends a piece. Answers whether the client takes more.
    async fn send(&self, piece: Vec<u8>) -> bool {
        // A client that takes nothing for so long is as good as gone.
        matches!(timeout(CLIENT_TIMEOUT, self.pieces.send(piece.into())).await, Ok(Ok(())))
    }

    /// Has the workers copy nothing more, and makes place for another capture.
    fn stop(&mut self) -> Option<Capture> {
        let capture = self.capture.take()?;
        // Nobody has the daemon while a task is run or dropped.
        if let Ok(daemon) = self.daemon.try_borrow() {
            capture.stop(daemon.switch());
        }
        self.stage.set(CaptureState::Off);
        Some(capture)
    }
}

impl Drop for ActiveCapture {
    fn drop(&mut self) {
        self.stop();
    }
}

/// What the request's target asks for.
fn request(asked: Option<&str>) -> Result<Request, ApiResponse> {
    Ok(Request {
        port: query::value(asked, "port").unwrap_or_default(),
        filter: query::value(asked, "filter").unwrap_or_default(),
        snaplen: number(asked, "snaplen")?.unwrap_or(FULL_SNAPLEN),
        buffer: number(asked, "buffer")?.unwrap_or(DEFAULT_BUFFER_BYTES),
        count: number(asked, "count")?,
    })
}

fn number<T: FromStr>(asked: Option<&str>, key: &str) -> Result<Option<T>, ApiResponse> {
    let Some(text) = query::value(asked, key) else { return Ok(None) };
    let refused = |_| {
        let error = format!("{key}={text:?}: expected a number");
        ApiResponse::refusal(StatusCode::BAD_REQUEST, error)
    };
    text.parse().map(Some).map_err(refused)
}

impl From<Error> for ApiResponse {
    fn from(error: Error) -> Self {
        let status = match error {
            Error::Filter(_) | Error::Buffer { .. } => StatusCode::BAD_REQUEST,
            Error::Worker(_) | Error::Write(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::refusal(status, error.to_string())
    }
}
