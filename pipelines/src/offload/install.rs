//! A worker's part of flow offload: installs flows for the packets that missed the kernel's flow
//! table.

use std::net::SocketAddr;
use std::ops::ControlFlow::{Break, Continue};
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::fence;

use dataplane::engine::BATCH;
use dataplane::flows::Admission::{AfterBacklog, AtOnce};
use dataplane::flows::{Decision, Entry, Fields, FlowHash, Segment, Table};
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Untraced, Verdict};
use dataplane::time::Nanos;
use dataplane::wire::protocol::UDP;
use dataplane::wire::tcp::{ACK, FIN, RST, SYN};

use super::devices::{Devices, Obstacle};
use super::flags::{EPHEMERAL_CLIENTS, ONLY_ACLS, STALE_EVENTS};
use super::learned::{self, LearnedMacs};
use super::neighbors;
use super::observed::is_selected;
use super::opposite::{opposite, opposite_keys};
use super::probe::{Prober, classify_one, flags_of};
use super::sample::Context;
use crate::context::state::WorkerState;
use crate::tables::Tables;
use crate::tables::conntrack::probe;
use crate::tables::fdb::KeyFilter;
use crate::tables::port_classes::PortClasses;
use crate::{acl, cache, walk};

/// Samples are idle for 3 s before they leave the table, so a worker has at most 1,500 in it.
const SAMPLE_INTERVAL_NS: u64 = 2_000_000;

/// A packet that has missed the kernel's flow table.
#[derive(Clone, Copy)]
pub(crate) struct Miss {
    segment: Segment,
    /// Whether its flow had no offloadable decision before it, as when it needs a new conntrack
    /// entry.
    is_first: bool,
}

/// Installs and revokes offloaded flows for one worker.
pub struct Installer {
    table: Arc<Table>,
    devices: Arc<Devices>,
    prober: Prober,
    /// The flow hashes of packets that missed the kernel's flow table and that this worker has not
    /// yet transmitted.
    unsent_packets: Vec<FlowHash>,
    /// The SYNs that have yet to pass their receiver's ACL, each with the fields that it has there.
    /// Until then, their flows lack a conntrack entry.
    undelivered_syns: Vec<(Fields, Miss)>,
    /// Whether a reply flow was installed for a SYN since the last
    /// [`Installer::take_bypassed_reply`].
    has_bypassed_reply: bool,
    /// The conntrack [generation](crate::tables::conntrack::Table::revocation_generation) at the
    /// last revocation of port-wildcard flows.
    revocation_generation: u64,
    /// Whether this worker traces or captures packets.
    is_observing: bool,
    /// When a UDP flow from a LAN may next be offloaded before it is established.
    next_sample: Nanos,
}

impl Installer {
    /// Creates an installer, which offloads nothing until [`Installer::set_devices`] is called.
    pub fn new(table: Arc<Table>, prober: Prober) -> Self {
        Self {
            table,
            devices: Arc::default(),
            prober,
            unsent_packets: Vec::with_capacity(BATCH),
            undelivered_syns: Vec::with_capacity(BATCH),
            has_bypassed_reply: false,
            revocation_generation: 0,
            is_observing: false,
            next_sample: Nanos(0),
        }
    }

    /// Installs flows between these devices from now on.
    pub fn set_devices(&mut self, devices: Arc<Devices>) {
        self.devices = devices;
    }

    #[inline(never)]
    pub(crate) fn has_program(&self, port: PortId) -> bool {
        self.devices.of(port).is_some()
    }

    /// Counts the leading verdicts of the fast path for packets that cannot be offloaded. The other
    /// packets need the slow path, which installs their flows. The counted packets are not tracked,
    /// or their replies are not offloaded either, so conntrack needs no sync.
    #[inline(never)]
    pub(crate) fn count_without_flows(
        &self,
        tables: &Tables,
        from: PortId,
        verdicts: &[Verdict],
    ) -> usize {
        let mut last_egress = None;
        let device = self.devices.open(tables, from);
        let has_room =
            device.is_ok_and(|device| self.devices.has_free_slot(&self.table, device.port));
        let without_flows = verdicts.iter().take_while(|verdict| {
            let Verdict::Forward(egress) = **verdict else { return false };
            // `PolicyToOutside` is the only obstacle that leaves the replies offloaded.
            last_egress.replace(egress) == Some(egress)
                || !has_room
                    && [from, egress.port].iter().all(|id| tables.port(*id).policy.is_none())
                || self
                    .devices
                    .check_path(tables, from, egress)
                    .is_err_and(|obstacle| obstacle != Obstacle::PolicyToOutside)
        });
        without_flows.count()
    }

