//! The parse pass over a batch: finds each frame's header offsets, and prefetches the table entries
//! that forwarding will read.

use dataplane::memory::{Layers, Packet};
use dataplane::wire::ethernet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::headers::split_header;
use crate::packet::parse::{MALFORMED, MacAddresses, layers, parse_plain_ipv4};
use crate::tables::fdb::Key;
use crate::tables::{Role, Tables};

/// Parses one packet of the batch. Returns its MAC addresses, or zeros if the frame is too short.
#[inline(always)]
pub fn classify(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> MacAddresses {
    let (addresses, layers) = parse_and_prefetch(state, tables, from, packet.data());
    packet.layers = layers;
    addresses
}

/// As [`classify`], for a packet that may have outer headers.
#[inline(never)]
pub fn classify_inside(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> MacAddresses {
    // The outer headers are still present, but the offsets are relative to the inner frame.
    let frame = packet.data().get(usize::from(from.outer)..).unwrap_or_default();
    let (addresses, layers) = parse_and_prefetch(state, tables, from, frame);
    packet.layers = Layers { outer: from.outer, ..layers };
    addresses
}

#[inline(always)]
fn parse_and_prefetch(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    frame: &[u8],
) -> (MacAddresses, Layers) {
    let Some((header, _)) = split_header::<ethernet::Header>(frame) else {
        return (MacAddresses::default(), MALFORMED);
    };
    let addresses = MacAddresses::of(header);
    if let Some(key) = Key::of_word(from.segment, addresses.destination) {
        tables.static_macs.prefetch(key);
        // Ports with MAC learning off use only the static FDB, so they need no prefetch of the
        // learned one.
        if from.port.learns {
            state.fdb.prefetch(key);
        }
    }
    if from.port.learns
        && let Some(key) = Key::of_word(from.segment, addresses.source)
    {
        state.fdb.prefetch(key);
    }
    let ethertype = header.ethertype.get();
    // Nearly every frame is plain IPv4, whose offsets are constants.
    let layers = match parse_plain_ipv4(frame, ethertype) {
        Some(layers) => layers,
        None => layers(frame, ethertype, || matches!(from.port.role, Role::Trunk(_))),
    };
    (addresses, layers)
}
