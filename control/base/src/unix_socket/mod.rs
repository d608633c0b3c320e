//! The listening Unix socket of the API and the Docker driver: binding, permissions, socket
//! activation and handoff at a hot restart.

pub mod access;
pub(crate) mod acl;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{self, UnixStream as Probe};
use std::path::{Path, PathBuf};

use dataplane::socket_activation;
use thiserror::Error;
use tokio::net::{UnixListener, UnixStream};

use access::AllowedClients;

/// A socket that is listened at. Dropped, it is removed.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

/// Why the API can't be served.
#[derive(Debug, Error)]
pub enum SocketError {
    /// Someone answers there.
    #[error(
        "{}: socket in use by another heddle; give each its own `api` in [host]",
        .0.display()
    )]
    InUse(PathBuf),
    /// Something else has the name.
    #[error("{}: file exists and is not a socket", .0.display())]
    NotASocket(PathBuf),
    /// The system refuses.
    #[error("cannot {operation} {}: {source}", path.display())]
    System {
        /// The operation, as a verb.
        operation: &'static str,
        /// The socket or its directory.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
}

/// Root and a group may connect, which needs the right to write.
const MODE: u32 = 0o660;
/// Of the directory, if it has to be made.
const DIRECTORY_MODE: u32 = 0o755;

impl Socket {
    /// Listens at `path`, whose directory is made if it is not there. A socket that a dead heddle
    /// has left is replaced. `guests` may connect too.
    ///
    /// # Errors
    ///
    /// [`SocketError`].
    pub fn bind(path: &Path, guests: Option<&AllowedClients>) -> Result<Self, SocketError> {
        let failed = |operation, path: &Path| {
            let path = path.to_owned();
            move |source| SocketError::System { operation, path, source }
        };
        if let Some(directory) = path.parent().filter(|parent| !parent.as_os_str().is_empty()) {
            let mut builder = fs::DirBuilder::new();
            let made = builder.recursive(true).mode(DIRECTORY_MODE).create(directory);
            made.map_err(failed("create", directory))?;
        }
        clear(path)?;
        let listener = UnixListener::bind(path).map_err(failed("listen on", path))?;
        let socket = Self { listener, path: path.to_owned() };
        let admins = guests.and_then(|guests| guests.admins);
        if admins.is_some() {
            let given = std::os::unix::fs::chown(path, None, admins);
            given.map_err(failed("change the group of", path))?;
        }
        let allowed = fs::set_permissions(path, Permissions::from_mode(MODE));
        allowed.map_err(failed("change the mode of", path))?;
        guests.into_iter().for_each(|guests| let_in(guests, path));
        Ok(socket)
    }

    /// Listens at `path`, where systemd may do so already: then its name stays.
    ///
    /// # Errors
    ///
    /// [`SocketError`].
    pub fn open(path: &Path) -> Result<Self, SocketError> {
        match socket_activation::listener(path) {
            Some(listener) => Self::taken_over(Path::new(""), listener),
            None => Self::bind(path, None),
        }
    }

    /// Goes on listening at `path`, where another heddle has until now.
    ///
    /// # Errors
    ///
    /// [`SocketError::System`] if that is no socket.
    pub fn taken_over(path: &Path, socket: OwnedFd) -> Result<Self, SocketError> {
        let listener = net::UnixListener::from(socket);
        let listener = listener.set_nonblocking(true).and_then(|()| listener.try_into());
        let failed = |source| SocketError::System {
            operation: "take over the socket",
            path: path.to_owned(),
            source,
        };
        Ok(Self { listener: listener.map_err(failed)?, path: path.to_owned() })
    }

    /// A copy for another heddle that is to go on with it.
    ///
    /// # Errors
    ///
    /// Those of the system, when it has no descriptor left.
    pub fn copy(&self) -> io::Result<OwnedFd> {
        self.listener.as_fd().try_clone_to_owned()
    }

    /// The path that is removed with it; none if that is not its own.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether clients find it at this path.
    pub fn is_at(&self, path: &Path) -> bool {
        self.listener.local_addr().is_ok_and(|own| own.as_pathname() == Some(path))
    }

    /// Leaves it to the one that has taken over.
    pub fn leave(mut self) {
        // Nothing has no name, and so nothing is removed.
        self.path = PathBuf::new();
    }

    /// The next client.
    ///
    /// # Errors
    ///
    /// When there is no descriptor for it.
    pub async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // Whoever comes next replaces it if it stays.
        let _ = fs::remove_file(&self.path);
    }
}

/// Lets those connect who may look. Who can't be let in is missed by nobody else.
fn let_in(AllowedClients { users, groups, .. }: &AllowedClients, path: &Path) {
    if users.is_empty() && groups.is_empty() {
        return;
    }
    if let Err(error) = acl::share(path, users, groups) {
        let path = path.display();
        tracing::warn!(%path, %error, "cannot set the API socket's ACL; read-only users cannot connect");
    }
}

/// Removes the socket of a heddle that is dead: nobody accepts there.
fn clear(path: &Path) -> Result<(), SocketError> {
    use std::os::unix::fs::FileTypeExt;
    let system = |operation| {
        let path = path.to_owned();
        move |source| SocketError::System { operation, path, source }
    };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(system("stat")(error)),
        Ok(metadata) if !metadata.file_type().is_socket() => {
            return Err(SocketError::NotASocket(path.to_owned()));
        }
        Ok(_) => {}
    }
    match Probe::connect(path) {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            fs::remove_file(path).map_err(system("remove"))
        }
        // Whatever else it says, somebody is there.
        _ => Err(SocketError::InUse(path.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_dead_socket_is_replaced_and_a_live_one_is_not() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("run/heddle.sock");
        let socket = Socket::bind(&path, None).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, MODE);
        assert!(matches!(Socket::bind(&path, None), Err(SocketError::InUse(_))));
        drop(socket);
        assert!(!path.exists());
        // As a killed process leaves it: the name stays, nobody listens.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        drop(Socket::bind(&path, None).unwrap());
        fs::write(&path, "precious").unwrap();
        assert!(matches!(Socket::bind(&path, None), Err(SocketError::NotASocket(_))));
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
