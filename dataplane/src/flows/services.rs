//! Service flows: one offloaded flow for all TCP connections of a client to a service or backend.
//! The client's port is a wildcard.
//!
//! A service flow holds no per-connection state. The tc programs (`dataplane/xdp/services.h`) look
//! up and update each packet's entry in the workers' conntrack table. For a SYN, they pick a
//! backend from the service's Maglev table and add the entry before forwarding. A flow for a single
//! connection takes precedence over a service flow.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};

use super::mapping::{Atomics, Mapping};
use crate::ids::SegmentId;
use crate::time::Nanos;

/// The kind of a service flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServiceFlow {
    /// Forwards connections that this host does not track.
    Stateless,
    /// Looks up or creates a packet's conntrack entry, which then selects the
    /// [`ServiceFlow::Tracked`] flow that forwards the packet. A lookup flow forwards nothing
    /// itself; its byte counter counts the conntrack entries that it created.
    Lookup {
        /// The network segment to which the conntrack entries belong.
        segment: SegmentId,
        /// The backends for new connections.
        backends: Backends,
    },
    /// Forwards the connections whose conntrack entries have the same NAT translation as this flow.
    Tracked {
        /// The address that selects this flow: the backend's for requests, and the service's for
        /// replies.
        selector: SocketAddr,
        /// The last 64-bit word of the matching conntrack entries, which holds their MAC address
        /// and timeout.
        last_word: u64,
    },
}

/// How the tc programs choose the backend of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Backends {
    /// All connections go to this single backend.
    One(SocketAddr),
    /// The Maglev table with this index selects the backend: see
    /// [`ServiceTable::set_maglev_table`].
    Ring(usize),
}

/// The data that all service flows share, in memory that the kernel reads.
#[derive(Debug)]
pub struct ServiceTable(Mapping<SharedLayout>);

/// The layout of `struct services` in `services.h`.
#[repr(C)]
struct SharedLayout {
    clock_offset_ns: AtomicU64,
    backlog_expiry_ns: AtomicU64,
    conntrack: [AtomicU64; ServiceTable::CONNTRACK_WORDS],
    backend_ports: [AtomicU64; 1024],
    maglev_tables: [MaglevTable; ServiceTable::MAGLEV_TABLES],
}

#[repr(C)]
struct MaglevTable {
    backend_hashes: [AtomicU64; ServiceTable::MAX_BACKENDS],
    slot_backends: [AtomicU8; 65_544],
}

#[expect(unsafe_code)]
// SAFETY: it consists of atomics.
unsafe impl Atomics for SharedLayout {}

impl ServiceTable {
    /// The number of Maglev tables.
    pub const MAGLEV_TABLES: usize = 32;
    /// The maximum number of backends per Maglev table.
    pub const MAX_BACKENDS: usize = 256;
    /// The size of `struct conntrack_parameters` in `conntrack.h`.
    pub const CONNTRACK_WORDS: usize = 44;

    pub(super) fn mmap(array: BorrowedFd<'_>) -> io::Result<Self> {
        Mapping::new(array).map(Self)
    }

    /// Tells the tc programs the conntrack table's parameters. Call it before installing a service
    /// flow.
    pub fn set_conntrack(&self, parameters: [u64; Self::CONNTRACK_WORDS]) {
        self.0
            .conntrack
            .iter()
            .zip(parameters)
            .for_each(|(word, value)| word.store(value, Relaxed));
    }

    /// Synchronises the tc programs' conntrack clock: `now` corresponds to the `CLOCK_MONOTONIC`
    /// time `clock`. Two seconds after the last call, the programs assume that the daemon is down,
    /// and stop ordering packets behind those queued for a worker.
    pub fn set_time(&self, now: Nanos, clock: Nanos) {
        self.0.clock_offset_ns.store(now.0.wrapping_sub(clock.0), Relaxed);
        self.0.backlog_expiry_ns.store(clock.0 + 2 * Nanos::SECOND.0, Relaxed);
    }

    /// Sends connections with this client port to the slow path, because a backend may be listening
    /// on that port.
    pub fn exclude_port(&self, port: u16) {
        let word = &self.0.backend_ports[usize::from(port / 64)];
        let bit = 1 << (port % 64);
        // Without a store, the tc programs keep the cache line.
        if word.load(Relaxed) & bit == 0 {
            word.fetch_or(bit, Relaxed);
        }
    }

    /// Fills a Maglev table, which no flow may be using. `selectors` has each backend's
    /// [hash](super::Table::socket_hash), and `owners` has each slot's backend index.
    pub fn set_maglev_table(
        &self,
        number: usize,
        selectors: impl Iterator<Item = u64>,
        owners: impl Iterator<Item = u8>,
    ) {
        let ring = &self.0.maglev_tables[number];
        ring.backend_hashes
            .iter()
            .zip(selectors)
            .for_each(|(word, value)| word.store(value, Relaxed));
        ring.slot_backends.iter().zip(owners).for_each(|(byte, value)| byte.store(value, Relaxed));
    }
}
