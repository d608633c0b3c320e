//! The released names of methods that have been renamed. `tests/released` lists what has to stay.

use std::ops::RangeInclusive;

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{List, Trace};
use dataplane::shm::SharedLines;
use dataplane::time::{Nanos, Tick};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::observe::observers::Observers;
use crate::observe::trace::{TraceEvent, Tracer};
use crate::packet::address::{Address, Socket};
use crate::switch::Switch;
use crate::tables::conntrack::snat::{SnatAddress, SnatLookup};
use crate::tables::conntrack::{Connection, Event, Found, Inserted, Phase, Table};
use crate::tables::duplicates::{DuplicateEvent, DuplicateLog};
use crate::tables::fdb::{BadSize, Entry, Key, Row};
use crate::tables::policy::Rules;
use crate::tables::sa::Outbound;
use crate::tables::services::{Backend, Service, Settings};
use crate::tables::{Role, Tables};

#[doc(hidden)]
impl<'t> Origin<'t> {
    #[deprecated = "use `has_several_ports`"]
    pub fn has_turned(&self) -> bool {
        self.has_several_ports()
    }

    #[deprecated = "use `has_policy`"]
    pub fn is_ruled(&self) -> bool {
        self.has_policy()
    }

    #[deprecated = "use `advance`"]
    pub fn follow(&mut self, tables: &'t Tables, packet: &Packet) -> bool {
        self.advance(tables, packet)
    }
}

#[doc(hidden)]
impl WorkerState {
    #[deprecated = "use `record_duplicate`"]
    pub fn note(&self, event: DuplicateEvent) {
        self.record_duplicate(event)
    }

    #[deprecated = "use `trace`"]
    pub fn tell<T: Trace>(&mut self, event: impl FnOnce() -> TraceEvent) {
        self.trace::<T>(event)
    }

    #[deprecated = "use `notify_observers`"]
    pub fn watched<T: Trace>(&mut self, notify: impl FnOnce(&mut Observers, Nanos)) {
        self.notify_observers::<T>(notify)
    }
}

#[doc(hidden)]
impl Observers {
    #[deprecated = "use `trace`"]
    pub fn tell(&mut self, event: impl FnOnce() -> TraceEvent) {
        self.trace(event)
    }
}

#[doc(hidden)]
impl Tracer {
    #[deprecated = "use `has_reader`"]
    pub fn is_heard(&self) -> bool {
        self.has_reader()
    }

    #[deprecated = "use `trace`"]
    pub fn tell(&mut self, event: TraceEvent) {
        self.trace(event)
    }
}

#[doc(hidden)]
impl Switch {
    #[deprecated = "use `set_tracer`"]
    pub fn follow(&mut self, tracer: Option<Tracer>) {
        self.set_tracer(tracer)
    }
}

#[doc(hidden)]
impl Found<'_> {
    #[deprecated = "use `update`"]
    pub fn note(&self, event: Event, now: Tick) {
        self.update(event, now)
    }

    #[deprecated = "use `set_mac`"]
    pub fn move_to(&self, mac: MacAddr) {
        self.set_mac(mac)
    }
}

#[doc(hidden)]
impl Table {
    #[deprecated = "use `adopt`"]
    pub fn taken_over(lines: SharedLines) -> Self {
        Self::adopt(lines)
    }

    #[deprecated = "use `find_outbound`"]
    pub fn outward(
        &self,
        packet: &SnatLookup,
        snat_address: SnatAddress,
        now: Tick,
    ) -> Option<Found<'_>> {
        self.find_outbound(packet, snat_address, now)
    }

    #[deprecated = "use `find_inbound`"]
    pub fn inward(
        &self,
        protocol: u8,
        remote: Socket,
        arguments: (Socket, SnatAddress),
        now: Tick,
    ) -> Option<Found<'_>> {
        self.find_inbound(protocol, remote, arguments, now)
    }

    #[deprecated = "use `insert_outbound`"]
    pub fn insert_outward(
        &self,
        connection: &Connection,
        snat_address: SnatAddress,
        now: Tick,
    ) -> Inserted {
        self.insert_outbound(connection, snat_address, now)
    }
}

