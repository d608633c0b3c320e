//! Checks that only root can replace an installed file.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::Mode;

use crate::cli::Failure;

/// Fails if a user other than root can replace what root creates in `directory`. Missing
/// directories are skipped, and symbolic links are followed.
pub(super) fn require_root_only(directory: &Path) -> Result<(), Failure> {
    let existing = directory.ancestors().filter_map(|ancestor| ancestor.canonicalize().ok());
    for resolved in existing {
        resolved.ancestors().try_for_each(check)?;
    }
    Ok(())
}

fn check(directory: &Path) -> Result<(), Failure> {
    let metadata = fs::metadata(directory).map_err(|error| Failure::of_file(directory, error))?;
    let mode = Mode::from_raw_mode(metadata.mode());
    // In a sticky directory, users can rename and remove only their own files.
    let is_shared = mode.intersects(Mode::WGRP | Mode::WOTH) && !mode.contains(Mode::SVTX);
    let (cause, fix) = if metadata.uid() != 0 {
        ("does not belong to root", "chown root")
    } else if is_shared {
        ("is writable by other users", "chmod go-w")
    } else {
        return Ok(());
    };
    let path = directory.display();
    Err(Failure::failed(format!(
        "{path} {cause}, so heddle's files would not be safe there; run `{fix} {path}`"
    )))
}
