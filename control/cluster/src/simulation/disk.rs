//! A simulated disk that loses unsynced data on power loss, and can be full for a while in the
//! middle of a write.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard};

use base::files::Directory;
use rand::Rng;
use redb::StorageBackend;

use crate::raft::types::Random;

/// What is written in one piece or not at all.
const SECTOR: usize = 512;
/// A disk that becomes full has room for fewer writes than that.
const LAST: u32 = 12;

/// A disk with one large file, which a database writes in place, and a directory with small ones.
#[derive(Debug, Clone, Default)]
pub(super) struct Disk(Arc<Mutex<Content>>);

#[derive(Debug, Default)]
struct Content {
    /// The large file as programs see it.
    now: Vec<u8>,
    /// As it is without power.
    synced: Vec<u8>,
    /// What makes the one of the other.
    unsynced: Vec<Change>,
    small: Names,
    /// How the directory was before each change that was not synced.
    before: Vec<Names>,
    /// How many writes there is room for, if that is not enough.
    room: Option<u32>,
}

/// Small files, by their names.
type Names = BTreeMap<String, String>;

#[derive(Debug)]
enum Change {
    Bytes(usize, Vec<u8>),
    Length(usize),
}

impl Change {
    fn make(&self, file: &mut Vec<u8>) {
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
    /// The same disk after its power went: of what was not synced, any part may be there. Who still has the old one
    /// writes nowhere.
    pub(super) fn lose_power(&self) -> Self {
        let mut content = self.content();
        let mut left = std::mem::take(&mut content.synced);
        for change in std::mem::take(&mut content.unsynced) {
            match change {
                Change::Bytes(offset, bytes) => {
                    for (sector, bytes) in (0..).zip(bytes.chunks(SECTOR)) {
                        if Random.r#gen() {
                            Change::Bytes(offset + sector * SECTOR, bytes.to_vec()).make(&mut left);
                        }
                    }
                }
                length if Random.r#gen() => length.make(&mut left),
                Change::Length(_) => {}
            }
        }
        // Names change in order.
        let before = content.before.len();
        let small = match Random.gen_range(0..=before) {
            last if last == before => content.small.clone(),
            earlier => content.before.swap_remove(earlier),
        };
        let (now, room) = (left.clone(), content.room);
        let content = Content { now, synced: left, small, room, ..Content::default() };
        Self(Arc::new(Mutex::new(content)))
    }

    /// The same disk after its host's programs were killed: all that they have written is there.
    pub(super) fn lose_programs(&self) -> Self {
        let content = self.content();
        let (now, small, room) = (content.now.clone(), content.small.clone(), content.room);
        let synced = now.clone();
        Self(Arc::new(Mutex::new(Content { now, synced, small, room, ..Content::default() })))
    }

    /// Has no room after some more writes, or has some again.
    pub(super) fn fill(&self, is_full: bool) {
        self.content().room = is_full.then(|| Random.gen_range(0..LAST));
    }

    pub(super) fn is_full(&self) -> bool {
        self.content().room == Some(0)
    }

    fn content(&self) -> MutexGuard<'_, Content> {
        self.0.lock().unwrap()
    }

    /// To be written to, if there is room.
    fn room(&self) -> Result<MutexGuard<'_, Content>, Error> {
        let mut content = self.content();
        if let Some(room) = &mut content.room {
            *room = room.checked_sub(1).ok_or(ErrorKind::StorageFull)?;
        }
        Ok(content)
    }

    fn change(&self, change: Change) -> Result<(), Error> {
        let mut content = self.room()?;
        change.make(&mut content.now);
        content.unsynced.push(change);
        Ok(())
    }

    fn edit<T>(&self, change: impl FnOnce(&mut Names) -> T) -> T {
        let mut content = self.content();
        let before = content.small.clone();
        content.before.push(before);
        change(&mut content.small)
    }
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap()
}

impl StorageBackend for Disk {
    fn len(&self) -> Result<u64, Error> {
        Ok(self.content().now.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), Error> {
        let (content, offset) = (self.content(), index(offset));
        let found = content.now.get(offset..offset + out.len());
        out.copy_from_slice(found.ok_or_else(|| Error::from(ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), Error> {
        self.change(Change::Length(index(length)))
    }

    fn sync_data(&self) -> Result<(), Error> {
        let Content { synced, unsynced, .. } = &mut *self.content();
        unsynced.drain(..).for_each(|change| change.make(synced));
        Ok(())
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        self.change(Change::Bytes(index(offset), bytes.to_vec()))
    }
}

impl Directory for Disk {
    fn read(&self, name: &str) -> Result<Vec<u8>, Error> {
        let found = self.content().small.get(name).cloned();
        found.map(String::into_bytes).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn create(&self, name: &str, text: &str) -> Result<(), Error> {
        let room = self.room().map(drop);
        // A part of it is there in any case.
        let written = if room.is_ok() { text.len() } else { Random.gen_range(0..=text.len()) };
        let file = (name.to_owned(), text[..written].to_owned());
        let before = self.edit(|names| names.insert(file.0, file.1));
        assert_eq!(before, None, "{name} is there already");
        room
    }

    fn rename(&self, from: &str, to: &str) -> Result<(), Error> {
        self.edit(|names| {
            let file = names.remove(from).ok_or(ErrorKind::NotFound)?;
            names.insert(to.to_owned(), file);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        self.edit(|names| names.remove(name)).map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }

    fn sync(&self) -> Result<(), Error> {
        self.content().before.clear();
        Ok(())
    }
}
