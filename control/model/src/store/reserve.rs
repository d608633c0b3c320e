//! Reserved disk space that lets deletions succeed on a full disk: redb writes new pages even to
//! delete rows.

use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::path::PathBuf;

/// The size of the reserve: enough for the recovery after a failed write and for one transaction.
const RESERVE_BYTES: u64 = 1 << 20;

/// A file of zeroes that reserves disk space next to the state file. I/O errors are ignored,
/// because the space is needed only on a full disk.
#[derive(Debug, Default)]
pub(super) struct ReservedSpace {
    /// The reserve file; `None` for a store on a custom backend, as in tests.
    path: Option<PathBuf>,
    is_allocated: bool,
}

impl ReservedSpace {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path: Some(path), is_allocated: false }
    }

    /// Grows the file to its full size, as far as the disk allows.
    pub(super) fn preallocate(&mut self) {
        let Some(path) = self.path.as_ref().filter(|_| !self.is_allocated) else { return };
        let pad_with_zeros = || {
            let mut file = OpenOptions::new().create(true).append(true).open(path)?;
            let missing_bytes = RESERVE_BYTES.saturating_sub(file.metadata()?.len());
            io::copy(&mut io::repeat(0).take(missing_bytes), &mut file)
        };
        self.is_allocated = pad_with_zeros().is_ok();
    }

    /// Frees the space. Returns whether there was a file to remove.
    pub(super) fn release(&mut self) -> bool {
        self.is_allocated = false;
        self.path.as_ref().is_some_and(|path| fs::remove_file(path).is_ok())
    }
}
