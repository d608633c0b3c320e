//! The policy stage: stateful access control lists (ACLs) and DSCP marking.
//!
//! Rules see packets as the endpoint does: before NAT on the way from it, after NAT on the way to
//! it. They are evaluated once per flow. An allowed flow is stored with a hash that identifies
//! the rule set. While that is unchanged, packets in both directions pass without
//! evaluation, however many rules there are; when it changes, the flow's next packet is evaluated
//! again.
//!
//! For service flows, `dataplane/xdp/acl.h` tracks allowed TCP connections in the same way.

mod evaluate;
mod fixed;
mod flow_kind;
mod lookup;
mod prefetch;
mod proxied;
mod reject;

use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow::{Break, Continue};

use dataplane::flows::Fields;
use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::time::Tick;
use dataplane::wire::{protocol, tcp};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::gateway::host;
use crate::observe::trace::TraceEvent;
use crate::packet::address::Socket;
use crate::packet::proxy_option::ProxyOption;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Reads, Table, Target, probe,
};
use crate::tables::policy::{Direction, Flow, Mode, Policy};
use crate::tables::services::{Listener, Services};
use crate::tables::{Role, Tables};
use evaluate::{Acls, Tuple};
pub(crate) use fixed::FixedVerdict;
use flow_kind::FlowKind;
pub(crate) use prefetch::prefetch;
use reject::REJECTED;

/// What the ACLs do with a packet.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Allow,
    Drop,
    Reject,
}

impl Outcome {
    #[inline(always)]
    const fn allow_if(is_allowed: bool) -> Self {
        if is_allowed { Self::Allow } else { Self::Drop }
    }
}

/// Applies the sending endpoint's ACLs and DSCP marking to a packet, and drops or rejects the packet
/// if an ACL denies it.
pub fn send<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, policy): (&Origin<'_>, &Policy),
    packet: &mut Packet,
) -> Step {
    let acls = Acls::for_endpoint(tables, policy, from.segment);
    if let Some(acls) = acls
        && (!is_for_gateway(from, packet) || host::takes(tables, from, packet))
    {
        let outcome = check_packet::<T>(state, acls, from.id, Direction::Sent, packet);
        if outcome != Outcome::Allow {
            return Break(reject::deny_sent::<T>(state, tables, from, outcome, packet));
        }
    }
    if let Some(marking) = policy.marking {
        marking.mark(packet);
    }
    Continue(())
}

/// Applies the receiving endpoint's ACLs to a packet, and drops the packet if an ACL denies it.
#[cold]
#[inline(never)]
pub fn deliver<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (policy, egress): (&Policy, Egress),
    packet: &Packet,
) -> Step {
    match check_received::<T>(state, tables, (policy, egress), packet) {
        Outcome::Allow => Continue(()),
        Outcome::Drop | Outcome::Reject => Break(Verdict::Drop(drops::DENIED)),
    }
}

/// Like [`deliver`], and answers a rejected packet. That needs a port with one network.
#[cold]
#[inline(never)]
pub(crate) fn deliver_or_reject<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (policy, egress): (&Policy, Egress),
    packet: &mut Packet,
) -> Step {
    match check_received::<T>(state, tables, (policy, egress), packet) {
        Outcome::Allow => Continue(()),
        Outcome::Drop => Break(Verdict::Drop(drops::DENIED)),
        Outcome::Reject => Break(reject::reject_received::<T>(state, tables, egress, packet)),
    }
}

#[inline(always)]
fn check_received<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (policy, egress): (&Policy, Egress),
    packet: &Packet,
) -> Outcome {
    // ACLs do not apply to packets from heddle's host stack, or to replies that the switch
    // generates by rewriting a request.
    let is_from_heddle =
        packet.in_port == egress.port || matches!(tables.port(packet.in_port).role, Role::Host(_));
    match Acls::for_endpoint(tables, policy, egress.segment) {
        Some(acls) if !is_from_heddle => {
            check_packet::<T>(state, acls, egress.port, Direction::Received, packet)
        }
        _ => Outcome::Allow,
    }
}

/// Whether an ACL applies to the endpoint at `port`.
pub fn applies_to(tables: &Tables, port: PortId) -> bool {
    let row = tables.port(port);
    let policy = row.policy.as_deref();
    policy.is_some_and(|policy| Acls::for_endpoint(tables, policy, row.role.segment()).is_some())
}

