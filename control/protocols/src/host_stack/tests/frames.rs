//! Test frames, built with `etherparse` so that they do not depend on the code under test.

pub(super) use dataplane::wire::testing::{build, parse_checked};
use etherparse::{
    IpFragOffset, IpHeaders, IpNumber, Ipv4Header, Ipv6FragmentHeader, Ipv6Header, PacketBuilder,
    PacketHeaders, TcpHeader,
};

pub(super) const GATEWAY_MAC: [u8; 6] = [2, 0x42, 10, 0, 9, 1];
pub(super) const CLIENT_MAC: [u8; 6] = [2, 0x42, 10, 0, 9, 2];
pub(super) const CLIENT_IP: [u8; 4] = [10, 0, 9, 2];
pub(super) const GATEWAY_IP: [u8; 4] = [10, 0, 9, 1];
pub(super) const L3_OFFSET: usize = 14;

pub(super) fn v6(host: u8) -> [u8; 16] {
    let mut address = [0; 16];
    (address[0], address[3], address[15]) = (0xfd, 9, host);
    address
}

pub(super) fn tcp_header(frame: &[u8]) -> Option<TcpHeader> {
    PacketHeaders::from_ethernet_slice(frame).ok()?.transport?.tcp()
}

fn ethernet_builder() -> etherparse::PacketBuilderStep<etherparse::Ethernet2Header> {
    PacketBuilder::ethernet2(CLIENT_MAC, GATEWAY_MAC)
}

fn ip_builder(version: u8) -> etherparse::PacketBuilderStep<IpHeaders> {
    match version {
        4 => ethernet_builder().ipv4(CLIENT_IP, GATEWAY_IP, 64),
        _ => ethernet_builder().ipv6(v6(2), v6(1), 64),
    }
}

/// An IGMPv2 report for 239.1.2.3 (RFC 2236).
pub(super) fn igmp_report() -> Vec<u8> {
    let message = [0x16, 0, 0xf8, 0xfa, 239, 1, 2, 3];
    let ip = PacketBuilder::ethernet2(CLIENT_MAC, [1, 0, 0x5e, 1, 2, 3]);
    let ip = ip.ipv4(CLIENT_IP, [239, 1, 2, 3], 1);
    build(|frame| ip.write(frame, IpNumber::IGMP, &message))
}

/// A connection attempt to port 80, with sequence number 100.
pub(super) fn syn(version: u8) -> Vec<u8> {
    build(|frame| ip_builder(version).tcp(40_000, 80, 100, 65_535).syn().write(frame, &[]))
}

pub(super) fn data_segment(payload: &[u8]) -> Vec<u8> {
    build(|frame| ip_builder(4).tcp(40_000, 80, 100, 65_535).ack(1).write(frame, payload))
}

pub(super) fn datagram(version: u8, payload: &[u8]) -> Vec<u8> {
    datagram_to(version, 5353, payload)
}

pub(super) fn datagram_to(version: u8, port: u16, payload: &[u8]) -> Vec<u8> {
    build(|frame| ip_builder(version).udp(40_000, port).write(frame, payload))
}

pub(super) fn datagram_from(source: [u8; 4]) -> Vec<u8> {
    let builder = ethernet_builder().ipv4(source, GATEWAY_IP, 64).udp(40_000, 53);
    build(|frame| builder.write(frame, b"question"))
}

/// An echo request in fragments of `size` payload bytes, a multiple of eight.
pub(super) fn echo_fragments(payload: &[u8], size: usize) -> Vec<Vec<u8>> {
    let request = build(|frame| ip_builder(4).icmpv4_echo_request(7, 1).write(frame, payload));
    let message = &request[L3_OFFSET + Ipv4Header::MIN_LEN..];
    let chunks = message.chunks(size).enumerate();
    chunks.map(|(i, data)| fragment(i * size, data, (i + 1) * size < message.len())).collect()
}

pub(super) fn fragment(offset: usize, data: &[u8], more_fragments: bool) -> Vec<u8> {
    let len = u16::try_from(data.len()).unwrap();
    let mut header = Ipv4Header::new(len, 64, IpNumber::ICMP, CLIENT_IP, GATEWAY_IP).unwrap();
    (header.identification, header.more_fragments) = (67, more_fragments);
    header.fragment_offset = IpFragOffset::try_new(u16::try_from(offset / 8).unwrap()).unwrap();
    let builder = ethernet_builder().ip(IpHeaders::Ipv4(header, Default::default()));
    build(|frame| builder.write(frame, IpNumber::ICMP, data))
}

/// The first fragment of an IPv6 packet.
pub(super) fn fragment_v6(data: &[u8]) -> Vec<u8> {
    let header =
        Ipv6Header { source: v6(2), destination: v6(1), hop_limit: 64, ..Default::default() };
    let extensions = etherparse::Ipv6Extensions {
        fragment: Some(Ipv6FragmentHeader::new(IpNumber::IPV6_ICMP, IpFragOffset::ZERO, true, 67)),
        ..Default::default()
    };
    let builder = ethernet_builder().ip(IpHeaders::Ipv6(header, extensions));
    build(|frame| builder.write(frame, IpNumber::IPV6_ICMP, data))
}
