//! The prefetch pass, for networks with services: loads conntrack entries into the CPU cache
//! between parsing and forwarding.
//!
//! In a large table a lookup costs two dependent cache misses. Issued for the whole batch at once,
//! they overlap and are complete when forwarding begins.

use dataplane::memory::Packet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::parse::MacAddresses;
use crate::packet::rewrite::{Ends, Headers, has_ports};
use crate::tables::conntrack::{Hint, Lookup, Target};

const NO_HASH: u64 = 0;

/// Prefetches the conntrack entries of parsed packets that all have the same origin.
#[inline(never)]
pub fn prefetch(
    state: &mut WorkerState,
    from: &Origin<'_>,
    packets: &[Packet],
    addresses: &[MacAddresses],
) {
    let connections = &*state.connections;
    let backend_ports = connections.backend_ports();
    state.hashes.clear();
    state.hashes.extend(packets.iter().zip(addresses).map(|(packet, addresses)| {
        let lookup = conntrack_key(from, packet, addresses.destination == from.gateway_mac);
        let may_exist = |lookup: &Lookup| match lookup.direction {
            Target::ToService(_) => true,
            Target::FromBackend(backend) => backend_ports.may_contain(backend.port),
        };
        lookup.filter(may_exist).map_or(NO_HASH, |lookup| connections.prefetch_tags(&lookup))
    }));
    state.hints.clear();
    state.hints.extend(state.hashes.iter().map(|hash| match *hash {
        NO_HASH => Hint::NONE,
        hash => connections.hint(hash, state.tick),
    }));
}

/// The conntrack key that NAT will look up first for a packet: that of a request if `is_request`,
/// otherwise that of a reply.
#[inline(always)]
fn conntrack_key(from: &Origin<'_>, packet: &Packet, is_request: bool) -> Option<Lookup> {
    let layers = &packet.layers;
    if layers.l4 == 0 || !has_ports(layers.protocol) {
        return None;
    }
    let frame = packet.data().get(usize::from(layers.outer)..)?;
    let l3 = layers.l3.into();
    let l4 = Some(layers.l4.into());
    let headers = Headers { kind: layers.kind, l3, l4, protocol: layers.protocol };
    let Ends { source, destination } = Ends::read(frame, &headers)?;
    let (client, target) = if is_request {
        (source, Target::ToService(destination))
    } else {
        (destination, Target::FromBackend(source))
    };
    Some(Lookup { segment: from.segment, protocol: layers.protocol, client, direction: target })
}
