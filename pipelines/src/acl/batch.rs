//! Looks up the conntrack entries of many packets at once, and passes those of allowed flows.
//!
//! A lookup in a large table has two dependent cache misses. Issued for many packets at once, they
//! overlap. TLB misses hardly do, so a connection's second bucket is read only if the first lacks
//! it, which is rare until the table fills.

use std::ops::ControlFlow::Continue;

use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::pipeline::{Egress, Emitted, Untraced};

use super::evaluate::{Acls, Version};
use super::tracking::{FlowStep, continue_flow, find_flow, flow_lookup, likely_roles};
use super::{deliver_or_reject, flow_kind, is_from_heddle, lookup};
use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::egress;
use crate::packet::address::Socket;
use crate::packet::proxy_option::ProxyOption;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::Tables;
use crate::tables::conntrack::{Candidate, Hint, Table};
use crate::tables::policy::{Direction, Policy};

/// The packets whose misses are in flight together.
const GROUP_LEN: usize = 32;

/// The flows of a group's packets. A packet has none if its conntrack entry alone cannot pass it.
type Group = [Option<LocatedFlow>; GROUP_LEN];

/// A packet's flow, and the slot that its conntrack entry probably has.
#[derive(Clone, Copy)]
struct LocatedFlow {
    /// The [likely](likely_roles) client and server.
    sockets: [Socket; 2],
    /// Whether that client has sent the packet.
    is_original: bool,
    protocol: u8,
    flags: u8,
    buckets: [Candidate; 2],
    hint: Hint,
}

/// Prefetches the entries of parsed packets that the endpoint at `port` sends.
#[inline(never)]
pub(crate) fn prefetch(flows: &Table, port: PortId, packets: &[Packet]) {
    let mut group = [None; GROUP_LEN];
    for packets in packets.chunks(GROUP_LEN).filter(|packets| packets.len() > 1) {
        locate(flows, port, Direction::Sent, packets, &mut group);
    }
}

/// Does the work of [`send`](super::send) for the leading packets that continue an allowed flow,
/// and returns their number. The packets must be bridged, and the policy must not mark them.
#[inline(never)]
pub(crate) fn pass_established(
    state: &WorkerState,
    tables: &Tables,
    (from, policy): (&Origin<'_>, &Policy),
    packets: &[Packet],
) -> usize {
    let Some(acls) = Acls::for_endpoint(tables, policy, from.segment) else { return packets.len() };
    let version = acls.version();
    let mut group = [None; GROUP_LEN];
    let mut passed_count = 0;
    for packets in packets.chunks(GROUP_LEN) {
        locate(&state.flows, from.id, Direction::Sent, packets, &mut group);
        for (packet, flow) in packets.iter().zip(&group) {
            let Some(flow) = flow else { return passed_count };
            if !flow.pass(state, version, from.id, Direction::Sent, packet) {
                return passed_count;
            }
            passed_count += 1;
        }
    }
    passed_count
}

/// Applies the MTU check and [`deliver_or_reject`] to packets for one port.
#[inline(never)]
pub(crate) fn deliver_batch(
    state: &mut WorkerState,
    tables: &Tables,
    policy: &Policy,
    egress: Egress,
    packets: &mut [Packet],
) -> Emitted {
    let port = tables.port(egress.port);
    let Some(acls) = Acls::for_endpoint(tables, policy, egress.segment) else {
        return Emitted::of(packets, |packet| egress::fit(port, egress, packet));
    };
    let version = acls.version();
    let mut group = [None; GROUP_LEN];
    let mut total = Emitted { packets: 0, bytes: 0, refused: None };
    for packets in packets.chunks_mut(GROUP_LEN) {
        locate(&state.flows, egress.port, Direction::Received, packets, &mut group);
        let mut flows = group.iter();
        let emitted = Emitted::of(packets, |packet| {
            egress::fit(port, egress, packet)?;
            if let Some(Some(flow)) = flows.next()
                && !is_from_heddle(tables, egress, packet)
                && flow.pass(state, version, egress.port, Direction::Received, packet)
            {
                return Continue(());
            }
            deliver_or_reject::<Untraced>(state, tables, (policy, egress), packet)
        });
        total.packets += emitted.packets;
        total.bytes += emitted.bytes;
        if emitted.refused.is_some() {
            return Emitted { refused: emitted.refused, ..total };
        }
    }
    total
}

/// Fills `group` for parsed packets of the endpoint at `port`, and prefetches their entries.
#[inline(never)]
fn locate(
    flows: &Table,
    port: PortId,
    direction: Direction,
    packets: &[Packet],
    group: &mut Group,
) {
    let group = &mut group[..packets.len()];
    for (flow, packet) in group.iter_mut().zip(packets) {
        *flow = None;
        let Some((protocol, ends, flags)) = ordinary_flow(direction, packet) else { continue };
        let (sockets, is_original) = likely_roles(&ends);
        let buckets = flows.candidates(&flow_lookup(port, protocol, sockets));
        flows.prefetch_bucket(buckets[0]);
        let hint = Hint::NONE;
        *flow = Some(LocatedFlow { sockets, is_original, protocol, flags, buckets, hint });
    }
    let mut needs_second_buckets = false;
    for flow in group.iter_mut().flatten() {
        let [first, second] = flow.buckets;
        flow.hint = flows.prefetch_entry(first).unwrap_or_else(|| {
            flows.prefetch_bucket(second);
            needs_second_buckets = true;
            Hint::NONE
        });
    }
    if needs_second_buckets {
        for flow in group.iter_mut().flatten().filter(|flow| flow.hint == Hint::NONE) {
            flow.hint = flows.prefetch_entry(flow.buckets[1]).unwrap_or(Hint::NONE);
        }
    }
}

/// The protocol, ends and TCP flags of an unfragmented packet with ports, unless it may belong to a
/// pending DNS lookup or name a proxy's client.
#[inline(always)]
fn ordinary_flow(direction: Direction, packet: &Packet) -> Option<(u8, Ends, u8)> {
    let headers = Headers::of(packet)?;
    let ends = Ends::read(packet.data(), &headers)?;
    let may_name_client = direction == Direction::Received && ProxyOption::may_be_in(packet);
    if may_name_client || lookup::may_be_pending(direction, &ends) {
        return None;
    }
    Some((headers.protocol, ends, flow_kind::tcp_flags(packet, &headers)?))
}

impl LocatedFlow {
    /// Passes a packet if it [continues an allowed flow](continue_flow).
    #[inline(always)]
    fn pass(
        &self,
        state: &WorkerState,
        version: Version,
        port: PortId,
        direction: Direction,
        packet: &Packet,
    ) -> bool {
        let step = FlowStep::of(packet, direction, self.flags);
        let lookup = flow_lookup(port, self.protocol, self.sockets);
        match state.flows.find_at(self.hint, &lookup, state.tick) {
            Some(entry) => continue_flow(state, version, (entry, self.is_original), step),
            None => self.pass_without_hint(state, version, port, step),
        }
    }

    /// Like [`Self::pass`], if the entry is newer than the hint, or its client has the lower port.
    #[inline(never)]
    fn pass_without_hint(
        &self,
        state: &WorkerState,
        version: Version,
        port: PortId,
        step: FlowStep,
    ) -> bool {
        let [client, server] = self.sockets;
        let request = Ends { source: client, destination: server };
        let ends = if self.is_original { request } else { request.reversed() };
        find_flow(state, port, self.protocol, &ends)
            .is_some_and(|found| continue_flow(state, version, found, step))
    }
}
