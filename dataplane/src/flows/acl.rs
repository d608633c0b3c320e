//! The ACLs at the ends of service flows, and the log of the connections that the tc programs open
//! through them. The programs' side is `dataplane/xdp/acl.h`.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Mutex, PoisonError};

use aya::maps::{Map, MapData, RingBuf};
use zerocopy::{FromBytes, IntoBytes};

use crate::mapping::{Atomics, Mapping};

/// The size of the log's ring buffer, which holds about 26,000 events.
pub(super) const LOG_BYTES: u32 = 1 << 20;

/// One row for each end of a service flow that passes an ACL, in memory that the kernel shares.
#[derive(derive_more::Debug)]
#[debug("AclTable")]
pub struct AclTable {
    rows: Mapping<[Row; Self::ROWS as usize]>,
    log: Mutex<RingBuf<MapData>>,
}

/// See [`AclTable::set_row`] and [`AclCounts`].
#[derive(FromBytes, IntoBytes)]
#[repr(C, align(64))]
struct Row {
    connection: [AtomicU64; 8],
    is_logged: AtomicU64,
    opened: AtomicU64,
    inserted: AtomicU64,
    unlogged: AtomicU64,
    _unused: [AtomicU64; 4],
}

#[expect(unsafe_code)]
// SAFETY: it consists of atomics.
unsafe impl<const N: usize> Atomics for [Row; N] {}

/// The connections that the tc programs have opened through one row.
#[derive(Debug, Clone, Copy)]
pub struct AclCounts {
    /// All of them.
    pub opened: u64,
    /// Those that got a new conntrack entry. The others reopened a closed one.
    pub inserted: u64,
    /// Those for which the log had no room.
    pub unlogged: u64,
}

/// A connection that the tc programs have opened through a logged row.
#[derive(Debug, Clone, Copy, FromBytes)]
#[repr(C)]
pub struct AclEvent {
    /// The time of `CLOCK_MONOTONIC`.
    pub clock_ns: u64,
    /// The bytes sent and received by the connection that had the slot before.
    pub previous_bytes: [u64; 2],
    /// The slot of its conntrack entry.
    pub slot: u32,
    /// The row's number.
    pub row: u16,
    /// The client's port.
    pub client_port: u16,
}

impl AclTable {
    /// The number of rows.
    pub const ROWS: u16 = 16_384;

    pub(super) fn mmap(rows: BorrowedFd<'_>, log: BorrowedFd<'_>) -> io::Result<Self> {
        let log = MapData::from_fd(log.try_clone_to_owned()?).map_err(io::Error::other)?;
        let log = RingBuf::try_from(Map::RingBuf(log)).map_err(io::Error::other)?;
        Ok(Self { rows: Mapping::new(rows)?, log: Mutex::new(log) })
    }

    /// Fills a row, which no flow may be using. `entry` is the conntrack entry of its connections
    /// with zero as the client's port, or `None` for an end without an ACL.
    pub fn set_row(&self, number: u16, entry: Option<[u64; 8]>, is_logged: bool) {
        let row = &self.rows[usize::from(number)];
        for (word, value) in row.connection.iter().zip(entry.unwrap_or_default()) {
            word.store(value, Relaxed);
        }
        row.is_logged.store(is_logged.into(), Relaxed);
    }

    /// A row's counts since the last call, if it has any.
    pub fn take_counts(&self, number: u16) -> Option<AclCounts> {
        let Row { opened, inserted, unlogged, .. } = &self.rows[usize::from(number)];
        let counts = [opened, inserted, unlogged];
        counts.iter().any(|count| count.load(Relaxed) != 0).then(|| {
            let [opened, inserted, unlogged] = counts.map(|count| count.swap(0, Relaxed));
            AclCounts { opened, inserted, unlogged }
        })
    }

    /// Takes at least the events that are in the log now, and ends even if more keep arriving.
    pub fn take_events(&self) -> impl Iterator<Item = AclEvent> {
        let mut log = self.log.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::from_fn(move || AclEvent::read_from_bytes(&log.next()?).ok())
            .take(LOG_BYTES as usize / size_of::<AclEvent>())
    }
}

#[cfg(test)]
::wire::c_header! {
    "acl_table.h";
    struct acl_row = Row { connection, is_logged, opened, inserted, unlogged, _unused }
    struct acl_event = AclEvent { clock_ns, previous_bytes, slot, row, client_port }
}
