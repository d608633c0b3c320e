//! The Raft log store of a manager: its vote, its log, the commit index and the latest Raft
//! snapshot, in redb. Everything is on disk before it is acknowledged.
//!
//! Reads are served from a copy in memory: snapshots keep the log short, in entries and in bytes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::OpenOptions;
use std::io;
use std::ops::{Range, RangeBounds};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use openraft::entry::RaftEntry;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use redb::backends::FileBackend;
use redb::{
    Database, Key, ReadOnlyTable, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition,
    TableError, Value, WriteTransaction,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::types::{Entry, LogId, RaftTypes, SnapshotMeta, Vote};
use crate::HostId;

/// Log entries in JSON, by index.
const LOG_TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The vote, the commit and purge positions and the snapshot, in JSON, by name.
const METADATA_TABLE: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("rest");
const VOTE_KEY: &str = "vote";
const PURGED_KEY: &str = "purged";
const COMMITTED_KEY: &str = "committed";
const SNAPSHOT_KEY: &str = "snapshot";
const SNAPSHOT_WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of redb's page cache. It is small, because log reads are served from a copy in memory.
const CACHE_BYTES: usize = 1 << 20;
/// The size limit of the entries in one request to a follower, unless a single entry is larger. A
/// link of 1 Mbit/s carries that within the request's timeout.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// Why the Raft log store cannot be read or written.
#[derive(Debug, Error)]
pub enum Error {
    /// A database or I/O error.
    #[error(transparent)]
    Storage(#[from] redb::Error),
    /// A stored value cannot be parsed.
    #[error("the Raft log store is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

/// The open Raft log store. Clones share it.
#[derive(Debug, Clone)]
pub struct LogStore(Rc<Storage>);

#[derive(Debug)]
struct Storage {
    database: Database,
    log: RefCell<Log>,
    /// Notified when entries are appended.
    appended: Notify,
    snapshot: watch::Sender<Option<Rc<Snapshot>>>,
}

#[derive(Debug, Default)]
struct Log {
    entries: BTreeMap<u64, CachedEntry>,
    last_purged: Option<LogId>,
}

#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    /// The entry's byte range in the concatenated JSON of all entries since the store was opened.
    span: Range<usize>,
}

/// A Raft snapshot: the replicated state as of one log entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last log ID and membership that the snapshot includes.
    pub(crate) meta: SnapshotMeta,
    /// The state in JSON.
    pub state: Box<serde_json::value::RawValue>,
}

impl LogStore {
    /// Opens the log store in a file, and creates the file if necessary.
    pub fn open(path: &Path) -> Result<Self, Error> {
        // The file is readable only by its owner, because the log contains the CA's key and the
        // join secrets.
        let mut options = OpenOptions::new();
        let options = options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(path).map_err(redb::Error::from)?;
        Self::open_on(FileBackend::new(file))
    }

    /// Opens the log store on any storage back end.
    pub fn open_on(backend: impl StorageBackend) -> Result<Self, Error> {
        let database = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend);
        let database = database.map_err(redb::Error::from)?;
        let storage = Storage {
            database,
            log: RefCell::default(),
            appended: Notify::new(),
            snapshot: watch::Sender::default(),
        };
        let mut log = Log { last_purged: storage.read(PURGED_KEY)?, ..Log::default() };
        if let Some(table) = storage.open_table(LOG_TABLE)? {
            for row in table.iter().map_err(redb::Error::from)? {
                let (_, json) = row.map_err(redb::Error::from)?;
                log.push(serde_json::from_slice(json.value())?, json.value().len());
            }
        }
        storage.log.replace(log);
        storage.snapshot.send_replace(storage.read(SNAPSHOT_KEY)?);
        Ok(Self(Rc::new(storage)))
    }

    /// The latest snapshot.
    pub fn snapshot(&self) -> Option<Rc<Snapshot>> {
        self.0.snapshot.borrow().clone()
    }

    /// Stores a snapshot, which replaces the previous one.
    pub fn keep(&self, snapshot: Rc<Snapshot>) -> Result<(), Error> {
        self.0.put(SNAPSHOT_KEY, &*snapshot)?;
        self.0.snapshot.send_replace(Some(snapshot));
        Ok(())
    }

    /// The index of the last entry, which may be in the snapshot.
    pub(crate) fn last_index(&self) -> u64 {
        let last_logged = self.0.log.borrow().entries.keys().next_back().copied();
        let snapshot_log_id = self.snapshot().and_then(|snapshot| snapshot.meta.last_log_id);
        last_logged.max(snapshot_log_id.map(|last| last.index)).unwrap_or_default()
    }

    /// The size of all entries as JSON.
    pub(super) fn bytes(&self) -> usize {
        let log = self.0.log.borrow();
        log.entries.values().next().map_or(0, |first| log.end().saturating_sub(first.span.start))
    }

    pub(super) async fn wait_until_larger_than(&self, bytes: usize) {
        while self.bytes() <= bytes {
            self.0.appended.notified().await;
        }
    }

    /// The index of the last entry that is not within the log's last `tail_bytes`.
    pub(super) fn last_index_before_tail(&self, tail_bytes: usize) -> Option<u64> {
        let log = self.0.log.borrow();
        let tail_start = log.end().saturating_sub(tail_bytes);
        let last = log.entries.iter().rfind(|(_, cached)| cached.span.start < tail_start);
        last.map(|(index, _)| *index)
    }

    pub(crate) fn entries_after(&self, snapshot: Option<LogId>) -> Vec<Entry> {
        let log = self.0.log.borrow();
        let entries = log.entries.range(snapshot.map_or(0, |last| last.index + 1)..);
        // Skips entries with a lower log ID than the snapshot's: they are left over from a log that
        // a snapshot from the leader replaced.
        let newer_entries =
            entries.map(|(_, cached)| &cached.entry).filter(|entry| Some(entry.log_id) > snapshot);
        newer_entries.cloned().collect()
    }

    pub(crate) fn is_sole_voter(&self, host: HostId) -> bool {
        let snapshot = self.snapshot();
        let log = self.0.log.borrow();
        let snapshot_members = snapshot.as_ref().map(|snapshot| &snapshot.meta.last_membership);
        let snapshot_id = snapshot_members.and_then(|stored| *stored.log_id());
        let entries = log.entries.values().map(|cached| &cached.entry);
        let mut newer_entries = entries.rev().take_while(|entry| Some(entry.log_id) > snapshot_id);
        let log_members = newer_entries.find_map(RaftEntry::get_membership);
        log_members
            .or(snapshot_members.map(|set| set.membership().clone()))
            .is_some_and(|set| set.voter_ids().eq([host]))
    }

    /// Makes a restarted leader stand for election again. Otherwise openraft would resume the old
    /// term and, if the log was rolled back, write new entries under the log IDs of committed ones.
    pub(crate) fn reset_leader_vote(&self, host: HostId) -> Result<(), Error> {
        match self.0.read::<Vote>(VOTE_KEY)? {
            Some(vote) if vote.is_committed() && vote.leader_id.node_id == host => {
                self.0.put(VOTE_KEY, &Vote::new(vote.leader_id.term, host))
            }
            _ => Ok(()),
        }
    }

    /// Initializes an empty log so that its first entry follows `last`, the last log ID of the
    /// snapshot.
    pub(crate) fn set_log_start(&self, last: LogId) -> Result<(), Error> {
        self.0.put(VOTE_KEY, &Vote::new(last.leader_id.term, last.leader_id.node_id))?;
        self.0.put(PURGED_KEY, &last)?;
        self.0.log.borrow_mut().last_purged = Some(last);
        Ok(())
    }
}

