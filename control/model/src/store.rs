//! Persistent state: address leases, objects created at run time, and the locations of devices.
//!
//! It is one `redb` file in the state directory. Each write is one transaction, durable when the
//! call returns: an acknowledged write survives a crash at any moment, and an unacknowledged one is
//! applied entirely or not at all. Opening verifies every page, so a file that was altered
//! externally is rejected as a whole.

mod reserve;

use std::fs::{self, File};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::service::BackendTarget;
use dataplane::ids::Vni;
use redb::{
    Database, DatabaseError, ReadTransaction, ReadableDatabase, ReadableTable, StorageError,
    TableDefinition, TableError, WriteTransaction,
};
use thiserror::Error;

use crate::device_location::DeviceLocation;
use crate::ipam::{Lease, Record};
use crate::{DrainRecord, ListenerKey, PublishedRecord, Stored, VniRecord};
use reserve::Reserve;

/// The format that this version writes; a higher one is of a later version.
const FORMAT: u64 = 1;
const FILE_NAME: &str = "heddle.redb";
const RESERVE_NAME: &str = "reserve";

/// Facts about the file itself, by name.
const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
/// Network and address to the owner's name and, of an address that rests, when that ends, in
/// nanoseconds since the Unix epoch.
const LEASES: TableDefinition<'_, (&str, &str), (&str, Option<u64>)> =
    TableDefinition::new("leases");
/// Names to JSON bodies.
const NETWORKS: TableDefinition<'_, &str, &str> = TableDefinition::new("networks");
/// Names to JSON bodies.
const ENDPOINTS: TableDefinition<'_, &str, &str> = TableDefinition::new("endpoints");
/// Names to JSON bodies. Files of earlier versions have no such table.
const PEERS: TableDefinition<'_, &str, &str> = TableDefinition::new("peers");
/// The same of remotes.
const REMOTES: TableDefinition<'_, &str, &str> = TableDefinition::new("remotes");
/// The same of services.
const SERVICES: TableDefinition<'_, &str, &str> = TableDefinition::new("services");
/// Namespace and name of each device that heddle has made, or is about to, to its alias.
const DEVICES: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("devices");

/// Names of overlay networks to their numbers. Files of earlier versions have no such table.
const VNIS: TableDefinition<'_, &str, u32> = TableDefinition::new("vnis");

/// Services and their backends to when these began to drain, in nanoseconds since the Unix epoch. Files of earlier
/// versions have no such table.
const DRAINS: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("drains");

/// Services, protocols and services' own ports to the published ports that heddle has chosen. Files of earlier versions
/// have no such table.
const PUBLISHED: TableDefinition<'_, (&str, u8, u16), u16> = TableDefinition::new("published");
/// Networks, tables and keys to the values of plugin data. Files of earlier versions have no such table.
const DATA: TableDefinition<'_, (&str, &str, &str), &str> = TableDefinition::new("data");

/// Why the state can't be read or written.
#[derive(Debug, Error)]
pub enum Error {
    /// The directory can't be made or used.
    #[error("{}: {source}", path.display())]
    Directory {
        /// The state directory.
        path: PathBuf,
        /// What the system says.
        source: std::io::Error,
    },
    /// Another process has the file open.
    #[error("{}: in use by another heddle; give each its own [host] state directory", path.display())]
    InUse {
        /// The file.
        path: PathBuf,
    },
    /// A later version of heddle wrote it.
    #[error("{}: written in format {found}, and this version reads up to {FORMAT}", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u64,
    },
    /// The file has an older format of the database library.
    #[error("{}: intact, but in redb's file format {found}, which this version cannot read; keep the file, \
         and convert a copy with `Database::upgrade` of redb 2.6", path.display())]
    Older {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u8,
    },
    /// The file is not what heddle wrote.
    #[error("{}: damaged ({detail}); restore it from a backup, or move it away to start with empty \
         state", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        detail: String,
    },
    /// Reading or writing failed.
    #[error("{}: {source}", path.display())]
    Storage {
        /// The file.
        path: PathBuf,
        /// What failed.
        source: Box<redb::Error>,
    },
}

