//! Records the UDP queries that wait for an upstream or for another host's records, so that the
//! next process answers them after a crash, a restart or an upgrade.
//!
//! The journal is a memfd in the descriptor store. It consists of slots, each with a [`Record`] as
//! JSON that a zero byte ends. Only one process writes to it: from [`Journal::take_over`] to
//! [`Journal::release`].

use std::cell::RefCell;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::rc::{Rc, Weak};

use base::descriptor_store::{DescriptorStore, Key, Kind};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// Enough for a query with the longest name.
const SLOT_BYTES: usize = 2048;
/// Further queries are not recorded.
const MAX_SLOTS: u64 = 4096;
/// Resolvers have repeated an older query already.
const MAX_AGE_SECONDS: i64 = 10;

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    pub query: Vec<u8>,
    pub client: SocketAddr,
    pub server: QueriedServer,
    /// In seconds of `CLOCK_MONOTONIC`.
    received_at: i64,
}

/// Where a query has arrived, in terms that hold across processes.
#[derive(Serialize, Deserialize)]
pub(super) enum QueriedServer {
    Gateway {
        network: String,
        address: SocketAddr,
        client_mac: [u8; 6],
        max_response_len: u16,
    },
    /// 127.0.0.11 in a network namespace.
    Loopback {
        device: u64,
        inode: u64,
    },
}

pub(super) struct Journal {
    file: Rc<File>,
    writer: Option<Rc<RefCell<Writer>>>,
}

struct Writer {
    file: Rc<File>,
    free_slots: Vec<u64>,
    slot_count: u64,
}

/// A query's record. Dropping it erases the record, unless the journal has been released.
#[derive(Debug)]
pub(super) struct Slot {
    writer: Weak<RefCell<Writer>>,
    number: u64,
}

/// Opens the previous process's journal, or creates one. The DNS thread's sandbox does not allow
/// that.
pub(super) fn open_file(store: &DescriptorStore) -> io::Result<File> {
    let key = Key::new(Kind::Dns, "journal 1");
    if let Some(descriptor) = store.claim(&key).and_then(|mut group| group.pop()) {
        return Ok(descriptor.into());
    }
    let descriptor = memfd_create("heddle-dns-journal", MemfdFlags::CLOEXEC)?;
    store.insert(&key, &[&descriptor])?;
    Ok(descriptor.into())
}

impl Record {
    pub(super) fn new(query: Vec<u8>, client: SocketAddr, server: QueriedServer) -> Self {
        Self { query, client, server, received_at: monotonic_seconds() }
    }
}

impl Journal {
    pub(super) fn new(file: File) -> Self {
        Self { file: Rc::new(file), writer: None }
    }

    /// Makes this process the writer, unless it is already. Removes and returns the queries that
    /// are still unanswered.
    pub(super) fn take_over(&mut self) -> Vec<Record> {
        let mut records = Vec::new();
        if self.writer.is_some() {
            return records;
        }
        let writer = Writer { file: Rc::clone(&self.file), free_slots: Vec::new(), slot_count: 0 };
        let mut bytes = [0; SLOT_BYTES];
        for number in 0..MAX_SLOTS {
            let Ok(length @ 1..) = self.file.read_at(&mut bytes, offset_of(number)) else { break };
            let text = bytes[..length].split(|byte| *byte == 0).next().unwrap_or_default();
            if !text.is_empty() {
                records.extend(serde_json::from_slice::<Record>(text));
                writer.erase(number);
            }
        }
        self.writer = Some(Rc::new(RefCell::new(writer)));
        records.retain(|record| monotonic_seconds() - record.received_at <= MAX_AGE_SECONDS);
        records
    }

    /// Leaves the records to another process.
    pub(super) fn release(&mut self) {
        self.writer = None;
    }

    pub(super) fn write(&self, record: &Record) -> Option<Slot> {
        let writer = self.writer.as_ref()?;
        let mut bytes = serde_json::to_vec(record).ok().filter(|text| text.len() < SLOT_BYTES)?;
        bytes.push(0);
        let number = writer.borrow_mut().allocate()?;
        let slot = Slot { writer: Rc::downgrade(writer), number };
        self.file.write_all_at(&bytes, offset_of(number)).ok()?;
        Some(slot)
    }
}

impl Writer {
    fn allocate(&mut self) -> Option<u64> {
        if self.free_slots.is_empty() && self.slot_count < MAX_SLOTS {
            self.free_slots.push(self.slot_count);
            self.slot_count += 1;
        }
        self.free_slots.pop()
    }

    /// After a failure, the query is at worst answered twice.
    fn erase(&self, number: u64) {
        let _ = self.file.write_all_at(&[0], offset_of(number));
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(writer) = self.writer.upgrade() {
            let mut writer = writer.borrow_mut();
            writer.erase(self.number);
            writer.free_slots.push(self.number);
        }
    }
}

const fn offset_of(slot: u64) -> u64 {
    slot * SLOT_BYTES as u64
}

fn monotonic_seconds() -> i64 {
    clock_gettime(ClockId::Monotonic).tv_sec
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_gets_exactly_the_unanswered_queries() {
        let file = open_file(&DescriptorStore::default()).unwrap();
        let [mut old, mut new] = [(); 2].map(|()| Journal::new(file.try_clone().unwrap()));
        let record = |length| {
            let server = QueriedServer::Loopback { device: 4, inode: 67 };
            Record::new(vec![255; length], ([127, 0, 0, 1], 9).into(), server)
        };
        old.take_over();
        let [first, second, third] = [300, 290, 280].map(|length| old.write(&record(length)));
        drop([third, first]);
        let fourth = old.write(&record(17));
        old.release();
        drop([second, fourth]);
        let lengths: Vec<_> = new.take_over().iter().map(|record| record.query.len()).collect();
        assert_eq!(lengths, [17, 290]);
        assert!(old.take_over().is_empty());
    }
}
