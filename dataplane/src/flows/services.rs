//! Service flows: one offloaded flow for all TCP connections of a client to one server's port.
//! The client's port is a wildcard.
//!
//! A service flow holds no per-connection state. The tc programs (`dataplane/xdp/services.h`) look
//! up and update each packet's entries in the workers' conntrack tables. For a SYN, they pick a
//! backend from the service's Maglev table and add the entries before forwarding. A flow for one
//! connection takes precedence over a service flow.

use std::io;
use std::net::SocketAddr;
use std::os::fd::BorrowedFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};

use zerocopy::{FromBytes, IntoBytes};

use super::acl::AclTable;
use super::published::{PublishedRow, SharedRow};
use crate::ids::SegmentId;
use crate::mapping::{Atomics, Mapping};
use crate::time::Nanos;

/// The time without a sweep after which the tc programs assume that the daemon is down.
pub(super) const DAEMON_TIMEOUT_NS: u64 = 2 * Nanos::SECOND.0;

/// The kind of a service flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceFlow {
    /// Forwards connections that have no NAT entry on this host.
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
    /// A [`ServiceFlow::Lookup`] for all outside clients of a published port.
    PublishedLookup {
        /// The number of a [`PublishedRow`] of the port.
        row: usize,
        /// The backends for new connections.
        backends: Backends,
    },
    /// A [`ServiceFlow::Tracked`] for all outside clients of a published port.
    PublishedTracked {
        /// The number of its [`PublishedRow`].
        row: usize,
        /// The address that selects this flow: the published port's for packets from a local
        /// or an external backend, and otherwise the backend's.
        selector: SocketAddr,
        /// For an external backend's replies, the last word of the matching conntrack entries, which
        /// has the client's next hop. Otherwise zero.
        last_word: u64,
    },
}

/// How the tc programs choose the backend of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backends {
    /// All connections go to this single backend.
    One(SocketAddr),
    /// The Maglev table with this index selects the backend: see
    /// [`ServiceTable::set_maglev_table`].
    Ring(usize),
}

/// How packets change the phases of NAT entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum StateMachine {
    /// TCP.
    #[default]
    Tcp,
    /// TCP whose replies do not pass this host.
    DirectRouting,
    /// UDP with a short timeout until the second exchange.
    Udp,
    /// UDP with a configured timeout.
    UdpWithOneTimeout,
}

const STATE_MACHINES: usize = 4;

/// The data that all service flows share, in memory that the kernel reads.
#[derive(Debug)]
pub struct ServiceTable {
    shared: Mapping<SharedLayout>,
    has_nat: bool,
    pub(super) has_lans: bool,
    acls: Option<AclTable>,
}

#[derive(FromBytes, IntoBytes)]
#[repr(C)]
struct SharedLayout {
    /// The workers' time, less `CLOCK_MONOTONIC`.
    clock_offset_ns: AtomicU64,
    /// From this time of `CLOCK_MONOTONIC` on, the daemon counts as down.
    backlog_expiry_ns: AtomicU64,
    nat_conntrack: [[AtomicU64; ServiceTable::CONNTRACK_WORDS]; STATE_MACHINES],
    acl_conntrack: [AtomicU64; ServiceTable::CONNTRACK_WORDS],
    /// A bit for each port that may be a backend's.
    backend_ports: [AtomicU64; 1024],
    maglev_tables: [MaglevTable; ServiceTable::MAGLEV_TABLES],
    published: [SharedRow; ServiceTable::PUBLISHED_ROWS],
}

#[derive(FromBytes, IntoBytes)]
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
    /// The number of [`PublishedRow`]s.
    pub const PUBLISHED_ROWS: usize = 2048;
    /// The size of a conntrack table's parameters, in words.
    pub const CONNTRACK_WORDS: usize = 45;

    pub(super) fn mmap(
        array: BorrowedFd<'_>,
        has_nat: bool,
        acls: Option<AclTable>,
    ) -> io::Result<Self> {
        Ok(Self { shared: Mapping::new(array)?, has_nat, has_lans: false, acls })
    }

    /// Whether the tc programs have the NAT table.
    pub const fn has_nat(&self) -> bool {
        self.has_nat
    }

    /// Whether the programs of parents and of ports of kind `device` have it too.
    pub const fn has_lans(&self) -> bool {
        self.has_lans
    }

    /// `None` if the tc programs lack the conntrack table of ACLs.
    pub const fn acls(&self) -> Option<&AclTable> {
        self.acls.as_ref()
    }

    /// Tells the tc programs the NAT table's parameters for a state machine. Call it before
    /// installing a service flow that uses both.
    pub fn set_conntrack(&self, machine: StateMachine, parameters: [u64; Self::CONNTRACK_WORDS]) {
        store_all(&self.shared.nat_conntrack[machine as usize], parameters);
    }

    /// Like [`ServiceTable::set_conntrack`], for the conntrack table of ACLs.
    pub fn set_acl_conntrack(&self, parameters: [u64; Self::CONNTRACK_WORDS]) {
        store_all(&self.shared.acl_conntrack, parameters);
    }

    /// The workers' time at the `CLOCK_MONOTONIC` time `clock`.
    pub fn time_at(&self, clock: Nanos) -> Nanos {
        Nanos(clock.0.wrapping_add(self.shared.clock_offset_ns.load(Relaxed)))
    }

    /// Synchronises the tc programs' conntrack clock: `now` corresponds to the `CLOCK_MONOTONIC`
    /// time `clock`. Two seconds after the last call, the programs assume that the daemon is down.
    /// They then stop ordering packets behind those queued for a worker, and open no connection
    /// through an ACL.
    pub fn set_time(&self, now: Nanos, clock: Nanos) {
        self.shared.clock_offset_ns.store(now.0.wrapping_sub(clock.0), Relaxed);
        self.shared.backlog_expiry_ns.store(clock.0 + DAEMON_TIMEOUT_NS, Relaxed);
    }

    /// Sends connections with this client port to the slow path, because a backend may be listening
    /// on that port.
    pub fn exclude_port(&self, port: u16) {
        let word = &self.shared.backend_ports[usize::from(port / 64)];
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
        let ring = &self.shared.maglev_tables[number];
        store_all(&ring.backend_hashes, selectors);
        ring.slot_backends.iter().zip(owners).for_each(|(byte, value)| byte.store(value, Relaxed));
    }

    /// Fills a row, which no flow may be using.
    pub fn set_published_row(&self, number: usize, row: &PublishedRow) {
        self.shared.published[number].store(row);
    }
}

pub(super) fn store_all<'w>(
    words: impl IntoIterator<Item = &'w AtomicU64>,
    values: impl IntoIterator<Item = u64>,
) {
    for (word, value) in words.into_iter().zip(values) {
        word.store(value, Relaxed);
    }
}

#[cfg(test)]
::wire::c_header! {
    "service_table.h", "published_row.h";
    const MAGLEV_TABLES = ServiceTable::MAGLEV_TABLES, PUBLISHED_ROWS = ServiceTable::PUBLISHED_ROWS,
        STATE_MACHINES, TCP_MACHINE = StateMachine::Tcp as u8;
    struct maglev_table = MaglevTable { backend_hashes, slot_backends }
    struct services = SharedLayout {
        clock_offset_ns, backlog_expiry_ns, nat_conntrack, acl_conntrack, backend_ports,
        maglev_tables, published,
    }
}