/// Records which end has opened an established TCP connection of the endpoint at `port`. That
/// allows nothing: the entry has the hash of no rule set, so the rules are evaluated at the next
/// packet.
pub fn track_open_connection(
    flows: &Table,
    port: PortId,
    [client, server]: [SocketAddr; 2],
    now: Tick,
) {
    let ends = Ends { source: client.into(), destination: server.into() };
    flows.insert_established(&flow_entry(port, protocol::TCP, &ends, UNEVALUATED), now);
}

/// Whether a packet is for heddle's own stack or is a backend's hairpin reply to a VIP, rather than
/// a request to a service.
fn is_for_gateway(from: &Origin<'_>, packet: &Packet) -> bool {
    let Some((gateway, ends)) = from.gateway.zip(flow_kind::ip_addresses(packet)) else {
        return false;
    };
    let address = ends.destination.address;
    let services = from.services.filter(|services| services.is_vip(address));
    let is_for_service = |services: &Services| {
        let headers = Headers::of(packet);
        let tuple = headers.and_then(|headers| Ends::read(packet.data(), &headers));
        headers.zip(tuple).is_none_or(|(Headers { protocol, .. }, ends)| {
            services.find(Listener { protocol, socket: ends.destination }).is_some()
        })
    };
    packet.data().starts_with(&gateway.mac.0)
        && services
            .map_or_else(|| gateway.owns(address.into()), |services| !is_for_service(services))
}

/// Adds bytes that the kernel has forwarded to the meter of their connection at the endpoint
/// `port`.
pub(crate) fn count_offloaded(
    state: &WorkerState,
    port: PortId,
    direction: Direction,
    fields: &Fields,
    bytes: u64,
) {
    let [source, destination] = fields.sockets().map(Into::into);
    if let Some((entry, _)) = find_flow(state, port, fields.protocol, &Ends { source, destination })
    {
        state.flows.add_bytes(entry.meter(), direction == Direction::Received, bytes);
    }
}

/// Passes a packet that belongs to an allowed flow or starts one, and denies any other.
fn check_packet<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    port: PortId,
    direction: Direction,
    packet: &Packet,
) -> Outcome {
    let is_permitted = match FlowKind::of(packet) {
        FlowKind::Flow { ends, .. }
            if lookup::is_pending(state, acls, direction, &ends, packet) =>
        {
            true
        }
        FlowKind::Flow { protocol, ends, flags } => {
            let mut headers = Tuple { port, direction, protocol, ends, client: None };
            let may_name_client =
                direction == Direction::Received && ProxyOption::may_be_in(packet);
            if may_name_client && !proxied::identify(state, acls.tables, &mut headers, packet) {
                return Outcome::Drop;
            }
            return track_flow::<T>(state, acls, &headers, flags, packet.data().len() as u64);
        }
        _ if acls.mode() != Mode::Enforce => true,
        FlowKind::LinkControl if acls.is_strict() && leaves_link(acls.tables, port, packet) => {
            false
        }
        // ARP and ND must always work, and non-first fragments are harmless because they cannot be
        // reassembled without the first.
        FlowKind::LinkControl | FlowKind::LaterFragment => true,
        FlowKind::HiddenPorts => false,
        FlowKind::NonIp => acls.judge::<T>(state, &Flow::foreign(direction), 0).allows,
        FlowKind::IcmpError(protocol, ends) => {
            let quoted =
                Tuple { port, direction: direction.opposite(), protocol, ends, client: None };
            is_tracked_allowed::<T>(state, acls, &quoted)
        }
    };
    Outcome::allow_if(is_permitted)
}

/// Whether the gateway would route an IPv6 packet out of the network of the endpoint at `port`.
fn leaves_link(tables: &Tables, port: PortId, packet: &Packet) -> bool {
    let destination = flow_kind::ip_addresses(packet).map(|ends| ends.destination.address.into());
    let Some(IpAddr::V6(address)) = destination else { return false };
    let routes =
        tables.segment(tables.port(port).role.segment()).and_then(|row| row.routes.as_ref());
    !address.is_multicast()
        && !address.is_unicast_link_local()
        && routes.is_some_and(|routes| routes.subnet(address.into()).is_none())
}

