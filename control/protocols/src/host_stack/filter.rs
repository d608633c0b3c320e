//! The host stack's ingress filter: classifies a frame, and admits it only with complete headers
//! and an on-link unicast source.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use smoltcp::wire::{
    ArpPacket, EthernetAddress, EthernetFrame, EthernetProtocol, IpProtocol, Ipv4Packet,
    Ipv6Packet, TcpPacket,
};

use super::GatewayConfig;
use super::network::DNS_PORT;
use super::quota::Class;

/// A frame's sender, traffic class and destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FrameInfo {
    pub(super) mac: EthernetAddress,
    /// The source IP address; `None` for ARP, which fills the neighbour cache by itself.
    pub(super) address: Option<IpAddr>,
    pub(super) class: Class,
    /// The destination of an unfragmented TCP or UDP packet.
    pub(super) local: Option<SocketAddr>,
    /// The source port, if the frame is a TCP segment that opens a connection.
    pub(super) syn_port: Option<u16>,
}

/// Classifies a frame; `None` if the stack must not receive it.
pub(super) fn inspect(config: &GatewayConfig, frame: &[u8]) -> Option<FrameInfo> {
    let ethernet = EthernetFrame::new_checked(frame).ok()?;
    let mac = ethernet.src_addr();
    let (address, class, target) = match ethernet.ethertype() {
        EthernetProtocol::Arp => {
            ArpPacket::new_checked(ethernet.payload()).ok()?;
            (None, Class::Neighbor, None)
        }
        EthernetProtocol::Ipv4 => inspect_ipv4(ethernet.payload())?,
        EthernetProtocol::Ipv6 => inspect_ipv6(ethernet.payload())?,
        EthernetProtocol::Unknown(_) => return None,
    };
    let is_valid = address.is_none_or(|address| is_on_link(config, address));
    let syn_port =
        target.filter(|_| class == Class::Tcp).and_then(|(_, segment)| syn_port(segment));
    let (class, local) = match target {
        Some((target, payload)) => destination(class, target, payload),
        None => (class, None),
    };
    (mac.is_unicast() && is_valid).then_some(FrameInfo { mac, address, class, local, syn_port })
}

fn syn_port(segment: &[u8]) -> Option<u16> {
    let tcp = TcpPacket::new_checked(segment).ok()?;
    (tcp.syn() && !tcp.ack()).then(|| tcp.src_port())
}

/// Reads the destination port, and reclassifies UDP to port 53 as a DNS query.
fn destination(class: Class, to: IpAddr, payload: &[u8]) -> (Class, Option<SocketAddr>) {
    let port = match (class, payload) {
        (Class::Tcp | Class::Udp, [_, _, high, low, ..]) => u16::from_be_bytes([*high, *low]),
        _ => return (class, None),
    };
    let class = if class == Class::Udp && port == DNS_PORT { Class::DnsQuery } else { class };
    (class, Some(SocketAddr::new(to, port)))
}

/// The source address, the class, and the destination address with the IP payload.
type Inspected<'p> = (Option<IpAddr>, Class, Option<(IpAddr, &'p [u8])>);

fn inspect_ipv4(packet: &[u8]) -> Option<Inspected<'_>> {
    let ip = Ipv4Packet::new_checked(packet).ok()?;
    let is_fragment = ip.more_frags() || ip.frag_offset() != 0;
    // The reassembled datagram would exceed IPv4's maximum length (RFC 791, 3.2).
    let end = usize::from(ip.frag_offset()) + ip.payload().len() + usize::from(ip.header_len());
    if end > usize::from(u16::MAX) {
        return None;
    }
    let class = match ip.next_header() {
        _ if is_fragment => Class::Fragment,
        IpProtocol::Icmp => Class::Icmp,
        IpProtocol::Tcp => Class::Tcp,
        IpProtocol::Udp => Class::Udp,
        _ => Class::Other,
    };
    let payload = packet.get(ip.header_len().into()..ip.total_len().into())?;
    Some((Some(ip.src_addr().into()), class, Some((ip.dst_addr().into(), payload))))
}

fn inspect_ipv6(packet: &[u8]) -> Option<Inspected<'_>> {
    let ip = Ipv6Packet::new_checked(packet).ok()?;
    let class = match ip.next_header() {
        IpProtocol::Icmpv6 => match ip.payload().first() {
            Some(133..=137) => Class::Neighbor,
            _ => Class::Icmp,
        },
        IpProtocol::Tcp => Class::Tcp,
        IpProtocol::Udp => Class::Udp,
        IpProtocol::Ipv6Frag => Class::Fragment,
        _ => Class::Other,
    };
    let payload = packet.get(ip.header_len()..ip.total_len())?;
    Some((Some(ip.src_addr().into()), class, Some((ip.dst_addr().into(), payload))))
}

/// Whether an address belongs to another host on the network. Later steps rely on that.
fn is_on_link(config: &GatewayConfig, address: IpAddr) -> bool {
    let is_gateway = config.addresses.iter().any(|net| net.addr() == address);
    let is_broadcast = |net: &IpNet| {
        let is_host_route = net.max_prefix_len() - net.prefix_len() < 2;
        net.addr().is_ipv4() && !is_host_route && address == net.broadcast()
    };
    let mut nets = config.addresses.iter();
    let in_subnet = nets.any(|net| net.contains(&address) && !is_broadcast(net));
    !is_gateway && !address.is_multicast() && !address.is_unspecified() && in_subnet
}