    /// Like [`Self::record_unsent_packet`], for the packets that the fast path has decided.
    #[inline(never)]
    pub(crate) fn record_unsent_packets(&mut self, tables: &Tables, packets: &[Packet]) {
        for packet in packets {
            if let Some(missed) = self.devices.arriving(tables, packet.in_port, packet.data()) {
                self.record_unsent_packet(&missed.fields);
            }
        }
    }

    /// Computes verdicts for cleartext packets from a port with offload. Packets are processed one
    /// by one, so that conntrack sees TCP flags in order.
    #[inline(never)]
    pub(crate) fn decide_misses(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        packets: &mut [Packet],
        verdicts: &mut Vec<Verdict>,
    ) {
        for packet in packets {
            let mut miss = self.parse_miss(tables, packet);
            let (Continue(verdict) | Break(verdict)) =
                self.process_miss(state, tables, &mut miss, packet);
            if let Some(miss) = &miss {
                self.install_after_miss(state, tables, miss, verdict, packet);
            }
            verdicts.push(verdict);
        }
    }

    /// Passes a packet that missed the kernel's flow table through the pipeline. Clears `missed` if
    /// there is no flow to install or to revoke.
    #[inline(always)]
    fn process_miss(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        missed: &mut Option<Miss>,
        packet: &mut Packet,
    ) -> Step<Verdict> {
        let (from, addresses) = classify_one(state, tables, packet);
        walk::find_network::<Untraced>(state, tables, &from, addresses, packet)?;
        let is_cached = cache::should_use_cache(state, &from, 1);
        // Use a cached decision only if the flow cannot be offloaded. Otherwise the packet must
        // take the slow path, which installs the flow. The reply flows were already checked when
        // the decision was cached. Between LANs, a flow that the slow path has not installed
        // waits for a change of its conntrack entry, which ends the cached decision.
        let cannot_offload = |egress| {
            self.devices.joins_lans(tables, from.id, egress)
                || self.devices.check_path(tables, from.id, egress).is_err()
        };
        if is_cached
            && let Some(verdict) =
                cache::forward_cached(state, tables, &from, packet, cannot_offload)
        {
            if let Some(missed) = missed {
                self.record_unsent_packet(&missed.segment.fields);
            }
            *missed = None;
            return Continue(verdict);
        }
        if let Some(missed) = missed {
            self.sync_conntrack(state, tables, missed);
        }
        if is_cached {
            walk::cached::decide(state, tables, &from, addresses, packet)
        } else {
            walk::decide::<Untraced>(state, tables, &from, addresses, packet)
        }
    }

    /// Syncs conntrack with the offloaded flows of a traced or captured packet. Returns the
    /// packet's flow key, if it missed the kernel's flow table.
    pub(crate) fn sync_before_trace(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        packet: &Packet,
    ) -> Option<Miss> {
        let mut miss = self.parse_miss(tables, packet)?;
        self.sync_conntrack(state, tables, &mut miss);
        Some(miss)
    }

    #[inline(always)]
    fn parse_miss(&self, tables: &Tables, packet: &Packet) -> Option<Miss> {
        let segment = self.devices.arriving(tables, packet.in_port, packet.data())?;
        Some(Miss { segment, is_first: false })
    }

    /// Syncs conntrack with the offloaded flows of a missed packet's connection, and revokes those
    /// flows if the packet makes them stale.
    #[inline(never)]
    fn sync_conntrack(&mut self, state: &mut WorkerState, tables: &Tables, miss: &mut Miss) {
        let Segment { fields, tcp_flags, .. } = miss.segment;
        let devices = &*self.devices;
        self.undelivered_syns
            .retain(|(_, syn)| syn.segment.fields.without_dscp() != fields.without_dscp());
        let forward_flow = self.table.find_connection(&fields);
        let decision = forward_flow
            .map(|entry| entry.decision())
            .or_else(|| self.prober.predict(state, tables, devices, fields));
        miss.is_first = decision.is_none();
        let decision = decision.filter(|decision| decision.result.has_ports());
        let reverse_flow = decision.and_then(|flow| find_opposite(&self.table, tables, &flow));
        let ends_connection = tcp_flags & RST != 0 || tcp_flags & (SYN | ACK) == SYN;
        // A flow that waits for the first SYN-ACK is stale too, since this packet may change the
        // handshake's state.
        let is_outdated = |entry: &Entry<'_>| ends_connection || entry.awaits_syn_ack();
        let is_replaced =
            |entry: &Entry<'_>| is_outdated(entry) || entry.decision().matched != fields;
        let outdated = [forward_flow.filter(is_replaced), reverse_flow.filter(is_outdated)];
        // The flows are retired first, so that the kernel records no further TCP events in them.
        for entry in outdated.iter().flatten() {
            entry.retire();
        }
        for entry in [forward_flow, reverse_flow].into_iter().flatten() {
            entry.take_events(|events| {
                self.prober.replay(state, tables, devices, &entry.decision(), events)
            });
        }
        for entry in outdated.into_iter().flatten() {
            retire_as_stale(entry);
        }
    }

