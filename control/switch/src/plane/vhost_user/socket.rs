//! The Unix socket of a vhost-user port, and who may be at its other end.

use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use base::unix_socket::access::is_in_group;
use base::unix_socket::{SocketError, prepare_path};
use rustix::fs::{AtFlags, FileType, Gid, Mode, OFlags, Uid, chmod, chownat, fstat};
use rustix::io::Errno;
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use rustix::process::{getegid, geteuid};

const FLAGS: SocketFlags = SocketFlags::CLOEXEC.union(SocketFlags::NONBLOCK);
const BACKLOG: i32 = 4;

/// Who may attach besides root. With both a user and a group, a process must match both, as for a
/// TAP.
#[derive(Debug, Clone, Copy)]
pub(super) struct Access {
    pub(super) user: Option<u32>,
    pub(super) group: Option<u32>,
}

impl Access {
    /// Sets the owner and the mode of a listening socket's file. They leave only the user of a
    /// port with both keys to [`Self::check_client`].
    pub(super) fn apply(self, path: &Path) -> io::Result<()> {
        // Another user may own the directory, and have replaced the socket by a link.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::open(path, flags, Mode::empty())?;
        if FileType::from_raw_mode(fstat(&file)?.st_mode) != FileType::Socket {
            return Err(io::Error::other("it is no longer a socket"));
        }
        let chown = |user, group| chownat(&file, "", Some(user), Some(group), AtFlags::EMPTY_PATH);
        // Without CAP_FOWNER, only the owner can change the mode.
        chown(geteuid(), getegid())?;
        let mode = if self.group.is_some() { 0o660 } else { 0o600 };
        chmod(format!("/proc/self/fd/{}", file.as_raw_fd()), Mode::from_raw_mode(mode))?;
        match (self.user, self.group) {
            (_, Some(group)) => chown(geteuid(), Gid::from_raw(group))?,
            (Some(user), None) => chown(Uid::from_raw(user), getegid())?,
            (None, None) => {}
        }
        Ok(())
    }

    /// Checks a process that has connected to heddle's socket.
    pub(super) fn check_client(self, socket: BorrowedFd<'_>) -> io::Result<()> {
        // The kernel has checked the group, with the process's supplementary ones.
        self.check_peer(socket, |_, _, _| true)
    }

    /// Checks the process that listens on a socket to which heddle has connected.
    pub(super) fn check_server(self, socket: BorrowedFd<'_>) -> io::Result<()> {
        self.check_peer(socket, is_in_group)
    }

    fn check_peer(
        self,
        socket: BorrowedFd<'_>,
        is_in_group: fn(u32, u32, u32) -> bool,
    ) -> io::Result<()> {
        let peer = socket_peercred(socket)?;
        let (uid, gid) = (peer.uid.as_raw(), peer.gid.as_raw());
        let is_named = self.user.or(self.group).is_some()
            && self.user.is_none_or(|user| user == uid)
            && self.group.is_none_or(|group| is_in_group(uid, gid, group));
        if is_named || peer.uid.is_root() || peer.uid == geteuid() {
            return Ok(());
        }
        Err(io::Error::other(format!("the port's `user` and `group` do not admit user {uid}")))
    }
}

/// Listens on `path`. Nobody can connect before the file has its permissions.
pub(super) fn listen(path: &Path, access: Access) -> io::Result<OwnedFd> {
    prepare_path(path).map_err(|error| match error {
        SocketError::InUse(_) => io::Error::other("another process listens there"),
        error => io::Error::other(error),
    })?;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None)?;
    rustix::net::bind(&socket, &SocketAddrUnix::new(path)?)?;
    access.apply(path).inspect_err(|_| _ = fs::remove_file(path))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket)
}

/// The next connection, if one waits.
pub(super) fn accept(listener: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    match rustix::net::accept_with(listener, FLAGS) {
        Err(Errno::AGAIN | Errno::CONNABORTED) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Connects to `path`, if a process accepts connections there.
pub(super) fn connect(path: &Path) -> io::Result<Option<OwnedFd>> {
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, FLAGS, None)?;
    match rustix::net::connect(&socket, &SocketAddrUnix::new(path)?) {
        Err(Errno::NOENT | Errno::CONNREFUSED | Errno::AGAIN) => Ok(None),
        result => Ok(result.map(|()| Some(socket))?),
    }
}
