//! A worker's flow cache: repeats the slow path's decision for the later packets of a TCP or UDP
//! flow that passes NAT or an ACL.
//!
//! As for [offload](crate::offload), a [`Decision`] is a packet's headers before and after the slow
//! path. It is repeated only while all that the slow path has read is unchanged, so results are the
//! same with and without the cache:
//!
//! | the slow path reads | the cache |
//! |---|---|
//! | addresses, ports, DSCP, ingress port | has them in its key |
//! | the tables and the clock's second | is emptied when they change |
//! | conntrack entries | compares their state words for every packet |
//! | state that `stateful` declares uncacheable | leaves such packets to the slow path, and is emptied when there are more of them |
//! | the length | checks the MTU for every packet |
//! | SYN, FIN and RST; a TTL of 1; a bad IPv4 header checksum; learned MAC addresses; anything on the way to the gateway or a relay | leaves such packets to the slow path |
//!
//! With too many misses, as in a scan or with more flows than it holds, the cache pauses.

use std::ops::ControlFlow::Continue;

use dataplane::flows::{Decision, DeviceId, Segment};
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Emitted, Step, Untraced, Verdict};

use dataplane::wire::tcp;

pub use crate::context::flow_cache::FlowCache;
use crate::context::flow_cache::{Context, Outcome};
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

/// Whether the next packets from this ingress port should use the flow cache: they must be
/// cacheable and pass NAT or an ACL, and the cache must not be paused.
#[inline(always)]
pub(crate) fn should_use_cache(state: &mut WorkerState, from: &Origin<'_>, packets: usize) -> bool {
    stateful::has_cacheable_stage(state, from)
        && has_static_macs(from)
        && state.cache.as_mut().is_some_and(|cache| cache.should_use(packets))
}

#[inline(always)]
fn has_static_macs(from: &Origin<'_>) -> bool {
    !from.port.learns && matches!(from.port.role, Role::Endpoint(_) | Role::Tunnel(_))
}

/// Rewrites a packet as the slow path would and returns its egress, if its flow is cached and
/// `accepts` approves that egress.
#[inline(always)]
pub(crate) fn forward_cached(
    state: &WorkerState,
    from: &Origin<'_>,
    packet: &mut Packet,
    accepts: impl FnOnce(Egress) -> bool,
) -> Option<Egress> {
    let cache_key = Context::new(from.id, from.segment, None);
    let bytes = packet.data().len() as u64;
    state.cache.as_ref()?.replay(cache_key, packet, |outcome| {
        accepts(outcome.egress) && confirm_hit(state, outcome, false, bytes)
    })
}

/// Passes a packet that missed the cache through the slow path, and caches the forwarding decision
/// if it can be repeated.
#[inline(never)]
pub(crate) fn decide_and_cache(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &mut Packet,
    walk: impl FnOnce(&mut WorkerState, &mut Packet) -> Step<Verdict>,
) -> Step<Verdict> {
    let old_headers = begin_miss(state, packet);
    let allowed_ct_misses = u32::from(is_from_non_backend(from, addresses, packet));
    let decision = walk(state, packet);
    // Only bridged packets are cached. For all others, the slow path returns `Break`.
    if let Continue(Verdict::Forward(egress)) = decision
        && has_static_macs(from)
        && !published::is_relayed(from, addresses)
        && !stateful::uncacheable_stage_reads(state, from, packet.data(), packet.layers)
        && configured_port(tables, egress.segment, packet) == Some(egress.port)
    {
        let cache_key = Context::new(from.id, from.segment, None);
        cache_decision(state, tables, cache_key, allowed_ct_misses, old_headers, packet, egress);
    }
    decision
}

/// Applies the MTU check and the receiver's ACL ([`acl::deliver`]) to packets for one port,
/// skipping both on a flow cache hit.
#[inline(never)]
pub(crate) fn check_egress(
    state: &mut WorkerState,
    tables: &Tables,
    policy: &Policy,
    egress: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let check_uncached = |state: &mut WorkerState, packet: &mut Packet| {
        egress::fit(tables.port(egress.port), egress, packet)?;
        acl::deliver_or_reject::<Untraced>(state, tables, (policy, egress), packet)
    };
    if !state.cache.as_mut().is_some_and(|cache| cache.should_use(packets.len())) {
        acl::prefetch(&state.flows, egress.port, packets);
        return Emitted::of(packets, |packet| check_uncached(state, packet));
    }
    Emitted::of(packets, |packet| {
        let cache_key = Context::new(packet.in_port, egress.segment, Some(egress.port));
        let bytes = packet.data().len() as u64;
        let is_valid = |outcome: &Outcome| confirm_hit(state, outcome, true, bytes);
        if state
            .cache
            .as_ref()
            .and_then(|cache| cache.replay(cache_key, packet, is_valid))
            .is_none()
        {
            let old_headers = begin_miss(state, packet);
            check_uncached(state, packet)?;
            cache_decision(state, tables, cache_key, 0, old_headers, packet, egress);
        }
        Continue(())
    })
}

