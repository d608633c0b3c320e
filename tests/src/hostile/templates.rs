//! Valid frames, which the generator mutates.

use std::net::Ipv6Addr;
use std::time::Duration;

use dataplane::aead::{Cipher, Key};
use dataplane::offload::{Checksum, Gso, Offload};
use dataplane::wire::igmp;
use dataplane::wire::membership::{Interest, Record};
use etherparse::{
    ArpOperation, Ethernet2Header, Icmpv6Type, IpNumber, Ipv6RawExtHeader, PacketBuilder,
    PacketBuilderStep,
};
use pipelines::bridge::multicast::SNOOPING_MAC;
use pipelines::nat::published;

use super::switch::{
    GATEWAY_MAC, LOCAL_VTEP, MULTICAST_GROUP, REMOTE_HOST_IDS, SERVICE_PORT, SPI, VNI, mac, v6,
};
use crate::raw::{arp_frame, build};

pub(super) type Template = (Vec<u8>, Offload);

pub(super) const CLIENT_V4: [u8; 4] = [10, 0, 9, 10];
pub(super) const PEER_V4: [u8; 4] = [10, 0, 9, 11];
const GATEWAY_V4: [u8; 4] = [10, 0, 9, 1];
const OUTSIDE_V4: [u8; 4] = [198, 51, 100, 67];

/// Frames from the endpoint of port 0: to another endpoint, to the gateway, and broadcast.
pub(super) fn local_frames() -> Vec<Template> {
    let without_offload =
        |frames: &[Vec<Vec<u8>>]| frames.concat().into_iter().map(|frame| (frame, Offload::PLAIN));
    let mut templates = Vec::new();
    for destination in [mac(1).0, GATEWAY_MAC.0, [0xff; 6], mac(77).0] {
        templates.extend(without_offload(&[datagrams((0, 10), destination, &[0, 1, 67, 1_472])]));
        templates.extend(without_offload(&[echo_requests(destination)]));
    }
    templates.extend(without_offload(&[arp_frames(), neighbour_discovery(), extension_headers()]));
    templates.extend([mac(1).0, mac(2).0, [0xff; 6]].into_iter().flat_map(gso_packets));
    templates.extend(without_offload(&[other_ethertypes(), egress_frames(), multicast_frames()]));
    templates.extend(without_offload(&[dhcp_frames()]));
    templates
}

/// A broadcast to DHCP servers and one to clients, with the first endpoint as the client.
fn dhcp_frames() -> Vec<Vec<u8>> {
    let message = [&[0; 28][..], &mac(0).0].concat();
    let to_port = |port| {
        let udp = ethernet([0xff; 6]).ipv4([0; 4], [0xff; 4], 64).udp(68, port);
        build(|frame| udp.write(frame, &message))
    };
    [67, 68].map(to_port).into()
}

fn ethernet(destination: [u8; 6]) -> PacketBuilderStep<Ethernet2Header> {
    PacketBuilder::ethernet2(mac(0).0, destination)
}

/// UDP/IPv4 and TCP/IPv6 frames for each payload length. `port` is the last byte of the source MAC,
/// and `host` that of the source IP.
fn datagrams((port, host): (u8, u8), destination: [u8; 6], lengths: &[usize]) -> Vec<Vec<u8>> {
    let ethernet = || PacketBuilder::ethernet2(mac(port).0, destination);
    let frames_of_len = |&len: &usize| {
        let udp = ethernet().ipv4([10, 0, 9, host], PEER_V4, 64).udp(67, 257);
        let tcp = ethernet().ipv6(v6(host), v6(11), 64).tcp(67, 257, 1, 2);
        let payload = vec![7; len];
        [build(|frame| udp.write(frame, &payload)), build(|frame| tcp.write(frame, &payload))]
    };
    lengths.iter().flat_map(frames_of_len).collect()
}

