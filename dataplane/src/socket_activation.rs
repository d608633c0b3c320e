//! systemd socket activation: finds inherited listening sockets (sd_listen_fds(3)).
#![allow(unsafe_code)]

use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::{env, process};

use rustix::io::{FdFlags, fcntl_setfd};

/// The first of them.
const START: RawFd = 3;

/// A copy of the socket that listens at this path, if there is one. The one of systemd stays open as long as this process lives,
/// and is given again to the next one.
pub fn listener(path: &Path) -> Option<OwnedFd> {
    let number = |name| env::var(name).ok()?.parse::<u32>().ok();
    if number("LISTEN_PID") != Some(process::id()) {
        return None;
    }
    let count = RawFd::try_from(number("LISTEN_FDS")?).ok()?;
    (START..START.checked_add(count)?).find_map(|number| {
        // SAFETY: systemd says that it is open, and nothing here closes what it has not opened itself.
        let given = unsafe { BorrowedFd::borrow_raw(number) };
        fcntl_setfd(given, FdFlags::CLOEXEC).ok()?;
        let listener = UnixListener::from(given.try_clone_to_owned().ok()?);
        let is_there = listener.local_addr().ok()?.as_pathname() == Some(path);
        is_there.then(|| listener.into())
    })
}
