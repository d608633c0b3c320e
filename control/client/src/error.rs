//! Why a request to the API failed.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use hyper::StatusCode;
use thiserror::Error;

/// Why a request to the API failed.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot connect to heddle at {}: {source}; {}", socket.display(), connect_hint(source))]
    Unreachable { socket: PathBuf, source: io::Error },
    #[error("{}: API connection lost: {source}", socket.display())]
    Disconnected { socket: PathBuf, source: hyper::Error },
    #[error("heddle did not respond within {0:?}")]
    Timeout(Duration),
    #[error("heddle did not stop within {0:?}")]
    StillRunning(Duration),
    /// The request cannot be encoded, for example because a name is not valid in a path.
    #[error(transparent)]
    InvalidRequest(#[from] hyper::http::Error),
    #[error("unexpected response from heddle: {0}")]
    Decode(#[from] serde_json::Error),
    #[error("{message}")]
    Rejected { status: StatusCode, message: String },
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

fn connect_hint(error: &io::Error) -> &'static str {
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
