//! Which of the engine's networks is which of heddle's: on the disk, since the engine says it once.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::Error;
use base::files::write_private;
use serde::{Deserialize, Serialize};

/// A network of the engine's.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// What heddle calls it.
    pub(super) name: String,
    /// Whether it was made for the engine, and goes with the engine's.
    pub(super) is_made: bool,
    /// Whether containers have veths on it, and no TAPs.
    #[serde(default)]
    pub(super) has_veths: bool,
}

/// The engine's networks by their identifiers, and those that were made for its address pools by those of the pools.
#[derive(Debug, Default)]
pub(super) struct Book {
    state: PathBuf,
    networks: RefCell<BTreeMap<String, Entry>>,
}

const NAME: &str = "docker.json";

impl Book {
    /// What was kept in `state`.
    pub(super) fn open(state: &Path) -> Result<Self, Error> {
        let path = state.join(NAME);
        let failed = |why: &dyn std::fmt::Display| Error::State {
            path: path.clone(),
            reason: why.to_string(),
        };
        fs::create_dir_all(state).map_err(|error| failed(&error))?;
        let networks = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(failed(&error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(&error))?,
        };
        Ok(Self { state: state.to_owned(), networks: RefCell::new(networks) })
    }

    pub(super) fn find(&self, network: &str) -> Option<Entry> {
        self.networks.borrow().get(network).cloned()
    }

    /// What is known by a key that begins so.
    pub(super) fn with(&self, begins: &str) -> Vec<(String, Entry)> {
        let networks = self.networks.borrow();
        let meant = networks.iter().filter(|(key, _)| key.starts_with(begins));
        meant.map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }

    /// What heddle calls the networks.
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.networks.borrow().values().map(|entry| entry.name.clone()).collect()
    }

    /// The engine's networks that are this one of heddle's, which was there before them.
    pub(super) fn sharers(&self, name: &str) -> Vec<String> {
        let networks = self.networks.borrow();
        let shared = networks.iter().filter(|(_, entry)| entry.name == name && !entry.is_made);
        shared.map(|(id, _)| id.clone()).collect()
    }

    /// The engine's network that this one of heddle's was made for.
    pub(super) fn owner(&self, name: &str) -> Option<String> {
        let networks = self.networks.borrow();
        let mut made = networks.iter().filter(|(id, entry)| entry.is_made && **id != made(name));
        made.find(|(_, entry)| entry.name == name).map(|(id, _)| id.clone())
    }

    /// Networks that were made for their addresses, and that none of the engine's has become.
    pub(super) fn unclaimed(&self) -> Vec<String> {
        let is_unclaimed =
            |name: &String| self.find(&made(name)).is_some() && self.sharers(name).is_empty();
        self.names().into_iter().filter(is_unclaimed).collect()
    }

    /// Writes down what a network is, or that it is no more; that is on the disk before it counts.
    pub(super) fn write(&self, network: &str, entry: Option<Entry>) -> Result<(), String> {
        let mut next = self.networks.borrow().clone();
        match entry {
            Some(entry) => _ = next.insert(network.to_owned(), entry),
            None => _ = next.remove(network),
        }
        if *self.networks.borrow() != next {
            let text = serde_json::to_string(&next).map_err(|error| error.to_string())?;
            let written = write_private(&self.state, NAME, &text);
            written.map_err(|error| format!("cannot write {NAME}: {error}"))?;
            *self.networks.borrow_mut() = next;
        }
        Ok(())
    }
}

/// By what the book knows a network that was made for its addresses.
pub(super) fn made(network: &str) -> String {
    format!("made for {network}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_written_is_there_after_a_start() {
        let state = tempfile::tempdir().unwrap();
        let book = Book::open(state.path()).unwrap();
        let entry = |name: &str| Entry {
            name: name.to_owned(),
            is_made: name == "web",
            ..Entry::default()
        };
        book.write("one", Some(entry("web"))).unwrap();
        book.write("two", Some(entry("db"))).unwrap();
        book.write("one", None).unwrap();
        let again = Book::open(state.path()).unwrap();
        assert_eq!((again.find("one"), again.find("two")), (None, Some(entry("db"))));
        again.write("three", Some(entry("web"))).unwrap();
        assert_eq!((again.owner("web"), again.owner("db")), (Some("three".to_owned()), None));
        again.write(&made("db"), Some(Entry { is_made: true, ..entry("db") })).unwrap();
        assert_eq!((again.owner("db"), again.unclaimed()), (None, Vec::new()));
        again.write("two", None).unwrap();
        assert_eq!(again.unclaimed(), ["db"]);
        fs::write(state.path().join(NAME), "{").unwrap();
        assert!(Book::open(state.path()).is_err());
    }
}