impl Log {
    /// Appends an entry whose JSON has `bytes`.
    fn push(&mut self, entry: Entry, bytes: usize) {
        let span = self.end()..self.end() + bytes;
        self.entries.insert(entry.log_id.index, CachedEntry { entry, span });
    }

    /// The end of the last entry's span.
    fn end(&self) -> usize {
        self.entries.values().next_back().map_or(0, |last| last.span.end)
    }
}

impl Storage {
    /// Opens a redb table for reading; `None` if nothing was written to it yet.
    fn open_table<K: Key, V: Value>(
        &self,
        table: TableDefinition<'_, K, V>,
    ) -> Result<Option<ReadOnlyTable<K, V>>, redb::Error> {
        match self.database.begin_read()?.open_table(table) {
            Err(TableError::TableDoesNotExist(_)) => Ok(None),
            table => Ok(Some(table?)),
        }
    }

    fn read<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, Error> {
        let Some(table) = self.open_table(METADATA_TABLE)? else { return Ok(None) };
        let value = table.get(key).map_err(redb::Error::from)?;
        Ok(value.map(|bytes| serde_json::from_slice(bytes.value())).transpose()?)
    }

    fn put(&self, key: &str, value: &impl Serialize) -> Result<(), Error> {
        let bytes = serde_json::to_vec(value)?;
        self.write(|write| Ok(write.open_table(METADATA_TABLE)?.insert(key, &*bytes).map(drop)?))
    }