/// All that is stored.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The leases, as [`Ipam::restore`](crate::ipam::Ipam::restore) takes them.
    pub leases: Vec<Record>,
    /// The objects made at run time: peers, networks, endpoints, remotes and services, each by name.
    pub objects: Vec<Stored>,
    /// Where there may be a device that heddle has made.
    pub sites: Vec<DeviceLocation>,
    /// The numbers of overlay networks, by their names.
    pub vnis: Vec<(String, Vni)>,
    /// Since when backends of services drain.
    pub drains: Vec<Drain>,
    /// The published ports that heddle has chosen.
    pub published: Vec<(ListenerKey, u16)>,
}

/// Identifies one of this host's records of plugin data.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct DataKey {
    /// The network's name.
    pub network: String,
    /// The table's name.
    pub table: String,
    /// The key in the table.
    pub key: String,
}

/// A service's backend, and since when it drains.
pub type Drain = ((String, BackendTarget), Duration);

/// A change of the objects made at run time, of where devices are, of a network's number, or of what drains.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Stores an object, in place of one of the same name.
    Put(Stored),
    /// Removes a network, if it is there.
    RemoveNetwork(String),
    /// Removes an endpoint, if it is there.
    RemoveEndpoint(String),
    /// Removes a peer, if it is there.
    RemovePeer(String),
    /// Removes a remote, if it is there.
    RemoveRemote(String),
    /// Removes a service, if it is there.
    RemoveService(String),
    /// There is to be a device.
    Occupy(DeviceLocation),
    /// A device is gone.
    Vacate(DeviceLocation),
    /// An overlay network has this number from now on, or none.
    Number(VniRecord),
    /// A backend drains since then, or does no more.
    Drain(DrainRecord),
    /// A published port is chosen for a service, or given up.
    Publish(PublishedRecord),
    /// A record of plugin data is put or deleted.
    Data(DataKey, Option<String>),
}

/// The open state file. Only one process has it open at a time.
#[derive(Debug)]
pub struct Store {
    /// Closed after a write has failed: it takes no other one before it is opened again.
    database: Option<Database>,
    path: PathBuf,
    /// What is written as soon as this heddle is the one that counts.
    held: Option<(Vec<Record>, Vec<Edit>)>,
    reserve: Reserve,
}

impl Store {
    /// Opens the state in `directory`, which is made if it is not there.
    ///
    /// # Errors
    ///
    /// [`Error::Directory`], [`Error::InUse`], [`Error::Newer`], [`Error::Corrupt`] and
    /// [`Error::Storage`].
    pub fn open(directory: &Path) -> Result<Self, Error> {
        let failed = |source| Error::Directory { path: directory.to_owned(), source };
        fs::create_dir_all(directory).map_err(failed)?;
        let path = directory.join(FILE_NAME);
        let database = Some(open(&path)?);
        // The file's name must be as durable as what is in it.
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        let reserve = Reserve::at(directory.join(RESERVE_NAME));
        let mut store = Self { database, path, held: None, reserve };
        store.prepare()?;
        store.reserve.fill();
        Ok(store)
    }

    /// Opens the state on something else than a file.
    #[cfg(any(test, feature = "testing"))]
    pub fn open_on(backend: impl redb::StorageBackend) -> Result<Self, Error> {
        // Nowhere, so that it stays closed.
        let path = PathBuf::new();
        let opened = Database::builder().create_with_backend(backend);
        let database = Some(opened.map_err(|error| cannot_open(&path, error))?);
        let store = Self { database, path, held: None, reserve: Reserve::default() };
        store.prepare()?;
        Ok(store)
    }

    /// Reads everything.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`] if an entry makes no sense, and [`Error::Storage`].
    pub fn load(&self) -> Result<State, Error> {
        let read = self.read()?;
        let mut state = State::default();
        let leases = read.open_table(LEASES).map_err(|e| self.failed(e))?;
        for entry in leases.iter().map_err(|e| self.failed(e))? {
            let (key, value) = entry.map_err(|e| self.failed(e))?;
            state.leases.push(self.record(key.value(), value.value())?);
        }
        type Wrap = fn(serde_json::Value) -> Stored;
        let kinds = [
            (PEERS, Stored::Peer as Wrap),
            (NETWORKS, Stored::Network),
            (ENDPOINTS, Stored::Endpoint),
            (REMOTES, Stored::Remote),
            (SERVICES, Stored::Service),
        ];
        for (table, wrap) in kinds {
            let table = match read.open_table(table) {
                Err(TableError::TableDoesNotExist(_)) => continue,
                table => table.map_err(|e| self.failed(e))?,
            };
            for entry in table.iter().map_err(|e| self.failed(e))? {
                let (name, body) = entry.map_err(|e| self.failed(e))?;
                state.objects.push(wrap(self.body(name.value(), body.value())?));
            }
        }
        let devices = read.open_table(DEVICES).map_err(|e| self.failed(e))?;
        for entry in devices.iter().map_err(|e| self.failed(e))? {
            let (key, alias) = entry.map_err(|e| self.failed(e))?;
            let (netns, name) = key.value();
            let (netns, name, alias) = (netns.into(), name.to_owned(), alias.value().to_owned());
            state.sites.push(DeviceLocation { netns, name, alias });
        }
        state.vnis = self.vnis(&read)?;
        state.drains = self.drains(&read)?;
        state.published = self.published(&read)?;
        Ok(state)
    }

