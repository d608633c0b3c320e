//! `docker.json`: the persistent map from Docker's network IDs to heddle's networks. Docker
//! announces each network only once. The swarm watcher keeps the services that it created in a file
//! of the same format.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use base::files::write_private;
use client::objects::Keys;
use serde::{Deserialize, Serialize};

use super::error::WriteError;
use crate::Error;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The name of heddle's network.
    pub(super) name: String,
    /// Whether the network was created for Docker, and is deleted with the Docker network.
    #[serde(rename = "is_made")]
    pub(super) is_owned: bool,
    /// Whether containers get veth pairs instead of TAP devices.
    #[serde(default)]
    pub(super) has_veths: bool,
    /// The default host address for published ports that specify no address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host_address: Option<IpAddr>,
    /// The prefix that replaces `eth` in the names of containers' devices.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) device_prefix: Option<String>,
    /// Whether Docker Engine has not yet been seen to list the new network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_unconfirmed: bool,
    /// The settings for recreating an overlay that Docker Engines on several hosts share, or will
    /// share once Docker has stored it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) shared_keys: Option<Keys>,
    /// Whether published ports are also open where the bridge driver opens them: in every routed
    /// network of a container, and with the engine's settings for direct routing.
    /// A stored network without it blocks both.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) opens_routed_ports: bool,
    /// The keys that the network has from the engine's own settings.
    #[serde(default, skip_serializing_if = "Keys::is_empty")]
    pub(super) engine_keys: Keys,
    /// Set for a network with a parent, which other Docker networks may share.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lan: Option<LanPart>,
}

/// A Docker network's part of a heddle network with a parent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct LanPart {
    pub(super) subnets: Vec<ipnet::IpNet>,
    /// The next hops of default routes, in order of preference.
    pub(super) routers: Vec<IpAddr>,
}

impl Entry {
    /// Creates the entry of a network that heddle creates for Docker, and deletes with the Docker
    /// network.
    pub(super) fn owned(name: &str) -> Self {
        Self { name: name.to_owned(), is_owned: true, ..Self::default() }
    }
}

/// Entries by Docker network ID, or by [`pool_key`] for networks created by the IPAM driver.
#[derive(Debug, Default)]
pub(super) struct StateFile {
    directory: PathBuf,
    entries: RefCell<BTreeMap<String, Entry>>,
}

const FILE_NAME: &str = "docker.json";

impl StateFile {
    pub(super) fn open(state: &Path) -> Result<Self, Error> {
        let path = state.join(FILE_NAME);
        let load = || -> io::Result<_> {
            fs::create_dir_all(state)?;
            match fs::read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(BTreeMap::new()),
                bytes => Ok(serde_json::from_slice(&bytes?)?),
            }
        };
        let networks = load()
            .map_err(|error| Error::State { path: path.clone(), reason: error.to_string() })?;
        Ok(Self { directory: state.to_owned(), entries: RefCell::new(networks) })
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(super) fn find(&self, network: &str) -> Option<Entry> {
        self.entries.borrow().get(network).cloned()
    }

    pub(super) fn entries_with_prefix(&self, prefix: &str) -> Vec<(String, Entry)> {
        let networks = self.entries.borrow();
        let entries = networks.iter().filter(|(key, _)| key.starts_with(prefix));
        entries.map(|(key, entry)| (key.clone(), entry.clone())).collect()
    }

    pub(super) fn network_names(&self) -> BTreeSet<String> {
        self.entries.borrow().values().map(|entry| entry.name.clone()).collect()
    }

    /// The IDs of the Docker networks that use the heddle network `name` without owning it.
    pub(super) fn docker_ids_using(&self, name: &str) -> Vec<String> {
        self.keys_where(|entry| entry.name == name && !entry.is_owned)
    }

    /// The ID of the Docker network for which the heddle network `name` was created.
    pub(super) fn owner(&self, name: &str) -> Option<String> {
        let keys = self.keys_where(|entry| entry.name == name && entry.is_owned);
        keys.into_iter().find(|key| *key != pool_key(name))
    }

    pub(super) fn unconfirmed_ids(&self) -> Vec<String> {
        self.keys_where(|entry| entry.is_unconfirmed)
    }

    fn keys_where(&self, matches: impl Fn(&Entry) -> bool) -> Vec<String> {
        let networks = self.entries.borrow();
        networks.iter().filter(|(_, entry)| matches(entry)).map(|(key, _)| key.clone()).collect()
    }

    /// Networks created by the IPAM driver that no Docker network uses.
    pub(super) fn unused_ipam_networks(&self) -> Vec<String> {
        let is_unused = |name: &String| {
            self.find(&pool_key(name)).is_some() && self.docker_ids_using(name).is_empty()
        };
        self.network_names().into_iter().filter(is_unused).collect()
    }

    /// Sets or removes an entry. The change takes effect only once it is on disk.
    pub(super) fn write(&self, network: &str, entry: Option<Entry>) -> Result<(), WriteError> {
        let mut updated_entries = self.entries.borrow().clone();
        match entry {
            Some(entry) => _ = updated_entries.insert(network.to_owned(), entry),
            None => _ = updated_entries.remove(network),
        }
        if *self.entries.borrow() != updated_entries {
            let text = serde_json::to_string(&updated_entries).map_err(io::Error::from)?;
            write_private(&self.directory, FILE_NAME, &text)?;
            *self.entries.borrow_mut() = updated_entries;
        }
        Ok(())
    }
}

/// The state file key of a heddle network that the IPAM driver has created.
pub(super) fn pool_key(network: &str) -> String {
    format!("made for {network}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_file_entries_survive_a_restart() {
        let state_dir = tempfile::tempdir().unwrap();
        let file = StateFile::open(state_dir.path()).unwrap();
        let new_entry = |name| Entry { is_owned: name == "web", ..Entry::owned(name) };
        file.write("one", Some(new_entry("web"))).unwrap();
        file.write("two", Some(new_entry("db"))).unwrap();
        file.write("one", None).unwrap();
        let reopened = StateFile::open(state_dir.path()).unwrap();
        assert_eq!((reopened.find("one"), reopened.find("two")), (None, Some(new_entry("db"))));
        reopened.write("three", Some(new_entry("web"))).unwrap();
        assert_eq!((reopened.owner("web"), reopened.owner("db")), (Some("three".to_owned()), None));
        reopened.write(&pool_key("db"), Some(Entry::owned("db"))).unwrap();
        assert_eq!((reopened.owner("db"), reopened.unused_ipam_networks()), (None, Vec::new()));
        reopened.write("two", None).unwrap();
        assert_eq!(reopened.unused_ipam_networks(), ["db"]);
        fs::write(state_dir.path().join(FILE_NAME), "{").unwrap();
        assert!(StateFile::open(state_dir.path()).is_err());
    }
}
