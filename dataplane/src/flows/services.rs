//! Service flows: flows for all TCP connections of one client to one service or backend, with zero as the client's port.
//!
//! They hold no state of a connection. The tc programs (`dataplane/xdp/services.h`) look each packet up in the workers' conntrack
//! table and update its entry there. For a SYN they choose from the service's Maglev table and add the entry, before they forward it.
//! A flow for one connection takes precedence.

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
    /// Finds or adds a packet's conntrack entry, which selects a [`ServiceFlow::Tracked`] with the same match. It forwards nothing.
    /// Its byte counter has the number of added entries.
    Lookup {
        /// The network of the entries.
        segment: SegmentId,
        /// The backends for new connections.
        backends: Backends,
    },
    /// Forwards the connections whose entries agree with its translation.
    Tracked {
        /// The backend for requests, and the service for replies.
        selector: SocketAddr,
        /// The last word of those entries, with their MAC address and timeout.
        last_word: u64,
    },
}

/// How the tc programs choose the backend of a new connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Backends {
    /// There is only this one.
    One(SocketAddr),
    /// By the Maglev table with this number: see [`ServiceTable::set_ring`].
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
    rings: [Ring; ServiceTable::RINGS],
}

#[repr(C)]
struct Ring {
    selectors: [AtomicU64; ServiceTable::RING_BACKENDS],
    owners: [AtomicU8; 65_544],
}

#[expect(unsafe_code)]
// SAFETY: it consists of atomics.
unsafe impl Atomics for SharedLayout {}

impl ServiceTable {
    /// The number of Maglev tables.
    pub const RINGS: usize = 32;
    /// The most backends of a Maglev table.
    pub const RING_BACKENDS: usize = 256;
    /// The size of `struct conntrack_parameters` in `conntrack.h`.
    pub const CONNTRACK_WORDS: usize = 44;

    pub(super) fn map(array: BorrowedFd<'_>) -> io::Result<Self> {
        Mapping::new(array).map(Self)
    }

    /// Describes the conntrack table. Call it before a service flow is installed.
    pub fn set_conntrack(&self, parameters: [u64; Self::CONNTRACK_WORDS]) {
        self.0
            .conntrack
            .iter()
            .zip(parameters)
            .for_each(|(word, value)| word.store(value, Relaxed));
    }

    /// Sets conntrack's clock: it is at `now` when `CLOCK_MONOTONIC` is at `clock`. Two seconds after the last call, the
    /// programs take the daemon to be down, and no longer hold packets back behind those that wait for a worker.
    pub fn set_time(&self, now: Nanos, clock: Nanos) {
        self.0.clock_offset_ns.store(now.0.wrapping_sub(clock.0), Relaxed);
        self.0.backlog_expiry_ns.store(clock.0 + 2 * Nanos::SECOND.0, Relaxed);
    }

    /// Leaves the connections from a client port to the workers, because a backend may listen at that port.
    pub fn exclude_port(&self, port: u16) {
        self.0.backend_ports[usize::from(port / 64)].fetch_or(1 << (port % 64), Relaxed);
    }

    /// Writes a Maglev table that no flow uses: each backend's [selector](super::Table::selector), and each slot's index into those.
    pub fn set_ring(
        &self,
        number: usize,
        selectors: impl Iterator<Item = u64>,
        owners: impl Iterator<Item = u8>,
    ) {
        let ring = &self.0.rings[number];
        ring.selectors.iter().zip(selectors).for_each(|(word, value)| word.store(value, Relaxed));
        ring.owners.iter().zip(owners).for_each(|(byte, value)| byte.store(value, Relaxed));
    }
}
