//! Persistent state: address leases, objects created at run time, and the locations of devices.
//!
//! It is one `redb` file in the state directory. Each write is one transaction, durable when the
//! call returns: an acknowledged write survives a crash at any moment, and an unacknowledged one is
//! applied entirely or not at all. Opening verifies every page, so a file that was altered
//! externally is rejected as a whole.

mod reserve;

use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use config::Selectors;
use config::service::BackendTarget;
use dataplane::ids::Vni;
use redb::{
    Database, DatabaseError, ReadTransaction, ReadableDatabase, ReadableTable, StorageError,
    TableDefinition, TableError, WriteTransaction,
};
use serde_json::Value;
use thiserror::Error;

use crate::device_location::DeviceLocation;
use crate::ipam::{Lease, Record};
use crate::{DrainRecord, ListenerKey, PublishedRecord, Stored, VniRecord};
use reserve::ReservedSpace;

/// The version of the state file's format. A file with a higher version was written by a newer
/// heddle.
const FORMAT_VERSION: u64 = 1;
const FILE_NAME: &str = "heddle.redb";
/// The file holds the labels of containers, which other users must not read.
const FILE_MODE: u32 = 0o600;
const RESERVE_FILE_NAME: &str = "reserve";

// Format 1 needs only `META`, `LEASES`, `NETWORKS`, `ENDPOINTS` and `DEVICES`.

const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
/// Maps a network and address to the lease's owner and the end of its quarantine, if any, in
/// nanoseconds since the Unix epoch.
const LEASES: TableDefinition<'_, (&str, &str), (&str, Option<u64>)> =
    TableDefinition::new("leases");
// The next five tables map object names to their JSON bodies.
const NETWORKS: TableDefinition<'_, &str, &str> = TableDefinition::new("networks");
const ENDPOINTS: TableDefinition<'_, &str, &str> = TableDefinition::new("endpoints");
const PEERS: TableDefinition<'_, &str, &str> = TableDefinition::new("peers");
const REMOTES: TableDefinition<'_, &str, &str> = TableDefinition::new("remotes");
const SERVICES: TableDefinition<'_, &str, &str> = TableDefinition::new("services");
/// Maps an endpoint's name to the JSON value of its `selectors`. In format 1, an endpoint's body
/// lacks that key.
const SELECTORS: TableDefinition<'_, &str, &str> = TableDefinition::new("selectors");
/// Maps the namespace and name of each device that heddle has created, or is about to create, to
/// its interface alias.
const DEVICES: TableDefinition<'_, (&str, &str), &str> = TableDefinition::new("devices");

const VNIS: TableDefinition<'_, &str, u32> = TableDefinition::new("vnis");

/// Maps a service and backend to the start of the backend's drain, in nanoseconds since the Unix
/// epoch.
const DRAINS: TableDefinition<'_, (&str, &str), u64> = TableDefinition::new("drains");

/// Maps a service, protocol and target port to the allocated published port.
const PUBLISHED_PORTS: TableDefinition<'_, (&str, u8, u16), u16> =
    TableDefinition::new("published");
/// Maps a network, table name and key to a value of plugin data.
const DATA: TableDefinition<'_, (&str, &str, &str), &str> = TableDefinition::new("data");

/// An error in reading or writing the state.
#[derive(Debug, Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{}: {source}", path.display())]
    Directory { path: PathBuf, source: std::io::Error },
    #[error("{}: in use by another heddle; stop that one, as with `systemctl stop heddle`, \
         or give each its own [host] state directory", path.display())]
    InUse { path: PathBuf },
    #[error("{}: written in format {found}, and this version reads up to {FORMAT_VERSION}", path.display())]
    Newer { path: PathBuf, found: u64 },
    #[error("{}: intact, but in redb's file format {found}, which this version cannot read; keep the file, \
         and convert a copy with `Database::upgrade` of redb 2.6", path.display())]
    Older { path: PathBuf, found: u8 },
    #[error("{}: damaged ({detail}); restore it from a backup, or move it away to start with empty \
         state", path.display())]
    Corrupt { path: PathBuf, detail: String },
    #[error("{}: {source}", path.display())]
    Storage { path: PathBuf, source: Box<redb::Error> },
}

