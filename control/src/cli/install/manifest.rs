//! Writes and removes the files of an installation. The manifest records them, so that a file that
//! an administrator has written or edited is never lost.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use super::files::{File, is_program};
use crate::cli::{Failure, print};

pub(super) const PATH: &str = "/usr/local/lib/heddle/installed.json";
/// The extension that an edited file gets in place of being removed.
const SAVED_EXTENSION: &str = "saved";
const EXECUTABLE_MODE: u32 = 0o755;
const FILE_MODE: u32 = 0o644;
const FORMAT: u32 = 1;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    format: u32,
    /// The checksum of each file as it was installed.
    files: BTreeMap<PathBuf, Checksum>,
    /// The directories that were created for them.
    directories: BTreeSet<PathBuf>,
}

/// What a removal does with the files that have been edited.
#[derive(Debug, Clone, Copy)]
pub(in crate::cli) enum Edits {
    Save,
    Delete,
}

/// SHA-256, in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Checksum(String);

impl Manifest {
    pub(super) fn exists() -> bool {
        Path::new(PATH).exists()
    }

    /// An empty manifest if nothing is installed.
    pub(super) fn load() -> Result<Self, Failure> {
        let Some(bytes) = read(Path::new(PATH))? else { return Ok(Self::default()) };
        let manifest: Self = serde_json::from_slice(&bytes).map_err(|error| {
            Failure::failed(format!("{PATH}: {error}; remove it, and run `heddle setup`"))
        })?;
        if manifest.format > FORMAT {
            return Err(Failure::failed(format!(
                "{PATH} is from a later version; run that version's `heddle uninstall` first"
            )));
        }
        Ok(manifest)
    }

    /// Installs `files` in place of the recorded ones. Returns whether anything has changed.
    pub(super) fn install(mut self, files: &[File]) -> Result<bool, Failure> {
        let result = self.replace_files(files);
        // The files that were written before an error are recorded too.
        let saved = self.save();
        result.and_then(|has_changed| saved.map(|()| has_changed))
    }

    /// Removes the files, the manifest, and the directories that are then empty.
    pub(super) fn uninstall(self, edits: Edits) -> Result<(), Failure> {
        // The programs go last, so that the command can be repeated after an error.
        let (programs, others): (Vec<_>, Vec<_>) =
            self.files.iter().partition(|(path, _)| is_program(path));
        for (path, checksum) in others.into_iter().chain(programs) {
            match edits {
                Edits::Save => remove_or_save(path, checksum)?,
                Edits::Delete => remove(path)?,
            }
        }
        remove(Path::new(PATH))?;
        for directory in self.directories.iter().rev() {
            // This fails for a directory that has other files.
            _ = fs::remove_dir(directory);
        }
        Ok(())
    }

    fn replace_files(&mut self, files: &[File]) -> Result<bool, Failure> {
        let mut has_changed = false;
        for file in files {
            has_changed |= self.update(file)?;
        }
        let mut obsolete = self.files.clone();
        obsolete.retain(|path, _| files.iter().all(|file| file.path != *path));
        for (path, checksum) in &obsolete {
            remove_or_save(path, checksum)?;
            self.files.remove(path);
        }
        Ok(has_changed || !obsolete.is_empty())
    }

    /// Returns whether the file was written.
    fn update(&mut self, File { path, content }: &File) -> Result<bool, Failure> {
        let old = read(path)?;
        let is_current = old.as_ref() == Some(content) && is_protected(path);
        let is_edited =
            |old: &Vec<u8>| old != content && self.files.get(path) != Some(&Checksum::of(old));
        if !is_program(path) && old.as_ref().is_some_and(is_edited) {
            let path = path.display();
            print(format!("kept {path}, which has been edited; remove it to get this version's"))?;
            return Ok(false);
        }
        if !is_current {
            self.write(path, content)?;
        }
        self.files.insert(path.clone(), Checksum::of(content));
        Ok(!is_current)
    }

    fn save(&mut self) -> Result<(), Failure> {
        let path = Path::new(PATH);
        self.create_parents(path)?;
        self.format = FORMAT;
        let text = serde_json::to_vec_pretty(self).map_err(Failure::from_error)?;
        self.write(path, &text)
    }

    fn write(&mut self, path: &Path, content: &[u8]) -> Result<(), Failure> {
        self.create_parents(path)?;
        let temporary = path.with_added_extension("new");
        remove(&temporary)?;
        // A rename is atomic, and works while the old program runs.
        let result = create(&temporary, content, mode_of(path));
        result.and_then(|()| fs::rename(&temporary, path)).map_err(|error| {
            _ = fs::remove_file(&temporary);
            Failure::of_file(path, error)
        })
    }

    fn create_parents(&mut self, path: &Path) -> Result<(), Failure> {
        let missing = path.ancestors().skip(1).take_while(|directory| !directory.exists());
        for directory in Vec::from_iter(missing).into_iter().rev() {
            fs::create_dir(directory)
                .and_then(|()| {
                    fs::set_permissions(directory, Permissions::from_mode(EXECUTABLE_MODE))
                })
                .map_err(|error| Failure::of_file(directory, error))?;
            self.directories.insert(directory.to_owned());
        }
        Ok(())
    }
}

impl Checksum {
    fn of(content: &[u8]) -> Self {
        let sum = digest(&SHA256, content);
        Self(Vec::from_iter(sum.as_ref().iter().map(|byte| format!("{byte:02x}"))).concat())
    }
}

/// Removes a file, unless it is missing.
pub(in crate::cli) fn remove(path: &Path) -> Result<(), Failure> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Failure::of_file(path, error)),
        _ => Ok(()),
    }
}

/// The path at which an edited file is kept after its removal.
pub(super) fn saved_path(path: &Path) -> PathBuf {
    path.with_added_extension(SAVED_EXTENSION)
}

/// An edited file is renamed, because a unit that stayed would hide a package's.
fn remove_or_save(path: &Path, installed: &Checksum) -> Result<(), Failure> {
    if is_program(path) || read(path)?.is_none_or(|content| Checksum::of(&content) == *installed) {
        return remove(path);
    }
    let saved = saved_path(path);
    fs::rename(path, &saved).map_err(|error| Failure::of_file(path, error))?;
    print(format!("kept the edited file as {}", saved.display()))
}

/// Whether `path` is a file that only root can change, and no link to one elsewhere.
fn is_protected(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| {
        metadata.is_file() && metadata.uid() == 0 && metadata.mode() & 0o7777 == mode_of(path)
    })
}

fn mode_of(path: &Path) -> u32 {
    if is_program(path) { EXECUTABLE_MODE } else { FILE_MODE }
}

fn read(path: &Path) -> Result<Option<Vec<u8>>, Failure> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).map_err(|error| Failure::of_file(path, error)),
    }
}

fn create(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(content)?;
    // The umask has limited the mode.
    file.set_permissions(Permissions::from_mode(mode))?;
    file.sync_all()
}
