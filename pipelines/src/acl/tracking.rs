//! The conntrack entries of the flows that ACLs have allowed.

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::Trace;
use dataplane::wire::{protocol, tcp};

use super::evaluate::{Acls, Tuple, Version};
use super::reject::REJECTED;
use super::{Outcome, proxied};
use crate::context::state::WorkerState;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::rewrite::Ends;
use crate::tables::Tables;
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Reads, Target, probe,
};
use crate::tables::policy::{Direction, Mode};

/// Allows a packet that belongs to an allowed flow or starts one. Updates the flow's entry.
#[inline(always)]
pub(super) fn track_flow<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    packet: &Tuple,
    step: FlowStep,
) -> Outcome {
    let Tuple { port, direction, protocol, ends, .. } = *packet;
    let FlowStep { flags, bytes, .. } = step;
    let is_syn = is_syn(flags);
    let found = find_flow_inline(state, port, protocol, &ends);
    if found.is_some_and(|found| continue_flow(state, acls.version(), found, step)) {
        state.trace::<T>(|| TraceEvent::Followed);
        return Outcome::Allow;
    }
    let (is_original, earlier_stamp) = match found {
        // Flow offload's synthetic packets must not create a conntrack entry or increment a rule's
        // hit counter.
        entry if probe::is_inspecting() || probe::is_probing() && entry.is_none() => {
            return Outcome::Drop;
        }
        Some((entry, _))
            if entry.connection.mac == REJECTED
                && direction == Direction::Sent
                && flags & tcp::RST != 0 =>
        {
            return Outcome::allow_if(entry.end());
        }
        // A connection that is older than the rules waits for its initiator's next segment, if that
        // may name a proxy's client.
        Some((entry, false))
            if entry.connection.mac == UNEVALUATED
                && direction == Direction::Sent
                && !is_syn
                && proxied::may_be_proxied(acls.tables, port, ends.destination.address) =>
        {
            return Outcome::Allow;
        }
        // The rules have changed, so evaluate the flow again from its initiator's side. A denied
        // flow stays tracked, so that a reply is not taken for a new flow.
        Some((entry, is_original)) if !is_syn => (is_original, Some(entry.connection.mac)),
        // Taking this for a reply would let a server that may accept any client send to any
        // address.
        None if direction == Direction::Sent && acls.is_strict() => (true, None),
        // The roles of a mid-stream TCP segment without a conntrack entry are guessed, unless it is
        // from a proxy.
        None if protocol == protocol::TCP
            && !is_syn
            && packet.client.is_none()
            && !acls.needs_tracked_flows() =>
        {
            (likely_roles(&ends).1, None)
        }
        _ => (true, None),
    };
    let mut opening = packet.first_of_flow(is_original);
    if earlier_stamp.is_some() && opening.client.is_none() {
        opening.client = proxied::tracked_client(state, packet);
    }
    let judgement = acls.judge_flow::<T>(state, &opening, earlier_stamp);
    if !judgement.allows && acls.mode() == Mode::Enforce {
        acls.log(state, &opening, judgement, None, false);
        let is_first = is_original && (is_syn || protocol != protocol::TCP);
        let rejects = acls.rejects(judgement, is_first && direction == Direction::Sent);
        return if rejects { Outcome::Reject } else { Outcome::Drop };
    }
    store_flow(
        state,
        acls.tables,
        packet,
        (&opening, is_original),
        flags,
        acls.version().stamp(opening.direction, judgement.domain),
    );
    if acls.log_writer().is_some() {
        let meter = find_flow(state, port, protocol, &opening.ends).map(|(entry, _)| entry.meter());
        let is_new = earlier_stamp.is_none_or(|stamp| stamp == UNEVALUATED);
        if is_new || !judgement.allows || acls.mode() == Mode::Observe {
            acls.log(state, &opening, judgement, meter, is_new);
        }
        if let Some(meter) = meter {
            state.flows.add_bytes(meter, direction == Direction::Received, bytes);
        }
    }
    Outcome::Allow
}

/// What a packet adds to its flow.
#[derive(Clone, Copy)]
pub(super) struct FlowStep {
    direction: Direction,
    /// The TCP flags; zero if the packet is not TCP.
    flags: u8,
    bytes: u64,
}

impl FlowStep {
    #[inline(always)]
    pub(super) fn of(packet: &Packet, direction: Direction, flags: u8) -> Self {
        let bytes = if probe::is_probing() { 0 } else { packet.len() as u64 };
        Self { direction, flags, bytes }
    }
}

