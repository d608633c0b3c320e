//! Why a plug-in cannot start, or cannot be packaged.

use std::io;
use std::path::PathBuf;

use base::unix_socket::SocketError;
use thiserror::Error;

/// Why a plug-in cannot start, or cannot be packaged.
#[derive(Debug, Error)]
pub enum Error {
    /// The plug-in's state file is unreadable or invalid.
    #[error("cannot read {}: {reason}", path.display())]
    State {
        /// The file.
        path: PathBuf,
        /// The I/O or JSON error.
        reason: String,
    },
    /// The plug-in's socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// A system call failed on the named file or activity.
    #[error("{0}: {1}")]
    System(String, #[source] io::Error),
}
