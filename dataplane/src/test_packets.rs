//! Packet memory and packets for the unit tests.

use etherparse::PacketBuilder;

use crate::memory::{Arena, Geometry, Pool};
use crate::offload::{Gso, Offload};
use crate::wire::checksum::pseudo_v4;
pub(crate) use crate::wire::testing::partial_offload;

/// Creates an arena with one pool, which has these numbers of small and large buffers.
pub(crate) fn pool(small: usize, runs: usize) -> Pool {
    Arena::create(Geometry { owners: 1, small, runs }).unwrap().remove(0)
}

/// Builds a TCP/IPv4 GSO packet with 54 bytes of headers, and with addresses that no test host
/// uses.
pub(crate) fn gso_packet(payload_len: usize, gso_size: u16) -> (Vec<u8>, Offload) {
    let (source, destination, mut frame) = ([192, 0, 2, 1], [192, 0, 2, 2], Vec::new());
    let payload: Vec<u8> = (0..=250).cycle().take(payload_len).collect();
    let builder = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4(source, destination, 64);
    builder.tcp(67, 257, 1, 1 << 14).write(&mut frame, &payload).unwrap();
    let pseudo_sum = pseudo_v4(source, destination, 6, (20 + payload_len).try_into().unwrap());
    frame[50..52].copy_from_slice(&pseudo_sum.fold().to_bytes());
    (frame, Offload { gso: Gso::Tcp4, gso_size, ..partial_offload(34, 16) })
}
