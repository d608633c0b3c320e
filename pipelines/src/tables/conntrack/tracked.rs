//! Filters of the addresses and ports that have NAT state which the configuration does not show:
//! the client of a [return path](crate::nat::return_path), an endpoint with SNAT, and the backend
//! of a published port without a VIP.
//!
//! Those addresses must not get port-wildcard offloaded flows. The address filter is a hash table
//! of expiry times, so it has false positives. It is process-local, and is rebuilt from inherited
//! entries.
//!
//! The port filter has the backend port of every past and present DNAT entry. A packet from any
//! other port is not a reply.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use dataplane::time::Tick;
use dataplane::wire::protocol::TCP;

use super::hash::Kind;
use super::return_path::Entry;
use super::snat::FIRST_EPHEMERAL_PORT;
use super::{Connection, Table, affinity};
use crate::packet::address::Address;
use crate::tables::maglev::mix;
use crate::tables::port_filter::{self, PortFilter};

const SLOT_BITS: u32 = 12;
/// An address's expiry is rewritten at most once in this many seconds, instead of for every packet.
const REFRESH_SECONDS: u32 = 60;

/// Whether these are the usual ports of a server's reply: only the destination is ephemeral. In a
/// swarm, every port of every task is a backend's, so the configuration does not tell a client's
/// port from a server's.
#[inline(always)]
pub(crate) const fn are_reply_ports(source: u16, destination: u16) -> bool {
    source < FIRST_EPHEMERAL_PORT && destination >= FIRST_EPHEMERAL_PORT
}

/// The reasons for which an address is in the filter.
#[derive(Clone, Copy)]
enum Reason {
    Translated,
    ReturnPath,
    /// A return path whose replies have an ephemeral port.
    EphemeralReturnPath,
    /// A return path whose replies go to an ephemeral port.
    ReturnPathToEphemeralPort,
}

pub(super) struct TrackedAddresses {
    expiry_by_hash: Box<[AtomicU32; 1 << SLOT_BITS]>,
    /// The time at which the last return path between two local endpoints expires.
    local_return_paths_until: AtomicU32,
    /// A counter that is incremented whenever an address is added to the filter.
    generation: AtomicU64,
    backend_ports: Box<PortFilter>,
    /// The client ports of TCP entries whose requests have [reply ports](are_reply_ports), and how
    /// many of those were added.
    low_client_ports: Box<PortFilter>,
    low_client_port_count: AtomicU64,
    /// Whether the port filters include the ports of inherited entries.
    has_inherited_ports: AtomicBool,
}

impl Default for TrackedAddresses {
    fn default() -> Self {
        // Built on the heap, since loom's threads have small stacks.
        let expiries: Box<[_]> = (0..1 << SLOT_BITS).map(|_| AtomicU32::new(0)).collect();
        Self {
            expiry_by_hash: expiries.try_into().expect("one word for each slot"),
            local_return_paths_until: AtomicU32::new(0),
            generation: AtomicU64::new(0),
            backend_ports: Box::default(),
            low_client_ports: Box::default(),
            low_client_port_count: AtomicU64::new(0),
            has_inherited_ports: AtomicBool::new(false),
        }
    }
}

impl TrackedAddresses {
    #[inline(always)]
    fn slot(&self, address: Address, reason: Reason) -> &AtomicU32 {
        let [high, low] = address.to_words();
        &self.expiry_by_hash
            [(mix(high ^ low ^ (reason as u64) << 62) >> (u64::BITS - SLOT_BITS)) as usize]
    }

    /// Adds an entry's ports to the port filters. Call it before the entry becomes visible to
    /// lookups.
    #[inline(always)]
    pub(super) fn record_port(&self, kind: Kind, connection: &Connection) {
        if kind != Kind::Dnat {
            return;
        }
        self.backend_ports.insert(connection.backend.port);
        for port in [connection.client.port, connection.source] {
            if are_reply_ports(port, connection.backend.port)
                && connection.protocol == TCP
                && !self.low_client_ports.may_contain(port)
            {
                self.low_client_ports.insert(port);
                self.low_client_port_count.fetch_add(1, Release);
            }
        }
    }

    pub(super) fn add_addresses(&self, from: &Self) {
        let expiries = self.expiry_by_hash.iter().chain([&self.local_return_paths_until]);
        for (to, from) in
            expiries.zip(from.expiry_by_hash.iter().chain([&from.local_return_paths_until]))
        {
            to.fetch_max(from.load(Relaxed), Relaxed);
        }
        self.generation.fetch_add(from.generation.load(Acquire), Release);
    }

    pub(super) fn mark_ports_complete(&self) {
        self.has_inherited_ports.store(true, Release);
    }