    /// Installs the flow of a packet that missed the kernel's flow table, once the pipeline has
    /// forwarded it.
    #[inline(never)]
    pub(crate) fn install_after_miss(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        miss: &Miss,
        verdict: Verdict,
        packet: &Packet,
    ) {
        let Segment { fields, tcp_flags, .. } = miss.segment;
        let hash = self.record_unsent_packet(&fields);
        let Some(egress) = self.devices.egress_of(tables, packet.in_port, verdict) else { return };
        // `None` for a padded frame from a parent, whose flow can be offloaded nevertheless.
        let sent = self.devices.parse_egress(tables, egress, packet.data());
        if let Some(sent) = sent {
            for replies in opposite_keys(tables, &fields, &sent.fields) {
                self.revoke_replies(miss, replies);
            }
        }
        let joins_lans = self.devices.joins_lans(tables, packet.in_port, egress);
        let needs_flow = tcp_flags & if joins_lans { SYN | FIN | RST } else { FIN | RST } == 0
            && self.devices.check_path(tables, packet.in_port, egress).is_ok()
            && !self.has_flow(&miss.segment, hash);
        if !needs_flow {
            return;
        }
        if tcp_flags & (SYN | ACK) != SYN || !acl::applies_to(tables, egress.port) {
            self.install(state, tables, miss);
        } else if let Some(sent) = sent
            && self.undelivered_syns.len() < BATCH
        {
            self.undelivered_syns.push((sent.fields, *miss));
        }
    }

    /// Whether a flow matches a packet, as in the tc programs.
    #[inline(always)]
    fn has_flow(&self, packet: &Segment, hash: FlowHash) -> bool {
        self.table.find(&packet.fields, hash).is_some_and(|entry| {
            entry.metadata().flags.load(Relaxed) & PortClasses::of(packet).to_flags() == 0
                || self.table.get(&packet.fields).is_some()
        })
    }

    /// Installs the flows of the SYNs among packets that have just passed their egress steps.
    #[inline(always)]
    pub(crate) fn install_after_egress(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        egress: Egress,
        packets: &[Packet],
    ) {
        if !self.undelivered_syns.is_empty() {
            self.install_delivered_syns(state, tables, egress, packets);
        }
    }

    #[inline(never)]
    fn install_delivered_syns(
        &mut self,
        state: &mut WorkerState,
        tables: &Tables,
        egress: Egress,
        packets: &[Packet],
    ) {
        for packet in packets {
            if let Some(sent) = self.devices.parse_egress(tables, egress, packet.data())
                && sent.tcp_flags & (SYN | ACK) == SYN
                && let Some(index) =
                    self.undelivered_syns.iter().position(|(fields, _)| *fields == sent.fields)
            {
                let (_, miss) = self.undelivered_syns.swap_remove(index);
                self.install(state, tables, &miss);
            }
        }
    }

    /// Records a packet that missed the kernel's flow table as in flight, until it is
    /// [flushed](Self::mark_flushed).
    #[inline(always)]
    fn record_unsent_packet(&mut self, fields: &Fields) -> FlowHash {
        if self.unsent_packets.len() == BATCH {
            self.mark_flushed();
        }
        let hash = self.table.hash(fields);
        self.unsent_packets.push(hash);
        hash
    }

    /// Reports the missed packets as transmitted, so that the tc programs can forward their flows
    /// without reordering.
    #[inline(never)]
    pub(crate) fn mark_flushed(&mut self) {
        self.undelivered_syns.clear();
        for hash in self.unsent_packets.drain(..) {
            self.table.complete_miss(hash);
        }
    }

    pub(crate) fn take_bypassed_reply(&mut self) -> bool {
        std::mem::take(&mut self.has_bypassed_reply)
    }

