//! Builds the frames that `heddle explain` simulates: TCP, UDP, SCTP, ICMP, ARP, ND and VXLAN.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use dataplane::ids::{MacAddr, Vni};
use dataplane::wire::{ethernet, vxlan};
use etherparse::icmpv6::TYPE_NEIGHBOR_SOLICITATION;
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, IpHeaders, IpNumber, PacketBuilder,
    PacketBuilderStep,
};
use zerocopy::IntoBytes;

use super::request::Protocol;

/// Addresses of the sender and the receiver.
pub(super) type Ends<T> = [T; 2];

/// A frame with a VLAN's tag, if it has one.
pub(super) fn frame(
    macs: Ends<MacAddr>,
    vlan: Option<u16>,
    (kind, packet): &(u16, Vec<u8>),
) -> Vec<u8> {
    let [source, destination] = macs.map(|mac| mac.0);
    let tag = vlan.map(|vid| [ethernet::VLAN.to_be_bytes(), vid.to_be_bytes()].concat());
    let tag = tag.unwrap_or_default();
    [&destination[..], &source, &tag, &kind.to_be_bytes(), packet].concat()
}

/// A packet with so many bytes of payload, and its ethertype; `None` if its ends are of two IP versions.
///
/// TCP's begins a connection, unless that is there already.
pub(super) fn packet(
    protocol: Protocol,
    ends: Ends<SocketAddr>,
    payload: u16,
    begins: bool,
) -> Option<(u16, Vec<u8>)> {
    let [source, destination] = ends;
    let (kind, ip) = over(source.ip(), destination.ip(), 64)?;
    let (from, to) = (source.port(), destination.port());
    let (payload, mut packet) = (vec![0; payload.into()], Vec::new());
    let written = match (protocol, kind) {
        (Protocol::Tcp, _) => {
            let tcp = ip.tcp(from, to, 1, u16::MAX);
            let tcp = if begins { tcp.syn() } else { tcp.ack(1) };
            tcp.write(&mut packet, &payload)
        }
        (Protocol::Udp, _) => ip.udp(from, to).write(&mut packet, &payload),
        (Protocol::Icmp, ethernet::IPV4) => {
            ip.icmpv4_echo_request(1, 1).write(&mut packet, &payload)
        }
        (Protocol::Icmp, _) => ip.icmpv6_echo_request(1, 1).write(&mut packet, &payload),
        (Protocol::Sctp, _) => {
            // Ports, verification tag and checksum (RFC 9260, 3.1), which nobody looks at on the way.
            let header = [&from.to_be_bytes()[..], &to.to_be_bytes(), &[0; 8]].concat();
            ip.write(&mut packet, IpNumber::SCTP, &[header, payload].concat())
        }
    };
    // Only what is too long is not written, and its length has 16 bits here.
    written.ok().map(|()| (kind, packet))
}

/// The question of a station for who has an address, as a frame.
pub(super) fn neighbor_request(
    mac: MacAddr,
    vlan: Option<u16>,
    ends: Ends<IpAddr>,
) -> Option<Vec<u8>> {
    let (to, packet) = match ends {
        [IpAddr::V4(source), IpAddr::V4(target)] => {
            let (source, target) = (source.octets(), target.octets());
            let arp = ArpPacket::new(
                ArpHardwareId::ETHERNET,
                EtherType::IPV4,
                ArpOperation::REQUEST,
                &mac.0,
                &source,
                &[0; 6],
                &target,
            );
            (MacAddr([0xff; 6]), (ethernet::ARP, arp.ok()?.to_bytes().to_vec()))
        }
        [source @ IpAddr::V6(_), IpAddr::V6(target)] => {
            // To the solicited-node address (RFC 4291, 2.7.1), with the own MAC address (RFC 4861, 4.3).
            let [.., a, b, c] = target.octets();
            let group = [0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c])];
            let (kind, ip) = over(source, Ipv6Addr::from(group).into(), 255)?;
            let body = [&target.octets()[..], &[1, 1], &mac.0].concat();
            let (icmp, mut packet) =
                (ip.icmpv6_raw(TYPE_NEIGHBOR_SOLICITATION, 0, [0; 4]), Vec::new());
            icmp.write(&mut packet, &body).ok()?;
            (MacAddr([0x33, 0x33, 0xff, a, b, c]), (kind, packet))
        }
        _ => return None,
    };
    Some(frame([mac, to], vlan, &packet))
}

/// A frame in the tunnel of another host, as it comes.
pub(super) fn tunneled(
    macs: Ends<MacAddr>,
    hosts: Ends<IpAddr>,
    (vni, port): (Vni, u16),
    inner: &[u8],
) -> Option<Vec<u8>> {
    let [source, destination] = hosts;
    let (kind, ip) = over(source, destination, 64)?;
    let payload = [vxlan::Header::new(vni).as_bytes(), inner].concat();
    let mut packet = Vec::new();
    ip.udp(0xc000, port).write(&mut packet, &payload).ok()?;
    Some(frame(macs, None, &(kind, packet)))
}

fn over(
    source: IpAddr,
    destination: IpAddr,
    hops: u8,
) -> Option<(u16, PacketBuilderStep<IpHeaders>)> {
    match (source, destination) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let ip = PacketBuilder::ipv4(source.octets(), destination.octets(), hops);
            Some((ethernet::IPV4, ip))
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let ip = PacketBuilder::ipv6(source.octets(), destination.octets(), hops);
            Some((ethernet::IPV6, ip))
        }
        _ => None,
    }
}