/// The stored state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    /// The leases, as [`Ipam::restore`](crate::ipam::Ipam::restore) takes them.
    pub leases: Vec<Record>,
    /// The objects created at run time: peers, networks, endpoints, remotes and services, each
    /// sorted by name.
    pub objects: Vec<Stored>,
    /// The devices that heddle may have created.
    pub sites: Vec<DeviceLocation>,
    /// The VNIs, by network name.
    pub vnis: Vec<(String, Vni)>,
    /// The start times of backend drains.
    pub drains: Vec<Drain>,
    /// The automatically allocated published ports.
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

/// A service's backend, and the start time of its drain.
pub type Drain = ((String, BackendTarget), Duration);

/// A change of the stored state, other than of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Stores an object, in place of one of the same name.
    Put(Stored),
    /// Removes a network, if it exists.
    RemoveNetwork(String),
    /// Removes an endpoint, if it exists.
    RemoveEndpoint(String),
    /// Removes a peer, if it exists.
    RemovePeer(String),
    /// Removes a remote, if it exists.
    RemoveRemote(String),
    /// Removes a service, if it exists.
    RemoveService(String),
    /// Records a device that is about to be created.
    AddDevice(DeviceLocation),
    /// Removes the record of a deleted device.
    RemoveDevice(DeviceLocation),
    /// Sets or removes an overlay's VNI.
    Number(VniRecord),
    /// Records the start or end of a backend's drain.
    Drain(DrainRecord),
    /// Sets or removes an allocated published port.
    Publish(PublishedRecord),
    /// A record of plugin data is put or deleted.
    Data(DataKey, Option<String>),
}

/// The open state file. Only one process has it open at a time.
#[derive(Debug)]
pub struct Store {
    /// `None` after a failed write, because redb accepts no further write until it is reopened.
    database: Option<Database>,
    path: PathBuf,
    /// Writes that are buffered during a hot restart, until this process has taken over from the
    /// previous one.
    deferred_writes: Option<(Vec<Record>, Vec<Edit>)>,
    reserve: ReservedSpace,
}

impl Store {
    /// Opens the state in `directory`, which is created if necessary.
    pub fn open(directory: &Path) -> Result<Self, Error> {
        let io_error = |source| Error::Directory { path: directory.to_owned(), source };
        fs::create_dir_all(directory).map_err(io_error)?;
        let path = directory.join(FILE_NAME);
        make_private(&path).map_err(|source| Error::Directory { path: path.clone(), source })?;
        let database = Some(open_database(&path)?);
        // Syncing the directory makes the file's name durable.
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(io_error)?;
        let reserve = ReservedSpace::new(directory.join(RESERVE_FILE_NAME));
        let mut store = Self { database, path, deferred_writes: None, reserve };
        store.init_tables()?;
        store.reserve.preallocate();
        Ok(store)
    }

    /// Whether any version has opened the state in this directory before.
    pub fn exists_in(directory: &Path) -> bool {
        directory.join(FILE_NAME).exists()
    }

    /// Opens the state on a custom storage backend.
    #[cfg(any(test, feature = "testing"))]
    pub fn open_on(backend: impl redb::StorageBackend) -> Result<Self, Error> {
        // With an empty path, the database can't be reopened after a failure.
        let path = PathBuf::new();
        let result = Database::builder().create_with_backend(backend);
        let database = Some(result.map_err(|error| open_error(&path, error))?);
        let store =
            Self { database, path, deferred_writes: None, reserve: ReservedSpace::default() };
        store.init_tables()?;
        Ok(store)
    }

    /// Reads the whole state except plugin data.
    ///
    /// # Errors
    ///
    /// [`Error::Corrupt`] for an invalid entry, and [`Error::Storage`].
    pub fn load(&self) -> Result<State, Error> {
        self.read(load_state)
    }

    /// Reads the plugin data.
    pub fn load_data(&self) -> Result<Vec<(DataKey, String)>, Error> {
        self.read(|read| {
            read_rows(read, DATA, |id, value| {
                let [network, table, key] = <[&str; 3]>::from(id).map(str::to_owned);
                Ok((DataKey { network, table, key }, value.to_owned()))
            })
        })
    }

