//! The policy stage: stateful access control lists (ACLs) and DSCP marking.
//!
//! Rules see packets as the endpoint does: before NAT on the way from it, after NAT on the way to
//! it. They are evaluated once per flow. An allowed flow is stored with a number that identifies
//! the rule set, its *edition*. While that is unchanged, packets in both directions pass without
//! evaluation, however many rules there are; when it changes, the flow's next packet is evaluated
//! again.

mod flow_kind;

use std::ops::ControlFlow::{Break, Continue};

use dataplane::ids::{MacAddr, PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Step, Trace, Verdict};
use dataplane::wire::{protocol, tcp};

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::gateway::host;
use crate::observe::trace::TraceEvent;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{
    Connection, Event, Found, IdleTimeout, Inserted, Lookup, Reads, Target, probe,
};
use crate::tables::policy::{Direction, Flow, Policy, Rules};
use crate::tables::services::{Listener, Services};
use crate::tables::{Role, Tables};
use flow_kind::FlowKind;

/// Ends the walk of what the endpoint may not send, and marks the rest.
pub fn send<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (from, policy): (&Origin<'_>, &Policy),
    packet: &mut Packet,
) -> Step {
    let lists = Lists::of(tables, policy, from.segment);
    if let Some(lists) = lists
        && (!is_for_gateway(from, packet) || host::takes(tables, from, packet))
    {
        judge::<T>(state, lists, (from.id, Direction::Sent), packet)?;
    }
    if let Some(marking) = policy.marking {
        marking.mark(packet);
    }
    Continue(())
}

/// Refuses to give an endpoint what it may not get.
#[cold]
#[inline(never)]
pub fn deliver<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    (policy, way): (&Policy, Egress),
    packet: &Packet,
) -> Step {
    // What heddle says itself, in its own name or as an answer in place, is not another's.
    let is_heddles =
        packet.in_port == way.port || matches!(tables.port(packet.in_port).role, Role::Host(_));
    match Lists::of(tables, policy, way.segment) {
        Some(lists) if !is_heddles => {
            judge::<T>(state, lists, (way.port, Direction::Received), packet)
        }
        _ => Continue(()),
    }
}

/// Whether heddle itself is asked, and no service at one of its addresses. What a backend answers to itself, by a
/// service's address, is such.
fn is_for_gateway(from: &Origin<'_>, packet: &Packet) -> bool {
    let Some((gateway, ends)) = from.gateway.zip(flow_kind::ends(packet)) else { return false };
    let address = ends.destination.address;
    let services = from.services.filter(|all| all.listens_at(address));
    let asks = |all: &Services| {
        let headers = Headers::of(packet);
        let socket = headers.and_then(|headers| Ends::read(packet.data(), &headers));
        headers.zip(socket).is_none_or(|(Headers { protocol, .. }, ends)| {
            all.find(Listener { protocol, socket: ends.destination }).is_some()
        })
    };
    packet.data().starts_with(&gateway.mac.0)
        && services.map_or_else(|| gateway.owns(address.into()), |all| !asks(all))
}

/// The rules that count for an endpoint, in the order in which they are asked.
#[derive(Clone, Copy)]
struct Lists<'t> {
    own: Option<&'t Rules>,
    networks: Option<&'t Rules>,
    tables: &'t Tables,
}

impl<'t> Lists<'t> {
    /// `None` if there are no rules at all, and everything is allowed.
    fn of(tables: &'t Tables, policy: &'t Policy, segment: SegmentId) -> Option<Self> {
        let networks = tables.rules.row(segment.index()).and_then(Option::as_deref);
        let own = policy.rules.as_deref();
        (own.is_some() || networks.is_some()).then_some(Self { own, networks, tables })
    }

    /// What stands for all of them, in the place of a station, for flows that have begun in a direction: addresses do not
    /// say which end is the endpoint's, where others can forge them.
    fn edition(self, begun: Direction) -> MacAddr {
        let of = |rules: Option<&Rules>| rules.map_or(0, Rules::edition);
        let both = of(self.own) ^ of(self.networks).rotate_left(24);
        MacAddr::from_u64((both << 1 | u64::from(begun == Direction::Sent)) & 0xffff_ffff_ffff)
    }

    /// Whether the first rule that a flow meets allows it. Without one it is not allowed.
    fn allow<T: Trace>(self, state: &mut WorkerState, flow: &Flow) -> bool {
        for (rules, of_network) in [(self.own, false), (self.networks, true)] {
            if let Some((number, allows)) = rules.and_then(|rules| rules.judge(flow)) {
                state.tell::<T>(|| TraceEvent::Ruled { number: Some(number), of_network, allows });
                return allows;
            }
        }
        state.tell::<T>(|| TraceEvent::Ruled { number: None, of_network: false, allows: false });
        false
    }
}

