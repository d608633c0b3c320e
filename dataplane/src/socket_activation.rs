//! systemd socket activation: finds inherited listening sockets (sd_listen_fds(3)).
#![allow(unsafe_code)]

use std::os::fd::{BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::{env, process};

use rustix::io::{FdFlags, fcntl_setfd};

/// The first inherited descriptor (`SD_LISTEN_FDS_START`).
const FIRST_FD: RawFd = 3;

/// A duplicate of the inherited socket that listens at this path, if there is one. The original
/// stays open, and systemd passes it to the next process again.
pub fn listener(path: &Path) -> Option<OwnedFd> {
    let env_number = |name| env::var(name).ok()?.parse::<u32>().ok();
    if env_number("LISTEN_PID") != Some(process::id()) {
        return None;
    }
    let fd_count = RawFd::try_from(env_number("LISTEN_FDS")?).ok()?;
    (FIRST_FD..FIRST_FD.checked_add(fd_count)?).find_map(|number| {
        // SAFETY: systemd passed it open, and this process closes only descriptors that it opened.
        let inherited = unsafe { BorrowedFd::borrow_raw(number) };
        fcntl_setfd(inherited, FdFlags::CLOEXEC).ok()?;
        let listener = UnixListener::from(inherited.try_clone_to_owned().ok()?);
        let has_path = listener.local_addr().ok()?.as_pathname() == Some(path);
        has_path.then(|| listener.into())
    })
}
