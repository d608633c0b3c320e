//! `docker.json`: the persistent map from Docker's network IDs to heddle's networks. Docker announces
//! each network only once. The swarm watcher keeps the services that it created in a file of the same format.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::files::write_private;
use serde::{Deserialize, Serialize};

use super::error::WriteError;
use crate::Error;

/// A Docker network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The name of heddle's network.
    pub(super) name: String,
    /// Whether it was created for Docker, and is deleted with the Docker network.
    pub(super) is_made: bool,
    /// Whether containers get veth pairs instead of TAP devices.
    #[serde(default)]
    pub(super) has_veths: bool,
    /// The host address of published ports that name none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host_address: Option<IpAddr>,
    /// What replaces `eth` in the names of containers' devices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) device_prefix: Option<String>,
}

/// Entries by Docker network ID, or by [`pool_key`] for networks created by the IPAM driver.
#[derive(Debug, Default)]
pub(super) struct StateFile {
    state: PathBuf,
    networks: RefCell<BTreeMap<String, Entry>>,
}

const NAME: &str = "docker.json";

impl StateFile {
    /// Loads the file from the directory `state`.
    pub(super) fn open(state: &Path) -> Result<Self, Error> {
        let path = state.join(NAME);
        let failed = |error: &dyn std::fmt::Display| Error::State {
            path: path.clone(),
            reason: error.to_string(),
        };
        fs::create_dir_all(state).map_err(|error| failed(&error))?;
        let networks = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(failed(&error)),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(&error))?,
        };
        Ok(Self { state: state.to_owned(), networks: RefCell::new(networks) })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.state
    }

    pub(super) fn find(&self, network: &str) -> Option<Entry> {
        self.networks.borrow().get(network).cloned()
    }

    /// The entries whose keys start with `prefix`.
    pub(super) fn with_prefix(&self, prefix: &str) -> Vec<(String, Entry)> {
        let networks = self.networks.borrow();
        let matching = networks.iter().filter(|(key, _)| key.starts_with(prefix));
        matching.map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }

    /// The names of heddle's networks.
    pub(super) fn names(&self) -> BTreeSet<String> {
        self.networks.borrow().values().map(|entry| entry.name.clone()).collect()
    }

    /// The Docker networks that share this existing network.
    pub(super) fn sharers(&self, name: &str) -> Vec<String> {
        let networks = self.networks.borrow();
        let shared = networks.iter().filter(|(_, entry)| entry.name == name && !entry.is_made);
        shared.map(|(id, _)| id.clone()).collect()
    }

    /// The Docker network for which this network was created.
    pub(super) fn owner(&self, name: &str) -> Option<String> {
        let networks = self.networks.borrow();
        let mut made =
            networks.iter().filter(|(id, entry)| entry.is_made && **id != pool_key(name));
        made.find(|(_, entry)| entry.name == name).map(|(id, _)| id.clone())
    }

    /// Networks created by the IPAM driver that no Docker network uses.
    pub(super) fn unclaimed(&self) -> Vec<String> {
        let is_unclaimed =
            |name: &String| self.find(&pool_key(name)).is_some() && self.sharers(name).is_empty();
        self.names().into_iter().filter(is_unclaimed).collect()
    }

    /// Sets or removes an entry. The change takes effect only once it is on disk.
    pub(super) fn write(&self, network: &str, entry: Option<Entry>) -> Result<(), WriteError> {
        let mut next = self.networks.borrow().clone();
        match entry {
            Some(entry) => _ = next.insert(network.to_owned(), entry),
            None => _ = next.remove(network),
        }
        if *self.networks.borrow() != next {
            let text = serde_json::to_string(&next).map_err(io::Error::from)?;
            write_private(&self.state, NAME, &text)?;
            *self.networks.borrow_mut() = next;
        }
        Ok(())
    }
}

/// The key of a network created by the IPAM driver.
pub(super) fn pool_key(network: &str) -> String {
    format!("made for {network}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_survive_a_restart() {
        let state = tempfile::tempdir().unwrap();
        let file = StateFile::open(state.path()).unwrap();
        let entry = |name: &str| Entry {
            name: name.to_owned(),
            is_made: name == "web",
            ..Entry::default()
        };
        file.write("one", Some(entry("web"))).unwrap();
        file.write("two", Some(entry("db"))).unwrap();
        file.write("one", None).unwrap();
        let again = StateFile::open(state.path()).unwrap();
        assert_eq!((again.find("one"), again.find("two")), (None, Some(entry("db"))));
        again.write("three", Some(entry("web"))).unwrap();
        assert_eq!((again.owner("web"), again.owner("db")), (Some("three".to_owned()), None));
        again.write(&pool_key("db"), Some(Entry { is_made: true, ..entry("db") })).unwrap();
        assert_eq!((again.owner("db"), again.unclaimed()), (None, Vec::new()));
        again.write("two", None).unwrap();
        assert_eq!(again.unclaimed(), ["db"]);
        fs::write(state.path().join(NAME), "{").unwrap();
        assert!(StateFile::open(state.path()).is_err());
    }
}
