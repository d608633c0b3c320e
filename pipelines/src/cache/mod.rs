//! A worker's flow cache: repeats the walk's decision for the later packets of a TCP or UDP flow that
//! passes NAT or an ACL.
//!
//! As for [offload](crate::offload), a [`Decision`] is a packet's headers before and after its walk. It is
//! repeated only while all that the walk has read is unchanged, so results are the same with and without the cache:
//!
//! | the walk reads | the cache |
//! |---|---|
//! | addresses, ports, DSCP, ingress port | has them in its key |
//! | the tables and the clock's second | is emptied when they change |
//! | conntrack entries | compares their state words for every packet |
//! | state without a witness, by the declarations in `stateful` | leaves such packets to the walk, and is emptied when there are more of them |
//! | the length | checks the MTU for every packet |
//! | SYN, FIN and RST; a TTL of 1; a bad IPv4 header checksum; learned MAC addresses; anything on the way to the gateway or a relay | leaves such packets to the walk |
//!
//! With too many misses, as in a scan or with more flows than it holds, the cache pauses.

mod compiled;
mod table;

use std::ops::ControlFlow::Continue;

use dataplane::flows::{Decision, DeviceId, Segment};
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Emitted, Step, Untraced, Verdict};
use dataplane::publish::Generation;
use dataplane::time::Tick;
use dataplane::wire::tcp;

use self::compiled::{V4_WORDS, V6_WORDS};
use self::table::{CAPACITY, Context, Outcome, Table};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::nat::published;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{Reads, Witness};
use crate::tables::fdb::Key;
use crate::tables::policy::Policy;
use crate::tables::services::Listener;
use crate::tables::{Role, Tables};
use crate::{acl, egress, stateful};

/// The cache pauses if a third of this many lookups miss. A miss costs up to as much as a hit saves,
/// and the conntrack prefetch.
const WINDOW: u32 = 4 * CAPACITY;
/// The packets of a pause. At most 0.5 % of all packets then pay for a miss.
const PAUSE: u32 = 64 * WINDOW;

/// The decisions that one worker has recorded.
#[derive(Default)]
pub struct FlowCache {
    v4: Table<V4_WORDS>,
    v6: Table<V6_WORDS>,
    /// The tables, the second and the [`stateful::unwitnessed_generation`] that they hold for.
    epoch: Option<(Generation, Tick, u64)>,
    /// Of the current window.
    lookups: u32,
    misses: u32,
    /// Packets until the end of the pause.
    pause: u32,
    /// Of earlier windows.
    hits: u64,
}

impl FlowCache {
    /// The number of decisions that it has repeated.
    pub fn hits(&self) -> u64 {
        self.hits + u64::from(self.lookups - self.misses)
    }

    /// Starts a batch.
    #[inline(always)]
    pub(crate) fn begin(&mut self, epoch: (Generation, Tick, u64)) {
        if self.epoch != Some(epoch) {
            self.epoch = Some(epoch);
            self.clear();
        }
    }

    #[inline(always)]
    pub(crate) fn clear(&mut self) {
        self.v4.clear();
        self.v6.clear();
    }

    /// Whether the next packets are to be looked up.
    #[inline(always)]
    pub(crate) fn admits(&mut self, packets: usize) -> bool {
        let packets = u32::try_from(packets).unwrap_or(WINDOW);
        if self.lookups >= WINDOW || self.misses > WINDOW / 3 {
            self.end_window();
        }
        if self.pause > 0 {
            self.pause = self.pause.saturating_sub(packets);
            return false;
        }
        self.lookups += packets;
        true
    }

    #[cold]
    fn end_window(&mut self) {
        self.pause = if self.misses > WINDOW / 3 { PAUSE } else { 0 };
        (self.hits, self.lookups, self.misses) = (self.hits(), 0, 0);
    }

    /// Repeats the decision for a packet, if there is one and `holds` confirms it.
    #[inline(always)]
    fn replay(
        &self,
        context: Context,
        packet: &mut Packet,
        holds: impl FnOnce(&Outcome) -> bool,
    ) -> Option<Egress> {
        match packet.layers.kind {
            Kind::Ipv4 => self.v4.replay(context, packet, holds),
            Kind::Ipv6 => self.v6.replay(context, packet, holds),
            _ => None,
        }
    }

    fn insert(&mut self, context: Context, decision: &Decision, outcome: Outcome) {
        if decision.matched.sockets()[0].is_ipv4() {
            self.v4.insert(context, decision, outcome);
        } else {
            self.v6.insert(context, decision, outcome);
        }
    }
}

/// Whether so many packets of an origin are to be looked up: they cost more than that, and may be cached.
#[inline(always)]
pub(crate) fn admits(state: &mut WorkerState, from: &Origin<'_>, packets: usize) -> bool {
    stateful::has_witnessed_stage(state, from)
        && is_static(from)
        && state.cache.as_mut().is_some_and(|cache| cache.admits(packets))
}

#[inline(always)]
fn is_static(from: &Origin<'_>) -> bool {
    !from.port.learns && matches!(from.port.role, Role::Endpoint(_) | Role::Tunnel(_))
}

