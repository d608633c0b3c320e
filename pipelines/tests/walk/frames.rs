//! Builders of test frames, using etherparse.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::offload::{Checksum, Gso, Offload};
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, Ethernet2Header, Icmpv6Type, IpHeaders,
    PacketBuilder, PacketBuilderStep,
};

use crate::bench::{mac, v4, v6};

fn ethernet(source: MacAddr, destination: MacAddr) -> PacketBuilderStep<Ethernet2Header> {
    PacketBuilder::ethernet2(source.0, destination.0)
}

/// Ethernet and IP headers. Each array has the source first.
pub(crate) fn ip_headers(
    macs: [MacAddr; 2],
    addresses: [IpAddr; 2],
) -> PacketBuilderStep<IpHeaders> {
    let link = ethernet(macs[0], macs[1]);
    match addresses {
        [IpAddr::V4(from), IpAddr::V4(to)] => link.ipv4(from.octets(), to.octets(), 64),
        [IpAddr::V6(from), IpAddr::V6(to)] => link.ipv6(from.octets(), to.octets(), 64),
        mixed => panic!("different IP versions: {mixed:?}"),
    }
}

pub(crate) fn partial_checksum(csum_start: u16, csum_offset: u16) -> Offload {
    Offload { checksum: Checksum::Partial, csum_start, csum_offset, ..Offload::PLAIN }
}

/// The offload state of a TCP/IPv4 GSO packet whose TCP header is at `csum_start`.
pub(crate) fn tcp4_gso(gso_size: u16, csum_start: u16) -> Offload {
    Offload { gso: Gso::Tcp4, gso_size, ..partial_checksum(csum_start, 16) }
}

/// A datagram between two hosts of the learning network.
pub(crate) fn between(from: u8, to: u8) -> Vec<u8> {
    udp(mac(from), mac(to), v4(3), 67)
}

/// A UDP datagram over IPv4.
pub(crate) fn udp(source: MacAddr, destination: MacAddr, from: [u8; 4], len: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = ethernet(source, destination).ipv4(from, v4(1), 64).udp(67, 257);
    builder.write(&mut frame, &vec![7; len]).unwrap();
    frame
}

/// A TCP segment over IPv4 from one port's endpoint to another's.
pub(crate) fn tcp(from: u8, to: u8, len: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    let ethernet = ethernet(mac(from), mac(to));
    let builder = ethernet.ipv4(v4(from), v4(to), 64).tcp(67, 257, 1, 2);
    builder.write(&mut frame, &vec![7; len]).unwrap();
    frame
}

/// A UDP datagram over IPv6.
pub(crate) fn udp6(source: MacAddr, destination: MacAddr, from: [u8; 16]) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = ethernet(source, destination).ipv6(from, v6(1), 64).udp(67, 257);
    builder.write(&mut frame, &[7; 67]).unwrap();
    frame
}

/// A broadcast datagram from 0.0.0.0, port 68, to port `to`: a DHCP request if that is 67.
pub(crate) fn dhcp(source: MacAddr, to: u16) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = ethernet(source, MacAddr::BROADCAST).ipv4([0; 4], [255; 4], 64).udp(68, to);
    builder.write(&mut frame, &[7; 67]).unwrap();
    frame
}

/// A broadcast ARP packet.
pub(crate) fn arp(
    operation: ArpOperation,
    source: MacAddr,
    sender: (MacAddr, [u8; 4]),
    target: [u8; 4],
) -> Vec<u8> {
    let arp = ArpPacket::new(
        ArpHardwareId::ETHERNET,
        EtherType::IPV4,
        operation,
        &sender.0.0,
        &sender.1,
        &[0; 6],
        &target,
    );
    let mut frame = Vec::new();
    ethernet(source, MacAddr::BROADCAST).arp(arp.unwrap()).write(&mut frame).unwrap();
    frame
}

/// An echo request over IPv4.
pub(crate) fn echo(
    source: MacAddr,
    gateway: MacAddr,
    ip: ([u8; 4], [u8; 4]),
    len: usize,
) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = ethernet(source, gateway).ipv4(ip.0, ip.1, 17).icmpv4_echo_request(67, 257);
    builder.write(&mut frame, &counting(len)).unwrap();
    frame
}

