//! The pipeline as the worker loop calls it: runs the decrypt, parse, prefetch and forwarding
//! passes over a batch, with one worker's state and table snapshot.

use std::ops::ControlFlow;

use dataplane::drops::Reason;
use dataplane::engine::BATCH;
use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Packet, Pool};
use dataplane::pipeline::{Egress, Emitted, List, Pipeline, Step, Trace, Untraced, Verdict};
use dataplane::publish::Subscriber;
use dataplane::sync::Arc;
use dataplane::time::Nanos;
use dataplane::wire::gso::Segmentation;

use crate::bridge::hub;
use crate::context::classify;
use crate::context::flow_cache::Epoch;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::icmp::too_big;
use crate::observe::capture::Recorder;
use crate::observe::observers::Observers;
use crate::observe::trace::Tracer;
use crate::offload::Installer;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::has_ports;
use crate::tables::{Role, Tables, conntrack};
use crate::{acl, bridge, cache, drops, egress, fast_path, ipsec, nat, overlay, stateful, walk};

/// The result of decrypting a batch: the leading cleartext packets and, if one failed, its verdict
/// and the remaining packets.
type DecryptedRun<'p> = (&'p mut [Packet], Option<(Verdict, &'p mut [Packet])>);

type SharedConntrackTable = std::sync::Arc<conntrack::Table>;

/// One worker's pipeline.
pub struct Switch {
    state: WorkerState,
    tables: Subscriber<Tables>,
    installer: Option<Box<Installer>>,
    scratch: Box<[fast_path::Frame]>,
    /// How many packets go to the slow path after the fast path next rejects one. It doubles with
    /// each consecutive rejection, so that slow-path traffic is still processed in long runs.
    slow_path_run_len: usize,
    fast_path_packets: u64,
}

impl Switch {
    /// Creates a pipeline that reads the snapshots of `tables`.
    pub fn new(state: WorkerState, tables: Subscriber<Tables>) -> Self {
        let state = WorkerState { worker: tables.worker(), cache: Some(Box::default()), ..state };
        let scratch = [fast_path::Frame::NONE; BATCH].into();
        Self { state, tables, installer: None, scratch, slow_path_run_len: 1, fast_path_packets: 0 }
    }

    /// The flow offload installer, if offload is on.
    pub fn installer(&mut self) -> &mut Option<Box<Installer>> {
        &mut self.installer
    }

    /// Disables the flow cache, so that tests and benchmarks can compare the results with and
    /// without it.
    pub fn disable_cache(&mut self) {
        self.state.cache = None;
    }

    /// The number of packets that the fast path has decided.
    pub fn fast_path_packets(&self) -> u64 {
        self.fast_path_packets
    }

    /// Replaces the NAT and the ACL conntrack table, and returns the previous ones.
    pub fn set_conntrack(
        &mut self,
        [nat, acl]: [SharedConntrackTable; 2],
    ) -> [SharedConntrackTable; 2] {
        self.state.clear_cache();
        [
            std::mem::replace(&mut self.state.connections, nat),
            std::mem::replace(&mut self.state.flows, acl),
        ]
    }

    /// The worker's state.
    pub fn state(&self) -> &WorkerState {
        &self.state
    }

    /// Attaches or removes the tracer.
    pub fn set_tracer(&mut self, tracer: Option<Tracer>) {
        self.change_observers(|observers| observers.teller = tracer);
    }

    /// Attaches or removes the capture recorder. Returns the previous one, so that another thread
    /// can free its memory.
    pub fn record(&mut self, recorder: Option<Recorder>) -> Option<Recorder> {
        self.change_observers(|observers| std::mem::replace(&mut observers.recorder, recorder))
    }

    fn change_observers<R>(&mut self, change: impl FnOnce(&mut Observers) -> R) -> R {
        let observers = self.state.watch.get_or_insert_default();
        let result = change(observers);
        self.drop_finished_observers();
        if let Some(installer) = self.installer.as_mut().filter(|_| self.state.watch.is_some()) {
            installer.revoke_observed(&mut self.state, self.tables.current());
        }
        result
    }

    #[inline(never)]
    fn drop_finished_observers(&mut self) {
        self.state.watch.take_if(|observers| observers.is_empty());
        if let Some(installer) = &mut self.installer {
            installer.set_observing(self.state.watch.is_some());
        }
    }

    /// The table snapshot with which the last batch was processed.
    pub fn tables(&self) -> &Arc<Tables> {
        self.tables.current()
    }

    /// Like [`Installer::decide_misses`], for a batch that is being traced or captured.
    #[inline(never)]
    fn decide_missed<T: Trace>(&mut self, batch: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        let Some(mut installer) = self.installer.take() else { return };
        for packet in batch {
            let missed =
                installer.sync_before_trace(&mut self.state, self.tables.current(), packet);
            self.decrypt_and_decide::<T>(
                packet.in_port,
                false,
                std::slice::from_mut(packet),
                verdicts,
            );
            if let Some((missed, verdict)) = missed.as_ref().zip(verdicts.last()) {
                installer.install_after_miss(
                    &mut self.state,
                    self.tables.current(),
                    missed,
                    *verdict,
                    packet,
                );
            }
        }
        self.installer = Some(installer);
    }

    #[inline(always)]
    fn decrypt_and_decide<T: Trace>(
        &mut self,
        port: PortId,
        has_offload: bool,
        mut batch: &mut [Packet],
        verdicts: &mut Vec<Verdict>,
    ) {
        let has_sas = self.tables.current().may_decrypt(port);
        loop {
            let (run, refusal) = if has_sas { self.decrypt::<T>(batch) } else { (batch, None) };
            self.decide_cleartext::<T>(has_offload.then_some(port), run, verdicts);
            let Some((verdict, rest)) = refusal else { return };
            verdicts.push(verdict);
            batch = rest;
        }
    }

    /// Decrypts ESP packets, up to the first one that is refused. Returns the packets before it,
    /// its verdict, and the packets after it, which are still encrypted.
    #[inline(never)]
    fn decrypt<'p, T: Trace>(&mut self, batch: &'p mut [Packet]) -> DecryptedRun<'p> {
        for index in 0..batch.len() {
            if let Some(later_packet) = batch.get(index + 2) {
                later_packet.prefetch_ends();
            }
            let tables = self.tables.current();
            let decrypted = ipsec::open::<T>(&mut self.state, tables, &mut batch[index]);
            if let ControlFlow::Break(verdict) = decrypted {
                let (run, rest) = batch.split_at_mut(index);
                return (run, Some((verdict, &mut rest[1..])));
            }
        }
        (batch, None)
    }

    /// Computes the verdicts of cleartext packets, alternating between the fast path and the slow
    /// path. Packets whose ingress port is still `offload_port` (decryption changes it) have missed
    /// the kernel's flow table.
    #[inline(always)]
    fn decide_cleartext<T: Trace>(
        &mut self,
        offload_port: Option<PortId>,
        mut batch: &mut [Packet],
        verdicts: &mut Vec<Verdict>,
    ) {
        let state = &mut self.state;
        let tables = &**self.tables.current();
        // This prefetch costs 4 cycles per packet with warm caches, and saves 50 to 100 with cold
        // ones.
        batch.iter().for_each(Packet::prefetch);

        let mut installer = self.installer.as_deref_mut().filter(|_| offload_port.is_some());
        // Limits how many packets the fast path parses at once, since the work on those after a
        // rejected packet is wasted.
        let mut max_run_len = BATCH;
        while let Some(first) = batch.first() {
            let origin = Origin::of(tables, first);
            if T::ON {
                return run_slow_path::<T>(state, tables, origin, batch, verdicts);
            }
            let length = batch.len();
            let fast_path_run = &mut batch[..max_run_len.min(length)];
            let fast_path::Progress { parsed_count, decided_count } = fast_path::decide_batch(
                state,
                tables,
                &origin,
                fast_path_run,
                &mut self.scratch,
                verdicts,
                installer.as_deref_mut(),
            );
            max_run_len = if parsed_count > decided_count {
                2 * decided_count + 1
            } else {
                BATCH.min(max_run_len + decided_count)
            };
            if decided_count > 0 {
                if let Some(cache) = state.cache.as_mut().filter(|_| origin.has_policy()) {
                    cache.count_bypassed(decided_count);
                }
                self.fast_path_packets += decided_count as u64;
                batch = &mut batch[decided_count..];
                self.slow_path_run_len = 1;
                continue;
            }
            let (run, rest) = batch.split_at_mut(self.slow_path_run_len.min(length));
            batch = rest;
            self.slow_path_run_len = BATCH.min(2 * self.slow_path_run_len);
            match &mut installer {
                Some(installer)
                    if run.iter().any(|packet| Some(packet.in_port) == offload_port) =>
                {
                    installer.decide_misses(state, tables, run, verdicts);
                }
                _ => run_slow_path::<T>(state, tables, origin, run, verdicts),
            }
        }
    }
}