    /// Writes leases and edits in one transaction, which is durable when the call returns.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`]. The transaction may or may not be on disk then, which shows at the next
    /// start. A later write may succeed.
    pub fn write(&mut self, records: &[Record], edits: &[Edit]) -> Result<(), Error> {
        if let Some((deferred_records, deferred_edits)) = &mut self.deferred_writes {
            deferred_records.extend_from_slice(records);
            deferred_edits.extend_from_slice(edits);
            return Ok(());
        }
        let mut result = self.try_write(records, edits);
        if result.is_err() && edits.iter().any(Edit::is_removal) && self.reserve.release() {
            result = self.try_write(records, edits);
        }
        self.reserve.preallocate();
        result
    }

    fn try_write(&mut self, records: &[Record], edits: &[Edit]) -> Result<(), Error> {
        if self.database.is_none() {
            self.database = Some(open_database(&self.path)?);
        }
        let result = self.transaction(|write| {
            let mut leases = write.open_table(LEASES)?;
            for Record { network, address, lease } in records {
                let key = (network.as_str(), &*address.to_string());
                match lease {
                    None => leases.remove(key)?,
                    Some(lease) => {
                        let quarantine_end = lease.rests_until.map(nanoseconds);
                        leases.insert(key, (lease.owner.as_str(), quarantine_end))?
                    }
                };
            }
            edits.iter().try_for_each(|edit| apply_edit(write, edit))
        });
        result.inspect_err(|_| self.database = None)
    }

    /// Buffers all writes until [`release`](Self::release). In a hot restart, the previous process
    /// may still resume and needs the state unchanged.
    pub fn hold(&mut self) {
        self.deferred_writes.get_or_insert_default();
    }

    /// Writes the deferred changes, and stops deferring.
    pub fn release(&mut self) -> Result<(), Error> {
        match self.deferred_writes.take() {
            Some((records, edits)) if !(records.is_empty() && edits.is_empty()) => {
                self.write(&records, &edits)
            }
            _ => Ok(()),
        }
    }

    /// Closes the file, so that another process can open it. The next write reopens it.
    pub fn close(&mut self) {
        self.database = None;
    }

    /// Creates the tables of a new file, and rejects a format that this version does not know.
    fn init_tables(&self) -> Result<(), Error> {
        let metadata =
            self.read(|read| read_rows(read, META, |key, value| Ok((key == "format", value))))?;
        match metadata.into_iter().find_map(|(is_format, value)| is_format.then_some(value)) {
            Some(FORMAT_VERSION) => Ok(()),
            Some(found) => Err(Error::Newer { path: self.path.clone(), found }),
            None => self.transaction(|write| {
                write.open_table(META)?.insert("format", FORMAT_VERSION)?;
                write.open_table(LEASES)?;
                write.open_table(NETWORKS)?;
                write.open_table(ENDPOINTS)?;
                write.open_table(DEVICES)?;
                Ok(())
            }),
        }
    }

