//! Keeps the Raft log that a recovery supersedes, because it may hold changes that the recovered
//! cluster lacks. heddle does not read the file again.

use std::io;
use std::path::Path;

use base::files::Directory;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::manager::FILE_NAME;
use crate::epoch::Epoch;

/// Renames the log, if there is one, after the `epoch` that supersedes it. Raft must not be
/// running.
pub(crate) fn set_aside(directory: &Path, epoch: Epoch) -> io::Result<()> {
    match keep(directory, FILE_NAME, epoch) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Makes the file `staged` the log of `epoch`, and sets the old log aside. Raft must not be
/// running.
pub(crate) fn replace_log(directory: &Path, staged: &str, epoch: Epoch) -> io::Result<()> {
    let [new, current] = [staged, FILE_NAME].map(|name| directory.join(name));
    // An exchange leaves a log in place at every moment. It fails without an old log, and on some
    // file systems.
    if renameat_with(CWD, &new, CWD, &current, RenameFlags::EXCHANGE).is_ok() {
        return keep(directory, staged, epoch);
    }
    set_aside(directory, epoch)?;
    directory.rename(staged, FILE_NAME)
}

fn keep(directory: &Path, name: &str, epoch: Epoch) -> io::Result<()> {
    let file = format!("{FILE_NAME}.before-epoch-{}", epoch.0);
    directory.rename(name, &file)?;
    tracing::warn!(file, "the Raft log from before the recovery is kept in the state directory");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs::read_to_string;

    use super::*;

    #[test]
    fn each_recovery_keeps_the_log_that_it_supersedes() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for (epoch, content) in [(1, "first"), (2, "second")] {
            directory.create("staged", content).unwrap();
            replace_log(directory, "staged", Epoch(epoch)).unwrap();
            assert_eq!(read_to_string(directory.join(FILE_NAME)).unwrap(), content);
        }
        set_aside(directory, Epoch(3)).unwrap();
        set_aside(directory, Epoch(4)).unwrap();
        let kept = |epoch| directory.join(format!("managers.redb.before-epoch-{epoch}"));
        assert_eq!([2, 3].map(|epoch| read_to_string(kept(epoch)).unwrap()), ["first", "second"]);
        assert_eq!(directory.read_dir().unwrap().count(), 2);
    }
}