/// The slow path for consecutive packets: the parse, prefetch and forwarding passes. `origin` is
/// the first packet's ingress context.
#[inline(never)]
fn run_slow_path<'t, T: Trace>(
    state: &mut WorkerState,
    tables: &'t Tables,
    mut origin: Origin<'t>,
    batch: &mut [Packet],
    verdicts: &mut Vec<Verdict>,
) {
    let mut addresses = std::mem::take(&mut state.addresses);
    addresses.clear();
    addresses.extend(batch.iter_mut().map(|packet| {
        if origin.advance(tables, packet) {
            classify::classify(state, tables, &origin, packet)
        } else {
            classify::classify_inside(state, tables, &origin, packet)
        }
    }));
    let may_use_conntrack = |(packet, addresses): (&Packet, &MacAddresses)| {
        has_ports(packet.layers.protocol) && !addresses.is_to_group()
    };
    let needs_conntrack = batch.iter().zip(&addresses).any(may_use_conntrack);
    let uses_cache =
        !T::ON && needs_conntrack && cache::should_use_cache(state, &origin, batch.len());
    let prefetches = needs_conntrack && !uses_cache && !origin.has_several_ports();
    if prefetches && origin.has_policy() && acl::applies_to(tables, origin.id) {
        acl::prefetch(&state.flows, origin.id, batch);
    }
    let has_hints = prefetches && origin.services.is_some();
    if has_hints {
        nat::prefetch(state, &origin, batch, &addresses);
    }
    let parsed_batch = (batch, &*addresses, has_hints);
    if uses_cache {
        decide_each::<T, true>(state, tables, &mut origin, parsed_batch, verdicts);
    } else {
        decide_each::<T, false>(state, tables, &mut origin, parsed_batch, verdicts);
    }
    state.addresses = addresses;
}

