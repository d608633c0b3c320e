//! A handle to a network namespace, for use in netlink requests. Its methods are in
//! [`netns`](crate::netns), because they depend on netlink.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

/// An open network namespace. It lives at least as long as this value, even if its name is removed.
#[derive(Debug)]
pub struct Netns {
    pub(crate) fd: OwnedFd,
    pub(crate) path: PathBuf,
}

impl AsFd for Netns {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}