#[doc(hidden)]
impl Phase {
    #[deprecated = "use `is_closed`"]
    pub const fn is_over(self) -> bool {
        self.is_closed()
    }
}

#[doc(hidden)]
impl DuplicateLog {
    #[deprecated = "use `record`"]
    pub fn note(&self, event: DuplicateEvent, now: Tick) {
        self.record(event, now)
    }
}

#[doc(hidden)]
impl crate::tables::fdb::Table {
    #[deprecated = "use `adopt`"]
    pub fn taken_over(lines: SharedLines, counts: SharedLines) -> Result<Self, BadSize> {
        Self::adopt(lines, counts)
    }

    #[deprecated = "use `is_fresh`"]
    pub fn knows(&self, key: Key, entry: Entry, now: Tick) -> bool {
        self.is_fresh(key, entry, now)
    }
}

#[doc(hidden)]
impl Tables {
    #[deprecated = "use `max_egress_ports`"]
    pub fn ways(&self, arguments: (SegmentId, List)) -> usize {
        self.max_egress_ports(arguments)
    }

    #[deprecated = "use `egress_port`"]
    pub fn way(&self, arguments: (SegmentId, List), index: usize) -> Option<PortId> {
        self.egress_port(arguments, index)
    }

    #[deprecated = "use `may_decrypt`"]
    pub fn opens(&self, port: PortId) -> bool {
        self.may_decrypt(port)
    }

    #[deprecated = "use `is_learned_mac_valid`"]
    pub fn remembers(&self, row: &Row, now: Tick) -> bool {
        self.is_learned_mac_valid(row, now)
    }

    #[deprecated = "use `loses_services_in`"]
    pub fn has_services_beyond(&self, next: &Self) -> bool {
        self.loses_services_in(next)
    }

    #[deprecated = "use `client_snat_address`"]
    pub fn disguise(&self, segment: SegmentId, address: Address) -> Option<Address> {
        self.client_snat_address(segment, address)
    }

    #[deprecated = "use `is_reversed`"]
    pub fn is_turned(&self, connection: &Connection) -> bool {
        self.is_reversed(connection)
    }

    #[deprecated = "use `has_acl_flow_quota`"]
    pub fn remembers_more_of(&self, port: PortId) -> bool {
        self.has_acl_flow_quota(port)
    }
}

#[doc(hidden)]
impl Rules {
    #[deprecated = "use `content_hash`"]
    pub fn edition(&self) -> u64 {
        self.content_hash()
    }

    #[deprecated = "use `inherit_hits`"]
    pub fn count_on(&self, previous: &Self) {
        self.inherit_hits(previous)
    }
}

#[doc(hidden)]
impl Role {
    #[deprecated = "use `encrypts`"]
    pub fn seals(&self, segment: SegmentId) -> bool {
        self.encrypts(segment)
    }
}

#[doc(hidden)]
impl Outbound {
    #[deprecated = "use `max_packets`"]
    pub fn most_packets(&self) -> u64 {
        self.max_packets()
    }

    #[deprecated = "use `export_and_disable`"]
    pub fn give_away(&self) -> [u64; 2] {
        self.export_and_disable()
    }
}

#[doc(hidden)]
impl Service {
    #[deprecated = "use `sharing_maglev`"]
    pub fn beside<'s>(
        others: impl IntoIterator<Item = &'s Self>,
        backends: Vec<Backend>,
        settings: Settings,
    ) -> Self {
        Self::sharing_maglev(others, backends, settings)
    }

    #[deprecated = "use `shares_maglev`"]
    pub fn has_ring_beside<'s>(&self, others: impl IntoIterator<Item = &'s Self>) -> bool {
        self.shares_maglev(others)
    }

    #[deprecated = "use `has_definition`"]
    pub fn is_made_of(
        &self,
        backends: &[Backend],
        settings: Settings,
        ports: &RangeInclusive<u16>,
    ) -> bool {
        self.has_definition(backends, settings, ports)
    }

    #[deprecated = "use `copy_load`"]
    pub fn load_like(&self, other: &Self) {
        self.copy_load(other)
    }
}