/// Turns an IPv4 packet into the first fragment of a longer datagram.
pub(crate) fn as_first_fragment(mut frame: Vec<u8>) -> Vec<u8> {
    let (mut header, _) = etherparse::Ipv4Header::from_slice(&frame[14..]).unwrap();
    (header.dont_fragment, header.more_fragments) = (false, true);
    header.write(&mut &mut frame[14..]).unwrap();
    frame
}

/// An echo request over IPv6.
pub(crate) fn echo6(
    source: MacAddr,
    gateway: MacAddr,
    ip: ([u8; 16], [u8; 16]),
    len: usize,
) -> Vec<u8> {
    let mut frame = Vec::new();
    let builder = ethernet(source, gateway).ipv6(ip.0, ip.1, 17).icmpv6_echo_request(67, 257);
    builder.write(&mut frame, &counting(len)).unwrap();
    frame
}

/// The payload of a TCP segment over IPv4, after checking both checksums.
pub(crate) fn tcp_payload(frame: &[u8]) -> &[u8] {
    let packet = etherparse::PacketHeaders::from_ethernet_slice(frame).unwrap();
    let Some(etherparse::NetHeaders::Ipv4(ip, _)) = packet.net else { panic!("no IPv4") };
    let (tcp, payload) = (packet.transport.unwrap().tcp().unwrap(), packet.payload.slice());
    let sum = tcp.calc_checksum_ipv4(&ip, payload).unwrap();
    assert_eq!((ip.header_checksum, tcp.checksum), (ip.calc_header_checksum(), sum));
    payload
}

/// A payload in which adjacent bytes differ.
pub(crate) fn counting(len: usize) -> Vec<u8> {
    (0..len).map(|byte| u8::try_from(byte % 251).unwrap()).collect()
}

/// A neighbour discovery message, with an optional link-layer address option.
pub(crate) struct Neighbor {
    pub(crate) kind: u8,
    pub(crate) source: MacAddr,
    pub(crate) from: [u8; 16],
    pub(crate) target: [u8; 16],
    pub(crate) option: Option<(u8, MacAddr)>,
    pub(crate) hop_limit: u8,
}

impl Neighbor {
    /// A valid solicitation from an endpoint.
    pub(crate) fn solicitation(from: u8, target: [u8; 16]) -> Self {
        let (source, option) = (mac(from), Some((1, mac(from))));
        Self { kind: 135, source, from: v6(from), target, option, hop_limit: 255 }
    }

    pub(crate) fn frame(&self) -> Vec<u8> {
        let mut body = self.target.to_vec();
        if let Some((kind, mac)) = self.option {
            body.extend([kind, 1]);
            body.extend(mac.0);
        }
        let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0, 0, self.target[15]];
        let kind = Icmpv6Type::Unknown { type_u8: self.kind, code_u8: 0, bytes5to8: [0; 4] };
        let dst_mac = MacAddr([0x33, 0x33, 0xff, 0, 0, self.target[15]]);
        let mut frame = Vec::new();
        let builder = ethernet(self.source, dst_mac).ipv6(self.from, group, self.hop_limit);
        builder.icmpv6(kind).write(&mut frame, &body).unwrap();
        frame
    }
}

pub(crate) fn tagged(frame: &[u8], types: &[u16]) -> Vec<u8> {
    let mut tagged = frame[..12].to_vec();
    for tag in types {
        tagged.extend(tag.to_be_bytes());
        tagged.extend([0, 7]);
    }
    tagged.extend(&frame[12..]);
    tagged
}

/// Inserts a destination options header of `units` times eight bytes (RFC 8200, 4.6). It holds one unknown option
/// that receivers skip.
pub(crate) fn behind_options(frame: &[u8], units: u8) -> Vec<u8> {
    let bytes = 8 * usize::from(units);
    let mut extended = frame[..54].to_vec();
    let length = u16::from_be_bytes([frame[18], frame[19]]) + u16::from(units) * 8;
    extended[18..20].copy_from_slice(&length.to_be_bytes());
    extended[20] = 60;
    extended.extend([frame[20], units - 1, 0x1e, u8::try_from(bytes - 4).unwrap()]);
    extended.resize(54 + bytes, 0);
    extended.extend(&frame[54..]);
    extended
}