fn echo_requests(destination: [u8; 6]) -> Vec<Vec<u8>> {
    let both_families = |payload: Vec<u8>| {
        let v4 = ethernet(destination).ipv4(CLIENT_V4, GATEWAY_V4, 64).icmpv4_echo_request(1, 2);
        let v6 = ethernet(destination).ipv6(v6(10), v6(1), 64).icmpv6_echo_request(1, 2);
        [build(|frame| v4.write(frame, &payload)), build(|frame| v6.write(frame, &payload))]
    };
    [0, 1, 56, 1_471].map(|len| both_families(vec![7; len])).concat()
}

fn arp_frames() -> Vec<Vec<u8>> {
    let (request, reply, unknown) = (ArpOperation::REQUEST, ArpOperation::REPLY, ArpOperation(7));
    let packets =
        [(request, GATEWAY_V4), (request, PEER_V4), (reply, GATEWAY_V4), (unknown, GATEWAY_V4)];
    packets.map(|(operation, target)| arp_frame(operation, (mac(0).0, CLIENT_V4), target)).into()
}

/// Neighbour solicitations and advertisements, router advertisements and redirects.
fn neighbour_discovery() -> Vec<Vec<u8>> {
    let nd_frame = |(kind, source, option)| {
        let body = [&v6(1)[..], &[option, 1], &mac(0).0].concat();
        let message = Icmpv6Type::Unknown { type_u8: kind, code_u8: 0, bytes5to8: [0; 4] };
        let ip = ethernet([0x33, 0x33, 0xff, 0, 0, 1]).ipv6(source, v6(1), 255);
        build(|frame| ip.icmpv6(message).write(frame, &body))
    };
    let own_ip = v6(10);
    [(135, own_ip, 1), (135, [0; 16], 14), (136, own_ip, 2), (134, own_ip, 1), (137, own_ip, 2)]
        .map(nd_frame)
        .into()
}

/// IPv6 with extension headers: hop by hop, destination options, routing, fragment.
fn extension_headers() -> Vec<Vec<u8>> {
    let with_ext_header = |kind| {
        let udp = ethernet(mac(1).0).ipv6(v6(10), v6(11), 64).udp(67, 257);
        let mut frame = build(|frame| udp.write(frame, &[7; 67]));
        let header = Ipv6RawExtHeader::new_raw(IpNumber::UDP, &[1, 4, 0, 0, 0, 0]).unwrap();
        let payload_length = u16::from_be_bytes([frame[18], frame[19]]) + 8;
        frame[18..20].copy_from_slice(&payload_length.to_be_bytes());
        frame[20] = kind;
        frame.splice(54..54, build(|bytes| header.write(bytes)));
        frame
    };
    [0, 60, 43, 44].map(with_ext_header).into()
}

/// TCP and UDP GSO packets with partial checksums, as the kernel sends them.
fn gso_packets(destination: [u8; 6]) -> [Template; 4] {
    let make_template = |(gso, len, gso_size)| {
        let (ip, csum_start) = match gso {
            Gso::Tcp6 => (ethernet(destination).ipv6(v6(10), v6(11), 64), 54),
            _ => (ethernet(destination).ipv4(CLIENT_V4, PEER_V4, 64), 34),
        };
        let (frame, csum_offset) = match gso {
            Gso::Udp => (build(|frame| ip.udp(67, 257).write(frame, &vec![7; len])), 6),
            _ => (build(|frame| ip.tcp(67, 257, 1, 2).write(frame, &vec![7; len])), 16),
        };
        (frame, Offload { checksum: Checksum::Partial, gso, gso_size, csum_start, csum_offset })
    };
    [
        (Gso::Tcp4, 3_000, 1_448),
        (Gso::Tcp4, 60_000, 1_448),
        (Gso::Tcp6, 8_000, 1_428),
        (Gso::Udp, 5_000, 1_400),
    ]
    .map(make_template)
}

