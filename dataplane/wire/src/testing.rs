//! Frames for the tests of this and other crates, built and checked by an independent stack
//! (etherparse).

use std::fmt::Debug;

use etherparse::{NetHeaders, PacketBuilder, PacketHeaders};

use crate::offload::{Checksum, Offload};
use crate::protocol;

/// Runs a packet builder, and returns the bytes that it writes.
pub fn build<E: Debug>(write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Vec<u8> {
    let mut frame = Vec::new();
    write(&mut frame).unwrap();
    frame
}

/// A TCP, UDP, ICMP or ICMPv6 frame with valid checksums.
pub fn frame(v6: bool, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2([2; 6], [4; 6]);
    let ip = if v6 { ethernet.ipv6([1; 16], [2; 16], 9) } else { ethernet.ipv4([1; 4], [2; 4], 9) };
    build(|bytes| match protocol {
        protocol::TCP => ip.tcp(67, 257, 3, 4).write(bytes, payload),
        protocol::UDP => ip.udp(67, 257).write(bytes, payload),
        protocol::ICMP => ip.icmpv4_echo_request(1, 2).write(bytes, payload),
        _ => ip.icmpv6_echo_request(1, 2).write(bytes, payload),
    })
}

/// Inserts a VLAN tag with VID 0.
pub fn with_vlan_tag(frame: &[u8]) -> Vec<u8> {
    [&frame[..12], &[0x81, 0, 0, 0], &frame[12..]].concat()
}

/// The offload metadata of a frame whose checksum the device has to complete.
pub const fn partial_offload(csum_start: u16, csum_offset: u16) -> Offload {
    Offload { checksum: Checksum::Partial, csum_start, csum_offset, ..Offload::PLAIN }
}

/// Parses a TCP, UDP or ICMP packet, and checks its lengths and checksums.
#[track_caller]
pub fn parse_checked(frame: &[u8]) -> PacketHeaders<'_> {
    let packet = PacketHeaders::from_ethernet_slice(frame).unwrap();
    let (mut transport, payload) = (packet.transport.clone().unwrap(), packet.payload.slice());
    match packet.net.as_ref().unwrap() {
        NetHeaders::Ipv4(ip, _) => {
            assert_eq!(ip.header_checksum, ip.calc_header_checksum());
            transport.update_checksum_ipv4(ip, payload).unwrap();
        }
        NetHeaders::Ipv6(ip, _) => transport.update_checksum_ipv6(ip, payload).unwrap(),
        NetHeaders::Arp(_) => panic!("no IP"),
    }
    assert_eq!(packet.transport, Some(transport), "the transport checksum");
    packet
}

/// The one's-complement sum of RFC 1071, 1, word by word.
pub fn naive_sum(bytes: &[u8]) -> u16 {
    let mut sum = 0u32;
    for pair in bytes.chunks(2) {
        sum += u32::from(pair[0]) << 8 | pair.get(1).copied().map_or(0, u32::from);
        sum = (sum >> 16) + (sum & 0xffff);
    }
    u16::try_from(sum).unwrap()
}
