//! The JSON files of the state directory, and what follows if one cannot be read.
//!
//! A number in a name is that of the file's format. `control/README.md` lists the formats, and
//! `tests/released` has a sample of each file.

use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::files::write_private;

macro_rules! state_files {
    ($($(#[$doc:meta])+ $constant:ident = $name:literal, $kind:ident $(($remedy:literal))?;)+) => {
        $(
            $(#[$doc])+
            pub const $constant: StateFile<$kind> = StateFile { name: $name, kind: $kind $(($remedy))? };
        )+

        /// The names of all files.
        pub const NAMES: &[&str] = &[$($name),+];
    };
}

state_files! {
    /// The states that commands have given to the backends of the configuration file.
    BACKEND_STATES = "backend-states-2.json", Required("repeat each `heddle service drain`");
    /// Format 1 of the same, which has none for the endpoints that an alias selects.
    BACKEND_STATES_1 = "backend-states-1.json", Required("repeat each `heddle service drain`");
    /// The networks that are closed until the user has checked the host's firewall.
    CLOSED_NETWORKS = "closed-networks-1.json", Required("so open the networks that it has closed");
    /// The other hosts' records and the cluster's services.
    CLUSTER_RECORDS = "cluster-records.json", Rebuilt;
    /// The original settings of cards, for one boot.
    DEVICE_SETTINGS = "device-settings.json", Required("reboot to restore the cards' settings");
    /// Whether `heddle drain` has taken this host out of service.
    DRAINED = "drained-1.json", Required("repeat `heddle drain` if this host is drained");
    /// The addresses that were reused while a host was dead.
    FENCES = "fences.json", Required("reboot each host of the cluster whose heddle is down");
    /// The floating addresses that this host holds, and those that its cluster has taken.
    FLOATING = "floating-1.json", Rebuilt;
    /// The default MAC addresses of guests.
    GUEST_MACS = "guest-macs-1.json", Required("set each guest's `mac` to that of its machine");
    /// The hosts, leases and learned addresses of guests.
    GUESTS = "guests-1.json", Required("set `standby` on each guest that runs on another host");
    /// This host's part in keeping connections through a move of VIPs.
    HANDOVERS = "handovers-1.json", Rebuilt;
    /// The pairs of service and backend that pass all of their checks.
    HEALTH = "health-1.json", Rebuilt;
    /// What heddle has changed in the host's kernel, for one boot.
    HOST = "host.json", Required("reboot to restore the host's forwarding settings");
    /// The names of all VRRP instances that keepalived has reported.
    KEEPALIVED_INSTANCES = "keepalived-instances-1.json", Rebuilt;
    /// The names of the VRRP instances that are the master.
    KEEPALIVED_MASTERS = "keepalived-1.json", Required("restart keepalived");
    /// The gateway addresses and VIPs that this host has taken on its LANs.
    LAN_ADDRESSES = "lan-addresses-1.json", Rebuilt;
    /// The resolved addresses of external backends.
    LANS = "lans-1.json", Rebuilt;
    /// The configuration before a reload that has not been confirmed.
    ROLLBACK = "rollback-1.json", Required("check the configuration file, which may be an unconfirmed one");
    /// The sequence numbers and IVs of static SAs.
    STATIC_SAS = "static-sas-1.json", Required("replace the key of each [[sa]] on both hosts");
    /// The device and address of the swarm's data path.
    SWARM_DATA_PATH = "swarm-data-path-1.json", Rebuilt;
}

/// A file of the state directory. `Kind` is [`Required`] or [`Rebuilt`].
#[derive(Debug, Clone, Copy)]
pub struct StateFile<Kind> {
    /// The file's name.
    pub name: &'static str,
    kind: Kind,
}

/// heddle cannot rebuild the file. This has what the user must do after deleting it.
#[derive(Debug, Clone, Copy)]
pub struct Required(&'static str);

/// heddle observes the file's contents again.
#[derive(Debug, Clone, Copy)]
pub struct Rebuilt;

/// A [`Required`] file exists and cannot be read.
#[derive(Debug, Error)]
#[error("cannot read {}: {cause}. Restore it from a backup, or delete it and {remedy}", path.display())]
pub struct Unreadable {
    path: PathBuf,
    cause: io::Error,
    remedy: &'static str,
}

impl StateFile<Required> {
    /// Reads the file; `None` if it does not exist.
    pub fn load<T: DeserializeOwned>(self, directory: &Path) -> Result<Option<T>, Unreadable> {
        self.read(directory).map_err(|cause| self.unreadable(directory, cause))
    }

    /// The error for contents that parse and are invalid.
    pub fn unreadable(self, directory: &Path, cause: io::Error) -> Unreadable {
        Unreadable { path: directory.join(self.name), cause, remedy: self.kind.0 }
    }
}

impl StateFile<Rebuilt> {
    /// Reads the file; `None` if it does not exist. A file that cannot be read is logged, and gives
    /// the default.
    pub fn load<T: DeserializeOwned + Default>(self, directory: &Path) -> Option<T> {
        self.read(directory).unwrap_or_else(|cause| {
            let path = directory.join(self.name);
            tracing::error!("cannot read {}: {cause}. heddle rebuilds it", path.display());
            Some(T::default())
        })
    }
}

impl<Kind: Copy> StateFile<Kind> {
    /// Replaces the file atomically.
    pub fn store(self, directory: &Path, value: &impl Serialize) -> io::Result<()> {
        write_private(directory, self.name, &serde_json::to_string(value)?)
    }

    /// Like [`Self::store`], for a change that is in effect even if the disk is full.
    pub fn store_or_log(self, directory: &Path, value: &impl Serialize) {
        if let Err(error) = self.store(directory, value) {
            tracing::warn!(%error, "cannot write {}", self.name);
        }
    }

    /// Removes the file, if it exists.
    pub fn remove(self, directory: &Path) -> io::Result<()> {
        match std::fs::remove_file(directory.join(self.name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    fn read<T: DeserializeOwned>(self, directory: &Path) -> io::Result<Option<T>> {
        match std::fs::read(directory.join(self.name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
        }
    }
}
