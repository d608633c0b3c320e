//! A network's hub, which lifts split horizon between its peers.

use dataplane::ids::{PortId, SegmentId};
use dataplane::memory::Packet;
use dataplane::pipeline::Egress;

use crate::tables::SegmentFlags;
use crate::tables::{Features, Port, Role, Tables};

/// Whether a flood sends a peer's frame to the peer at `port`.
#[inline(always)]
pub(super) fn floods_to(
    tables: &Tables,
    segment: SegmentId,
    port: PortId,
    packet: &Packet,
) -> bool {
    relays(tables, segment, [packet.in_port, port].map(|it| tables.port(it)))
}

/// Whether the packets for the peer `to` may be subject to the network's rules.
#[inline(always)]
pub(crate) fn has_rules(tables: &Tables, segment: SegmentId, to: &Port) -> bool {
    to.features.has(Features::SPOKE) && is_filtered(tables, segment)
}

/// Whether a packet for the peer `to` comes from another peer, and is subject to the network's rules.
#[inline(always)]
pub(crate) fn needs_check(tables: &Tables, (egress, to): (Egress, &Port), packet: &Packet) -> bool {
    has_rules(tables, egress.segment, to)
        && packet.in_port != egress.port
        && is_relayed_peer(tables.port(packet.in_port))
}

/// Whether this host forwards between two ports of a network.
#[inline(never)]
pub(super) fn relays(tables: &Tables, segment: SegmentId, ports: [&Port; 2]) -> bool {
    ports.into_iter().all(is_relayed_peer) && tables.segment_has(segment, SegmentFlags::HUB)
}

#[inline(never)]
fn is_filtered(tables: &Tables, segment: SegmentId) -> bool {
    tables.rules.row(segment.index()).is_some_and(Option::is_some)
        && tables.segment_has(segment, SegmentFlags::FILTERS_RELAYED)
}

fn is_relayed_peer(port: &Port) -> bool {
    matches!(port.role, Role::Tunnel(_)) && port.features.has(Features::SPOKE)
}