/// Frames that are neither IP nor ARP: STP, LLDP and unknown ethertypes.
fn other_ethertypes() -> Vec<Vec<u8>> {
    let make_frame = |destination: [u8; 6], ethertype: u16| {
        let mut frame = [&destination[..], &mac(0).0, &ethertype.to_be_bytes()].concat();
        frame.resize(60, 7);
        frame
    };
    vec![
        make_frame([1, 0x80, 0xc2, 0, 0, 0], 38),
        make_frame([1, 0x80, 0xc2, 0, 0, 0x0e], 0x88cc),
        make_frame(mac(1).0, 0x88b5),
        make_frame(mac(0).0, 0x88b5),
        make_frame([0xff; 6], 0),
    ]
}

/// Multicast to a group with members and to one without, and IGMP and MLD reports and queries.
fn multicast_frames() -> Vec<Vec<u8>> {
    let mut frames = Vec::new();
    let mut push_ipv4 = |group: [u8; 4], number: IpNumber, body: &[u8]| {
        let ip = ethernet([1, 0, 0x5e, group[1], group[2], group[3]]).ipv4(CLIENT_V4, group, 1);
        frames.push(build(|frame| ip.write(frame, number, body)));
    };
    push_ipv4(MULTICAST_GROUP, IpNumber::UDP, &[0; 67]);
    push_ipv4([239, 1, 2, 4], IpNumber::UDP, &[0; 67]);
    let records = [Interest::Wanted, Interest::Left]
        .map(|interest| Record { group: MULTICAST_GROUP.into(), interest });
    push_ipv4([224, 0, 0, 22], IpNumber::IGMP, &igmp::report(&records, true));
    push_ipv4([224, 0, 0, 1], IpNumber::IGMP, &igmp::query(None, Duration::from_secs(1), 125));
    for (kind, group) in [(143, 0x16), (130, 1)] {
        let mut source = v6(10);
        source[..8].copy_from_slice(&[0xfe, 0x80, 0, 0, 0, 0, 0, 0]);
        let destination = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, group).octets();
        let body = [&[4, 0, 0, 0][..], &v6(67)].concat();
        let message = Icmpv6Type::Unknown { type_u8: kind, code_u8: 0, bytes5to8: [0, 0, 0, 1] };
        let ip = ethernet([0x33, 0x33, 0, 0, 0, 0x16]).ipv6(source, destination, 1);
        frames.push(build(|frame| ip.icmpv6(message).write(frame, &body)));
    }
    frames
}

/// Frames from the first peer's endpoint: to a local endpoint, to the other peer's, and broadcast.
pub(super) fn remote_frames() -> Vec<Vec<u8>> {
    let [sender, receiver] = REMOTE_HOST_IDS;
    let datagrams_to = |destination| datagrams((sender, sender), destination, &[0, 67, 1_400]);
    let mut frames = [mac(1).0, mac(receiver).0, [0xff; 6]].map(datagrams_to).concat();
    frames.push(arp_frame(ArpOperation::REQUEST, (mac(sender).0, [10, 0, 9, sender]), PEER_V4));
    // Adds IGMP and MLD messages in the form in which a remote heddle's snooping sends them.
    frames.extend(multicast_frames().into_iter().map(|mut frame| {
        frame[6..12].copy_from_slice(&SNOOPING_MAC.0);
        frame
    }));
    // Adds a packet that the peer relays from an external client to a port that is not published.
    let ethernet = PacketBuilder::ethernet2(published::RELAY_MAC.0, mac(1).0);
    let tcp = ethernet.ipv4(OUTSIDE_V4, LOCAL_VTEP, 64).tcp(67, SERVICE_PORT, 1, 2);
    frames.push(build(|frame| tcp.write(frame, &[7; 67])));
    frames
}

