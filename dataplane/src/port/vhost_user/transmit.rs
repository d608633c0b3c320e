//! Copies frames into the buffers that a guest has made available.

use arrayvec::ArrayVec;
use zerocopy::IntoBytes;

use super::features::{Features, MAX_HEADER_LEN};
use super::memory::GuestSlice;
use super::ring::{OpenRing, Slices, scatter};
use super::{Fault, PREFETCH_DISTANCE, RUN_LEN};
use crate::memory::Packet;
use crate::port::Refused;
use crate::wire::layers::{Layers, Version};
use crate::wire::protocol;
use crate::wire::vnet::{GSO_ECN, HEADER_LEN, Header};

/// Writes `packets` in order, and counts those for which the guest has no room. After a fault,
/// `refused` is incomplete.
#[inline(always)]
pub(super) fn write_ring(
    ring: &mut OpenRing<'_, '_>,
    features: Features,
    mut packets: &[Packet],
    refused: &mut Refused,
) -> Result<(), Fault> {
    while let [packet, rest @ ..] = packets
        && ring.available() > 0
    {
        let mut singles = ArrayVec::<_, RUN_LEN>::new();
        ring.read_singles(packets.len(), features.header_len() + packet.len(), &mut singles);
        let written = write_singles(ring, features, &singles, packets);
        if written > 0 {
            packets = &packets[written..];
        } else if write_chains(ring, features, packet, refused)? {
            packets = rest;
        } else {
            break;
        }
    }
    packets.iter().for_each(|packet| refused.full(packet));
    Ok(())
}

/// Writes one packet into each buffer, as long as they fit. Returns their number.
#[inline(always)]
fn write_singles(
    ring: &mut OpenRing<'_, '_>,
    features: Features,
    singles: &[(u16, GuestSlice<'_>)],
    packets: &[Packet],
) -> usize {
    let header_len = features.header_len();
    let prefetch = |(_, buffer): &(u16, GuestSlice<'_>)| {
        buffer.prefetch();
        if let Some((_, room)) = buffer.split_at(header_len) {
            room.prefetch_for_write();
        }
    };
    singles.iter().take(PREFETCH_DISTANCE).for_each(prefetch);
    for (index, (&(id, buffer), packet)) in singles.iter().zip(packets).enumerate() {
        singles.get(index + PREFETCH_DISTANCE).inspect(|later| prefetch(later));
        let parts = buffer.split_at(header_len).filter(|(_, room)| packet.len() <= room.len());
        let Some((header_room, room)) = parts else { return index };
        write_header(header_room, header_of(packet, features, 1));
        room.write(packet.data());
        ring.use_buffer(id, header_len + packet.len());
    }
    singles.len()
}

/// DPDK keeps the header in a cache line of its own, which stays shared while it is not written.
#[inline(always)]
fn write_header(room: GuestSlice<'_>, header: [u8; MAX_HEADER_LEN]) {
    if room.len() == MAX_HEADER_LEN {
        let mut old_header = [0; MAX_HEADER_LEN];
        room.read(&mut old_header);
        if old_header == header {
            return;
        }
    }
    room.write(&header);
}

/// Writes a packet into a chain of descriptors, or into several mergeable buffers. Returns false if
/// too few are available.
#[inline(never)]
fn write_chains(
    ring: &mut OpenRing<'_, '_>,
    features: Features,
    packet: &Packet,
    refused: &mut Refused,
) -> Result<bool, Fault> {
    let header_len = features.header_len();
    let old_used = ring.used();
    let mut slices = Slices::new();
    let mut missing = header_len + packet.len();
    let mut buffer_count = 0;
    while missing > 0 {
        if ring.available() == 0 {
            ring.rewind(old_used);
            return Ok(false);
        }
        let (id, len) = ring.read_chain(&mut slices)?;
        if len < header_len {
            return Err(Fault::NoHeader);
        }
        if len < missing && !features.has_mergeable_buffers() {
            refused.failed(packet);
            return Ok(true);
        }
        ring.use_buffer(id, len.min(missing));
        missing = missing.saturating_sub(len);
        buffer_count += 1;
    }
    scatter(&slices, 0, &header_of(packet, features, buffer_count)[..header_len]);
    scatter(&slices, header_len, packet.data());
    Ok(true)
}

#[inline(always)]
fn header_of(packet: &Packet, features: Features, buffer_count: u16) -> [u8; MAX_HEADER_LEN] {
    let mut bytes = [0; MAX_HEADER_LEN];
    if features.accepts_offloads() {
        let mut header = Header::from_offload(packet.offload, packet.data());
        if !features.accepts_ecn() {
            header.gso_type &= !GSO_ECN;
        }
        bytes[..HEADER_LEN].copy_from_slice(header.as_bytes());
    }
    bytes[HEADER_LEN..].copy_from_slice(&buffer_count.to_le_bytes());
    bytes
}

/// Chooses one of `count` rings by a frame's addresses and, unless it is a fragment, its ports.
pub(super) fn choose_ring(frame: &[u8], count: usize) -> usize {
    let Some(Layers { version, l3, l4, protocol, fragment, .. }) = Layers::of(frame) else {
        return 0;
    };
    let addresses = if version == Version::V4 { l3 + 12..l3 + 20 } else { l3 + 8..l3 + 40 };
    let has_ports = !fragment && matches!(protocol, protocol::TCP | protocol::UDP);
    let ports = frame.get(l4..l4 + 4).filter(|_| has_ports).unwrap_or_default();
    let words = frame[addresses].as_chunks().0.iter().chain(ports.as_chunks().0);
    let mix = |hash: u32, word: &[u8; 4]| {
        (hash.rotate_left(15) ^ u32::from_be_bytes(*word)).wrapping_mul(0x9e37_79b9)
    };
    ((words.fold(0, mix) >> 16) as usize * count) >> 16
}