/// Rewrites a packet as the walk would and returns its way out, if its flow is cached and `takes` accepts that way.
#[inline(always)]
pub(crate) fn forward(
    state: &WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
    takes: impl FnOnce(Egress) -> bool,
) -> Option<Egress> {
    let context = Context::new(from.id, from.segment, None);
    state
        .cache
        .as_ref()?
        .replay(context, packet, |outcome| is_current(state, outcome) && takes(outcome.way))
}

/// Walks a packet that has missed, and records the decision if it can be repeated.
#[inline(never)]
pub(crate) fn record(
    state: &mut WorkerState,
    tables: &Tables,
    (from, addresses): (&Origin<'_>, MacAddresses),
    packet: &mut Packet,
    walk: impl FnOnce(&mut WorkerState, &mut Packet) -> Step<Verdict>,
) -> Step<Verdict> {
    let before = miss(state, packet);
    let absences = u32::from(is_from_no_backend(from, addresses, packet));
    let step = walk(state, packet);
    // All but a bridged packet end the walk early.
    if let Continue(Verdict::Forward(way)) = step
        && is_static(from)
        && !published::is_from_host(from, addresses)
        && !stateful::reads_unwitnessed(state, from, packet.data(), packet.layers)
        && configured_port(tables, way.segment, packet) == Some(way.port)
    {
        let context = Context::new(from.id, from.segment, None);
        insert(state, tables, (context, absences), (before, packet), way);
    }
    step
}

/// The MTU check and [`acl::deliver`] for a run of packets, with the cache.
#[inline(never)]
pub(crate) fn deliver(
    state: &mut WorkerState,
    tables: &Tables,
    (policy, way): (&Policy, Egress),
    packets: &mut [Packet],
) -> Emitted {
    let check = |state: &mut WorkerState, packet: &Packet| {
        egress::fit(tables.port(way.port), way, packet)?;
        acl::deliver::<Untraced>(state, tables, (policy, way), packet)
    };
    if !state.cache.as_mut().is_some_and(|cache| cache.admits(packets.len())) {
        return Emitted::of(packets, |packet| check(state, packet));
    }
    Emitted::of(packets, |packet| {
        let context = Context::new(packet.in_port, way.segment, Some(way.port));
        let holds = |outcome: &Outcome| is_current(state, outcome);
        if state.cache.as_ref().and_then(|cache| cache.replay(context, packet, holds)).is_none() {
            let before = miss(state, packet);
            check(state, packet)?;
            insert(state, tables, (context, 0), (before, packet), way);
        }
        Continue(())
    })
}

#[inline(always)]
fn is_current(state: &WorkerState, outcome: &Outcome) -> bool {
    state.connections.holds(outcome.connection) && state.flows.holds(outcome.flow)
}

/// Counts a miss, and starts a recording.
#[inline(never)]
fn miss(state: &mut WorkerState, packet: &Packet) -> Option<Segment> {
    if let Some(cache) = &mut state.cache {
        cache.misses += 1;
    }
    state.connection_reads.take();
    state.flow_reads.take();
    let is_steady = |own: &Segment| own.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) == 0;
    Segment::parse(DeviceId::NONE, packet.data()).filter(is_steady)
}

/// Ends a recording. `absences` is the number of NAT lookups that are allowed to have found nothing.
#[inline(never)]
fn insert(
    state: &mut WorkerState,
    tables: &Tables,
    (context, absences): (Context, u32),
    (before, packet): (Option<Segment>, &Packet),
    way: Egress,
) {
    let reads =
        witness(state.connection_reads.get(), absences).zip(witness(state.flow_reads.get(), 0));
    let outcome = reads.map(|(connection, flow)| Outcome { way, connection, flow });
    // A packet that has changed a state word is no pattern for others.
    if let Some(outcome) = outcome.filter(|outcome| is_current(state, outcome))
        && let Some(cache) = &mut state.cache
        && let Some(before) = before
        && let Some(after) = Segment::parse(DeviceId::NONE, packet.data())
    {
        let mtu = egress::room(tables.port(way.port), way.segment, packet).bytes();
        cache.insert(context, &Decision::between(&before, &after, mtu), outcome);
    }
}

/// What a decision depends on in one conntrack table; `None` if that is more than one state word.
fn witness(Reads { count, last }: Reads, absences: u32) -> Option<Witness> {
    (count <= absences + u32::from(last != Witness::NONE)).then_some(last)
}

/// Whether NAT's first lookup is for a backend's reply, and the sender is no backend. No such connection
/// can be created under these tables.
fn is_from_no_backend(from: &Origin<'_>, addresses: MacAddresses, packet: &Packet) -> bool {
    let sender = || {
        let headers = Headers::of(packet)?;
        let socket = Ends::read(packet.data(), &headers)?.source;
        Some(Listener { protocol: headers.protocol, socket })
    };
    addresses.destination != from.gateway_mac
        && from.services.is_some_and(|all| sender().is_some_and(|own| !all.has_backend(own)))
}

/// The port of a packet's destination MAC address, unless that is a learned one.
fn configured_port(tables: &Tables, segment: SegmentId, packet: &Packet) -> Option<PortId> {
    let destination = MacAddr(*packet.data().first_chunk()?);
    tables.stations.find(Key::new(segment, destination)?)
}
