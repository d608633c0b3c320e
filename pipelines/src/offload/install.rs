//! A worker's part of flow offload: installs the flows of the packets that the kernel has missed.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use dataplane::engine::BATCH;
use dataplane::flows::Admission::{self, AfterBacklog, AtOnce, WithSynAck};
use dataplane::flows::{Decision, Entry, Fields, FlowHash, Segment, Table};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Untraced, Verdict};
use dataplane::wire::tcp::{ACK, FIN, RST, SYN};

use super::devices::Devices;
use super::flags::{REQUEST, SUPERSEDED};
use super::probe::{Prober, walk_one};
use super::restore::track;
use crate::context::state::WorkerState;
use crate::ipsec;
use crate::tables::Tables;

/// One worker's access to the flow table.
pub struct Installer {
    table: Arc<Table>,
    devices: Arc<Devices>,
    prober: Prober,
    /// The missed packets that wait in transmit arrays.
    unsent: Vec<FlowHash>,
}

impl Installer {
    /// An installer that has no devices yet.
    pub fn new(table: Arc<Table>, prober: Prober) -> Self {
        Self { table, devices: Arc::default(), prober, unsent: Vec::with_capacity(BATCH) }
    }

    /// Installs flows between these devices from now on.
    pub fn set_devices(&mut self, devices: Arc<Devices>) {
        self.devices = devices;
    }

    /// Whether the packets of a port have passed an offload program.
    #[inline(never)]
    pub(crate) fn covers(&self, port: PortId) -> bool {
        self.devices.of(port).is_some()
    }

    /// Decides about packets of such a port. Each is probed before the next is walked, so that
    /// conntrack sees their flags in order.
    #[inline(never)]
    pub(crate) fn decide(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        part: &mut [Packet],
        verdicts: &mut Vec<Verdict>,
    ) {
        for packet in part {
            let missed = self.devices.arriving(tables, packet.in_port, packet.data());
            if let Some(entry) = missed.and_then(|missed| self.table.get(&missed.fields)) {
                track((&mut self.prober, state), (tables, &self.devices), &self.table, entry);
            }
            let is_sealed = tables.opens(packet.in_port);
            let refused = is_sealed.then(|| ipsec::open::<Untraced>(state, tables, packet));
            let refused = refused.and_then(ControlFlow::break_value);
            let verdict = refused.unwrap_or_else(|| walk_one(state, tables, packet));
            if let Some(missed) = missed {
                let mut can_offload = false;
                if let Verdict::Forward(way) = verdict {
                    self.check_reply(tables, missed.fields, way, packet);
                    can_offload = self.devices.check_path(tables, packet.in_port, way).is_ok();
                }
                self.install_for(state, tables, missed, can_offload);
            }
            verdicts.push(verdict);
        }
    }

    /// Tells the programs that the packets so far can no longer be overtaken.
    #[inline(never)]
    pub(crate) fn flushed(&mut self) {
        self.unsent.drain(..).for_each(|hash| self.table.settle(hash));
    }

    /// Returns all flows to the workers.
    pub(crate) fn revoke_all(&mut self, state: &mut WorkerState, tables: &Tables) {
        let templates = self.table.entries().filter(|entry| entry.decision().matched.is_template());
        templates.for_each(|entry| entry.retire());
        for entry in self.table.entries().filter(Entry::is_live) {
            track((&mut self.prober, state), (tables, &self.devices), &self.table, entry);
            entry.retire();
        }
    }

    /// Revokes the flows and the template of a packet's replies if they would not undo the packet's
    /// translation: it then belongs to another connection.
    fn check_reply(&self, tables: &Tables, arrived: Fields, way: Egress, packet: &Packet) {
        let left = self.devices.leaving(tables, way, packet.data());
        let Some(Segment { fields: left, .. }) = left else { return };
        let conflict = |left: Fields, arrived: Fields| {
            let differs = |entry: &Entry<'_>| {
                entry.decision().result.sockets() != arrived.reversed().sockets()
            };
            self.table.get(&left.reversed()).filter(differs)
        };
        conflict(left, arrived).into_iter().for_each(supersede);
        conflict(left.any_source_port(), arrived.any_source_port()).inspect(Entry::retire);
        // A new backend's flow for any ports is in the table until the revalidation.
        conflict(left.any_ports(), arrived.any_ports()).inspect(Entry::retire);
    }

    /// Installs the flow of a missed packet, and for a SYN that of its replies.
    fn install_for(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        Segment { fields, tcp_flags, .. }: Segment,
        can_offload: bool,
    ) {
        if self.unsent.len() == BATCH {
            self.flushed();
        }
        let hash = self.table.hash(&fields);
        self.unsent.push(hash);
        if !self.vacate(&fields, hash, tcp_flags) || tcp_flags & (FIN | RST) != 0 || !can_offload {
            return;
        }
        // What follows a SYN is sent only after that has arrived.
        let admission = if tcp_flags & SYN == 0 { AfterBacklog } else { AtOnce };
        let installed = self.install(state, tables, (fields, tcp_flags & (SYN | ACK)), admission);
        // With its reply installed too, a new connection wakes a worker once.
        if let Some(Decision { result, .. }) = installed.filter(|_| tcp_flags & (SYN | ACK) == SYN)
            && result.has_ports()
            && let reply = result.reversed()
            && self.vacate(&reply, self.table.hash(&reply), SYN)
        {
            self.install(state, tables, (reply, SYN | ACK), WithSynAck);
        }
    }

    /// Whether a packet that a worker has seen is without a flow. A SYN or RST ends its connection's.
    fn vacate(&self, fields: &Fields, hash: FlowHash, tcp_flags: u8) -> bool {
        let Some(entry) = self.table.find(fields, hash) else { return true };
        let ends = tcp_flags & (SYN | RST) != 0 && entry.decision().matched.has_ports();
        if ends {
            supersede(entry);
        }
        ends
    }

    /// Probes a flow with these TCP flags, and installs its decision if there is room.
    fn install(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        (fields, tcp_flags): (Fields, u8),
        admission: Admission,
    ) -> Option<Decision> {
        let from = self.devices.find(fields.device)?.port;
        self.devices.has_room(from).then_some(())?;
        let decision = self.prober.decide(state, (tables, &self.devices), fields, tcp_flags)?;
        // Other connections of the pair may have packets that wait.
        let admission = if decision.matched.has_ports() { admission } else { AfterBacklog };
        let flags = if tcp_flags == SYN { REQUEST } else { 0 };
        self.table.insert(&decision, admission, flags).then(|| self.devices.take_slot(from))?;
        Some(decision)
    }
}

fn supersede(entry: Entry<'_>) {
    entry.notes().flags.fetch_or(SUPERSEDED, Relaxed);
    entry.retire();
}
