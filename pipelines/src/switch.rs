//! The pipeline as the worker loop calls it: runs the decrypt, parse, prefetch and walk passes over
//! a batch, with one worker's state and table snapshot.

use std::ops::ControlFlow;

use dataplane::drops::Reason;
use dataplane::ids::SegmentId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, List, Pipeline, Step, Trace, Untraced, Verdict};
use dataplane::publish::Subscriber;
use dataplane::sync::Arc;
use dataplane::time::Nanos;

use crate::context::classify;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::observe::capture::Recorder;
use crate::observe::observers::Observers;
use crate::observe::trace::Tracer;
use crate::offload::Installer;
use crate::packet::parse::MacAddresses;
use crate::tables::Tables;
use crate::{bridge, cache, ipsec, nat, overlay, walk};

/// Packets to be walked, and behind them one whose way has ended, with those that follow it.
type Run<'p> = (&'p mut [Packet], Option<(Verdict, &'p mut [Packet])>);

/// The variants of the walk, each compiled into a loop of its own.
const PLAIN: u8 = 0;
const RULED: u8 = 1;
const CACHED: u8 = 2;

/// The decisions of one worker.
pub struct Switch {
    state: WorkerState,
    tables: Subscriber<Tables>,
    installer: Option<Box<Installer>>,
}

impl Switch {
    /// Decides by `tables` from now on.
    pub fn new(state: WorkerState, tables: Subscriber<Tables>) -> Self {
        let state = WorkerState { worker: tables.worker(), cache: Some(Box::default()), ..state };
        Self { state, tables, installer: None }
    }

    /// What offloads flows to the kernel, if anything does.
    pub fn installer(&mut self) -> &mut Option<Box<Installer>> {
        &mut self.installer
    }

    /// Makes every packet take the whole walk, for comparisons.
    pub fn disable_cache(&mut self) {
        self.state.cache = None;
    }

    /// What the worker keeps.
    pub fn state(&self) -> &WorkerState {
        &self.state
    }

    /// Follows packets, or no longer.
    pub fn follow(&mut self, teller: Option<Tracer>) {
        self.watch(|watch| watch.teller = teller);
    }

    /// Takes copies of packets, or no longer; gives back what took them before, so that its memory
    /// is freed elsewhere.
    pub fn record(&mut self, recorder: Option<Recorder>) -> Option<Recorder> {
        self.watch(|watch| std::mem::replace(&mut watch.recorder, recorder))
    }

    fn watch<R>(&mut self, change: impl FnOnce(&mut Observers) -> R) -> R {
        let watch = self.state.watch.get_or_insert_default();
        let result = change(watch);
        self.state.watch.take_if(|watch| watch.is_empty());
        // Observers see every packet: a worker that has one installs no flows.
        if let Some(installer) = self.installer.as_mut().filter(|_| self.state.watch.is_some()) {
            installer.revoke_all(&mut self.state, self.tables.current());
        }
        result
    }

    /// The tables that the last batch was walked with.
    pub fn tables(&self) -> &Arc<Tables> {
        self.tables.current()
    }

    /// Opens what came in sealed, up to the first packet that is refused. Answers the packets before
    /// that, its verdict, and those behind it, which are still to be opened.
    #[inline(never)]
    fn open<'p, T: Trace>(&mut self, part: &'p mut [Packet]) -> Run<'p> {
        for open in 0..part.len() {
            let tables = self.tables.current();
            let step = ipsec::open::<T>(&mut self.state, tables, &mut part[open]);
            if let ControlFlow::Break(verdict) = step {
                let (run, rest) = part.split_at_mut(open);
                return (run, Some((verdict, &mut rest[1..])));
            }
        }
        (part, None)
    }

    /// Decides about packets that are as the walk knows them.
    #[inline(always)]
    fn walk<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        let Some(first) = part.first() else { return };
        let (state, tables) = (&mut self.state, &**self.tables.current());
        let mut origin = Origin::of(tables, first);
        // Costs 4 cycles per packet with warm caches, and saves 50 to 100 with cold ones.
        part.iter().for_each(Packet::prefetch);
        let mut addresses = std::mem::take(&mut state.addresses);
        addresses.clear();
        addresses.extend(part.iter_mut().map(|packet| {
            if origin.follow(tables, packet) {
                classify::classify(state, tables, &origin, packet)
            } else {
                classify::classify_inside(state, tables, &origin, packet)
            }
        }));
        let is_cached = !T::ON
            && cache::is_useful(&origin)
            && state.cache.as_mut().is_some_and(|cache| cache.admits(part.len()));
        let looks = !is_cached && origin.services.is_some() && !origin.has_turned();
        if looks {
            nat::prefetch(state, &origin, part, &addresses);
        }
        if is_cached {
            walk_cached(state, tables, &mut origin, (part, &addresses, looks), verdicts);
        } else if origin.is_ruled() {
            walk_ruled::<T>(state, tables, &mut origin, (part, &addresses, looks), verdicts);
        } else {
            walk_each::<T, PLAIN>(state, tables, &mut origin, (part, &addresses, looks), verdicts);
        }
        state.addresses = addresses;
    }
}

/// Packets with what classifying has left of them, and whether hints for their connections are there.
type Classified<'p> = (&'p mut [Packet], &'p [MacAddresses], bool);

