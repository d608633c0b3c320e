//! Builders of test frames, using etherparse.

pub(crate) use dataplane::wire::testing::{build, parse_checked, partial_offload};
use etherparse::{
    ArpHardwareId, ArpPacket, EtherType, Ethernet2Header, Icmpv6Type, IpHeaders, PacketBuilderStep,
};

use crate::prelude::*;

pub(crate) fn ethernet(from: MacAddr, to: MacAddr) -> PacketBuilderStep<Ethernet2Header> {
    PacketBuilder::ethernet2(from.0, to.0)
}

/// Ethernet and IP headers. Each array has the source first.
pub(crate) fn ip_headers(macs: [MacAddr; 2], ips: [IpAddr; 2]) -> PacketBuilderStep<IpHeaders> {
    let builder = ethernet(macs[0], macs[1]);
    match ips {
        [IpAddr::V4(from), IpAddr::V4(to)] => builder.ipv4(from.octets(), to.octets(), 64),
        [IpAddr::V6(from), IpAddr::V6(to)] => builder.ipv6(from.octets(), to.octets(), 64),
        mixed => panic!("different IP versions: {mixed:?}"),
    }
}

pub(crate) type Sockets = [(IpAddr, u16); 2];

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn ip_of(port: u8, is_v6: bool) -> IpAddr {
    if is_v6 { v6(port).into() } else { v4(port).into() }
}

/// An endpoint's IPv4 address with a transport port.
pub(crate) fn v4_sock(endpoint: u8, port: u16) -> (IpAddr, u16) {
    (v4(endpoint).into(), port)
}

pub(crate) fn socket((address, port): (IpAddr, u16)) -> Socket {
    Socket { address: address.into(), port }
}

/// A packet between two sockets. A TCP segment without payload is a SYN.
pub(crate) fn packet(macs: [MacAddr; 2], ends: Sockets, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let [(from, source), (to, destination)] = ends;
    let ip = ip_headers(macs, [from, to]);
    build(|frame| match protocol {
        TCP if payload.is_empty() => ip.tcp(source, destination, 1, 2).syn().write(frame, payload),
        TCP => ip.tcp(source, destination, 1, 2).ack(7).write(frame, payload),
        protocol::SCTP => {
            let ports = [source, destination].map(u16::to_be_bytes).concat();
            ip.write(frame, protocol.into(), &[&ports[..], &[7; 8], payload].concat())
        }
        _ => ip.udp(source, destination).write(frame, payload),
    })
}

/// A TCP segment with these flags, or else a UDP datagram, with `len` bytes of payload.
pub(crate) fn segment(macs: [MacAddr; 2], ends: Sockets, flags: Option<u8>, len: usize) -> Vec<u8> {
    let [(from, source), (to, destination)] = ends;
    let ip = ip_headers(macs, [from, to]);
    let payload = vec![7; len];
    let Some(flags) = flags else {
        return build(|frame| ip.udp(source, destination).write(frame, &payload));
    };
    let mut header = etherparse::TcpHeader::new(source, destination, 1, 2);
    [header.syn, header.ack, header.fin, header.rst] =
        [SYN, ACK, FIN, RST].map(|flag| flags & flag != 0);
    build(|frame| ip.tcp_header(header).write(frame, &payload))
}

/// A packet's source port, or an echo's identifier.
pub(crate) fn source_port(frame: &[u8]) -> u16 {
    let l4 = if frame[12] == 8 { 34 } else { 54 };
    let is_echo = [1, 58].contains(&frame[if l4 == 34 { 23 } else { 20 }]);
    let offset = if is_echo { l4 + 4 } else { l4 };
    u16::from_be_bytes([frame[offset], frame[offset + 1]])
}

