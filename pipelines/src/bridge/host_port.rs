//! Bridging to a network's [host port](crate::gateway::host_port): unicast frames and the copies of
//! a flood.

use std::ops::ControlFlow::Break;

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::{Kind, Packet};
use dataplane::pipeline::{Egress, Trace, Verdict};
use dataplane::wire::protocol;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::drops;
use crate::icmp::too_big;
use crate::observe::trace::TraceEvent;
use crate::tables::{Features, Role, Tables};

/// Hands a frame to this host's kernel.
pub(crate) fn send_to_kernel<T: Trace>(
    state: &mut WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> Verdict {
    let Some(port) = tables.host_port(from.segment) else {
        return Verdict::Drop(drops::NO_ROUTE);
    };
    let egress = Egress { port, segment: from.segment };
    if let Break(verdict) = too_big::answer::<T>(state, from, (egress, tables.port(port)), packet) {
        return verdict;
    }
    state.trace::<T>(|| TraceEvent::StaticMac(port));
    Verdict::Forward(egress)
}

/// Whether the host's kernel exchanges frames with any machine behind a network's peers.
pub(crate) fn reaches_peer_lans(tables: &Tables, segment: SegmentId) -> bool {
    let port = tables.host_port(segment);
    port.is_some_and(|port| tables.port(port).features.has(Features::REACHES_PEER_LANS))
}

/// Whether a flooded frame may be copied from its ingress port to `port`, where one of the two
/// leads to the host's kernel.
#[cold]
pub(super) fn passes_flood_copy(tables: &Tables, port: PortId, packet: &Packet) -> bool {
    let [from, to] = [packet.in_port, port].map(|port| tables.port(port));
    let segment =
        if from.isolation.is_host_port() { from.role.segment() } else { to.role.segment() };
    let Some(row) = tables.segment(segment) else { return false };
    match to.role {
        Role::Tunnel(_) if reaches_peer_lans(tables, segment) => true,
        // ARP and ND are not flooded to peers, which answer them from their own tables and would
        // see the shared gateway address as a duplicate.
        Role::Tunnel(_) => {
            row.routes.as_ref().is_some_and(|routes| routes.has_egress)
                && matches!(packet.layers.kind, Kind::Ipv4 | Kind::Ipv6)
                && packet.layers.protocol != protocol::ICMPV6
        }
        _ if !to.isolation.is_host_port() || to.learns => true,
        _ => {
            let source_mac = packet.data().get(6..12);
            tables.host_port(segment).is_some()
                && row.gateway.as_ref().is_some_and(|gateway| source_mac != Some(&gateway.mac.0))
        }
    }
}