/// Egress traffic: an echo request, two fragments of a datagram, and an ICMP error.
fn egress_frames() -> Vec<Vec<u8>> {
    let ip_builder = || ethernet(GATEWAY_MAC.0).ipv4(CLIENT_V4, OUTSIDE_V4, 64);
    let echo = build(|frame| ip_builder().icmpv4_echo_request(67, 1).write(frame, &[7; 67]));
    let make_fragment = |field: u16| {
        let mut frame = build(|frame| ip_builder().udp(67, 257).write(frame, &[7; 248]));
        frame[20..22].copy_from_slice(&field.to_be_bytes());
        frame
    };
    let response = PacketBuilder::ipv4(OUTSIDE_V4, CLIENT_V4, 64).udp(257, 67);
    let quoted = build(|packet| response.write(packet, &[7; 67]));
    let error = build(|frame| ip_builder().icmpv4_raw(3, 3, [0; 4]).write(frame, &quoted));
    vec![echo, make_fragment(0x2000), make_fragment(0x0020), error]
}

/// A VXLAN packet to this host that encapsulates the frame `inner`.
pub(super) fn vxlan_packet(from: [u8; 4], vni: u32, inner: &[u8]) -> Vec<u8> {
    let payload = [&[8, 0, 0, 0][..], &(vni << 8).to_be_bytes(), inner].concat();
    let ip = PacketBuilder::ethernet2(mac(102).0, mac(101).0).ipv4(from, LOCAL_VTEP, 64);
    build(|frame| ip.udp(50_000, 4789).write(frame, &payload))
}

/// A TCP segment between the client on switch port 0, whose TCP port is `port`, and a service whose
/// backend is on switch port 1.
pub(super) fn service_segment(port: u16, vip: [u8; 4], kind: SegmentKind) -> Vec<u8> {
    let ethernet = |from: u8, to| PacketBuilder::ethernet2(mac(from).0, to);
    let request =
        || ethernet(0, GATEWAY_MAC.0).ipv4(CLIENT_V4, vip, 64).tcp(port, SERVICE_PORT, 1, 2);
    let tcp = match kind {
        SegmentKind::Syn => request().syn(),
        SegmentKind::Request => request().ack(7),
        SegmentKind::Response => {
            ethernet(1, mac(0).0).ipv4(PEER_V4, CLIENT_V4, 64).tcp(SERVICE_PORT, port, 1, 2).ack(7)
        }
    };
    build(|frame| tcp.write(frame, &[7; 67]))
}

#[derive(Clone, Copy)]
pub(super) enum SegmentKind {
    Syn,
    Request,
    Response,
}

/// The ESP key of the first peer.
pub(super) fn esp_key() -> Key {
    Key::new(Cipher::Aes128Gcm, &[7; 16], [6, 7, 2, 5]).expect("sixteen bytes")
}

/// Encrypts the IP payload of `frame` as ESP (RFC 4303). The upper half of the extended sequence
/// number is zero.
pub(super) fn encrypt_esp(number: u32, frame: &[u8]) -> Vec<u8> {
    let (headers, payload) = frame.split_at(34);
    let mut body = payload.to_vec();
    let padding = (payload.len() + 2).wrapping_neg() % 4;
    body.extend([1, 2, 3].into_iter().take(padding));
    body.extend([padding.to_le_bytes()[0], 17]);
    let (spi, number) = (SPI.to_u32().to_be_bytes(), number.to_be_bytes());
    let iv = [number; 2].concat().try_into().expect("eight bytes");
    let icv = esp_key().seal(iv, &[spi, [0; 4], number].concat(), &mut body);
    let mut packet = [headers, &spi, &number, &iv, &body, &icv].concat();
    let length = u16::try_from(packet.len() - 14).expect("a packet");
    packet[16..18].copy_from_slice(&length.to_be_bytes());
    packet[23] = 50;
    dataplane::wire::ipv4::fill_checksum(&mut packet[14..34]);
    packet
}

/// The VNI of the peers' network, and an unknown one.
pub(super) const VNIS: [u32; 2] = [VNI, VNI + 1];