/// Parsed packets, their MAC addresses, and whether they have conntrack hints.
type ParsedBatch<'p> = (&'p mut [Packet], &'p [MacAddresses], bool);

/// Decides each parsed packet. Not inlined, so that the cached and uncached loops get separate
/// register allocation.
#[inline(never)]
fn decide_each<'t, T: Trace, const CACHED: bool>(
    state: &mut WorkerState,
    tables: &'t Tables,
    origin: &mut Origin<'t>,
    (batch, addresses, has_hints): ParsedBatch<'_>,
    verdicts: &mut Vec<Verdict>,
) {
    let has_mixed_origins = origin.has_several_ports();
    let packets = batch.iter_mut().zip(addresses).enumerate();
    verdicts.extend(packets.map(|(index, (packet, &addresses))| {
        if has_mixed_origins {
            origin.advance(tables, packet);
        }
        if has_hints {
            state.hint = state.hints[index];
        }
        state.notify_observers::<T>(|observers, now| observers.enter(packet, origin.id, now));
        let step = if CACHED {
            walk::cached::process(state, tables, origin, addresses, packet)
        } else {
            walk::process::<T>(state, tables, origin, addresses, packet)
        };
        let (ControlFlow::Continue(verdict) | ControlFlow::Break(verdict)) = step;
        state.notify_observers::<T>(|observers, _| observers.decided(verdict));
        verdict
    }));
}

impl Pipeline for Switch {
    const OPENS_BATCHES: bool = true;

    #[inline(always)]
    fn begin(&mut self, now: Nanos) {
        self.tables.refresh();
        self.state.now = now;
        self.state.tick = now.tick();
        self.state.iv_prefix.set(None);
        let epoch = Epoch {
            tick: self.state.tick,
            tables: self.tables.generation(),
            uncacheable_state: stateful::uncacheable_generation(&self.state),
            macs: cache::mac_generation(&self.state),
        };
        if let Some(cache) = &mut self.state.cache {
            cache.set_epoch(epoch);
        }
        if let Some(observers) = &mut self.state.watch {
            observers.begin();
            self.drop_finished_observers();
        }
    }

    #[inline(always)]
    fn tracing(&self) -> bool {
        self.state.watch.is_some()
    }

    fn open_batches(
        &mut self,
        received: &mut Vec<Packet>,
        opened: &mut Vec<Packet>,
        pool: &mut Pool,
        mut dropped: impl FnMut(Reason),
    ) {
        let tables = self.tables.current();
        ipsec::open_batches(&mut self.state, tables, received, opened, pool, &mut dropped);
    }