    /// Adds a connection's address to the filter, or extends its expiry.
    pub(super) fn record(&self, connection: &Connection, now: Tick) {
        // Twice the timeout is enough, since an entry's expiry is rounded up by less than its
        // timeout.
        let expiry = now.after(2 * connection.idle.seconds());
        let extend_expiry = |until: &AtomicU32| {
            until.load(Relaxed) < expiry.0
                && until.fetch_max(expiry.after(REFRESH_SECONDS).0, Relaxed) <= now.0
        };
        let return_path = Entry::of(connection);
        if return_path == Some(Entry::Local) {
            extend_expiry(&self.local_return_paths_until);
        }
        let add = |address, reason| {
            if extend_expiry(self.slot(address, reason)) {
                self.generation.fetch_add(1, Release);
            }
        };
        if return_path.is_none() {
            return add(connection.backend.address, Reason::Translated);
        }
        add(connection.service.address, Reason::ReturnPath);
        if connection.client.port.max(connection.service.port) >= FIRST_EPHEMERAL_PORT {
            add(connection.service.address, Reason::EphemeralReturnPath);
        }
        if connection.service.port >= FIRST_EPHEMERAL_PORT {
            add(connection.service.address, Reason::ReturnPathToEphemeralPort);
        }
    }
}

impl Table {
    /// Keeps a connection's address in the filter of addresses with NAT state. Call it for every
    /// packet of the connection.
    #[inline]
    pub(crate) fn track_address(&self, connection: &Connection, now: Tick) {
        self.tracked_addresses.record(connection, now);
    }

    /// Whether an address may be that of an endpoint with SNAT, or of a backend without a VIP.
    #[inline(always)]
    pub(crate) fn is_translated(&self, address: Address, now: Tick) -> bool {
        self.tracked_addresses.slot(address, Reason::Translated).load(Relaxed) > now.0
    }

    /// Whether an address may be the client of a connection whose replies must return through a
    /// host's kernel.
    #[inline(always)]
    pub(crate) fn has_return_path(&self, address: Address, now: Tick) -> bool {
        self.tracked_addresses.slot(address, Reason::ReturnPath).load(Relaxed) > now.0
    }

    /// Whether an address may have a [return path](Self::has_return_path) whose replies have an
    /// ephemeral port.
    #[inline(always)]
    pub(crate) fn has_ephemeral_return_path(&self, address: Address, now: Tick) -> bool {
        self.tracked_addresses.slot(address, Reason::EphemeralReturnPath).load(Relaxed) > now.0
    }

    /// Whether an address may have a [return path](Self::has_return_path) whose replies go to an
    /// ephemeral port.
    #[inline(always)]
    pub(crate) fn has_return_path_to_ephemeral_port(&self, address: Address, now: Tick) -> bool {
        let slot = self.tracked_addresses.slot(address, Reason::ReturnPathToEphemeralPort);
        slot.load(Relaxed) > now.0
    }

    /// Whether a frame between two endpoints may be a reply that has to return through the host.
    #[inline(always)]
    pub(crate) fn has_local_return_paths(&self, now: Tick) -> bool {
        self.tracked_addresses.local_return_paths_until.load(Relaxed) > now.0
    }

    /// A counter that grows whenever an address is added to the filter of addresses with NAT state;
    /// zero if none ever was.
    #[inline(always)]
    pub fn tracking_generation(&self) -> u64 {
        self.tracked_addresses.generation.load(Acquire)
    }

    /// A counter that grows whenever a new entry may make a port-wildcard flow wrong.
    #[inline(always)]
    pub(crate) fn revocation_generation(&self) -> u64 {
        self.tracking_generation() + self.tracked_addresses.low_client_port_count.load(Acquire)
    }

    /// Whether a TCP connection may have been opened from this port to an ephemeral one, against
    /// [the usual direction](are_reply_ports).
    pub(crate) fn may_have_low_client_port(&self, port: u16) -> bool {
        let TrackedAddresses { low_client_ports, has_inherited_ports, .. } =
            &self.tracked_addresses;
        !has_inherited_ports.load(Acquire) || low_client_ports.may_contain(port)
    }

    /// A filter of the backend ports of all DNAT entries, live or ended. A packet from any other
    /// source port is not a backend's reply.
    #[inline(always)]
    pub(crate) fn backend_ports(&self) -> &PortFilter {
        let TrackedAddresses { backend_ports, has_inherited_ports, .. } = &self.tracked_addresses;
        if has_inherited_ports.load(Acquire) { backend_ports } else { &port_filter::ALL }
    }

    /// Rebuilds the address and port filters from inherited entries. The previous process must have
    /// stopped adding entries.
    pub fn rebuild_nat_filters(&self, now: Tick) {
        for (connection, state) in self.entries(now) {
            self.tracked_addresses.record_port(Kind::of_tag(state.tag()), &connection);
            let is_translated =
                !connection.is_direct() && connection.protocol != affinity::AFFINITY_PROTOCOL;
            if is_translated && state.is_alive(now) {
                self.track_address(&connection, now);
            }
        }
        self.tracked_addresses.mark_ports_complete();
    }
}