    /// Revokes the flows of the MAC addresses that have moved, and the port-wildcard flows that
    /// would match the replies of a newly tracked connection. Call it before the packets that caused
    /// either are sent.
    #[inline(always)]
    pub(crate) fn revoke_outdated(&mut self, state: &mut WorkerState, tables: &Tables) {
        if state.moved_macs != KeyFilter::default() {
            let moved = std::mem::take(&mut state.moved_macs);
            let Self { table, devices, prober, .. } = self;
            learned::revoke_moved(Context { table, devices, tables, prober, state }, moved);
        }
        let generation = state.connections.revocation_generation();
        if std::mem::replace(&mut self.revocation_generation, generation) != generation {
            self.revoke_wildcards(state, tables);
        }
    }

    #[cold]
    fn revoke_wildcards(&mut self, state: &mut WorkerState, tables: &Tables) {
        let Self { table, devices, prober, .. } = self;
        for entry in table.entries().filter(Entry::is_live) {
            let flags = entry.metadata().flags.load(Relaxed);
            let has_ephemeral_clients = flags & EPHEMERAL_CLIENTS != 0;
            let ignores_nat = !entry.is_service_flow() || flags & ONLY_ACLS != 0;
            let is_tracked = |socket: &SocketAddr| {
                let connections = &state.connections;
                let address = socket.ip().into();
                let is_server = has_ephemeral_clients && socket.port() != 0;
                connections.has_return_path(address, state.tick)
                    || is_server && connections.may_have_low_client_port(socket.port())
                    || ignores_nat && connections.is_translated(address, state.tick)
            };
            let decision @ Decision { matched, result, .. } = entry.decision();
            let sockets = [matched.sockets(), result.sockets()];
            // The flows of a published port check each packet's conntrack entry.
            let is_affected = !matched.has_ports()
                && !matched.has_wildcard_address()
                && sockets.as_flattened().iter().any(is_tracked);
            // A flow that would be installed again stays. Its successor would depend on the daemon
            // until the backlog has drained.
            if is_affected
                && (entry.is_service_flow()
                    || flags_of(state, tables, devices, &decision) & !flags != 0
                    || !prober.is_still_valid(state, tables, devices, &decision))
            {
                entry.retire();
            }
        }
    }

    /// Keeps the sweeper from installing service flows while this worker traces or captures
    /// packets.
    pub(crate) fn set_observing(&mut self, is_observing: bool) {
        if std::mem::replace(&mut self.is_observing, is_observing) != is_observing {
            self.table.count_tracer(is_observing);
        }
    }

    /// Revokes the offloaded flows that a trace or a capture selects.
    pub(crate) fn revoke_observed(&mut self, state: &mut WorkerState, tables: &Tables) {
        let devices = &*self.devices;
        for entry in self.table.entries().filter(Entry::is_live) {
            let decision = entry.decision();
            if is_observed(state, tables, devices, &decision) {
                entry.retire();
                entry.take_events(|events| {
                    self.prober.replay(state, tables, devices, &decision, events)
                });
            }
        }
    }

