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
//! | the FDB, and clients' next hops | is emptied when a learned address moves or is removed |
//! | state that `stateful` declares uncacheable | leaves such packets to the slow path, and is emptied when there are more of them |
//! | the payload, to answer a DNS query; the lack of an entry, in a handover | does not record that decision |
//! | the length | checks the MTU for every packet |
//! | SYN, FIN and RST; a TTL of 1; a bad IPv4 header checksum; a source that is not learned; anything from a guest's trunk, or on the way to the gateway or a relay | leaves such packets to the slow path |
//!
//! With too many misses, as in a scan or with more flows than it holds, the cache pauses. ACLs
//! then look up many packets' flows at once, the sender's in the fast path.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::flows::{Decision, DeviceId, Segment};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Emitted, Step, Untraced, Verdict};

use dataplane::wire::tcp;

pub use crate::context::flow_cache::FlowCache;
use crate::context::flow_cache::{Context, Extras, Outcome};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::nat::published;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{Reads, Witness};
use crate::tables::fdb::{Entry, Key};
use crate::tables::policy::Policy;
use crate::tables::services::{Direction, Lan, Listener};
use crate::tables::{Features, Role, Tables};
use crate::{acl, egress, stateful};

/// Whether the next packets from this ingress port should use the flow cache: they must be
/// cacheable and pass NAT or an ACL, and the cache must not be paused.
#[inline(always)]
pub(crate) fn should_use_cache(state: &mut WorkerState, from: &Origin<'_>, packets: usize) -> bool {
    stateful::has_cacheable_stage(state, from)
        && has_cacheable_role(from)
        && state.cache.as_mut().is_some_and(|cache| cache.should_use(packets))
}

#[inline(always)]
fn has_cacheable_role(from: &Origin<'_>) -> bool {
    match from.port.role {
        Role::Endpoint(_) | Role::Tunnel(_) => true,
        Role::Trunk(_) => !from.port.features.has(Features::GUEST) && from.services.is_some(),
        _ => false,
    }
}

/// A counter that invalidates the cache. It changes with the FDB and with clients' next hops. It is
/// read once per batch, so the worker that makes such a change also clears its own cache.
#[inline(always)]
pub(crate) fn mac_generation(state: &WorkerState) -> u64 {
    state.fdb.generation() + state.connections.next_hop_generation()
}

