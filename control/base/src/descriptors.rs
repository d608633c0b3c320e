//! Lists of file descriptors that are passed to another process together with a message. The
//! message refers to them by index.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use serde::{Deserialize, Serialize};

/// The index by which a message refers to a descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FdIndex(usize);

/// The descriptors that accompany one message.
#[derive(Debug, Default)]
pub struct FdList(Vec<Option<OwnedFd>>);

impl FdList {
    /// Adds a descriptor, and returns its index.
    pub fn add(&mut self, fd: OwnedFd) -> FdIndex {
        self.0.push(Some(fd));
        FdIndex(self.0.len() - 1)
    }

    /// Takes a descriptor; `None` if it was already taken or was not received.
    pub fn take(&mut self, index: FdIndex) -> Option<OwnedFd> {
        self.0.get_mut(index.0)?.take()
    }

    /// The descriptors that have not been taken yet, in index order.
    pub fn iter(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.0.iter().flatten().map(AsFd::as_fd)
    }
}

impl FromIterator<OwnedFd> for FdList {
    fn from_iter<T: IntoIterator<Item = OwnedFd>>(files: T) -> Self {
        Self(files.into_iter().map(Some).collect())
    }
}