    /// Runs a write transaction, which is durable when this returns.
    fn write(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), Error> {
        let transaction = self.database.begin_write().map_err(redb::Error::from)?;
        change(&transaction)?;
        Ok(transaction.commit().map_err(redb::Error::from)?)
    }
}

impl RaftLogReader<RaftTypes> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let log = self.0.log.borrow();
        Ok(log.entries.range(range).map(|(_, cached)| cached.entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.0.read(VOTE_KEY)?)
    }

    /// The entries for one request to a follower.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (_, CachedEntry { entry, span }) in self.0.log.borrow().entries.range(start..end) {
            batch_bytes += span.len();
            if batch_bytes > MAX_BATCH_BYTES && !batch.is_empty() {
                break;
            }
            batch.push(entry.clone());
        }
        Ok(batch)
    }
}

impl RaftLogStorage<RaftTypes> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<RaftTypes>> {
        let log = self.0.log.borrow();
        let last = log.entries.last_key_value().map(|(_, cached)| cached.entry.log_id);
        Ok(LogState { last_purged_log_id: log.last_purged, last_log_id: last.or(log.last_purged) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        Ok(self.0.put(VOTE_KEY, vote)?)
    }

    /// The commit index is stored, because the in-memory state machine would otherwise restart from
    /// the last snapshot.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        Ok(self.0.put(COMMITTED_KEY, &committed)?)
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.0.read(COMMITTED_KEY)?.flatten())
    }

    async fn append<I: IntoIterator<Item = Entry>>(
        &mut self,
        entries: I,
        flushed: IOFlushed<RaftTypes>,
    ) -> io::Result<()> {
        let entries: Vec<_> = entries.into_iter().collect();
        let encoded: Result<Vec<_>, _> = entries.iter().map(serde_json::to_vec).collect();
        let encoded = encoded?;
        let result = self.0.write(|write| {
            let mut log = write.open_table(LOG_TABLE)?;
            for (entry, text) in entries.iter().zip(&encoded) {
                log.insert(entry.log_id.index, &**text)?;
            }
            Ok(())
        });
        result?;
        for (entry, json) in entries.into_iter().zip(&encoded) {
            self.0.log.borrow_mut().push(entry, json.len());
        }
        self.0.appended.notify_waiters();
        flushed.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        self.0
            .write(|write| Ok(write.open_table(LOG_TABLE)?.retain_in(first.., |_, _| false)?))?;
        self.0.log.borrow_mut().entries.split_off(&first);
        Ok(())
    }

    async fn purge(&mut self, up_to: LogId) -> io::Result<()> {
        // The purge waits until a snapshot that covers these entries is stored, which another task
        // may be about to do. Purging first would lose the state in a crash.
        let covers_purge = |snapshot: &Option<Rc<Snapshot>>| {
            snapshot.as_ref().is_some_and(|snapshot| snapshot.meta.last_log_id >= Some(up_to))
        };
        let mut snapshots = self.0.snapshot.subscribe();
        _ = timeout(SNAPSHOT_WRITE_TIMEOUT, snapshots.wait_for(covers_purge)).await?;
        let json = serde_json::to_vec(&up_to)?;
        self.0.write(|write| {
            write.open_table(METADATA_TABLE)?.insert(PURGED_KEY, &*json)?;
            Ok(write.open_table(LOG_TABLE)?.retain_in(..=up_to.index, |_, _| false)?)
        })?;
        let mut log = self.0.log.borrow_mut();
        log.entries = log.entries.split_off(&(up_to.index + 1));
        log.last_purged = Some(up_to);
        Ok(())
    }
}