    /// Reads the plugin data.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`].
    pub fn load_data(&self) -> Result<Vec<(DataKey, String)>, Error> {
        let table = match self.read()?.open_table(DATA) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            table => table.map_err(|e| self.failed(e))?,
        };
        let records = table.iter().map_err(|e| self.failed(e))?.map(|entry| {
            let (id, value) = entry.map_err(|e| self.failed(e))?;
            let [network, table, key] = <[&str; 3]>::from(id.value()).map(str::to_owned);
            Ok((DataKey { network, table, key }, value.value().to_owned()))
        });
        records.collect()
    }

    fn published(&self, read: &ReadTransaction) -> Result<Vec<(ListenerKey, u16)>, Error> {
        let table = match read.open_table(PUBLISHED) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            table => table.map_err(|e| self.failed(e))?,
        };
        let mut published = Vec::new();
        for entry in table.iter().map_err(|e| self.failed(e))? {
            let (key, port) = entry.map_err(|e| self.failed(e))?;
            let (service, protocol, own) = key.value();
            published.push(((service.to_owned(), protocol, own), port.value()));
        }
        Ok(published)
    }

    fn drains(&self, read: &ReadTransaction) -> Result<Vec<Drain>, Error> {
        let table = match read.open_table(DRAINS) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            table => table.map_err(|e| self.failed(e))?,
        };
        let mut drains = Vec::new();
        for entry in table.iter().map_err(|e| self.failed(e))? {
            let (key, since) = entry.map_err(|e| self.failed(e))?;
            let (service, backend) = key.value();
            let place = (service.to_owned(), BackendTarget::named(backend));
            drains.push((place, Duration::from_nanos(since.value())));
        }
        Ok(drains)
    }

    fn vnis(&self, read: &ReadTransaction) -> Result<Vec<(String, Vni)>, Error> {
        let table = match read.open_table(VNIS) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            table => table.map_err(|e| self.failed(e))?,
        };
        let mut vnis = Vec::new();
        for entry in table.iter().map_err(|e| self.failed(e))? {
            let (name, number) = entry.map_err(|e| self.failed(e))?;
            let (name, number) = (name.value().to_owned(), number.value());
            let vni = Vni::new(number).ok_or_else(|| {
                self.corrupt(format!("the network {name:?} has the invalid VNI {number}"))
            })?;
            vnis.push((name, vni));
        }
        Ok(vnis)
    }

    /// Writes leases and objects together; when it returns, they are on the disk.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`]. Then nothing was acknowledged, and whether it was written shows at the next start. The next
    /// write may succeed.
    pub fn write(&mut self, records: &[Record], edits: &[Edit]) -> Result<(), Error> {
        if let Some((held, more)) = &mut self.held {
            held.extend_from_slice(records);
            more.extend_from_slice(edits);
            return Ok(());
        }
        let mut written = self.try_write(records, edits);
        if written.is_err() && edits.iter().any(Edit::is_removal) && self.reserve.release() {
            written = self.try_write(records, edits);
        }
        self.reserve.fill();
        written
    }

    fn try_write(&mut self, records: &[Record], edits: &[Edit]) -> Result<(), Error> {
        if self.database.is_none() {
            self.database = Some(open(&self.path)?);
        }
        let written = self.transaction(|write| {
            let mut leases = write.open_table(LEASES)?;
            for Record { network, address, lease } in records {
                let key = (network.as_str(), &*address.to_string());
                match lease {
                    None => leases.remove(key)?,
                    Some(lease) => {
                        let until = lease.rests_until.map(nanoseconds);
                        leases.insert(key, (lease.owner.as_str(), until))?
                    }
                };
            }
            edits.iter().try_for_each(|edit| apply(write, edit))
        });
        written.inspect_err(|_| self.database = None)
    }

    /// Writes nothing until [`release`](Self::release): another heddle may go on with what is there.
    pub fn hold(&mut self) {
        self.held.get_or_insert_default();
    }

    /// Writes what was held, and from now on at once.
    ///
    /// # Errors
    ///
    /// As [`write`](Self::write).
    pub fn release(&mut self) -> Result<(), Error> {
        match self.held.take() {
            Some((records, edits)) if !(records.is_empty() && edits.is_empty()) => {
                self.write(&records, &edits)
            }
            _ => Ok(()),
        }
    }

    /// Lets another process have the file. The next write opens it again.
    pub fn close(&mut self) {
        self.database = None;
    }

    fn read(&self) -> Result<ReadTransaction, Error> {
        let database = self.database.as_ref().ok_or_else(|| self.closed())?;
        database.begin_read().map_err(|error| self.failed(error))
    }

    /// Makes the tables of a new file, and refuses one that this version does not know.
    fn prepare(&self) -> Result<(), Error> {
        let found = self.format()?;
        match found {
            Some(FORMAT) => Ok(()),
            Some(found) => Err(Error::Newer { path: self.path.clone(), found }),
            None => self.transaction(|write| {
                write.open_table(META)?.insert("format", FORMAT)?;
                write.open_table(LEASES)?;
                write.open_table(NETWORKS)?;
                write.open_table(ENDPOINTS)?;
                write.open_table(DEVICES)?;
                Ok(())
            }),
        }
    }

    /// The file's format; `None` if it is new.
    fn format(&self) -> Result<Option<u64>, Error> {
        let read = self.read()?;
        let meta = match read.open_table(META) {
            Err(TableError::TableDoesNotExist(_)) => return Ok(None),
            table => table.map_err(|e| self.failed(e))?,
        };
        let format = meta.get("format").map_err(|e| self.failed(e))?;
        Ok(format.map(|format| format.value()))
    }

    fn transaction(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Error> {
        let database = self.database.as_ref().ok_or_else(|| self.closed())?;
        let write = database.begin_write().map_err(|e| self.failed(e))?;
        change(&write).map_err(|e| self.failed(e))?;
        // A commit is durable before it returns (`Durability::Immediate`, the default).
        write.commit().map_err(|e| self.failed(e))
    }

    fn record(
        &self,
        (network, address): (&str, &str),
        (owner, rests_until): (&str, Option<u64>),
    ) -> Result<Record, Error> {
        let address: IpAddr = address
            .parse()
            .map_err(|_| self.corrupt(format!("a lease has the invalid address {address:?}")))?;
        let rests_until = rests_until.map(Duration::from_nanos);
        let lease = Some(Lease { owner: owner.to_owned(), rests_until });
        Ok(Record { network: network.to_owned(), address, lease })
    }

    fn body(&self, name: &str, text: &str) -> Result<serde_json::Value, Error> {
        serde_json::from_str(text).map_err(|e| self.corrupt(format!("the object {name:?}: {e}")))
    }

    fn closed(&self) -> Error {
        self.failed(StorageError::PreviousIo)
    }

    fn corrupt(&self, detail: String) -> Error {
        Error::Corrupt { path: self.path.clone(), detail }
    }

    fn failed(&self, error: impl Into<redb::Error>) -> Error {
        match error.into() {
            redb::Error::Corrupted(detail) => self.corrupt(detail),
            error @ redb::Error::TableTypeMismatch { .. } => self.corrupt(error.to_string()),
            source => Error::Storage { path: self.path.clone(), source: Box::new(source) },
        }
    }
}

