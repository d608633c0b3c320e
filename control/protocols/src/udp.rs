//! Writes the IP packet of a UDP datagram, for DNS responses that bypass a UDP socket.

use std::net::{IpAddr, SocketAddr};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    IPV4_HEADER_LEN, IPV6_HEADER_LEN, IpProtocol, IpRepr, UDP_HEADER_LEN, UdpPacket, UdpRepr,
};

/// The default IP time to live of RFC 1700.
const HOP_LIMIT: u8 = 64;

/// The length of the IP and UDP headers of a datagram from or to this address.
pub(crate) fn headers_len(address: SocketAddr) -> usize {
    UDP_HEADER_LEN + if address.is_ipv4() { IPV4_HEADER_LEN } else { IPV6_HEADER_LEN }
}

/// Writes the IP header, UDP header and payload into `packet`, which must have room for them. Both
/// addresses must have the same IP version.
pub(crate) fn write_packet(packet: &mut [u8], from: SocketAddr, to: SocketAddr, payload: &[u8]) {
    let [source, destination] = [from.ip(), to.ip()].map(IpAddr::into);
    let length = UDP_HEADER_LEN + payload.len();
    let checksums = ChecksumCapabilities::default();
    let ip = IpRepr::new(source, destination, IpProtocol::Udp, length, HOP_LIMIT);
    ip.emit(&mut *packet, &checksums);
    let mut datagram = UdpPacket::new_unchecked(&mut packet[ip.header_len()..]);
    let copy_payload = |bytes: &mut [u8]| bytes.copy_from_slice(payload);
    let udp = UdpRepr { src_port: from.port(), dst_port: to.port() };
    udp.emit(&mut datagram, &source, &destination, payload.len(), copy_payload, &checksums);
}
