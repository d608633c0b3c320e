//! Errors in starting or packaging a plugin.

use std::io;
use std::path::PathBuf;

use base::unix_socket::SocketError;
use thiserror::Error;

/// An error in starting or packaging a plugin.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot read {}: {reason}", path.display())]
    State { path: PathBuf, reason: String },
    #[error(transparent)]
    Socket(#[from] SocketError),
    #[error("{0}: {1}")]
    System(String, #[source] io::Error),
}
