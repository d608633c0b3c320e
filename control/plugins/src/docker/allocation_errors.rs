//! Why the plugin could not allocate a swarm network. Docker reports that only in the log of the
//! swarm's leader, so the plugin keeps one file for each such network in its state directory, where
//! `heddle doctor` finds it.

use std::path::Path;
use std::{fs, io};

use base::files::write_private;

use super::driver::object_name;

const DIRECTORY: &str = "allocation-errors";
/// Docker does not tell the plugin when a network that was never allocated is removed, so the
/// oldest files are deleted beyond this.
const MAX_FILES: usize = 256;

/// Records the error of the latest allocation of the network `id`, or that it has succeeded.
pub(super) fn record(state: &Path, id: &str, error: Option<String>) -> io::Result<()> {
    let directory = state.join(DIRECTORY);
    let name = object_name(id);
    if !config::is_name(&name) {
        return Ok(());
    }
    let Some(error) = error else {
        return match fs::remove_file(directory.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        };
    };
    fs::create_dir_all(&directory)?;
    write_private(&directory, &name, &error)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(&directory)? {
        let entry = entry?;
        files.push((entry.metadata()?.modified()?, entry.path()));
    }
    files.sort();
    files.iter().rev().skip(MAX_FILES).try_for_each(|(_, path)| fs::remove_file(path))
}