#[inline(always)]
fn is_conntrack_unchanged(state: &WorkerState, outcome: &Outcome) -> bool {
    state.connections.holds(outcome.nat_witness) && state.flows.holds(outcome.acl_witness)
}

/// Whether a cached decision still holds. If so, the packet's bytes are added to its ACL flow.
#[inline(always)]
fn confirm_hit(state: &WorkerState, outcome: &Outcome, is_received: bool, bytes: u64) -> bool {
    if !is_conntrack_unchanged(state, outcome) {
        return false;
    }
    let meter = outcome.acl_witness.meter();
    if meter != Witness::NONE.meter() {
        state.flows.add_bytes(meter, is_received, bytes);
    }
    true
}

/// Counts a cache miss, resets the record of conntrack lookups, and parses the packet before the
/// slow path rewrites it.
#[inline(never)]
fn begin_miss(state: &mut WorkerState, packet: &Packet) -> Option<Segment> {
    if let Some(cache) = &mut state.cache {
        cache.count_miss();
    }
    state.connection_reads.take();
    state.flow_reads.take();
    let is_mid_connection =
        |segment: &Segment| segment.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) == 0;
    Segment::parse(DeviceId::NONE, packet.data()).filter(is_mid_connection)
}

/// Caches the forwarding decision after a cache miss. At most `allowed_misses` NAT lookups may have
/// found no conntrack entry.
#[inline(never)]
fn cache_decision(
    state: &mut WorkerState,
    tables: &Tables,
    context: Context,
    allowed_misses: u32,
    old_headers: Option<Segment>,
    packet: &Packet,
    egress: Egress,
) {
    let witnesses = witness(state.connection_reads.get(), allowed_misses)
        .zip(witness(state.flow_reads.get(), 0));
    let outcome =
        witnesses.map(|(nat_witness, acl_witness)| Outcome { egress, nat_witness, acl_witness });
    // A packet that has changed its connection's conntrack state is not typical of its flow, so it
    // is not cached.
    if let Some(outcome) = outcome.filter(|outcome| is_conntrack_unchanged(state, outcome))
        && let Some(cache) = &mut state.cache
        && let Some(old_headers) = old_headers
        && let Some(new_headers) = Segment::parse(DeviceId::NONE, packet.data())
    {
        let mtu = egress::room(tables.port(egress.port), egress.segment, packet).bytes();
        cache.insert(context, &Decision::between(&old_headers, &new_headers, mtu), outcome);
    }
}

/// The conntrack entry state that a cached decision depends on in one table; `None` if it depends
/// on several entries.
fn witness(Reads { count, last: last_witness }: Reads, allowed_misses: u32) -> Option<Witness> {
    (count <= allowed_misses + u32::from(last_witness != Witness::NONE)).then_some(last_witness)
}

/// Whether a packet is bridged and its sender is not a backend. NAT's lookup of it as a reply then
/// misses until the tables change.
fn is_from_non_backend(from: &Origin<'_>, addresses: MacAddresses, packet: &Packet) -> bool {
    let source_listener = || {
        let headers = Headers::of(packet)?;
        let socket = Ends::read(packet.data(), &headers)?.source;
        Some(Listener { protocol: headers.protocol, socket })
    };
    addresses.destination != from.gateway_mac
        && from.services.is_some_and(|services| {
            source_listener().is_some_and(|listener| !services.has_backend(listener))
        })
}

/// The port of a packet's destination MAC address, unless that is a learned one.
fn configured_port(tables: &Tables, segment: SegmentId, packet: &Packet) -> Option<PortId> {
    let destination = MacAddr(*packet.data().first_chunk()?);
    tables.stations.find(Key::new(segment, destination)?)
}
