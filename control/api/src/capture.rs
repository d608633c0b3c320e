//! `/v1/capture`: streams frames as pcapng while the client stays connected.
//!
//! The workers' rings are drained on a timer, and only while there is a client. One capture runs at
//! a time. A second request (`DELETE`) ends it cleanly; a disconnect ends it at once.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use daemon::Daemon;
use diagnostics::capture::{
    ALL_PORTS, Capture, DEFAULT_BUFFER_BYTES, Error, FULL_SNAPLEN, Request,
};
use hyper::StatusCode;
use hyper::body::Bytes;
use tokio::sync::mpsc::{Sender, channel};
use tokio::time::timeout;

use super::response::{ApiResponse, Reply};
use super::{Api, CLIENT_TIMEOUT, query};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum CaptureState {
    /// No capture is running.
    #[default]
    Off,
    /// Frames are captured.
    On,
    /// The capture has stopped, but queued frames are still being sent.
    Ending,
}

impl CaptureState {
    pub(crate) fn after_stop(self) -> Self {
        if self == Self::Off { Self::Off } else { Self::Ending }
    }
}

/// Polling interval of the workers' rings while they are empty.
const RING_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum bytes of pcapng that are read from the rings and sent to the client at a time.
const CHUNK_BYTES: usize = 256 << 10;
const CHUNK_QUEUE_LEN: usize = 8;

/// A running capture. Dropping it stops the capture.
struct ActiveCapture {
    daemon: Rc<RefCell<Daemon>>,
    state: Rc<Cell<CaptureState>>,
    capture: Option<Capture>,
    chunk_sender: Sender<Bytes>,
}

impl Api {
    pub(crate) fn capture(&self, query_string: Option<&str>) -> Reply {
        let request = parse_request(query_string)?;
        if self.capture_state.get() != CaptureState::Off {
            let error = "a capture is already running; only one can run at a time";
            return Err(ApiResponse::conflict(error));
        }
        if request.port != ALL_PORTS {
            crate::names::check_single_port(&self.daemon.borrow(), &request.port)?;
        }
        let capture = Capture::start(self.daemon.borrow().switch(), &request)?;
        self.capture_state.set(CaptureState::On);
        let daemon = Rc::clone(&self.daemon);
        let state = Rc::clone(&self.capture_state);
        let (chunk_sender, client) = channel(CHUNK_QUEUE_LEN);
        let capture_task = ActiveCapture { daemon, state, capture: Some(capture), chunk_sender };
        tokio::task::spawn_local(capture_task.run());
        Ok(ApiResponse::stream("application/x-pcapng", client))
    }

    pub(crate) fn end_capture(&self) -> Reply {
        if self.capture_state.get() == CaptureState::Off {
            return Err(ApiResponse::error(StatusCode::NOT_FOUND, "no capture is running"));
        }
        self.capture_state.set(self.capture_state.get().after_stop());
        Ok(ApiResponse::empty())
    }
}

impl ActiveCapture {
    async fn run(mut self) {
        loop {
            let is_ending = self.state.get() == CaptureState::Ending;
            let (blocks, is_over) = self.next_chunk(is_ending);
            if !blocks.is_empty() {
                if !self.send_chunk(blocks).await {
                    return;
                }
                // Yield, so that a busy capture does not starve the control thread's other tasks.
                tokio::task::yield_now().await;
            } else if is_ending || is_over {
                break;
            } else if timeout(RING_POLL_INTERVAL, self.chunk_sender.closed()).await.is_ok() {
                return;
            }
        }
        let capture = self.stop();
        let pcapng_tail = capture.map(|capture| capture.finish(self.daemon.borrow().switch()));
        self.send_chunk(pcapng_tail.unwrap_or_default()).await;
    }

    /// Returns the next pcapng blocks, and whether the capture is over.
    fn next_chunk(&mut self, is_ending: bool) -> (Vec<u8>, bool) {
        let Some(capture) = &mut self.capture else { return (Vec::new(), true) };
        let daemon = self.daemon.borrow();
        if is_ending {
            capture.stop(daemon.switch());
        }
        (capture.look(daemon.switch(), CHUNK_BYTES), capture.is_over())
    }

    /// Sends a chunk. Returns whether the client is still reading.
    async fn send_chunk(&self, chunk: Vec<u8>) -> bool {
        // A client that stops reading for this long is disconnected.
        self.chunk_sender.send_timeout(chunk.into(), CLIENT_TIMEOUT).await.is_ok()
    }

    /// Tells the workers to stop copying frames, and allows the next capture to start.
    fn stop(&mut self) -> Option<Capture> {
        let capture = self.capture.take()?;
        // `try_borrow` cannot fail in practice, because the daemon is never borrowed while a task
        // is polled or dropped.
        if let Ok(daemon) = self.daemon.try_borrow() {
            capture.stop(daemon.switch());
        }
        self.state.set(CaptureState::Off);
        Some(capture)
    }
}

impl Drop for ActiveCapture {
    fn drop(&mut self) {
        self.stop();
    }
}

fn parse_request(query_string: Option<&str>) -> Result<Request, ApiResponse> {
    Ok(Request {
        port: query::param(query_string, "port").unwrap_or_default(),
        filter: query::param(query_string, "filter").unwrap_or_default(),
        snaplen: query::parse_number(query_string, "snaplen")?.unwrap_or(FULL_SNAPLEN),
        buffer: query::parse_number(query_string, "buffer")?.unwrap_or(DEFAULT_BUFFER_BYTES),
        count: query::parse_number(query_string, "count")?,
    })
}

impl From<Error> for ApiResponse {
    fn from(error: Error) -> Self {
        match error {
            Error::Filter(_) | Error::Buffer { .. } => Self::bad_request(error),
            Error::Worker(_) | Error::Write(_) => Self::internal(error),
        }
    }
}
