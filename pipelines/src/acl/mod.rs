//! The policy stage: stateful access control lists (ACLs) and DSCP marking.
//!
//! Rules see packets as the endpoint does: before NAT on the way from it, after NAT on the way to
//! it. They are evaluated once per flow. An allowed flow is stored with a hash that identifies
//! the rule set. While that is unchanged, packets in both directions pass without
//! evaluation, however many rules there are; when it changes, the flow's next packet is evaluated
//! again.

mod flow_kind;

use std::net::SocketAddr;
use std::ops::ControlFlow::{Break, Continue};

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
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Reads, Table, Target, probe,
};
use crate::tables::policy::{Direction, Flow, Policy, Rules};
use crate::tables::services::{Listener, Services};
use crate::tables::{Role, Tables};
use flow_kind::FlowKind;

/// Applies the sending endpoint's ACLs and DSCP marking to a packet, and drops the packet if an ACL denies it.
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
        check_packet::<T>(state, acls, from.id, Direction::Sent, packet)?;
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
    // ACLs do not apply to packets from heddle's host stack, or to replies that the switch generates by rewriting a request.
    let is_from_heddle =
        packet.in_port == egress.port || matches!(tables.port(packet.in_port).role, Role::Host(_));
    match Acls::for_endpoint(tables, policy, egress.segment) {
        Some(acls) if !is_from_heddle => {
            check_packet::<T>(state, acls, egress.port, Direction::Received, packet)
        }
        _ => Continue(()),
    }
}

/// Whether an ACL applies to the endpoint at `port`.
pub fn applies_to(tables: &Tables, port: PortId) -> bool {
    let row = tables.port(port);
    let policy = row.policy.as_deref();
    policy.is_some_and(|policy| Acls::for_endpoint(tables, policy, row.role.segment()).is_some())
}

/// Records which end has opened an established TCP connection of the endpoint at `port`. That allows nothing: the entry has the hash
/// of no rule set, so the rules are evaluated at the next packet.
pub fn track_open_connection(
    flows: &Table,
    port: PortId,
    [client, server]: [SocketAddr; 2],
    now: Tick,
) {
    let ends = Ends { source: client.into(), destination: server.into() };
    flows.insert_established(&flow_entry(port, protocol::TCP, &ends, MacAddr::BROADCAST), now);
}

/// Whether a packet is for heddle's own stack or is a backend's hairpin reply to a VIP, rather than a request to a service.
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

/// The ACLs that apply to an endpoint, in the order of evaluation.
#[derive(Clone, Copy)]
struct Acls<'t> {
    endpoint_acl: Option<&'t Rules>,
    network_acl: Option<&'t Rules>,
    tables: &'t Tables,
}

impl<'t> Acls<'t> {
    /// Collects the endpoint's and the network's ACLs; `None` if there are none, so that everything is allowed.
    fn for_endpoint(tables: &'t Tables, policy: &'t Policy, segment: SegmentId) -> Option<Self> {
        let network_acl = tables.rules.row(segment.index()).and_then(Option::as_deref);
        let endpoint_acl = policy.rules.as_deref();
        (endpoint_acl.is_some() || network_acl.is_some()).then_some(Self {
            endpoint_acl,
            network_acl,
            tables,
        })
    }

    /// Hashes both rule sets and the flow's initial direction, which cannot be inferred from addresses since those can be forged. The
    /// result is a `MacAddr` because the flow's conntrack entry stores it in its MAC address field.
    fn ruleset_hash(self, initial_direction: Direction) -> MacAddr {
        let hash_of = |rules: Option<&Rules>| rules.map_or(0, Rules::edition);
        let hash = hash_of(self.endpoint_acl) ^ hash_of(self.network_acl).rotate_left(24);
        MacAddr::from_u64(
            (hash << 1 | u64::from(initial_direction == Direction::Sent)) & 0xffff_ffff_ffff,
        )
    }

    /// Whether the first matching rule allows a flow. The default is to deny.
    fn allows_flow<T: Trace>(self, state: &mut WorkerState, flow: &Flow) -> bool {
        for (rules, of_network) in [(self.endpoint_acl, false), (self.network_acl, true)] {
            if let Some((number, allows)) = rules.and_then(|rules| rules.judge(flow)) {
                state.tell::<T>(|| TraceEvent::Ruled { number: Some(number), of_network, allows });
                return allows;
            }
        }
        state.tell::<T>(|| TraceEvent::Ruled { number: None, of_network: false, allows: false });
        false
    }
}

