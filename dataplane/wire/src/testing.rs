//! Frames for this crate's tests, built by an independent stack (etherparse).

use etherparse::PacketBuilder;

use crate::offload::{Checksum, Offload};
use crate::protocol;

/// A TCP, UDP, ICMP or ICMPv6 frame with valid checksums.
pub(crate) fn frame(v6: bool, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let (ethernet, mut bytes) = (PacketBuilder::ethernet2([2; 6], [4; 6]), Vec::new());
    let ip = if v6 { ethernet.ipv6([1; 16], [2; 16], 9) } else { ethernet.ipv4([1; 4], [2; 4], 9) };
    match protocol {
        protocol::TCP => ip.tcp(67, 257, 3, 4).write(&mut bytes, payload),
        protocol::UDP => ip.udp(67, 257).write(&mut bytes, payload),
        protocol::ICMP => ip.icmpv4_echo_request(1, 2).write(&mut bytes, payload),
        _ => ip.icmpv6_echo_request(1, 2).write(&mut bytes, payload),
    }
    .unwrap();
    bytes
}

pub(crate) fn with_vlan_tag(frame: &[u8]) -> Vec<u8> {
    [&frame[..12], &[0x81, 0, 0, 0], &frame[12..]].concat()
}

pub(crate) const fn partial_offload(csum_start: u16, csum_offset: u16) -> Offload {
    Offload { checksum: Checksum::Partial, csum_start, csum_offset, ..Offload::PLAIN }
}
