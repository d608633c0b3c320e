//! Private files (mode 0600): atomic, crash-safe writes, and outputs that users name.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Readable and writable only by the owner.
const FILE_MODE: u32 = 0o600;

/// A directory of private files, real or simulated. File names are relative to it.
pub trait Directory {
    /// Reads a file.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Creates a new file. Its content is durable on return, but its directory entry only after
    /// [`sync`](Self::sync).
    fn create(&self, name: &str, text: &str) -> io::Result<()>;
    /// Renames a file, replacing any file called `to`.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes the file `name`.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Syncs the directory itself, which makes earlier file creations, renames and removals
    /// durable.
    fn sync(&self) -> io::Result<()>;
}

impl<P: AsRef<Path> + ?Sized> Directory for P {
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.as_ref().join(name))
    }

    fn create(&self, name: &str, text: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let options = options.write(true).create_new(true).mode(FILE_MODE);
        let mut file = options.open(self.as_ref().join(name))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.as_ref().join(from), self.as_ref().join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.as_ref().join(name))
    }

    fn sync(&self) -> io::Result<()> {
        File::open(self.as_ref())?.sync_all()
    }
}

/// Writes a private file atomically: after a crash it has either the old or the new content. Only
/// one process may write to a directory at a time.
pub fn write_private(
    directory: &(impl Directory + ?Sized),
    name: &str,
    text: &str,
) -> io::Result<()> {
    let temp_name = format!("{name}.new");
    match directory.remove(&temp_name) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    directory.create(&temp_name, text)?;
    directory.rename(&temp_name, name)?;
    directory.sync()
}

/// Opens an output that only its owner can read. An existing file is replaced by a new one, because
/// other users may have it open or own it. A pipe or a device is opened as it is.
///
/// A file behind a symbolic link, such as `/dev/stdout`, or in a directory that the caller cannot
/// change, keeps its place, and only gets the mode.
pub fn create_output(path: &Path) -> io::Result<File> {
    let is_replaced = match fs::symlink_metadata(path) {
        Ok(metadata) => metadata.is_file() && fs::remove_file(path).is_ok(),
        Err(_) => true,
    };
    let file = File::options()
        .write(true)
        .create(true)
        .create_new(is_replaced)
        .mode(FILE_MODE)
        .open(path)?;
    let metadata = file.metadata()?;
    if metadata.is_file() && !is_replaced {
        if metadata.mode() & 0o077 != 0 {
            file.set_permissions(Permissions::from_mode(FILE_MODE))?;
        }
        file.set_len(0)?;
    }
    Ok(file)
}