impl Edit {
    fn is_removal(&self) -> bool {
        matches!(
            self,
            Self::RemoveNetwork(_)
                | Self::RemoveEndpoint(_)
                | Self::RemovePeer(_)
                | Self::RemoveRemote(_)
                | Self::RemoveService(_)
                | Self::Data(_, None)
        )
    }
}

fn apply(write: &WriteTransaction, edit: &Edit) -> Result<(), redb::Error> {
    let (table, name, body) = match edit {
        Edit::Occupy(site) | Edit::Vacate(site) => return settle(write, edit, site),
        Edit::Number(record) => return number(write, record),
        Edit::Drain(record) => return drain(write, record),
        Edit::Publish(record) => return publish(write, record),
        Edit::Data(id, value) => return data(write, id, value.as_deref()),
        Edit::Put(stored @ Stored::Network(body)) => (NETWORKS, stored.name(), Some(body)),
        Edit::Put(stored @ Stored::Endpoint(body)) => (ENDPOINTS, stored.name(), Some(body)),
        Edit::Put(stored @ Stored::Peer(body)) => (PEERS, stored.name(), Some(body)),
        Edit::Put(stored @ Stored::Remote(body)) => (REMOTES, stored.name(), Some(body)),
        Edit::Put(stored @ Stored::Service(body)) => (SERVICES, stored.name(), Some(body)),
        Edit::RemoveService(name) => (SERVICES, name.as_str(), None),
        Edit::RemovePeer(name) => (PEERS, name.as_str(), None),
        Edit::RemoveRemote(name) => (REMOTES, name.as_str(), None),
        Edit::RemoveNetwork(name) => (NETWORKS, name.as_str(), None),
        Edit::RemoveEndpoint(name) => (ENDPOINTS, name.as_str(), None),
    };
    let mut table = write.open_table(table)?;
    match body {
        Some(body) => table.insert(name, body.to_string().as_str())?,
        None => table.remove(name)?,
    };
    Ok(())
}

