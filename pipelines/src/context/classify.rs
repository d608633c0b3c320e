//! The parse pass over a batch: finds each frame's layers, and prefetches the rows for its walk.

use dataplane::memory::{Layers, Packet};
use dataplane::wire::ethernet;

use crate::context::origin::Origin;
use crate::context::state::WorkerState;
use crate::packet::parse::{MALFORMED, MacAddresses, layers, plain_ipv4, split};
use crate::tables::fdb::Key;
use crate::tables::{Role, Tables};

/// Classifies one packet of the batch; answers its addresses, zero if it has none.
#[inline(always)]
pub fn classify(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> MacAddresses {
    let (addresses, layers) = look(state, tables, from, packet.data());
    packet.layers = layers;
    addresses
}

/// The same for a packet of a port that others share: it may have outer headers.
#[inline(never)]
pub fn classify_inside(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    packet: &mut Packet,
) -> MacAddresses {
    // They are still there: offsets are those of the frame without.
    let frame = packet.data().get(usize::from(from.outer)..).unwrap_or_default();
    let (addresses, layers) = look(state, tables, from, frame);
    packet.layers = Layers { outer: from.outer, ..layers };
    addresses
}

#[inline(always)]
fn look(
    state: &WorkerState,
    tables: &Tables,
    from: &Origin<'_>,
    frame: &[u8],
) -> (MacAddresses, Layers) {
    let Some((header, _)) = split::<ethernet::Header>(frame) else {
        return (MacAddresses::default(), MALFORMED);
    };
    let addresses = MacAddresses::of(header);
    if let Some(key) = Key::of_word(from.segment, addresses.destination) {
        tables.stations.prefetch(key);
        // Where addresses are configured, none will be looked for among the learned ones.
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
    // Nearly every frame is one of these, and then the offsets are constants.
    let layers = match plain_ipv4(frame, ethertype) {
        Some(layers) => layers,
        None => layers(frame, ethertype, || matches!(from.port.role, Role::Trunk(_))),
    };
    (addresses, layers)
}