/// The sum of the pseudo-header of an untagged frame without IP options, and the offset of its
/// payload.
pub(crate) fn pseudo_header(frame: &[u8]) -> (Sum, u16) {
    let (addresses, protocol, start) =
        if frame[12] == 8 { (26..34, 23, 34) } else { (22..54, 20, 54) };
    let length = Sum::word(u16::try_from(frame.len()).unwrap() - start);
    (Sum::of(&frame[addresses]).combine(Sum::word(frame[protocol].into())).combine(length), start)
}

/// Gives a TCP or UDP packet a partial checksum, as a sender with checksum offload does. `offset`
/// is that of the checksum field.
pub(crate) fn with_partial_checksum(mut frame: Vec<u8>, offset: u16) -> (Vec<u8>, Offload) {
    let (sum, start) = pseudo_header(&frame);
    frame[usize::from(start + offset)..][..2].copy_from_slice(&sum.fold().to_bytes());
    (frame, partial_offload(start, offset))
}

pub(crate) fn corrupt(frame: &mut [u8], damage: Option<(usize, u8)>) {
    if let Some((offset, value)) = damage.filter(|(offset, _)| *offset < frame.len()) {
        frame[offset] = value;
    }
}

/// The offload state of a TCP/IPv4 GSO packet whose TCP header is at `csum_start`.
pub(crate) fn tcp4_gso(gso_size: u16, csum_start: u16) -> Offload {
    Offload { gso: Gso::Tcp4, gso_size, ..partial_offload(csum_start, 16) }
}

/// A datagram between two hosts of the learning network.
pub(crate) fn udp_l2(from: u8, to: u8) -> Vec<u8> {
    udp(mac(from), mac(to), v4(3), 67)
}

/// A datagram from one endpoint's addresses to another's MAC address.
pub(crate) fn udp_between(from: u8, to: u8) -> Vec<u8> {
    udp(mac(from), mac(to), v4(from), 67)
}

pub(crate) fn broadcast(from: u8) -> Vec<u8> {
    udp(mac(from), MacAddr::BROADCAST, v4(from), 67)
}

pub(crate) fn udp(source: MacAddr, destination: MacAddr, from: [u8; 4], len: usize) -> Vec<u8> {
    let builder = ethernet(source, destination).ipv4(from, v4(1), 64).udp(67, 257);
    build(|frame| builder.write(frame, &vec![7; len]))
}

/// A TCP segment over IPv4 from one port's endpoint to another's.
pub(crate) fn tcp(from: u8, to: u8, len: usize) -> Vec<u8> {
    let builder = ethernet(mac(from), mac(to)).ipv4(v4(from), v4(to), 64).tcp(67, 257, 1, 2);
    build(|frame| builder.write(frame, &vec![7; len]))
}

pub(crate) fn udp6(source: MacAddr, destination: MacAddr, from: [u8; 16]) -> Vec<u8> {
    let builder = ethernet(source, destination).ipv6(from, v6(1), 64).udp(67, 257);
    build(|frame| builder.write(frame, &[7; 67]))
}

/// A broadcast datagram from 0.0.0.0, port 68, to port `to`: a DHCP request if that is 67.
pub(crate) fn dhcp(source: MacAddr, to: u16) -> Vec<u8> {
    let builder = ethernet(source, MacAddr::BROADCAST).ipv4([0; 4], [255; 4], 64).udp(68, to);
    build(|frame| builder.write(frame, &[7; 67]))
}

pub(crate) fn arp(
    operation: ArpOperation,
    source: MacAddr,
    sender: (MacAddr, [u8; 4]),
    target: [u8; 4],
) -> Vec<u8> {
    let (hardware, (mac, address)) = (ArpHardwareId::ETHERNET, sender);
    let arp =
        ArpPacket::new(hardware, EtherType::IPV4, operation, &mac.0, &address, &[0; 6], &target);
    build(|frame| ethernet(source, MacAddr::BROADCAST).arp(arp.unwrap()).write(frame))
}

pub(crate) fn arp_request(from: u8, target: [u8; 4]) -> Vec<u8> {
    arp(ArpOperation::REQUEST, mac(from), (mac(from), v4(from)), target)
}

