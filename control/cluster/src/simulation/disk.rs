//! A simulated disk that loses unsynced data on power loss, and can be full for a while in the
//! middle of a write.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard};

use base::files::Directory;
use rand::RngExt;
use redb::{BackendError, StorageBackend};

use crate::raft::types::Random;

/// The unit of atomic writes, in bytes.
const SECTOR_BYTES: usize = 512;
/// The upper bound on the number of writes that still succeed once the disk starts to fill up.
const MAX_WRITES_UNTIL_FULL: u32 = 12;

/// A simulated disk. It holds one large database file that is written in place, and a directory of
/// small files.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk(Arc<Mutex<DiskContent>>);

#[derive(Debug, Default)]
struct DiskContent {
    /// The large file, including unsynced writes.
    current: Vec<u8>,
    /// The large file as it would survive a power loss.
    synced: Vec<u8>,
    unsynced_changes: Vec<Change>,
    small_files: SmallFiles,
    /// The state of the directory before each of its unsynced changes. A power loss may revert to
    /// any of them.
    dir_history: Vec<SmallFiles>,
    /// The number of writes until the disk is full, if it is filling up.
    writes_left: Option<u32>,
}

type SmallFiles = BTreeMap<String, String>;

#[derive(Debug)]
enum Change {
    Bytes(usize, Vec<u8>),
    Length(usize),
}

impl Change {
    fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Length(length) => file.resize(*length, 0),
            Self::Bytes(offset, bytes) => {
                let end = offset + bytes.len();
                file.resize(file.len().max(end), 0);
                file[*offset..end].copy_from_slice(bytes);
            }
        }
    }
}

impl Disk {
    /// Returns the disk as it is after a power loss: a random subset of the unsynced writes
    /// survives. The old handle no longer affects it.
    pub(super) fn after_power_loss(&self) -> Self {
        let mut content = self.content();
        let mut file = std::mem::take(&mut content.synced);
        for change in std::mem::take(&mut content.unsynced_changes) {
            match change {
                Change::Bytes(offset, bytes) => {
                    let sectors = (offset..).step_by(SECTOR_BYTES).zip(bytes.chunks(SECTOR_BYTES));
                    for (offset, sector) in sectors.filter(|_| Random.random()) {
                        Change::Bytes(offset, sector.to_vec()).apply(&mut file);
                    }
                }
                length if Random.random() => length.apply(&mut file),
                Change::Length(_) => {}
            }
        }
        // Directory changes reach the disk in order, so a power loss leaves one of the earlier
        // directory states.
        let version = Random.random_range(0..=content.dir_history.len());
        let small_files = content.dir_history.get(version).unwrap_or(&content.small_files).clone();
        Self::from_synced(file, small_files, content.writes_left)
    }

    pub(super) fn after_process_crash(&self) -> Self {
        let content = self.content();
        Self::from_synced(content.current.clone(), content.small_files.clone(), content.writes_left)
    }

    fn from_synced(synced: Vec<u8>, small_files: SmallFiles, writes_left: Option<u32>) -> Self {
        let current = synced.clone();
        let content =
            DiskContent { current, synced, small_files, writes_left, ..DiskContent::default() };
        Self(Arc::new(Mutex::new(content)))
    }

    /// Makes the disk full after a few more writes, or frees its space.
    pub(super) fn set_full(&self, is_full: bool) {
        self.content().writes_left = is_full.then(|| Random.random_range(0..MAX_WRITES_UNTIL_FULL));
    }

    pub(super) fn is_full(&self) -> bool {
        self.content().writes_left == Some(0)
    }

    fn content(&self) -> MutexGuard<'_, DiskContent> {
        self.0.lock().unwrap()
    }

    /// Locks the content for a write, unless the disk is full.
    fn lock_for_write(&self) -> Result<MutexGuard<'_, DiskContent>, Error> {
        let mut content = self.content();
        if let Some(writes_left) = &mut content.writes_left {
            *writes_left = writes_left.checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        }
        Ok(content)
    }

    fn apply_change(&self, change: Change) -> Result<(), Error> {
        let mut content = self.lock_for_write()?;
        change.apply(&mut content.current);
        content.unsynced_changes.push(change);
        Ok(())
    }

    fn edit<T>(&self, change: impl FnOnce(&mut SmallFiles) -> T) -> T {
        let mut content = self.content();
        let snapshot = content.small_files.clone();
        content.dir_history.push(snapshot);
        change(&mut content.small_files)
    }
}

fn to_index(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.content().current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let (content, offset) = (self.content(), to_index(offset));
        let bytes = content.current.get(offset..offset + out.len());
        out.copy_from_slice(bytes.ok_or_else(|| Error::from(ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        Ok(self.apply_change(Change::Length(to_index(length)))?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let DiskContent { synced, unsynced_changes, .. } = &mut *self.content();
        unsynced_changes.drain(..).for_each(|change| change.apply(synced));
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), BackendError> {
        Ok(self.apply_change(Change::Bytes(to_index(offset), bytes.to_vec()))?)
    }
}

impl Directory for Disk {
    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let text = self.content().small_files.get(name).cloned();
        text.map(String::into_bytes).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn create(&self, name: &str, text: &str) -> Result<(), Error> {
        let result = self.lock_for_write().map(drop);
        // On a full disk, a part of the file is still written.
        let length = if result.is_ok() { text.len() } else { Random.random_range(0..=text.len()) };
        let previous = self.edit(|files| files.insert(name.to_owned(), text[..length].to_owned()));
        assert_eq!(previous, None, "{name} is there already");
        result
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.edit(|files| {
            let file = files.remove(from).ok_or(ErrorKind::NotFound)?;
            files.insert(to.to_owned(), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.edit(|files| files.remove(name)).map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn sync(&self) -> Result<(), Error> {
        self.content().dir_history.clear();
        Ok(())
    }
}
