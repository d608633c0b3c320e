//! Builds the frames that `heddle explain` simulates: TCP, UDP, SCTP, ICMP, ARP, ND and VXLAN.

use std::net::{IpAddr, SocketAddr};

use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::{arp, ethernet, ipv4, ipv6, protocol, vxlan};
use etherparse::icmpv6::TYPE_NEIGHBOR_SOLICITATION;
use etherparse::{IpHeaders, IpNumber, PacketBuilder, PacketBuilderStep};
use pipelines::packet::proxy_option::{HOP_LIMIT, ProxyOption};
use zerocopy::{FromBytes, IntoBytes};

use super::request::Protocol;

/// A pair of addresses or sockets, in the order source, destination.
pub(super) type Ends<T> = [T; 2];

pub(super) fn build_frame(
    macs: Ends<MacAddr>,
    vlan: Option<u16>,
    (ethertype, packet): &(u16, Vec<u8>),
) -> Vec<u8> {
    let [source, destination] = macs.map(|mac| mac.0);
    let vlan_tag =
        vlan.map_or(Vec::new(), |vid| [ethernet::VLAN, vid].map(u16::to_be_bytes).concat());
    [&destination[..], &source, &vlan_tag, &ethertype.to_be_bytes(), packet].concat()
}

/// Builds an IP packet with `payload` bytes of payload, and returns it with its ethertype. `None`
/// if the addresses have different IP versions.
///
/// A TCP segment is a SYN if `is_syn`, and otherwise an ACK.
pub(super) fn ip_packet(
    protocol: Protocol,
    [source, destination]: Ends<SocketAddr>,
    payload: u16,
    is_syn: bool,
) -> Option<(u16, Vec<u8>)> {
    let (ethertype, ip) = ip_builder(source.ip(), destination.ip(), 64)?;
    let from = source.port();
    let to = destination.port();
    let payload = vec![0; payload.into()];
    let mut packet = Vec::new();
    let result = match (protocol, ethertype) {
        (Protocol::Tcp, _) => {
            let tcp = ip.tcp(from, to, 1, u16::MAX);
            let tcp = if is_syn { tcp.syn() } else { tcp.ack(1) };
            tcp.write(&mut packet, &payload)
        }
        (Protocol::Udp, _) => ip.udp(from, to).write(&mut packet, &payload),
        (Protocol::Icmp, ethernet::IPV4) => {
            ip.icmpv4_echo_request(1, 1).write(&mut packet, &payload)
        }
        (Protocol::Icmp, _) => ip.icmpv6_echo_request(1, 1).write(&mut packet, &payload),
        (Protocol::Sctp, _) => {
            // Ports, verification tag and checksum (RFC 9260, 3.1). The pipeline reads only the
            // ports.
            let header = [&from.to_be_bytes()[..], &to.to_be_bytes(), &[0; 8]].concat();
            ip.write(&mut packet, IpNumber::SCTP, &[header, payload].concat())
        }
    };
    // Writing fails only for an oversized packet.
    result.ok().map(|()| (ethertype, packet))
}

/// Adds the proxy's option to a result of [`ip_packet`]. `None` if the packet becomes too long.
pub(super) fn with_proxy_option(
    (ethertype, packet): (u16, Vec<u8>),
    option: ProxyOption,
) -> Option<(u16, Vec<u8>)> {
    let packet = if ethertype == ethernet::IPV4 {
        let (mut ip, payload) = ipv4::Header::read_from_prefix(&packet).ok()?;
        let options = option.to_ipv4_options();
        ip.version_ihl += u8::try_from(options.len() / 4).ok()?;
        ip.total_length = u16::try_from(packet.len() + options.len()).ok()?.into();
        ip.time_to_live = HOP_LIMIT;
        let mut header = [ip.as_bytes(), &options].concat();
        ipv4::fill_checksum(&mut header);
        [&header[..], payload].concat()
    } else {
        let (mut ip, payload) = ipv6::Header::read_from_prefix(&packet).ok()?;
        let mut extension = option.to_hop_by_hop_header();
        extension[0] = std::mem::replace(&mut ip.next_header, protocol::HOP_BY_HOP);
        ip.payload_length = u16::try_from(extension.len() + payload.len()).ok()?.into();
        ip.hop_limit = HOP_LIMIT;
        [ip.as_bytes(), &extension, payload].concat()
    };
    Some((ethertype, packet))
}

pub(super) fn neighbor_request(
    mac: MacAddr,
    vlan: Option<u16>,
    ends: Ends<IpAddr>,
) -> Option<Vec<u8>> {
    let (to, packet) = match ends {
        [IpAddr::V4(source), IpAddr::V4(target)] => {
            let request = arp::Packet::request(mac, source, target);
            (MacAddr::BROADCAST, (ethernet::ARP, request.as_bytes().to_vec()))
        }
        [source @ IpAddr::V6(_), IpAddr::V6(target)] => {
            // The solicitation goes to the solicited-node address (RFC 4291, 2.7.1), and carries
            // the sender's MAC address (RFC 4861, 4.3).
            let group = ipv6::solicited_node(target);
            let (ethertype, ip) = ip_builder(source, group.into(), 255)?;
            let body = [&target.octets()[..], &[1, 1], &mac.0].concat();
            let mut packet = Vec::new();
            ip.icmpv6_raw(TYPE_NEIGHBOR_SOLICITATION, 0, [0; 4]).write(&mut packet, &body).ok()?;
            (ipv6::multicast_mac(group), (ethertype, packet))
        }
        _ => return None,
    };
    Some(build_frame([mac, to], vlan, &packet))
}

pub(super) fn vxlan_frame(
    macs: Ends<MacAddr>,
    [source, destination]: Ends<IpAddr>,
    vni: Vni,
    port: u16,
    inner: &[u8],
) -> Option<Vec<u8>> {
    let (ethertype, ip) = ip_builder(source, destination, 64)?;
    let payload = [vxlan::Header::new(vni).as_bytes(), inner].concat();
    let mut packet = Vec::new();
    ip.udp(0xc000, port).write(&mut packet, &payload).ok()?;
    Some(build_frame(macs, None, &(ethertype, packet)))
}

fn ip_builder(
    source: IpAddr,
    destination: IpAddr,
    hop_limit: u8,
) -> Option<(u16, PacketBuilderStep<IpHeaders>)> {
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let ip = PacketBuilder::ipv4(source.octets(), destination.octets(), hop_limit);
            Some((ethernet::IPV4, ip))
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let ip = PacketBuilder::ipv6(source.octets(), destination.octets(), hop_limit);
            Some((ethernet::IPV6, ip))
        }
        _ => None,
    }
}