/// Passes a packet that belongs to an allowed flow or starts one, and drops any other.
fn check_packet<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    port: PortId,
    direction: Direction,
    packet: &Packet,
) -> Step {
    let is_permitted = match FlowKind::of(packet) {
        // ARP and ND must always work, and non-first fragments are harmless because they cannot be reassembled without the first.
        FlowKind::LinkControl | FlowKind::LaterFragment => true,
        FlowKind::HiddenPorts => false,
        FlowKind::NonIp => acls.allows_flow::<T>(state, &Flow::foreign(direction)),
        FlowKind::IcmpError(protocol, quoted) => {
            is_tracked_allowed::<T>(state, acls, port, direction.opposite(), protocol, quoted)
        }
        FlowKind::Flow { protocol, ends, flags } => {
            let flow = Flow::new(direction, protocol, &ends);
            track_flow::<T>(state, acls, port, &flow, protocol, ends, flags)
        }
    };
    if is_permitted { Continue(()) } else { Break(Verdict::Drop(drops::DENIED)) }
}

/// Whether a packet that travelled in this direction belongs to a tracked flow that the current rules allow.
fn is_tracked_allowed<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    port: PortId,
    direction: Direction,
    protocol: u8,
    ends: Ends,
) -> bool {
    let Some((entry, is_original)) = find_flow(state, port, protocol, &ends) else { return false };
    let (initial_direction, first_ends) = initial_direction_and_ends(direction, ends, is_original);
    entry.connection.station == acls.ruleset_hash(initial_direction)
        || acls.allows_flow::<T>(state, &Flow::new(initial_direction, protocol, &first_ends))
}

/// The direction, addresses and ports of a flow's first packet, derived from a later packet in either direction.
fn initial_direction_and_ends(
    direction: Direction,
    ends: Ends,
    is_original: bool,
) -> (Direction, Ends) {
    if is_original { (direction, ends) } else { (direction.opposite(), ends.reversed()) }
}

/// Whether a packet belongs to an allowed flow or starts one. Updates the flow's entry.
#[inline(always)]
fn track_flow<T: Trace>(
    state: &mut WorkerState,
    acls: Acls<'_>,
    port: PortId,
    flow: &Flow,
    protocol: u8,
    ends: Ends,
    flags: u8,
) -> bool {
    let hash_for = |is_original| {
        acls.ruleset_hash(initial_direction_and_ends(flow.direction, ends, is_original).0)
    };
    let is_syn = flags & (tcp::SYN | tcp::ACK) == tcp::SYN;
    let is_original = match find_flow(state, port, protocol, &ends) {
        // A SYN never counts as a reply. Otherwise an attacker could open a connection by reversing an allowed flow's tuple.
        Some((entry, is_original))
            if entry.connection.station == hash_for(is_original) && (is_original || !is_syn) =>
        {
            entry.note(Event::of(flags, is_original), state.tick);
            state.tell::<T>(|| TraceEvent::Followed);
            return true;
        }
        // Flow offload's synthetic packets must not create a conntrack entry or increment a rule's hit counter.
        entry if probe::is_inspecting() || probe::is_probing() && entry.is_none() => return false,
        // The rules have changed, so evaluate the flow again from its initiator's side. A denied flow stays tracked,
        // so that a reply is not taken for a new flow.
        Some((_, is_original)) if !is_syn => is_original,
        // A mid-stream TCP segment without a conntrack entry: assume that the end with the lower port is the server.
        None if protocol == protocol::TCP && !is_syn => ends.source.port >= ends.destination.port,
        _ => true,
    };
    let (initial_direction, first_ends) =
        initial_direction_and_ends(flow.direction, ends, is_original);
    if !acls.allows_flow::<T>(state, &Flow::new(initial_direction, protocol, &first_ends)) {
        return false;
    }
    match find_flow(state, port, protocol, &ends) {
        Some((entry, was_original)) if was_original == is_original => {
            entry.move_to(hash_for(is_original));
            entry.note(Event::of(flags, is_original), state.tick);
        }
        stale_entry => {
            if let Some((entry, _)) = stale_entry {
                entry.end();
            }
            if acls.tables.remembers_more_of(port) {
                // If the table is full or busy, the flow's next packet is evaluated again.
                let connection = flow_entry(port, protocol, &first_ends, hash_for(is_original));
                let inserted = state.flows.insert(&connection, state.tick);
                state.balancing.allowed.add(u64::from(matches!(inserted, Inserted::New(_))));
            }
        }
    }
    true
}

/// Builds the conntrack entry of a flow that the ACL allows. The entry's segment field holds the endpoint's port ID.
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

/// The flow that a packet belongs to, and whether the packet is in the original direction.
fn find_flow<'s>(
    state: &'s WorkerState,
    port: PortId,
    protocol: u8,
    ends: &Ends,
) -> Option<(Found<'s>, bool)> {
    let segment = SegmentId(port.0);
    // ACL conntrack entries have no NAT, so a reply's tuple is the request's, reversed.
    let find_tuple = |client, server| {
        state
            .flows
            .find(&Lookup { segment, protocol, client, way: Target::ToService(server) }, state.tick)
    };
    let entry = find_tuple(ends.source, ends.destination).map(|entry| (entry, true));
    let entry =
        entry.or_else(|| find_tuple(ends.destination, ends.source).map(|entry| (entry, false)));
    Reads::note(&state.flow_reads, entry.as_ref().map(|(entry, _)| entry));
    entry
}