/// Lets a packet pass that belongs to an allowed flow, or begins one.
fn judge<T: Trace>(
    state: &mut WorkerState,
    lists: Lists<'_>,
    (port, direction): (PortId, Direction),
    packet: &Packet,
) -> Step {
    let passes = match FlowKind::of(packet) {
        // Without addresses nobody could ask for anything; later fragments are nothing without their first.
        FlowKind::OfTheLink | FlowKind::Rest => true,
        FlowKind::Hidden => false,
        FlowKind::Foreign => lists.allow::<T>(state, &Flow::foreign(direction)),
        FlowKind::About(protocol, quoted) => {
            is_allowed::<T>(state, lists, (port, direction.opposite()), (protocol, quoted))
        }
        FlowKind::Flow { protocol, ends, flags } => {
            let flow = Flow::new(direction, protocol, &ends);
            follow::<T>(state, lists, (port, &flow), (protocol, ends, flags))
        }
    };
    if passes { Continue(()) } else { Break(Verdict::Drop(drops::DENIED)) }
}

/// Whether a packet that went in this direction is of a flow that is known, and that the rules allow by now.
fn is_allowed<T: Trace>(
    state: &mut WorkerState,
    lists: Lists<'_>,
    (port, direction): (PortId, Direction),
    (protocol, ends): (u8, Ends),
) -> bool {
    let Some((found, is_asked)) = find(state, port, protocol, &ends) else { return false };
    let (begun, first) = beginning(direction, ends, is_asked);
    found.connection.station == lists.edition(begun)
        || lists.allow::<T>(state, &Flow::new(begun, protocol, &first))
}

/// Direction and ends of a flow's first packet, by those of one that goes its way, or the other.
fn beginning(direction: Direction, ends: Ends, is_asked: bool) -> (Direction, Ends) {
    if is_asked { (direction, ends) } else { (direction.opposite(), ends.reversed()) }
}

/// Whether a packet is of a flow that is allowed, or would begin such a one as `flow`.
#[inline(always)]
fn follow<T: Trace>(
    state: &mut WorkerState,
    lists: Lists<'_>,
    (port, flow): (PortId, &Flow),
    (protocol, ends, flags): (u8, Ends, u8),
) -> bool {
    let edition = |is_asked| lists.edition(beginning(flow.direction, ends, is_asked).0);
    let begins = flags & (tcp::SYN | tcp::ACK) == tcp::SYN;
    let is_asked = match find(state, port, protocol, &ends) {
        // A SYN is nobody's answer: else a stranger opens his way by a segment that looks like one.
        Some((found, is_asked))
            if found.connection.station == edition(is_asked) && (is_asked || !begins) =>
        {
            found.note(Event::of(flags, is_asked), state.tick);
            state.tell::<T>(|| TraceEvent::Followed);
            return true;
        }
        // Only a real packet creates an entry, or counts in a rule.
        found if probe::is_inspecting() || probe::is_running() && found.is_none() => return false,
        // The rules have changed: who has begun the flow is judged by the new ones. One that they deny stays known, so that
        // nobody's answer is taken for a beginning.
        Some((_, is_asked)) if !begins => is_asked,
        // It has begun before anybody knew of rules, or of it: services have lower ports than their clients.
        None if protocol == protocol::TCP && !begins => ends.source.port >= ends.destination.port,
        _ => true,
    };
    let (begun, first) = beginning(flow.direction, ends, is_asked);
    if !lists.allow::<T>(state, &Flow::new(begun, protocol, &first)) {
        return false;
    }
    match find(state, port, protocol, &ends) {
        Some((found, known)) if known == is_asked => {
            found.move_to(edition(is_asked));
            found.note(Event::of(flags, is_asked), state.tick);
        }
        other => {
            if let Some((found, _)) = other {
                found.end();
            }
            if lists.tables.remembers_more_of(port) {
                // What there is no room for, or no time, is judged again with the next packet.
                let new = remembered(port, protocol, &first, edition(is_asked));
                let inserted = state.flows.insert(&new, state.tick);
                state.balancing.allowed.add(u64::from(matches!(inserted, Inserted::New(_))));
            }
        }
    }
    true
}

/// A flow as it is remembered: an endpoint's number is in the place of a network.
fn remembered(port: PortId, protocol: u8, ends: &Ends, edition: MacAddr) -> Connection {
    let Ends { source: client, destination } = *ends;
    Connection {
        segment: SegmentId(port.0),
        protocol,
        client,
        source: client.port,
        service: destination,
        backend: destination,
        station: edition,
        idle: IdleTimeout::of(protocol),
    }
}

/// The flow that a packet belongs to, and whether it goes the way of the first one.
fn find<'s>(
    state: &'s WorkerState,
    port: PortId,
    protocol: u8,
    ends: &Ends,
) -> Option<(Found<'s>, bool)> {
    let segment = SegmentId(port.0);
    // Entries are not translated, so a reply's tuple is the request's, reversed.
    let from = |client, other| {
        state
            .flows
            .find(&Lookup { segment, protocol, client, way: Target::ToService(other) }, state.tick)
    };
    let found = from(ends.source, ends.destination).map(|found| (found, true));
    let found = found.or_else(|| from(ends.destination, ends.source).map(|found| (found, false)));
    Reads::note(&state.flow_reads, found.as_ref().map(|(found, _)| found));
    found
}