/// Whether a quoted packet belongs to a tracked flow that the current rules allow, or have just
/// rejected.
fn is_tracked_allowed<T: Trace>(state: &mut WorkerState, acls: Acls<'_>, packet: &Tuple) -> bool {
    let Some((entry, is_original)) = find_flow(state, packet.port, packet.protocol, &packet.ends)
    else {
        return false;
    };
    if entry.connection.station == REJECTED && packet.direction == Direction::Received {
        return entry.end();
    }
    let client = proxied::client_of(&entry.connection);
    let opening = Tuple { client, ..packet.first_of_flow(is_original) };
    let stamp = entry.connection.station;
    acls.is_current(stamp, opening.direction)
        || acls.judge_flow::<T>(state, &opening, Some(stamp)).allows
}

/// Allows a packet that belongs to an allowed flow or starts one. Updates the flow's entry.
#[inline(always)]
fn track_flow<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    packet: &Tuple,
    flags: u8,
    bytes: u64,
) -> Outcome {
    let Tuple { port, direction, protocol, ends, .. } = *packet;
    let is_syn = flags & (tcp::SYN | tcp::ACK) == tcp::SYN;
    let bytes = if probe::is_probing() { 0 } else { bytes };
    let (is_original, earlier_stamp) = match find_flow_inline(state, port, protocol, &ends) {
        // A SYN never counts as a reply. Otherwise an attacker could open a connection by reversing
        // an allowed flow's tuple.
        Some((entry, is_original))
            if acls.is_current(
                entry.connection.station,
                packet.first_of_flow(is_original).direction,
            ) && (!is_syn || is_original && !entry.phase().is_closed()) =>
        {
            entry.update(Event::of(flags, is_original), state.tick);
            state.flows.add_bytes(entry.meter(), direction == Direction::Received, bytes);
            state.trace::<T>(|| TraceEvent::Followed);
            return Outcome::Allow;
        }
        // Flow offload's synthetic packets must not create a conntrack entry or increment a rule's
        // hit counter.
        entry if probe::is_inspecting() || probe::is_probing() && entry.is_none() => {
            return Outcome::Drop;
        }
        Some((entry, _))
            if entry.connection.station == REJECTED
                && direction == Direction::Sent
                && flags & tcp::RST != 0 =>
        {
            return Outcome::allow_if(entry.end());
        }
        // A connection that is older than the rules waits for its initiator's next segment, if that
        // may name a proxy's client.
        Some((entry, false))
            if entry.connection.station == UNEVALUATED
                && direction == Direction::Sent
                && !is_syn
                && proxied::may_be_proxied(acls.tables, port, ends.destination.address) =>
        {
            return Outcome::Allow;
        }
        // The rules have changed, so evaluate the flow again from its initiator's side. A denied
        // flow stays tracked, so that a reply is not taken for a new flow.
        Some((entry, is_original)) if !is_syn => (is_original, Some(entry.connection.station)),
        // Taking this for a reply would let a server that may accept any client send to any
        // address.
        None if direction == Direction::Sent && acls.is_strict() => (true, None),
        // The roles of a mid-stream TCP segment without a conntrack entry are guessed, unless it is
        // from a proxy.
        None if protocol == protocol::TCP && !is_syn && packet.client.is_none() => {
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
        acls.stamp(opening.direction, judgement.domain),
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
const UNEVALUATED: MacAddr = MacAddr::BROADCAST;

/// Builds the conntrack entry of a flow that the ACL allows. The entry's segment field holds the
/// endpoint's port ID.
fn flow_entry(port: PortId, protocol: u8, ends: &Ends, ruleset_hash: MacAddr) -> Connection {
    let Ends { source: client, destination } = *ends;
    Connection {
        segment: SegmentId(port.0),
        protocol,
        client,
        source: client.port,
        service: destination,
        backend: destination,
        station: ruleset_hash,
        idle: IdleTimeout::of(protocol),
    }
}

#[inline(always)]
const fn flow_lookup(port: PortId, protocol: u8, [client, server]: [Socket; 2]) -> Lookup {
    Lookup { segment: SegmentId(port.0), protocol, client, way: Target::ToService(server) }
}

/// A packet's likely client and server, and whether that client has sent it. A server mostly has
/// the lower port.
#[inline(always)]
const fn likely_roles(&Ends { source, destination }: &Ends) -> ([Socket; 2], bool) {
    if source.port >= destination.port {
        ([source, destination], true)
    } else {
        ([destination, source], false)
    }
}

/// The flow that a packet belongs to, and whether the packet is in the original direction.
#[inline(never)]
fn find_flow<'s>(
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
