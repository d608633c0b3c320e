//! Loads the conntrack entries of a batch into the CPU cache before the ACLs read them.
//!
//! A lookup in a large table has two dependent cache misses, and a reply has those of two lookups.
//! Issued for many packets at once, they overlap.

use dataplane::ids::PortId;
use dataplane::memory::Packet;

use super::flow_lookup;
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::Table;

/// The packets whose misses are in flight together.
const GROUP_LEN: usize = 32;

/// Prefetches the entries of parsed packets that the endpoint at `port` sends or receives.
#[inline(never)]
pub(crate) fn prefetch(flows: &Table, port: PortId, packets: &[Packet]) {
    for group in packets.chunks(GROUP_LEN).filter(|group| group.len() > 1) {
        let mut hashes = [None; GROUP_LEN];
        for (hash, packet) in hashes.iter_mut().zip(group) {
            *hash = prefetch_tags(flows, port, packet);
        }
        for hash in hashes.into_iter().flatten() {
            flows.prefetch_entry(hash);
        }
    }
}

/// Returns the hash of the packet's likely entry: a server mostly has the lower port.
#[inline(always)]
fn prefetch_tags(flows: &Table, port: PortId, packet: &Packet) -> Option<u64> {
    let headers = Headers::of(packet)?;
    let Ends { source, destination } = Ends::read(packet.data(), &headers)?;
    let prefetch = |ends| flows.prefetch_tags(&flow_lookup(port, headers.protocol, ends));
    // The lookup as a request comes first for a reply too.
    let request_hash = prefetch([source, destination]);
    Some(if source.port < destination.port {
        prefetch([destination, source])
    } else {
        request_hash
    })
}