    #[inline(always)]
    fn decide<T: Trace>(&mut self, batch: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        // All packets of a batch have the same ingress port.
        let Some(port) = batch.first().map(|first| first.in_port) else { return };
        let has_offload =
            self.installer.as_ref().is_some_and(|installer| installer.has_program(port));
        if has_offload && T::ON {
            self.decide_missed::<T>(batch, verdicts);
        } else {
            self.decrypt_and_decide::<T>(port, has_offload, batch, verdicts);
        }
        if let Some(installer) = &mut self.installer {
            installer.revoke_outdated(&mut self.state, self.tables.current());
        }
    }

    #[inline(always)]
    fn emit<T: Trace>(&mut self, egress: Egress, packet: &mut Packet) -> Step {
        let state = &mut self.state;
        let tables = &**self.tables.current();
        let step = walk::emit::<T>(state, tables, egress, packet);
        state.notify_observers::<T>(|observers, now| observers.emitted(egress, step, packet, now));
        if let Some(installer) = self.installer.as_mut().filter(|_| step.is_continue()) {
            installer.install_after_egress(state, tables, egress, std::slice::from_ref(packet));
        }
        step
    }

    #[inline(never)]
    fn emit_run(&mut self, egress: Egress, packets: &mut [Packet]) -> Emitted {
        let state = &mut self.state;
        let tables = &**self.tables.current();
        let port = tables.port(egress.port);
        match &port.role {
            Role::Endpoint(segment)
                if *segment == egress.segment && !nat::lan_neighbors::is_bridge_port(port) =>
            {
                match &port.policy {
                    None => Emitted::of(packets, |packet| egress::fit(port, egress, packet)),
                    Some(policy) => {
                        let emitted = cache::check_egress(state, tables, policy, egress, packets);
                        if let Some(installer) = &mut self.installer {
                            let passed = &packets[..emitted.packets];
                            installer.install_after_egress(state, tables, egress, passed);
                        }
                        emitted
                    }
                }
            }
            Role::Tunnel(tunnel) if !hub::has_rules(tables, egress.segment, port) => {
                overlay::encap::encap_batch(state, tables, port, tunnel, egress, packets)
            }
            _ => {
                Emitted::of(packets, |packet| walk::emit::<Untraced>(state, tables, egress, packet))
            }
        }
    }

    fn emit_segments(
        &mut self,
        egress: Egress,
        packet: &Packet,
        gso_plan: &Segmentation,
        first_index: usize,
        batch: &mut Packet,
    ) -> usize {
        let tables = &**self.tables.current();
        if hub::has_rules(tables, egress.segment, tables.port(egress.port)) {
            return 0;
        }
        let segments = ipsec::Segments { frame: packet.data(), gso_plan, first_index };
        overlay::encap::encrypt_gso(&self.state, tables, egress, packet, segments, batch)
            .unwrap_or(0)
    }

    #[inline(always)]
    fn flushed(&mut self) {
        if let Some(installer) = &mut self.installer {
            installer.mark_flushed();
        }
    }

    fn take_bypassed_reply(&mut self) -> bool {
        self.installer.as_mut().is_some_and(|installer| installer.take_bypassed_reply())
    }

    fn held_until(&self) -> Nanos {
        self.state.fragments.retry_at()
    }

    fn release_held(&mut self) {
        self.state.fragments.begin_retry(self.state.now);
    }

    const MIN_REPLACEMENT_LEN: usize = too_big::MIN_ERROR_LEN;

    fn replaced_by(&self, reply: &Packet) -> Option<Reason> {
        too_big::is_own_error(self.tables.current(), reply).then_some(drops::MTU_EXCEEDED)
    }

    fn lost<T: Trace>(&mut self, reason: Reason, packet: &Packet) {
        self.state.notify_observers::<T>(|observers, now| observers.lost(reason, packet, now));
    }

    #[inline(always)]
    fn copies(&self, flood: (SegmentId, List)) -> usize {
        // The last one is for the control plane.
        self.tables.current().max_egress_ports(flood) + 1
    }

    #[inline(always)]
    fn copy(&self, flood: (SegmentId, List), index: usize, packet: &Packet) -> Option<Egress> {
        let tables = self.tables.current();
        let segment = flood.0;
        let Some(port) = tables.egress_port(flood, index) else {
            let is_last = index == tables.max_egress_ports(flood);
            return is_last
                .then(|| bridge::guest::discovery_copy(&self.state, tables, segment, packet))?;
        };
        bridge::reaches(tables, segment, port, packet).then_some(Egress { port, segment })
    }

    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        self.tables.offline(wait)
    }
}
