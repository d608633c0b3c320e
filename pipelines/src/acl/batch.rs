//! Loads the conntrack entries of a batch into the CPU cache before the ACLs read them.
//!
//! A lookup in a large table has two dependent cache misses. Issued for many packets at once, they
//! overlap. TLB misses hardly do, so a connection's second bucket is read only if the first lacks
//! it, which is rare until the table fills.

use dataplane::ids::PortId;
use dataplane::memory::Packet;

use super::{flow_lookup, likely_roles};
use crate::packet::rewrite::{Ends, Headers};
use crate::tables::conntrack::{Candidate, Table};

/// The packets whose misses are in flight together.
const GROUP_LEN: usize = 32;

/// Prefetches the entries of parsed packets that the endpoint at `port` sends or receives.
#[inline(never)]
pub(crate) fn prefetch(flows: &Table, port: PortId, packets: &[Packet]) {
    for group in packets.chunks(GROUP_LEN).filter(|group| group.len() > 1) {
        let mut pending = [None; GROUP_LEN];
        for (candidates, packet) in pending.iter_mut().zip(group) {
            *candidates = likely_buckets(flows, port, packet);
            candidates.inspect(|[first, _]| flows.prefetch_bucket(*first));
        }
        for candidates in &mut pending {
            *candidates = candidates.filter(|[first, _]| !flows.prefetch_entry(*first));
            candidates.inspect(|[_, second]| flows.prefetch_bucket(*second));
        }
        for [_, second] in pending.into_iter().flatten() {
            flows.prefetch_entry(second);
        }
    }
}

#[inline(always)]
fn likely_buckets(flows: &Table, port: PortId, packet: &Packet) -> Option<[Candidate; 2]> {
    let headers = Headers::of(packet)?;
    let (sockets, _) = likely_roles(&Ends::read(packet.data(), &headers)?);
    Some(flows.candidates(&flow_lookup(port, headers.protocol, sockets)))
}