/// Asserts that a frame is an ARP reply. Returns its MAC and IP addresses, each with the sender's
/// first.
#[track_caller]
pub(crate) fn arp_reply(frame: &[u8]) -> ([MacAddr; 2], [[u8; 4]; 2]) {
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    let Some(NetSlice::Arp(arp)) = packet.net else { panic!("no ARP in {frame:02x?}") };
    assert_eq!(arp.operation(), ArpOperation::REPLY);
    let macs = [arp.sender_hw_addr(), arp.target_hw_addr()];
    let ips = [arp.sender_protocol_addr(), arp.target_protocol_addr()];
    (macs.map(|mac| MacAddr(mac.try_into().unwrap())), ips.map(|ip| ip.try_into().unwrap()))
}

pub(crate) fn ping4(from: MacAddr, to: MacAddr, ip: ([u8; 4], [u8; 4]), len: usize) -> Vec<u8> {
    let builder = ethernet(from, to).ipv4(ip.0, ip.1, 17).icmpv4_echo_request(67, 257);
    build(|frame| builder.write(frame, &counting_bytes(len)))
}

/// An echo request from an endpoint to the gateway.
pub(crate) fn ping_gateway(from: u8, len: usize) -> Vec<u8> {
    ping4(mac(from), GATEWAY, (v4(from), V4_GATEWAY), len)
}

/// Overwrites bytes of an IPv4 packet's frame, and updates the header checksum.
pub(crate) fn patch_ipv4(mut frame: Vec<u8>, offset: usize, bytes: &[u8]) -> Vec<u8> {
    frame[offset..][..bytes.len()].copy_from_slice(bytes);
    fill_checksum(&mut frame[14..34]);
    frame
}

pub(crate) fn with_tos(frame: Vec<u8>, class: u8) -> Vec<u8> {
    patch_ipv4(frame, 15, &[class])
}

pub(crate) fn with_dont_fragment(frame: Vec<u8>) -> Vec<u8> {
    patch_ipv4(frame, 20, &[0x40])
}

/// A frame with an experimental ethertype and `len` bytes of payload.
pub(crate) fn non_ip_frame(from: u8, to: u8, len: usize) -> Vec<u8> {
    [&mac(to).0[..], &mac(from).0, &[0x88, 0xb5], &counting_bytes(len)].concat()
}

/// Turns an IPv4 packet into the first fragment of a longer datagram.
pub(crate) fn as_first_fragment(frame: Vec<u8>) -> Vec<u8> {
    patch_ipv4(frame, 20, &[0x20])
}

pub(crate) fn ping6(from: MacAddr, to: MacAddr, ip: ([u8; 16], [u8; 16]), len: usize) -> Vec<u8> {
    let builder = ethernet(from, to).ipv6(ip.0, ip.1, 17).icmpv6_echo_request(67, 257);
    build(|frame| builder.write(frame, &counting_bytes(len)))
}

/// The payload of a TCP segment with valid checksums.
pub(crate) fn tcp_payload(frame: &[u8]) -> &[u8] {
    let packet = parse_checked(frame);
    assert!(packet.transport.unwrap().tcp().is_some());
    packet.payload.slice()
}

/// An ICMP or ICMPv6 message with valid lengths and checksums. Each array has the source first.
pub(crate) struct Icmp<'f> {
    pub(crate) macs: [MacAddr; 2],
    pub(crate) addresses: [IpAddr; 2],
    pub(crate) hop_limit: u8,
    pub(crate) type_and_code: (u8, u8),
    /// Bytes 4 to 7 of the ICMP header, such as the MTU or the echo identifier and sequence number.
    pub(crate) rest_of_header: u32,
    pub(crate) body: &'f [u8],
}