    fn read<T>(
        &self,
        query: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, Error> {
        self.with_database(|database| query(&database.begin_read()?))
    }

    fn transaction(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Error> {
        self.with_database(|database| {
            let write_txn = database.begin_write()?;
            change(&write_txn)?;
            // A commit is durable before it returns (`Durability::Immediate`, the default).
            Ok(write_txn.commit()?)
        })
    }

    /// Runs `operation` on the open file, and classifies its error.
    fn with_database<T>(
        &self,
        operation: impl FnOnce(&Database) -> Result<T, redb::Error>,
    ) -> Result<T, Error> {
        let database = self.database.as_ref().ok_or(StorageError::PreviousIo.into());
        database.and_then(operation).map_err(|error| {
            let path = self.path.clone();
            match error {
                redb::Error::Corrupted(detail) => Error::Corrupt { path, detail },
                redb::Error::TableTypeMismatch { .. } => {
                    Error::Corrupt { path, detail: error.to_string() }
                }
                source => Error::Storage { path, source: Box::new(source) },
            }
        })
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

fn load_state(read: &ReadTransaction) -> Result<State, redb::Error> {
    // Every version of heddle creates these two tables, so a missing one is an error instead of an
    // empty table.
    read.open_table(LEASES)?;
    read.open_table(DEVICES)?;
    let leases = read_rows(read, LEASES, |(network, address), (owner, until)| {
        let bad_address = |_| format!("a lease has the invalid address {address:?}");
        let address = address.parse().map_err(bad_address)?;
        let lease = Lease { owner: owner.to_owned(), rests_until: until.map(Duration::from_nanos) };
        Ok(Record { network: network.to_owned(), address, lease: Some(lease) })
    })?;
    let devices = read_rows(read, DEVICES, |(netns, name), alias| {
        Ok(DeviceLocation { netns: netns.into(), name: name.into(), alias: alias.into() })
    })?;
    let vnis = read_rows(read, VNIS, |name, vni| {
        let bad_vni = || format!("the network {name:?} has the invalid VNI {vni}");
        Ok((name.to_owned(), Vni::new(vni).ok_or_else(bad_vni)?))
    })?;
    let drains = read_rows(read, DRAINS, |(service, backend), since| {
        Ok(((service.to_owned(), BackendTarget::named(backend)), Duration::from_nanos(since)))
    })?;
    let published = read_rows(read, PUBLISHED_PORTS, |(service, protocol, target), port| {
        Ok(((service.to_owned(), protocol, target), port))
    })?;
    let mut objects = Vec::new();
    for (table, variant) in [
        (PEERS, Stored::Peer as fn(_) -> _),
        (NETWORKS, Stored::Network),
        (ENDPOINTS, Stored::Endpoint),
        (REMOTES, Stored::Remote),
        (SERVICES, Stored::Service),
    ] {
        objects.extend(read_rows(read, table, |name, body| {
            let bad_object = |error| format!("the object {name:?}: {error}");
            serde_json::from_str(body).map(variant).map_err(bad_object)
        })?);
    }
    load_selectors(read, &mut objects)?;
    Ok(State { leases, objects, sites: devices, vnis, drains, published })
}

/// Puts the stored selectors back into the bodies of their endpoints.
fn load_selectors(read: &ReadTransaction, objects: &mut [Stored]) -> Result<(), redb::Error> {
    let rows = read_rows(read, SELECTORS, |name, list| {
        let bad_list = |error| format!("the selectors of {name:?}: {error}");
        Ok((name.to_owned(), serde_json::from_str(list).map_err(bad_list)?))
    })?;
    let mut lists: HashMap<String, Value> = rows.into_iter().collect();
    for object in objects {
        if let Stored::Endpoint(Value::Object(body)) = object
            && let Some(name) = body.get("name").and_then(Value::as_str)
            && let Some(list) = lists.remove(name)
        {
            body.insert(Selectors::KEY.to_owned(), list);
        }
    }
    Ok(())
}

/// Reads a table and converts each row. A missing table counts as empty, because tables are created
/// by their first write. An error from `convert` is reported as corruption.
fn read_rows<K: redb::Key, V: redb::Value, T>(
    read: &ReadTransaction,
    table: TableDefinition<'_, K, V>,
    convert: impl Fn(K::SelfType<'_>, V::SelfType<'_>) -> Result<T, String>,
) -> Result<Vec<T>, redb::Error> {
    let table = match read.open_table(table) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
        table => table?,
    };
    let rows = table.iter()?.map(|row| {
        let (key, value) = row?;
        convert(key.value(), value.value()).map_err(redb::Error::Corrupted)
    });
    rows.collect()
}

fn apply_edit(write: &WriteTransaction, edit: &Edit) -> Result<(), redb::Error> {
    match edit {
        Edit::Put(stored) => {
            let table = match stored {
                Stored::Network(_) => NETWORKS,
                Stored::Endpoint(body) => return put_endpoint(write, stored.name(), body.clone()),
                Stored::Peer(_) => PEERS,
                Stored::Remote(_) => REMOTES,
                Stored::Service(_) => SERVICES,
            };
            put_or_remove(write, table, stored.name(), Some(&*stored.body().to_string()))
        }
        Edit::RemoveNetwork(name) => put_or_remove(write, NETWORKS, name.as_str(), None),
        Edit::RemoveEndpoint(name) => {
            put_or_remove(write, SELECTORS, name.as_str(), None)?;
            put_or_remove(write, ENDPOINTS, name.as_str(), None)
        }
        Edit::RemovePeer(name) => put_or_remove(write, PEERS, name.as_str(), None),
        Edit::RemoveRemote(name) => put_or_remove(write, REMOTES, name.as_str(), None),
        Edit::RemoveService(name) => put_or_remove(write, SERVICES, name.as_str(), None),
        Edit::AddDevice(DeviceLocation { netns, name, alias }) => {
            put_or_remove(write, DEVICES, (&*netns.to_string_lossy(), &**name), Some(&**alias))
        }
        Edit::RemoveDevice(device) => remove_device(write, device),
        Edit::Number(VniRecord { network, vni }) => {
            put_or_remove(write, VNIS, network.as_str(), vni.map(Vni::to_u32))
        }
        Edit::Drain(DrainRecord { service, backend, since }) => {
            let key = (service.as_str(), &*backend.to_string());
            put_or_remove(write, DRAINS, key, since.map(nanoseconds))
        }
        Edit::Publish(PublishedRecord { listener: (service, protocol, target), port }) => {
            put_or_remove(write, PUBLISHED_PORTS, (service.as_str(), *protocol, *target), *port)
        }
        Edit::Data(id, value) => {
            put_or_remove(write, DATA, (&*id.network, &*id.table, &*id.key), value.as_deref())
        }
    }
}

fn put_endpoint(write: &WriteTransaction, name: &str, mut body: Value) -> Result<(), redb::Error> {
    let selectors = body.as_object_mut().and_then(|keys| keys.remove(Selectors::KEY));
    put_or_remove(write, SELECTORS, name, selectors.map(|list| list.to_string()).as_deref())?;
    put_or_remove(write, ENDPOINTS, name, Some(&*body.to_string()))
}

/// Inserts a row, or removes it if `value` is `None`.
fn put_or_remove<K: redb::Key, V: redb::Value>(
    write: &WriteTransaction,
    table: TableDefinition<'_, K, V>,
    key: K::SelfType<'_>,
    value: Option<V::SelfType<'_>>,
) -> Result<(), redb::Error> {
    let mut table = write.open_table(table)?;
    match value {
        Some(value) => table.insert(key, value)?,
        None => table.remove(key)?,
    };
    Ok(())
}

/// Removes a device's row, unless it belongs to a newer device of the same name.
fn remove_device(write: &WriteTransaction, device: &DeviceLocation) -> Result<(), redb::Error> {
    let netns = device.netns.to_string_lossy();
    let key = (&*netns, device.name.as_str());
    let mut table = write.open_table(DEVICES)?;
    if table.get(key)?.is_some_and(|alias| alias.value() == device.alias) {
        table.remove(key)?;
    }
    Ok(())
}

/// Converts a time to nanoseconds, saturating in the year 2554.
fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Creates the file with `FILE_MODE`, or sets that mode on an existing one.
fn make_private(path: &Path) -> io::Result<()> {
    let file = File::options().append(true).create(true).mode(FILE_MODE).open(path)?;
    file.set_permissions(Permissions::from_mode(FILE_MODE))
}

fn open_database(path: &Path) -> Result<Database, Error> {
    let mut builder = Database::builder();
    let result = builder.set_check_integrity_on_open(true).create(path);
    result.map_err(|error| open_error(path, error))
}

fn open_error(path: &Path, error: DatabaseError) -> Error {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => Error::InUse { path },
        DatabaseError::Storage(StorageError::Corrupted(detail)) => Error::Corrupt { path, detail },
        // The file has no redb header, or is truncated.
        DatabaseError::Storage(StorageError::Io(error))
            if matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof) =>
        {
            Error::Corrupt { path, detail: error.to_string() }
        }
        DatabaseError::UpgradeRequired(found) => Error::Older { path, found },
        error => Error::Storage { path, source: Box::new(error.into()) },
    }
}

#[cfg(test)]
mod tests;
