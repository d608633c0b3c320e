//! The prefetch pass, for networks with services: loads conntrack entries into the cache between
//! parsing and the walk.
//!
//! In a large table a lookup costs two dependent cache misses. Issued for the whole batch at once,
//! they overlap and are complete when the walk begins.

use dataplane::memory::Packet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::address::Socket;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers, has_ports};

/// Prefetches the conntrack entries of parsed packets that all have the same origin.
#[inline(never)]
pub fn prefetch(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packets: &[Packet],
    addresses: &[MacAddresses],
) {
    let connections = &*state.connections;
    state.hashes.clear();
    state.hashes.extend(packets.iter().zip(addresses).map(|(packet, addresses)| {
        let client = client(packet, addresses.destination == from.gateway_mac);
        client
            .map_or(0, |client| connections.prefetch(from.segment, packet.layers.protocol, client))
    }));
    state.hints.clear();
    state.hints.extend(state.hashes.iter().map(|hash| connections.hint(*hash, state.tick)));
}

/// Who has begun the connection that a packet belongs to, if it leads to a service or comes from one.
#[inline(always)]
fn client(packet: &Packet, leads: bool) -> Option<Socket> {
    let layers = &packet.layers;
    if layers.l4 == 0 || !has_ports(layers.protocol) {
        return None;
    }
    let frame = packet.data().get(usize::from(layers.outer)..)?;
    let (l3, l4) = (layers.l3.into(), Some(layers.l4.into()));
    let headers = Headers { kind: layers.kind, l3, l4, protocol: layers.protocol };
    let ends = Ends::read(frame, &headers)?;
    Some(if leads { ends.source } else { ends.destination })
}