/// Rewrites a packet as the slow path would and returns its verdict, if its flow is cached and
/// `accepts` approves its egress.
#[inline(always)]
pub(crate) fn forward_cached(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
    accepts: impl FnOnce(Egress) -> bool,
) -> Option<Verdict> {
    let cache_key = Context::new(from.id, from.segment, None);
    let bytes = packet.data().len() as u64;
    state.cache.as_ref()?.replay(cache_key, packet, |outcome| {
        accepts(outcome.egress) && confirm_hit(state, tables, outcome, false, bytes)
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
    let allowed_ct_misses = u32::from(first_lookup_misses(tables, from, addresses, packet));
    let decision = walk(state, packet);
    let egress = match decision {
        // Routed packets are not cached. For them, the slow path returns `Break`.
        Continue(Verdict::Forward(egress)) | Break(Verdict::Reply(egress)) => egress,
        _ => return decision,
    };
    if has_cacheable_role(from)
        && !state.is_unrepeatable
        && has_learned(state, from, addresses)
        && !published::is_relayed(from, addresses)
        && !stateful::uncacheable_stage_reads(state, from, packet.data(), packet.layers)
    {
        let miss = Miss {
            context: Context::new(from.id, from.segment, None),
            old_headers,
            allowed_ct_misses,
            is_hairpin: decision.is_break(),
        };
        cache_decision(state, tables, &miss, packet, egress);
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
    if !state.cache.as_mut().is_some_and(|cache| cache.should_use(packets.len())) {
        return acl::deliver_batch(state, tables, policy, egress, packets);
    }
    Emitted::of(packets, |packet| {
        let cache_key = Context::new(packet.in_port, egress.segment, Some(egress.port));
        let bytes = packet.data().len() as u64;
        let is_valid = |outcome: &Outcome| confirm_hit(state, tables, outcome, true, bytes);
        if state
            .cache
            .as_ref()
            .and_then(|cache| cache.replay(cache_key, packet, is_valid))
            .is_none()
        {
            let old_headers = begin_miss(state, packet);
            egress::fit(tables.port(egress.port), egress, packet)?;
            acl::deliver_or_reject::<Untraced>(state, tables, (policy, egress), packet)?;
            let miss =
                Miss { context: cache_key, old_headers, allowed_ct_misses: 0, is_hairpin: false };
            cache_decision(state, tables, &miss, packet, egress);
        }
        Continue(())
    })
}

/// Whether the conntrack entries of a cached decision are unchanged.
fn is_conntrack_unchanged(state: &WorkerState, outcome: &Outcome) -> bool {
    let table = if outcome.extras.is_nat() { &state.connections } else { &state.flows };
    state.connections.holds(outcome.nat_witness)
        && (!has_second_entry(outcome) || table.holds(outcome.second_witness))
}

#[inline(always)]
fn has_second_entry(outcome: &Outcome) -> bool {
    outcome.second_witness.meter() != Witness::NONE.meter()
}

/// Whether a cached decision still holds. If so, the packet's bytes are added to its ACL flow and
/// its backend.
#[inline(always)]
fn confirm_hit(
    state: &WorkerState,
    tables: &Tables,
    outcome: &Outcome,
    is_received: bool,
    bytes: u64,
) -> bool {
    if !state.connections.holds(outcome.nat_witness) {
        return false;
    }
    if !has_second_entry(outcome) {
        return true;
    }
    if outcome.extras.is_empty() {
        return confirm_acl_flow(state, outcome.second_witness, is_received, bytes);
    }
    confirm_with_extras(state, tables, outcome, is_received, bytes)
}

#[inline(always)]
fn confirm_acl_flow(state: &WorkerState, flow: Witness, is_received: bool, bytes: u64) -> bool {
    let holds = state.flows.holds(flow);
    if holds {
        state.flows.add_bytes(flow.meter(), is_received, bytes);
    }
    holds
}

#[inline(never)]
fn confirm_with_extras(
    state: &WorkerState,
    tables: &Tables,
    outcome: &Outcome,
    is_received: bool,
    bytes: u64,
) -> bool {
    let holds = match outcome.extras.is_nat() {
        true => state.connections.holds(outcome.second_witness),
        false => confirm_acl_flow(state, outcome.second_witness, is_received, bytes),
    };
    if let Some(direction) = outcome.extras.counted().filter(|_| holds) {
        count_for_backend(state, tables, outcome.nat_witness, direction, bytes);
    }
    holds
}

#[inline(always)]
fn count_for_backend(
    state: &WorkerState,
    tables: &Tables,
    entry: Witness,
    direction: Direction,
    bytes: u64,
) {
    let connection = state.connections.witnessed(entry);
    if let Some(traffic) = connection.and_then(|connection| tables.traffic_of(&connection)) {
        traffic.add_bytes(state.worker, direction, bytes);
    }
}

/// A packet that has missed the cache and passed the slow path.
struct Miss {
    context: Context,
    old_headers: Option<Segment>,
    /// How many NAT lookups may have found no conntrack entry.
    allowed_ct_misses: u32,
    is_hairpin: bool,
}

/// Counts a cache miss, resets the record of conntrack lookups, and parses the packet before the
/// slow path rewrites it.
#[inline(never)]
fn begin_miss(state: &mut WorkerState, packet: &Packet) -> Option<Segment> {
    if let Some(cache) = &mut state.cache {
        cache.count_miss();
        cache.snat_reads.take();
    }
    state.connection_reads.take();
    state.flow_reads.take();
    state.is_unrepeatable = false;
    parse_mid_connection(packet)
}

/// The headers of a UDP datagram, or of a TCP segment without SYN, FIN and RST. This excludes every
/// error and reset that the slow path sends in a packet's place.
fn parse_mid_connection(packet: &Packet) -> Option<Segment> {
    let segment = Segment::parse(DeviceId::NONE, packet.data())?;
    (segment.tcp_flags & (tcp::SYN | tcp::FIN | tcp::RST) == 0).then_some(segment)
}

/// Caches the forwarding decision after a cache miss.
#[inline(never)]
fn cache_decision(
    state: &mut WorkerState,
    tables: &Tables,
    miss: &Miss,
    packet: &Packet,
    egress: Egress,
) {
    let Some(old_headers) = &miss.old_headers else { return };
    let Some(nat_witness) = witness(state.connection_reads.get(), miss.allowed_ct_misses) else {
        return;
    };
    let Some((mut is_nat, mut second_witness)) = second_witness(state) else { return };
    let connection =
        tables.lan(egress.segment).and_then(|_| state.connections.witnessed(nat_witness));
    let counted = connection.filter(|it| tables.traffic_of(it).is_some()).map(|connection| {
        let is_request = old_headers.fields.sockets()[1] == connection.service.into();
        if is_request { Direction::Request } else { Direction::Reply }
    });
    // Flows without a second entry do not pay for a test of the extras.
    if counted.is_some() && second_witness == Witness::NONE {
        (is_nat, second_witness) = (true, nat_witness);
    }
    let extras = Extras::new(is_nat, counted);
    let mtu = egress::room(tables.port(egress.port), egress.segment, packet).bytes();
    let is_hairpin = miss.is_hairpin;
    let outcome = Outcome { egress, is_hairpin, mtu, nat_witness, second_witness, extras };
    // A packet that has changed its connection's conntrack state is not typical of its flow, so it
    // is not cached.
    if is_conntrack_unchanged(state, &outcome)
        && let Some(cache) = &mut state.cache
        && let Some(new_headers) = parse_mid_connection(packet)
    {
        cache.insert(miss.context, &Decision::between(old_headers, &new_headers, mtu), outcome);
    }
}

/// The conntrack entry state that a cached decision depends on in one table; `None` if it depends
/// on several entries.
fn witness(Reads { count, last: last_witness }: Reads, allowed_misses: u32) -> Option<Witness> {
    (count <= allowed_misses + u32::from(last_witness != Witness::NONE)).then_some(last_witness)
}

/// The ACL or SNAT entry that a cached decision depends on, and whether it is the latter; `None` if
/// it depends on several.
fn second_witness(state: &WorkerState) -> Option<(bool, Witness)> {
    let acl_witness = witness(state.flow_reads.get(), 0)?;
    match witness(state.cache.as_ref()?.snat_reads.get(), 0)? {
        Witness::NONE => Some((false, acl_witness)),
        snat_witness => (acl_witness == Witness::NONE).then_some((true, snat_witness)),
    }
}

/// Whether NAT's first lookup of a packet misses until the tables change. A bridged packet is looked
/// up as a backend's reply, and one for the gateway as a request.
fn first_lookup_misses(
    tables: &Tables,
    from: &Origin<'_>,
    addresses: MacAddresses,
    packet: &Packet,
) -> bool {
    let Some((services, headers)) = from.services.zip(Headers::of(packet)) else { return false };
    let Some(ends) = Ends::read(packet.data(), &headers) else { return false };
    let [source, destination] = [ends.source, ends.destination]
        .map(|socket| Listener { protocol: headers.protocol, socket });
    let bridge_mac = services.lan().and_then(Lan::bridge_mac);
    let is_for_gateway = addresses.destination == from.gateway_mac
        || bridge_mac.is_some_and(|mac| mac.to_u64() == addresses.destination);
    if is_for_gateway {
        services.find(destination).is_none()
            && !services.has_backend(destination)
            && !tables.is_entry(ends.destination.address)
    } else {
        !services.has_backend(source)
    }
}

/// Whether the sender's later frames in this second need no MAC learning.
fn has_learned(state: &WorkerState, from: &Origin<'_>, addresses: MacAddresses) -> bool {
    let entry = Entry { port: from.id, generation: from.port.generation };
    let is_fresh = |key| state.fdb.is_fresh(key, entry, state.tick);
    !from.port.learns || Key::of_word(from.segment, addresses.source).is_some_and(is_fresh)
}
