//! The host stack's ingress filter: classifies a frame, and admits it only with complete headers
//! and an on-link unicast source, or as the answer to a health check.

use std::net::{IpAddr, SocketAddr};

use dataplane::ids::MacAddr;
use ipnet::IpNet;
use pipelines::tables::conntrack::snat::SNAT_PORTS;
use smoltcp::wire::{
    ArpPacket, EthernetFrame, EthernetProtocol, IpProtocol, Ipv4Packet, Ipv6Packet,
};

use super::GatewayConfig;
use super::quota::Class;
use crate::dns::DNS_PORT;

/// A frame's sender, traffic class and IP packet.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameInfo<'f> {
    pub(super) src_mac: MacAddr,
    pub(super) class: Class,
    /// The source and destination IP addresses. `None` for ARP, which needs no neighbour hint
    /// because smoltcp learns the sender from it.
    pub(super) addresses: Option<[IpAddr; 2]>,
    pub(super) payload: &'f [u8],
}

impl FrameInfo<'_> {
    /// The source and the destination of an unfragmented TCP or UDP packet.
    pub(super) fn socket_addresses(&self) -> Option<[SocketAddr; 2]> {
        let has_ports = matches!(self.class, Class::Tcp | Class::Udp | Class::DnsQuery);
        let [source, destination] = self.addresses?;
        let &[a, b, c, d] = self.payload.first_chunk()?;
        let to_socket_addr = |address, port| SocketAddr::new(address, u16::from_be_bytes(port));
        has_ports.then(|| [to_socket_addr(source, [a, b]), to_socket_addr(destination, [c, d])])
    }
}

/// Classifies a frame; `None` if the stack must not receive it. `is_checked` tells the addresses
/// beyond the router that get health checks.
pub(super) fn classify<'f>(
    config: &GatewayConfig,
    frame: &'f [u8],
    is_checked: impl Fn(IpAddr) -> bool,
) -> Option<FrameInfo<'f>> {
    let ethernet = EthernetFrame::new_checked(frame).ok()?;
    let (class, addresses, payload) = match ethernet.ethertype() {
        EthernetProtocol::Arp => {
            ArpPacket::new_checked(ethernet.payload()).ok()?;
            (Class::Neighbor, None, &[][..])
        }
        EthernetProtocol::Ipv4 => classify_ipv4(ethernet.payload())?,
        EthernetProtocol::Ipv6 => classify_ipv6(ethernet.payload())?,
        EthernetProtocol::Unknown(_) => return None,
    };
    let mut info = FrameInfo { src_mac: MacAddr(ethernet.src_addr().0), class, addresses, payload };
    if class == Class::Udp && info.socket_addresses().is_some_and(|[_, to]| to.port() == DNS_PORT) {
        info.class = Class::DnsQuery;
    }
    let may_answer_check = info.class == Class::Icmp
        || info.socket_addresses().is_some_and(|[_, to]| SNAT_PORTS.contains(&to.port()));
    let is_valid = addresses.is_none_or(|[source, _]| {
        is_on_link(config, source) || may_answer_check && is_checked(source)
    });
    (ethernet.src_addr().is_unicast() && is_valid).then_some(info)
}

/// A parsed IP packet's traffic class, source and destination addresses, and payload.
type ParsedIpPacket<'p> = (Class, Option<[IpAddr; 2]>, &'p [u8]);

fn classify_ipv4(packet: &[u8]) -> Option<ParsedIpPacket<'_>> {
    let ip = Ipv4Packet::new_checked(packet).ok()?;
    let class = match ip.next_header() {
        _ if ip.more_frags() || ip.frag_offset() != 0 => Class::Fragment,
        IpProtocol::Icmp => Class::Icmp,
        IpProtocol::Tcp => Class::Tcp,
        IpProtocol::Udp => Class::Udp,
        _ => Class::Other,
    };
    // The reassembled datagram must not exceed IPv4's maximum length (RFC 791, 3.2).
    ip.frag_offset().checked_add(ip.total_len())?;
    Some((class, Some([ip.src_addr().into(), ip.dst_addr().into()]), ip.payload()))
}

fn classify_ipv6(packet: &[u8]) -> Option<ParsedIpPacket<'_>> {
    let ip = Ipv6Packet::new_checked(packet).ok()?;
    let class = match ip.next_header() {
        IpProtocol::Icmpv6 if matches!(ip.payload(), [133..=137, ..]) => Class::Neighbor,
        IpProtocol::Icmpv6 => Class::Icmp,
        IpProtocol::Tcp => Class::Tcp,
        IpProtocol::Udp => Class::Udp,
        IpProtocol::Ipv6Frag => Class::Fragment,
        _ => Class::Other,
    };
    Some((class, Some([ip.src_addr().into(), ip.dst_addr().into()]), ip.payload()))
}

/// Whether `address` is a unicast address in one of the network's subnets, other than the gateway's
/// own. The code that handles DNS relies on this check.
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