    /// Revokes offloaded flows that match this packet's replies but would not reverse its NAT. They
    /// are left over from another connection.
    fn revoke_replies(&self, miss: &Miss, replies: Fields) {
        let ingress = miss.segment.fields;
        let conflicts = |entry: &Entry<'_>, ingress: Fields| {
            entry.decision().result.sockets() != ingress.reversed().sockets()
        };
        if let Some(reply_flow) = self.table.find_connection(&replies) {
            if miss.is_first {
                // Its TCP events are those of an earlier connection.
                reply_flow.take_events(drop);
            }
            if conflicts(&reply_flow, ingress) {
                retire_as_stale(reply_flow);
            }
        }
        // A stale port-wildcard flow may also match the replies, if the endpoint has become a
        // backend since the last revalidation.
        if let Some(wildcard_flow) = self.table.get(&replies.any_ports())
            && conflicts(&wildcard_flow, ingress.any_ports())
        {
            wildcard_flow.retire();
        }
    }

    /// Derives a flow's decision by passing a synthetic packet through the pipeline, and installs
    /// it if there is room.
    fn install(&mut self, state: &mut WorkerState, tables: &Tables, miss: &Miss) {
        let Segment { fields, tcp_flags, .. } = miss.segment;
        let devices = &*self.devices;
        let Some(from) = self.port_with_room(&fields) else { return };
        let Some(decision) = self.prober.decide_flow(state, tables, devices, fields) else {
            return;
        };
        // A flow for any ports exists already if it only leaves out this packet.
        if !decision.matched.has_ports() && self.table.get(&decision.matched).is_some() {
            return;
        }
        // Do not offload a reset connection: if the RST was forged, a worker must see the next
        // packet to reopen the conntrack entry.
        if probe::saw_closed() || is_observed(state, tables, devices, &decision) {
            return;
        }
        // A flood from a LAN must not fill the table. It may also evict a half-open entry before the
        // rest of an offloaded handshake is replayed. Single UDP exchanges are never established, so
        // a few of them get flows, as samples for service flows.
        if !probe::saw_only_established() && devices.is_balanced_on_lan(tables, &decision) {
            if fields.protocol != UDP || state.now < self.next_sample {
                return;
            }
            self.next_sample = Nanos(state.now.0 + SAMPLE_INTERVAL_NS);
        }
        // Revoke any old reply flow, so that a worker sees the new connection's first reply.
        // Recorded TCP events have no order.
        if miss.is_first
            && let Some(reply_flow) = find_opposite(&self.table, tables, &decision)
        {
            retire_as_stale(reply_flow);
        }
        // No packet follows a SYN until it is delivered, so its flow can be enabled at once without
        // reordering. A port-wildcard flow must wait, since other connections may have packets
        // queued.
        let is_handshake = tcp_flags & SYN != 0 && decision.matched.has_ports();
        let admission = if is_handshake { AtOnce } else { AfterBacklog };
        if !self.table.insert(&decision, admission, flags_of(state, tables, devices, &decision)) {
            return;
        }
        self.complete_insertion(state, tables, from, &decision);
        if is_handshake && tcp_flags & ACK == 0 {
            self.install_reply(state, tables, &decision);
        }
    }

    /// Installs the flow of the replies to a SYN, so that its SYN-ACK needs no worker.
    fn install_reply(&mut self, state: &mut WorkerState, tables: &Tables, request: &Decision) {
        let devices = &*self.devices;
        let fields = opposite(tables, request);
        let Some(from) = self.port_with_room(&fields) else { return };
        let syn_ack = Segment { fields, ttl: u8::MAX, tcp_flags: SYN | ACK };
        if self.table.find_connection(&fields).is_some()
            || self.has_flow(&syn_ack, self.table.hash(&fields))
        {
            return;
        }
        let Some(decision) = self.prober.decide_reply(state, tables, devices, fields) else {
            return;
        };
        // Offload the reply only if it mirrors the request, because a worker later finds the
        // request's flow from the reply's headers.
        let is_symmetric = opposite(tables, &decision) == request.matched.without_dscp();
        if !is_symmetric || is_observed(state, tables, devices, &decision) {
            return;
        }
        if let Some(request) = self.table.get(&request.matched)
            && self.table.insert_reply(
                &decision,
                request,
                flags_of(state, tables, devices, &decision),
            )
        {
            self.complete_insertion(state, tables, from, &decision);
            self.has_bypassed_reply = true;
        }
    }

    fn complete_insertion(
        &self,
        state: &WorkerState,
        tables: &Tables,
        from: PortId,
        flow: &Decision,
    ) {
        self.devices.take_slot(from);
        neighbors::insert(self.table.neighbors(), tables, &self.devices, flow);
        let macs = LearnedMacs::of(tables, &self.devices, flow);
        if macs.is_empty() {
            return;
        }
        // Another worker may have moved an address since the probe, and missed the flow.
        fence(SeqCst);
        if !macs.are_in_place(tables, &state.fdb, state.tick) {
            self.table.get(&flow.matched).inspect(Entry::retire);
        }
    }

    /// A flow's ingress port, if that may have another flow.
    #[inline(always)]
    fn port_with_room(&self, fields: &Fields) -> Option<PortId> {
        let port = self.devices.find(fields.device)?.port;
        self.devices.has_free_slot(&self.table, port).then_some(port)
    }
}

fn find_opposite<'t>(table: &'t Table, tables: &Tables, flow: &Decision) -> Option<Entry<'t>> {
    opposite_keys(tables, &flow.matched, &flow.result).find_map(|key| table.find_connection(&key))
}

fn is_observed(
    state: &WorkerState,
    tables: &Tables,
    devices: &Devices,
    decision: &Decision,
) -> bool {
    state.watch.as_ref().is_some_and(|observers| is_selected(observers, tables, devices, decision))
}

fn retire_as_stale(entry: Entry<'_>) {
    entry.metadata().flags.fetch_or(STALE_EVENTS, Relaxed);
    entry.retire();
}
