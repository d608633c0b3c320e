//! The flow hash, which selects the VXLAN source port and the ECMP next hop.

use dataplane::memory::{Kind, Packet};
use dataplane::wire::{ipv4, ipv6, protocol};

use crate::packet::headers::layer3;

/// Hashes a packet's IP addresses and ports. Fragments hash without ports, so that all fragments of
/// a packet agree. Non-IP frames hash their MAC addresses.
#[inline(always)]
pub fn hash(packet: &Packet) -> u32 {
    hash_and_class(packet).0
}

/// The flow hash and the traffic class, which is zero for non-IP frames.
#[inline(always)]
pub(crate) fn hash_and_class(packet: &Packet) -> (u32, u8) {
    let hashed = match packet.layers.kind {
        Kind::Ipv4 => hash_ipv4(packet),
        _ => hash_non_ipv4(packet),
    };
    hashed.unwrap_or_default()
}

#[inline(always)]
fn hash_ipv4(packet: &Packet) -> Option<(u32, u8)> {
    let (ip, _) = layer3::<ipv4::Header>(packet)?;
    let source = u32::from(ip.source());
    let destination = u32::from(ip.destination());
    let ports = if ip.is_fragment() { 0 } else { packed_ports(packet) };
    Some((mix_tuple(u64::from(source) << 32 | u64::from(destination), ports), ip.type_of_service))
}

#[inline(never)]
fn hash_non_ipv4(packet: &Packet) -> Option<(u32, u8)> {
    if packet.layers.kind != Kind::Ipv6 {
        return Some((hash_macs(packet)?, 0));
    }
    let (ip, _) = layer3::<ipv6::Header>(packet)?;
    let [a, b] = split_u128(ip.source_address);
    let [c, d] = split_u128(ip.destination_address);
    // The parser gives IPv6 fragments no transport offset, not even the first one.
    let address_hash =
        a.wrapping_mul(GOLDEN_RATIO) ^ b.rotate_left(13) ^ c.rotate_left(31) ^ d.rotate_left(47);
    Some((mix_tuple(address_hash, packed_ports(packet)), ip.class()))
}

#[inline(always)]
fn split_u128(octets: [u8; 16]) -> [u64; 2] {
    let bits = u128::from_be_bytes(octets);
    #[expect(clippy::cast_possible_truncation, reason = "one half, then the other")]
    let halves = [(bits >> 64) as u64, bits as u64];
    halves
}

/// Both ports as one word; zero for protocols without ports.
#[inline(always)]
fn packed_ports(packet: &Packet) -> u32 {
    let l4 = usize::from(packet.layers.l4);
    match packet.layers.protocol {
        protocol::TCP | protocol::UDP | protocol::SCTP => {
            let ports = packet.data().get(l4..).and_then(<[u8]>::first_chunk);
            ports.map_or(0, |ports| u32::from_be_bytes(*ports))
        }
        _ => 0,
    }
}

fn hash_macs(packet: &Packet) -> Option<u32> {
    let macs: &[u8; 12] = packet.data().first_chunk()?;
    let [a, b, c, d, e, f, rest @ ..] = *macs;
    let [g, h, i, j, k, l] = rest;
    let src_mac = u64::from_be_bytes([0, 0, g, h, i, j, k, l]);
    Some(mix_tuple(u64::from_be_bytes([a, b, c, d, e, f, 0, 0]) ^ src_mac, 0))
}

/// Mixes addresses and ports so that every output bit depends on every input bit.
#[inline(always)]
fn mix_tuple(addresses: u64, ports: u32) -> u32 {
    let hash = (addresses ^ u64::from(ports).wrapping_mul(GOLDEN_RATIO)).wrapping_mul(GOLDEN_RATIO);
    let mixed = (hash ^ hash >> 32).wrapping_mul(GOLDEN_RATIO);
    (mixed >> 32) as u32
}

/// The multiplier of Fibonacci hashing: 2^64 divided by the golden ratio, rounded to an odd number.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
