//! Why a request to the API failed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use thiserror::Error;

/// Why a request to the API failed.
#[derive(Debug, Error)]
pub enum Error {
    /// Nothing accepts connections at the socket.
    #[error("cannot connect to heddle at {}: {source}; {}", socket.display(), advice(source))]
    Unreachable {
        /// The API socket.
        socket: PathBuf,
        /// The error of connect(2).
        source: io::Error,
    },
    /// The connection failed before the response was complete.
    #[error("{}: API connection lost: {source}", socket.display())]
    Disconnected {
        /// The API socket.
        socket: PathBuf,
        /// The HTTP error.
        source: hyper::Error,
    },
    /// No response arrived in time.
    #[error("heddle did not respond within {0:?}")]
    Timeout(Duration),
    /// heddle accepted a request to stop and is still running.
    #[error("heddle did not stop within {0:?}")]
    StillRunning(Duration),
    /// The request cannot be encoded, for example because a name is not valid in a path.
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    /// The response body does not have the expected structure.
    #[error("unexpected response from heddle: {0}")]
    Decode(#[from] serde_json::Error),
    /// heddle responded with an error status.
    #[error("{message}")]
    Rejected {
        /// The HTTP status.
        status: StatusCode,
        /// The `error` field of the response.
        message: String,
    },
    /// The client's runtime or signal handlers could not be set up.
    #[error("cannot {0}: {1}")]
    System(&'static str, #[source] io::Error),
}

impl Error {
    /// Whether the object that the request names does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: StatusCode::NOT_FOUND, .. })
    }

    /// Whether the request is invalid in itself, regardless of heddle's state.
    pub fn is_invalid(&self) -> bool {
        match self {
            Self::InvalidRequest(_) => true,
            Self::Rejected { status, .. } => {
                matches!(*status, StatusCode::BAD_REQUEST | StatusCode::UNPROCESSABLE_ENTITY)
            }
            _ => false,
        }
    }
}

fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
            "is heddle running? Use --api to specify its socket"
        }
        io::ErrorKind::PermissionDenied => {
            "access requires root or membership in the group heddle or heddle-view"
        }
        _ => "use --api to specify heddle's socket",
    }
}