/// Packets of which some come from ports with a policy. On its own, so that the others pay nothing for it.
/// Testing for a policy per packet instead costs every port 2 to 4 % more instructions, because
/// more values stay live across calls.
#[inline(never)]
fn walk_ruled<'t, T: Trace>(
    state: &mut WorkerState,
    tables: &'t Tables,
    origin: &mut Origin<'t>,
    packets: Classified<'_>,
    verdicts: &mut Vec<Verdict>,
) {
    walk_each::<T, RULED>(state, tables, origin, packets, verdicts);
}

#[inline(never)]
fn walk_cached<'t>(
    state: &mut WorkerState,
    tables: &'t Tables,
    origin: &mut Origin<'t>,
    packets: Classified<'_>,
    verdicts: &mut Vec<Verdict>,
) {
    walk_each::<Untraced, CACHED>(state, tables, origin, packets, verdicts);
}

#[inline(always)]
fn walk_each<'t, T: Trace, const VARIANT: u8>(
    state: &mut WorkerState,
    tables: &'t Tables,
    origin: &mut Origin<'t>,
    (part, addresses, looks): Classified<'_>,
    verdicts: &mut Vec<Verdict>,
) {
    let (mixed, seals) = (origin.has_turned(), state.seals);
    let packets = part.iter_mut().zip(addresses).enumerate();
    verdicts.extend(packets.map(|(index, (packet, &addresses))| {
        if mixed {
            origin.follow(tables, packet);
        }
        if looks {
            state.hint = state.hints[index];
        }
        state.watched::<T>(|watch, now| watch.enter(packet, origin.id, now));
        let end = match VARIANT {
            PLAIN => walk::walk::<T, false>(state, tables, origin, addresses, packet),
            RULED => walk::walk::<T, true>(state, tables, origin, addresses, packet),
            _ => walk::walk_cached(state, tables, origin, addresses, packet),
        };
        let (ControlFlow::Continue(verdict) | ControlFlow::Break(verdict)) = end;
        state.watched::<T>(|watch, _| watch.decided(verdict));
        if seals {
            // ESP's header and trailer go into cold cache lines, which the cipher then reads. For
            // cleartext this prefetch only costs cycles.
            packet.prefetch_surroundings();
        }
        verdict
    }));
}

impl Pipeline for Switch {
    #[inline(always)]
    fn begin(&mut self, now: Nanos) {
        self.tables.refresh();
        self.state.now = now;
        self.state.tick = now.tick();
        if let Some(cache) = &mut self.state.cache {
            cache.begin(self.tables.generation(), self.state.tick);
        }
        if let Some(watch) = &mut self.state.watch {
            watch.begin();
            self.state.watch.take_if(|watch| watch.is_empty());
        }
    }

    #[inline(always)]
    fn tracing(&self) -> bool {
        self.state.watch.is_some()
    }

    #[inline(always)]
    fn decide<T: Trace>(&mut self, part: &mut [Packet], verdicts: &mut Vec<Verdict>) {
        // All packets of a part come in by one port.
        let Some(port) = part.first().map(|first| first.in_port) else { return };
        if let Some(installer) = self.installer.as_mut().filter(|own| !T::ON && own.covers(port)) {
            return installer.decide(&mut self.state, self.tables.current(), part, verdicts);
        }
        let sealed = self.tables.current().opens(port);
        let mut part = part;
        loop {
            let (run, refused) = if sealed { self.open::<T>(part) } else { (part, None) };
            self.walk::<T>(run, verdicts);
            let Some((verdict, rest)) = refused else { return };
            verdicts.push(verdict);
            part = rest;
        }
    }

    #[inline(always)]
    fn emit<T: Trace>(&mut self, egress: Egress, packet: &mut Packet) -> Step {
        let (state, tables) = (&mut self.state, &**self.tables.current());
        let step = walk::emit::<T>(state, tables, egress, packet);
        state.watched::<T>(|watch, now| watch.emitted(egress, step, packet, now));
        step
    }

    #[inline(always)]
    fn complete(&mut self, packets: &mut [Packet]) {
        self.state.seals = !self.state.unsealed.is_empty();
        if self.state.seals {
            // Encrypting after the whole batch has its headers saves about 75 cycles per short
            // packet: the cipher does not wait for stores that are still in flight.
            overlay::complete(&mut self.state, self.tables.current(), packets);
        }
    }

    #[inline(always)]
    fn flushed(&mut self) {
        if let Some(installer) = &mut self.installer {
            installer.flushed();
        }
    }

    fn lost<T: Trace>(&mut self, reason: Reason, packet: &Packet) {
        self.state.watched::<T>(|watch, now| watch.lost(reason, packet, now));
    }

    #[inline(always)]
    fn copies(&self, flood: (SegmentId, List)) -> usize {
        self.tables.current().ways(flood)
    }

    #[inline(always)]
    fn copy(&self, flood: (SegmentId, List), index: usize, packet: &Packet) -> Option<Egress> {
        let tables = self.tables.current();
        let (port, segment) = (tables.way(flood, index)?, flood.0);
        bridge::reaches(tables, port, packet).then_some(Egress { port, segment })
    }

    fn offline<R>(&mut self, wait: impl FnOnce() -> R) -> R {
        self.tables.offline(wait)
    }
}
