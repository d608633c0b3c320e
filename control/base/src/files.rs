//! Atomic, crash-safe writes of private files (mode 0600).

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Its owner reads it, and nobody else.
const MODE: u32 = 0o600;

/// Where such files are: a directory, or one of a simulation. All names are in it.
pub trait Directory {
    /// What a file says.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Makes a file that is not there yet. What it says is on the disk when this returns; its name may not be.
    fn create(&self, name: &str, text: &str) -> io::Result<()>;
    /// Gives a file another name, in place of the one that had it.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes the file `name`.
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Has all names be on the disk.
    fn sync(&self) -> io::Result<()>;
}

impl<P: AsRef<Path> + ?Sized> Directory for P {
    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.as_ref().join(name))
    }

    fn create(&self, name: &str, text: &str) -> io::Result<()> {
        let mut options = OpenOptions::new();
        let options = options.write(true).create_new(true).mode(MODE);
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

/// Writes a file that its owner alone reads, so that after a crash it is there as a whole or as it was before. One
/// process at a time does this in a directory.
pub fn write_private(
    directory: &(impl Directory + ?Sized),
    name: &str,
    text: &str,
) -> io::Result<()> {
    let passing = format!("{name}.new");
    match directory.remove(&passing) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    directory.create(&passing, text)?;
    directory.rename(&passing, name)?;
    directory.sync()
}
