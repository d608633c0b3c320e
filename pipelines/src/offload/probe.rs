//! Derives the decision for a flow by walking a packet of it through the pipeline.

use std::ops::ControlFlow::{Break, Continue};

use dataplane::flows::{Decision, Fields, Segment};
use dataplane::ids::PortId;
use dataplane::memory::{Packet, Pool};
use dataplane::pipeline::{Untraced, Verdict};

use super::devices::Devices;
use crate::context::classify::classify;
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::headers::HOP_LIMIT;
use crate::tables::Tables;
use crate::tables::conntrack::Hint;
use crate::walk;

/// The ports of a probe for a flow of any ports.
const SOME_PORTS: [u16; 2] = [49_152, 49_153];

/// The memory for one probe at a time.
pub struct Prober(Pool);

impl Prober {
    /// A prober with its own pool, which needs one small frame.
    pub const fn new(pool: Pool) -> Self {
        Self(pool)
    }

    /// Whether a decision is still the pipeline's, for a packet with these TCP flags.
    pub(super) fn confirms(
        &mut self,
        state: &mut WorkerState,
        world @ (tables, devices): (&Tables, &Devices),
        decision @ Decision { matched, result, .. }: &Decision,
        tcp_flags: u8,
    ) -> bool {
        let [Some(from), Some(to)] = [matched, result].map(|end| devices.find(end.device)) else {
            return false;
        };
        // Otherwise a probe with made-up ports could leave a tracked connection.
        (matched.has_ports() || !depends_on_ports(tables, [from.port, to.port], decision))
            && self.decide(state, world, *matched, tcp_flags).as_ref() == Some(decision)
    }

    /// The decision for a packet with these fields and TCP flags; `None` if the kernel cannot repeat
    /// it. Connection state changes as it would for a real packet.
    pub(super) fn decide(
        &mut self,
        state: &mut WorkerState,
        (tables, devices): (&Tables, &Devices),
        fields: Fields,
        tcp_flags: u8,
    ) -> Option<Decision> {
        let from = devices.open(tables, devices.find(fields.device)?.port).ok()?.port;
        let fields = if fields.has_ports() { fields } else { fields.with_ports(SOME_PORTS) };
        let mut buffer = [0; Segment::MAX_LEN];
        let frame = Segment { fields, ttl: HOP_LIMIT, tcp_flags }.write(&mut buffer);
        let mut packet = Packet::holding(&mut self.0, from, frame).ok()?;
        let left = leave(state, (tables, devices), &mut packet);
        self.0.give(packet.into_frame());
        let (to, left) = left?;
        let mtu = tables.port(to).mtu;
        let decision = Decision {
            matched: fields,
            result: left.fields,
            mtu: mtu.bytes(),
            decrements_ttl: left.ttl != HOP_LIMIT,
            clamps_mss: tables.port(from).mtu != mtu,
        };
        Some(if depends_on_ports(tables, [from, to], &decision) {
            decision
        } else {
            decision.map(Fields::any_ports)
        })
    }
}

/// Decides about one packet of an endpoint.
#[inline(never)]
pub(super) fn walk_one(state: &mut WorkerState, tables: &Tables, packet: &mut Packet) -> Verdict {
    let origin = Origin::of(tables, packet);
    let addresses = classify(state, tables, &origin, packet);
    state.hint = Hint::NONE;
    let (Continue(verdict) | Break(verdict)) =
        walk::walk::<Untraced, true>(state, tables, &origin, addresses, packet);
    verdict
}

/// The port by which a packet leaves, and its headers there, if that port can be offloaded.
fn leave(
    state: &mut WorkerState,
    (tables, devices): (&Tables, &Devices),
    packet: &mut Packet,
) -> Option<(PortId, Segment)> {
    let Verdict::Forward(way) = walk_one(state, tables, packet) else { return None };
    let device = devices.path(tables, [packet.in_port, way.port]).ok()?;
    walk::emit::<Untraced>(state, tables, way, packet).continue_value()?;
    Some((way.port, Segment::parse(device.id, packet.data())?))
}

/// Whether a stage on the way reads the ports or tracks the connection: NAT, ACLs, and the gateway
/// in front of the host.
fn depends_on_ports(tables: &Tables, ports @ [from, to]: [PortId; 2], decision: &Decision) -> bool {
    let segment = tables.segment(tables.port(from).role.segment());
    let services = segment.and_then(|segment| segment.services.as_deref());
    let Fields { protocol, .. } = decision.matched;
    let addresses = decision.matched.sockets().map(|socket| socket.ip().into());
    decision.translates()
        || services
            .is_some_and(|all| addresses.iter().any(|one| all.has_backend_at(protocol, *one)))
        || ports.iter().any(|port| tables.port(*port).policy.is_some())
        || tables.exit.as_ref().is_some_and(|exit| exit.port == to)
}
