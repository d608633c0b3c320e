//! The addresses whose packets can match a conntrack entry although the configuration does not show it: the client of a [return
//! path](crate::nat::return_path), an endpoint with SNAT, and the backend of a published port without a VIP.
//!
//! Their flows must not be offloaded for all ports. The set is a hash filter with an expiry time per slot, so it can
//! contain other addresses too. It is in the process's own memory, and is derived again from inherited entries.
//!
//! A second filter has the backend ports of all DNAT entries, past and present. A packet from any other
//! port is not a reply.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use dataplane::time::Tick;

use super::hash::Kind;
use super::return_path::Entry;
use super::{Connection, Table, affinity};
use crate::packet::address::Address;
use crate::tables::maglev::mix;
use crate::tables::port_filter::{self, PortFilter};

const SLOT_BITS: u32 = 12;
/// A slot is written once in this many seconds, and not for every packet.
const REFRESH_SECONDS: u32 = 60;

pub(super) struct TrackedAddresses {
    until: Box<[AtomicU32; 1 << SLOT_BITS]>,
    /// Until when replies between two endpoints may have to return through the host.
    local_return_paths_until: AtomicU32,
    /// The number of times that an address has become tracked.
    generation: AtomicU64,
    backend_ports: Box<PortFilter>,
    /// Whether `backend_ports` includes the ports of inherited entries.
    is_complete: AtomicBool,
}

impl Default for TrackedAddresses {
    fn default() -> Self {
        // Built on the heap, since loom's threads have small stacks.
        let until: Box<[_]> = (0..1 << SLOT_BITS).map(|_| AtomicU32::new(0)).collect();
        Self {
            until: until.try_into().expect("one word for each slot"),
            local_return_paths_until: AtomicU32::new(0),
            generation: AtomicU64::new(0),
            backend_ports: Box::default(),
            is_complete: AtomicBool::new(false),
        }
    }
}

impl TrackedAddresses {
    #[inline(always)]
    fn slot(&self, address: Address, has_return_path: bool) -> &AtomicU32 {
        let [high, low] = address.to_words();
        &self.until[(mix(high ^ low ^ u64::from(has_return_path) << 63) >> (u64::BITS - SLOT_BITS))
            as usize]
    }

    /// Adds an entry's backend port. Call it before the entry becomes alive.
    #[inline(always)]
    pub(super) fn record_port(&self, kind: Kind, connection: &Connection) {
        if kind == Kind::Dnat {
            self.backend_ports.insert(connection.backend.port);
        }
    }

    pub(super) fn copy_addresses(&self, from: &Self) {
        let expiries = self.until.iter().chain([&self.local_return_paths_until]);
        for (to, from) in expiries.zip(from.until.iter().chain([&from.local_return_paths_until])) {
            to.store(from.load(Relaxed), Relaxed);
        }
        self.generation.store(from.generation.load(Acquire), Release);
    }

    pub(super) fn set_complete(&self) {
        self.is_complete.store(true, Release);
    }

    /// Adds the address of a connection that has a packet at `now`.
    pub(super) fn record(&self, connection: &Connection, now: Tick) {
        // Twice the timeout is enough, since an entry's expiry is rounded up by less than its timeout.
        let expiry = now.after(2 * connection.idle.seconds());
        let extend = |until: &AtomicU32| {
            until.load(Relaxed) < expiry.0
                && until.fetch_max(expiry.after(REFRESH_SECONDS).0, Relaxed) <= now.0
        };
        let entry = Entry::of(connection);
        if entry == Some(Entry::Local) {
            extend(&self.local_return_paths_until);
        }
        let socket = if entry.is_some() { connection.service } else { connection.backend };
        if extend(self.slot(socket.address, entry.is_some())) {
            self.generation.fetch_add(1, Release);
        }
    }
}

impl Table {
    /// Keeps a connection's address tracked. Call it for every packet of the connection.
    #[inline]
    pub(crate) fn track(&self, connection: &Connection, now: Tick) {
        self.tracked.record(connection, now);
    }

    /// Whether an address may be that of an endpoint with SNAT, or of a backend without a VIP.
    #[inline(always)]
    pub(crate) fn is_translated(&self, address: Address, now: Tick) -> bool {
        self.tracked.slot(address, false).load(Relaxed) > now.0
    }

    /// Whether an address may be the client of a connection whose replies must return through a host's kernel.
    #[inline(always)]
    pub(crate) fn has_return_path(&self, address: Address, now: Tick) -> bool {
        self.tracked.slot(address, true).load(Relaxed) > now.0
    }

    /// Whether a frame between two endpoints may be a reply that has to return through the host.
    #[inline(always)]
    pub(crate) fn has_local_return_paths(&self, now: Tick) -> bool {
        self.tracked.local_return_paths_until.load(Relaxed) > now.0
    }

    /// A number that grows when an address becomes tracked. It is zero if none ever was.
    #[inline(always)]
    pub fn tracking_generation(&self) -> u64 {
        self.tracked.generation.load(Acquire)
    }

    /// A filter of the backend ports of all DNAT entries, live or ended. A packet from any other source port is not a backend's reply.
    #[inline(always)]
    pub(crate) fn backend_ports(&self) -> &PortFilter {
        let TrackedAddresses { backend_ports, is_complete, .. } = &self.tracked;
        if is_complete.load(Acquire) { backend_ports } else { &port_filter::ALL }
    }

    /// Tracks the addresses and ports of the entries that another process has written. That process must add no more.
    pub fn recall_tracked(&self, now: Tick) {
        for (connection, state) in self.entries(now) {
            self.tracked.record_port(Kind::of_tag(state.tag()), &connection);
            let is_translated =
                !connection.is_direct() && connection.protocol != affinity::PROTOCOL;
            if is_translated && state.is_alive(now) {
                self.track(&connection, now);
            }
        }
        self.tracked.set_complete();
    }
}
