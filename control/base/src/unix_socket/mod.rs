//! The listening Unix socket of the API and the Docker driver: binding, permissions, socket
//! activation and handoff at a hot restart.

pub mod access;
mod acl;

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, PermissionsExt};
use std::os::unix::net;
use std::path::{Path, PathBuf};

use dataplane::socket_activation;
use thiserror::Error;
use tokio::net::{UnixListener, UnixStream};

use access::AllowedClients;

/// A listening Unix socket. Dropping it removes its path.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

/// An error in setting up the socket.
#[derive(Debug, Error)]
pub enum SocketError {
    /// Another process is listening on the path.
    #[error(
        "{}: socket in use by another heddle; give each its own `api` in [host]",
        .0.display()
    )]
    InUse(PathBuf),
    /// The path exists and is not a socket.
    #[error("{}: file exists and is not a socket", .0.display())]
    NotASocket(PathBuf),
    /// A system call failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    System {
        /// The operation that failed, as a verb phrase for the error message, such as "listen on".
        operation: &'static str,
        /// The socket or its directory.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
}

/// Connecting needs write permission, which the owner and the group get.
const SOCKET_MODE: u32 = 0o660;
const DIRECTORY_MODE: u32 = 0o755;

impl Socket {
    /// Listens on `path`, creating its directory if necessary and replacing a stale socket. The
    /// users and groups in `clients` get access in addition to the owner.
    pub fn bind(path: &Path, clients: Option<&AllowedClients>) -> Result<Self, SocketError> {
        prepare_path(path)?;
        let listener = UnixListener::bind(path).map_err(io_error("listen on", path))?;
        let socket = Self { listener, path: path.to_owned() };
        let admin_gid = clients.and_then(|clients| clients.admin_gid);
        if admin_gid.is_some() {
            let result = std::os::unix::fs::chown(path, None, admin_gid);
            result.map_err(io_error("change the group of", path))?;
        }
        let result = fs::set_permissions(path, Permissions::from_mode(SOCKET_MODE));
        result.map_err(io_error("change the mode of", path))?;
        clients.into_iter().for_each(|clients| grant_read_only_access(clients, path));
        Ok(socket)
    }

    /// Uses the socket that systemd has passed for `path`, if any, and otherwise binds `path`. The
    /// file of a socket from systemd is not removed on drop.
    pub fn open(path: &Path) -> Result<Self, SocketError> {
        match socket_activation::listener(path) {
            Some(listener) => Self::taken_over(Path::new(""), listener),
            None => Self::bind(path, None),
        }
    }

    /// Adopts a listening socket from another process.
    ///
    /// # Errors
    ///
    /// [`SocketError::System`] if the descriptor is not a socket.
    pub fn taken_over(path: &Path, socket: OwnedFd) -> Result<Self, SocketError> {
        let listener = net::UnixListener::from(socket);
        let listener = listener.set_nonblocking(true).and_then(|()| listener.try_into());
        let listener = listener.map_err(io_error("take over the socket", path))?;
        Ok(Self { listener, path: path.to_owned() })
    }

    /// Duplicates the descriptor, for a hot restart.
    pub fn copy(&self) -> io::Result<OwnedFd> {
        self.listener.as_fd().try_clone_to_owned()
    }

    /// The path that is removed on drop; empty for a socket from systemd.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the socket is bound to `path`.
    pub fn is_at(&self, path: &Path) -> bool {
        self.listener.local_addr().is_ok_and(|address| address.as_pathname() == Some(path))
    }

    /// Closes the socket but keeps its file, because the new process of a hot restart now listens
    /// on it.
    pub fn leave(mut self) {
        // `Drop` removes the file at `self.path`, so an empty path keeps the socket file in place.
        self.path = PathBuf::new();
    }

    /// Accepts the next connection.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // If the socket file cannot be removed, the next process replaces it as stale.
        let _ = fs::remove_file(&self.path);
    }
}

/// Prepares `path` for a new socket: creates its directory, and removes a stale socket.
pub fn prepare_path(path: &Path) -> Result<(), SocketError> {
    create_directory(path)?;
    remove_stale_socket(path)
}

/// Creates the directory of the socket at `path`.
pub fn create_directory(path: &Path) -> Result<(), SocketError> {
    let Some(directory) = path.parent() else { return Ok(()) };
    let mut builder = fs::DirBuilder::new();
    let result = builder.recursive(true).mode(DIRECTORY_MODE).create(directory);
    result.map_err(io_error("create", directory))
}

fn io_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SocketError {
    move |source| SocketError::System { operation, path: path.to_owned(), source }
}

/// Grants the read-only clients access to the socket at `path`, in place of earlier ones. A failure
/// affects only them, so it is just logged.
pub fn grant_read_only_access(clients: &AllowedClients, path: &Path) {
    let AllowedClients { viewer_uids, viewer_gids, .. } = clients;
    if viewer_uids.is_empty() && viewer_gids.is_empty() {
        return acl::remove_access_acl(path);
    }
    if let Err(error) = acl::set_access_acl(path, viewer_uids, viewer_gids) {
        let path = path.display();
        tracing::warn!(%path, %error, "cannot set the API socket's ACL; read-only users cannot connect");
    }
}

/// Removes a stale socket, on which no process accepts connections.
fn remove_stale_socket(path: &Path) -> Result<(), SocketError> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(io_error("stat", path)(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(SocketError::NotASocket(path.to_owned()));
        }
        Ok(_) => {}
    }
    match net::UnixStream::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(io_error("remove", path))
        }
        // The socket counts as in use, because only a refused connection proves that no process is
        // listening.
        _ => Err(SocketError::InUse(path.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn stale_socket_is_replaced_but_a_live_socket_or_a_file_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/heddle.sock");
        let socket = Socket::bind(&path, None).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, SOCKET_MODE);
        std::assert_matches!(Socket::bind(&path, None), Err(SocketError::InUse(_)));
        drop(socket);
        assert!(!path.exists());
        // A killed process leaves the path behind without a listener.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(Socket::bind(&path, None).unwrap());
        fs::write(&path, "precious").unwrap();
        std::assert_matches!(Socket::bind(&path, None), Err(SocketError::NotASocket(_)));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