fn data(write: &WriteTransaction, id: &DataKey, value: Option<&str>) -> Result<(), redb::Error> {
    let (mut table, key) = (write.open_table(DATA)?, (&*id.network, &*id.table, &*id.key));
    match value {
        Some(value) => table.insert(key, value)?,
        None => table.remove(key)?,
    };
    Ok(())
}

fn number(write: &WriteTransaction, record: &VniRecord) -> Result<(), redb::Error> {
    let VniRecord { network, vni } = record;
    let mut table = write.open_table(VNIS)?;
    match vni {
        Some(vni) => table.insert(network.as_str(), vni.to_u32())?,
        None => table.remove(network.as_str())?,
    };
    Ok(())
}

fn drain(write: &WriteTransaction, record: &DrainRecord) -> Result<(), redb::Error> {
    let backend = record.backend.to_string();
    let key = (record.service.as_str(), backend.as_str());
    let mut table = write.open_table(DRAINS)?;
    match record.since {
        Some(since) => table.insert(key, nanoseconds(since))?,
        None => table.remove(key)?,
    };
    Ok(())
}

fn publish(write: &WriteTransaction, record: &PublishedRecord) -> Result<(), redb::Error> {
    let (service, protocol, own) = &record.listening;
    let key = (service.as_str(), *protocol, *own);
    let mut table = write.open_table(PUBLISHED)?;
    match record.port {
        Some(port) => table.insert(key, port)?,
        None => table.remove(key)?,
    };
    Ok(())
}

/// A device that gave way to another of the same name has nothing to vacate.
fn settle(write: &WriteTransaction, edit: &Edit, site: &DeviceLocation) -> Result<(), redb::Error> {
    let netns = site.netns.to_string_lossy();
    let key = (&*netns, site.name.as_str());
    let mut table = write.open_table(DEVICES)?;
    if matches!(edit, Edit::Occupy(_)) {
        table.insert(key, site.alias.as_str())?;
    } else if table.get(key)?.is_some_and(|alias| alias.value() == site.alias) {
        table.remove(key)?;
    }
    Ok(())
}

/// Until the year 2554 exactly, and then that year.
fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

fn open(path: &Path) -> Result<Database, Error> {
    let mut builder = Database::builder();
    let opened = builder.set_check_integrity_on_open(true).create(path);
    opened.map_err(|error| cannot_open(path, error))
}

fn cannot_open(path: &Path, error: DatabaseError) -> Error {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => Error::InUse { path },
        DatabaseError::Storage(StorageError::Corrupted(detail)) => Error::Corrupt { path, detail },
        // What does not begin like a redb file, or ends before it should.
        DatabaseError::Storage(StorageError::Io(error))
            if matches!(
                error.kind(),
                std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof
            ) =>
        {
            Error::Corrupt { path, detail: error.to_string() }
        }
        DatabaseError::UpgradeRequired(found) => Error::Older { path, found },
        error => Error::Storage { path, source: Box::new(error.into()) },
    }
}

#[cfg(test)]
mod tests;
