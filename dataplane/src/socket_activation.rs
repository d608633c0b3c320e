//! The descriptors that systemd passes to a service: listening sockets, and the contents of its
//! descriptor store (sd_listen_fds(3)).
#![allow(unsafe_code)]

use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{env, iter, process};

use rustix::io::{FdFlags, fcntl_setfd};

/// The first inherited descriptor (`SD_LISTEN_FDS_START`).
const FIRST_FD: RawFd = 3;

/// The first character of the name of each descriptor that heddle stores. The name of a socket unit
/// cannot contain it.
pub const STORED_PREFIX: char = '+';

/// A duplicate of the inherited socket that listens at this path, if there is one. The original
/// stays open, and systemd passes it to the next process again.
pub fn listener(path: &Path) -> Option<OwnedFd> {
    let mut sockets = passed().into_iter().filter(|(name, _)| !name.starts_with(STORED_PREFIX));
    sockets.find_map(|(_, number)| {
        // SAFETY: systemd passed it open, and this process closes only stored descriptors and those
        // that it opened.
        let inherited = unsafe { BorrowedFd::borrow_raw(number) };
        fcntl_setfd(inherited, FdFlags::CLOEXEC).ok()?;
        let listener = UnixListener::from(inherited.try_clone_to_owned().ok()?);
        let has_path = listener.local_addr().ok()?.as_pathname() == Some(path);
        has_path.then(|| listener.into())
    })
}

/// Takes the descriptors that earlier processes have stored, with their names. Only the first call
/// returns any.
pub fn take_stored() -> Vec<(String, OwnedFd)> {
    static ARE_TAKEN: AtomicBool = AtomicBool::new(false);
    if ARE_TAKEN.swap(true, Ordering::Relaxed) {
        return Vec::new();
    }
    let stored = passed().into_iter().filter(|(name, _)| name.starts_with(STORED_PREFIX));
    let take = |(name, number)| {
        // SAFETY: systemd passed it open, `listener` skips it, and this runs once.
        let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
        fcntl_setfd(&descriptor, FdFlags::CLOEXEC).ok()?;
        Some((name, descriptor))
    };
    stored.filter_map(take).collect()
}

/// The name and number of each descriptor that systemd has passed to this process. A missing name
/// is empty.
fn passed() -> Vec<(String, RawFd)> {
    let env_number = |name| env::var(name).ok()?.parse::<u32>().ok();
    let count =
        env_number("LISTEN_FDS").filter(|_| env_number("LISTEN_PID") == Some(process::id()));
    let end = count.and_then(|count| FIRST_FD.checked_add_unsigned(count)).unwrap_or(FIRST_FD);
    let names = env::var("LISTEN_FDNAMES").unwrap_or_default();
    names.split(':').chain(iter::repeat("")).map(str::to_owned).zip(FIRST_FD..end).collect()
}