impl<'f> Icmp<'f> {
    #[track_caller]
    pub(crate) fn parse(frame: &'f [u8]) -> Self {
        let packet = SlicedPacket::from_ethernet(frame).unwrap();
        let (addresses, hop_limit, message) = match (packet.net, packet.transport) {
            (Some(NetSlice::Ipv4(ip)), Some(TransportSlice::Icmpv4(icmp))) => {
                let ip = ip.header().to_header();
                assert_eq!(ip.header_checksum, ip.calc_header_checksum());
                assert_eq!(icmp.icmp_type().calc_checksum(icmp.payload()), icmp.checksum());
                ([ip.source.into(), ip.destination.into()], ip.time_to_live, icmp.slice())
            }
            (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) => {
                let ip = ip.header().to_header();
                assert!(icmp.is_checksum_valid(ip.source, ip.destination));
                ([ip.source.into(), ip.destination.into()], ip.hop_limit, icmp.slice())
            }
            other => panic!("no ICMP: {other:?}"),
        };
        assert_eq!(message.as_ptr_range().end, frame.as_ptr_range().end, "the IP length");
        let macs = [6, 0].map(|offset| MacAddr(*frame[offset..].first_chunk().unwrap()));
        let rest_of_header = u32::from_be_bytes(*message[4..].first_chunk().unwrap());
        let (type_and_code, body) = ((message[0], message[1]), &message[8..]);
        Self { macs, addresses, hop_limit, type_and_code, rest_of_header, body }
    }
}

/// A payload in which adjacent bytes differ.
pub(crate) fn counting_bytes(len: usize) -> Vec<u8> {
    (0..len).map(|byte| u8::try_from(byte % 251).unwrap()).collect()
}

/// A neighbour discovery message, with an optional link-layer address option.
pub(crate) struct Neighbor {
    pub(crate) icmp_type: u8,
    pub(crate) src_mac: MacAddr,
    pub(crate) src_ip: [u8; 16],
    pub(crate) target: [u8; 16],
    pub(crate) lladdr_option: Option<(u8, MacAddr)>,
    pub(crate) hop_limit: u8,
}

impl Neighbor {
    pub(crate) fn solicitation(from: u8, target: [u8; 16]) -> Self {
        let (src_mac, lladdr_option) = (mac(from), Some((1, mac(from))));
        Self { icmp_type: 135, src_mac, src_ip: v6(from), target, lladdr_option, hop_limit: 255 }
    }

    pub(crate) fn frame(&self) -> Vec<u8> {
        let option = self.lladdr_option.map(|(kind, mac)| [&[kind, 1][..], &mac.0].concat());
        let body = [self.target.to_vec(), option.unwrap_or_default()].concat();
        let solicited_node = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, 0, 0, self.target[15]];
        let icmp_type =
            Icmpv6Type::Unknown { type_u8: self.icmp_type, code_u8: 0, bytes5to8: [0; 4] };
        let dst_mac = MacAddr([0x33, 0x33, 0xff, 0, 0, self.target[15]]);
        let builder =
            ethernet(self.src_mac, dst_mac).ipv6(self.src_ip, solicited_node, self.hop_limit);
        build(|frame| builder.icmpv6(icmp_type).write(frame, &body))
    }
}

pub(crate) fn tagged(frame: &[u8], types: &[u16]) -> Vec<u8> {
    crate::vlan::with_tags(frame, &Vec::from_iter(types.iter().map(|&ethertype| (ethertype, 7))))
}

/// Inserts a destination options header of `units` times eight bytes (RFC 8200, 4.6). It holds one
/// unknown option that receivers skip.
pub(crate) fn with_dest_options(frame: &[u8], units: u8) -> Vec<u8> {
    let options_len = 8 * usize::from(units);
    let mut new_frame = frame[..54].to_vec();
    let length = u16::from_be_bytes([frame[18], frame[19]]) + u16::from(units) * 8;
    new_frame[18..20].copy_from_slice(&length.to_be_bytes());
    new_frame[20] = 60;
    new_frame.extend([frame[20], units - 1, 0x1e, u8::try_from(options_len - 4).unwrap()]);
    new_frame.resize(54 + options_len, 0);
    new_frame.extend(&frame[54..]);
    new_frame
}