/// Updates a flow's entry for a packet, if the current rules have allowed the flow. Otherwise it
/// changes nothing, and returns false.
#[inline(always)]
pub(super) fn continue_flow(
    state: &WorkerState,
    version: Version,
    (entry, is_original): (Found<'_>, bool),
    FlowStep { direction, flags, bytes }: FlowStep,
) -> bool {
    let initial_direction = if is_original { direction } else { direction.opposite() };
    // A SYN never counts as a reply. Otherwise an attacker could open a connection by reversing an
    // allowed flow's tuple.
    let continues = version.is_current(entry.connection.mac, initial_direction)
        && (!is_syn(flags) || is_original && !entry.phase().is_closed());
    if continues {
        entry.update(Event::of(flags, is_original), state.tick);
        state.flows.add_bytes(entry.meter(), direction == Direction::Received, bytes);
    }
    continues
}

#[inline(always)]
const fn is_syn(flags: u8) -> bool {
    flags & (tcp::SYN | tcp::ACK) == tcp::SYN
}

/// Tracks the flow of a packet that has passed the rules. `opening` is the flow's first packet.
#[inline(always)]
fn store_flow(
    state: &WorkerState,
    tables: &Tables,
    packet: &Tuple,
    (opening, is_original): (&Tuple, bool),
    flags: u8,
    stamp: MacAddr,
) {
    let Tuple { port, protocol, ends, .. } = *packet;
    if let Some((entry, was_original)) = find_flow(state, port, protocol, &ends) {
        if was_original == is_original && proxied::client_of(&entry.connection) == opening.client {
            entry.set_mac(stamp);
            entry.update(Event::of(flags, is_original), state.tick);
            return;
        }
        entry.end();
    }
    if tables.has_acl_flow_quota(port) {
        // If the table is full or busy, the flow's next packet is evaluated again.
        let mut connection = flow_entry(port, protocol, &opening.ends, stamp);
        connection.backend = opening.client.unwrap_or(connection.backend);
        let inserted = state.flows.insert(&connection, state.tick);
        state.balancing.allowed.add(u64::from(matches!(inserted, Inserted::New(_))));
    }
}

/// The stamp of a flow that no rules have seen.
pub(super) const UNEVALUATED: MacAddr = MacAddr::BROADCAST;

/// Builds the conntrack entry of a flow that the ACL allows. The entry's segment field holds the
/// endpoint's port ID.
pub(super) fn flow_entry(
    port: PortId,
    protocol: u8,
    ends: &Ends,
    ruleset_hash: MacAddr,
) -> Connection {
    let Ends { source: client, destination } = *ends;
    Connection {
        segment: SegmentId(port.0),
        protocol,
        client,
        source: client.port,
        service: destination,
        backend: destination,
        mac: ruleset_hash,
        idle: IdleTimeout::of(protocol),
    }
}

#[inline(always)]
pub(super) const fn flow_lookup(
    port: PortId,
    protocol: u8,
    [client, server]: [Socket; 2],
) -> Lookup {
    Lookup { segment: SegmentId(port.0), protocol, client, direction: Target::ToService(server) }
}

/// A packet's likely client and server, and whether that client has sent it. A server mostly has
/// the lower port.
#[inline(always)]
pub(super) const fn likely_roles(&Ends { source, destination }: &Ends) -> ([Socket; 2], bool) {
    if source.port >= destination.port {
        ([source, destination], true)
    } else {
        ([destination, source], false)
    }
}

/// The flow that a packet belongs to, and whether the packet is in the original direction.
#[inline(never)]
pub(super) fn find_flow<'s>(
    state: &'s WorkerState,
    port: PortId,
    protocol: u8,
    ends: &Ends,
) -> Option<(Found<'s>, bool)> {
    find_flow_inline(state, port, protocol, ends)
}

/// [`find_flow`] for each packet's lookup, which a copy of the entry through the stack would slow.
#[inline(always)]
fn find_flow_inline<'s>(
    state: &'s WorkerState,
    port: PortId,
    protocol: u8,
    ends: &Ends,
) -> Option<(Found<'s>, bool)> {
    // ACL conntrack entries have no NAT, so a reply's tuple is the request's, reversed.
    let (mut sockets, is_original) = likely_roles(ends);
    for is_original in [is_original, !is_original] {
        if let Some(entry) = state.flows.find(&flow_lookup(port, protocol, sockets), state.tick) {
            Reads::note(&state.flow_reads, Some(&entry));
            return Some((entry, is_original));
        }
        sockets.reverse();
    }
    Reads::note(&state.flow_reads, None);
    None
}
