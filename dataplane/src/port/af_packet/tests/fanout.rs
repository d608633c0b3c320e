//! Fanout of flows over several sockets.

use std::collections::HashSet;

use etherparse::{IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, PacketBuilder};

use super::*;

#[derive(Clone, Copy, Debug)]
struct Endpoint {
    host_octet: u8,
    port: u16,
}

fn endpoints(flow: u8) -> [Endpoint; 2] {
    let port = 40_000 + 257 * u16::from(flow);
    [Endpoint { host_octet: 1, port }, Endpoint { host_octet: 2 + flow % 3, port: 443 }]
}

impl Endpoint {
    fn mac(self) -> [u8; 6] {
        [2, 0, 0, 0, 0, self.host_octet]
    }

    fn v4(self) -> [u8; 4] {
        [10, 0, 9, self.host_octet]
    }

    fn v6(self) -> [u8; 16] {
        [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, self.host_octet]
    }
}

/// Frames of one flow in one direction: TCP and UDP, over IPv4 (once with options) and IPv6.
fn flow_frames(from: Endpoint, to: Endpoint) -> [Vec<u8>; 5] {
    let ethernet = || PacketBuilder::ethernet2(from.mac(), to.mac());
    let ipv4 = || ethernet().ipv4(from.v4(), to.v4(), 64);
    let ipv6 = || ethernet().ipv6(from.v6(), to.v6(), 64);
    let mut ip_header = Ipv4Header::new(0, 64, IpNumber::UDP, from.v4(), to.v4()).unwrap();
    ip_header.options = [7, 7, 4, 0, 0, 0, 0, 0].into();
    let with_options = ethernet().ip(etherparse::IpHeaders::Ipv4(ip_header, Default::default()));
    let payload = [9; 67];
    let mut frames: [Vec<u8>; 5] = Default::default();
    ipv4().tcp(from.port, to.port, 1, 1).write(&mut frames[0], &payload).unwrap();
    ipv4().udp(from.port, to.port).write(&mut frames[1], &payload).unwrap();
    ipv6().tcp(from.port, to.port, 1, 1).write(&mut frames[2], &payload).unwrap();
    ipv6().udp(from.port, to.port).write(&mut frames[3], &payload).unwrap();
    with_options.udp(from.port, to.port).write(&mut frames[4], &payload).unwrap();
    frames
}

/// Opens two sockets on one device. The returned closure sends a frame, and gives the index of the
/// only socket that receives it.
fn fanout_group() -> impl FnMut(&[u8]) -> usize {
    let mut veth = Veth::with_options(Options { sockets: 2, ..Options::default() });
    move |frame| {
        veth.send(frame, Offload::PLAIN);
        let per_socket = [0, 1].map(|index| veth.receiver.drain(&mut veth.queues[index]).len());
        assert_eq!(per_socket[0] + per_socket[1], 1, "{per_socket:?} of one frame");
        per_socket[1]
    }
}

#[test]
fn fanout_is_symmetric_and_uses_all_sockets() {
    netdev::require_root!();
    let mut socket_for = fanout_group();
    let mut used_sockets: [HashSet<usize>; 5] = Default::default();
    for flow in 0..67 {
        let [client, server] = endpoints(flow);
        let frame_pairs = flow_frames(client, server).into_iter().zip(flow_frames(server, client));
        for ((forward, reverse), used_sockets) in frame_pairs.zip(&mut used_sockets) {
            let socket = socket_for(&forward);
            assert_eq!(socket_for(&reverse), socket, "{client:?} {server:?}");
            used_sockets.insert(socket);
        }
    }
    assert!(used_sockets.iter().all(|used_sockets| used_sockets.len() == 2), "{used_sockets:?}");
}

#[test]
fn vlan_tag_does_not_change_the_fanout_socket() {
    netdev::require_root!();
    let mut socket_for = fanout_group();
    for flow in 0..67 {
        let [client, server] = endpoints(flow);
        for frame in flow_frames(client, server) {
            assert_eq!(socket_for(&with_tags(&frame, &[(0x8100, 0x200a)])), socket_for(&frame));
        }
    }
}

#[test]
fn all_fragments_of_a_packet_reach_one_socket() {
    netdev::require_root!();
    let (mut socket_for, mut used_sockets) = (fanout_group(), HashSet::new());
    for host in 0..67 {
        let [client, mut server] = endpoints(host);
        server.host_octet = 2 + host;
        let first_sockets = fragments(client, server, 0).map(|frame| socket_for(&frame));
        assert_eq!(first_sockets, fragments(client, server, 9).map(|frame| socket_for(&frame)));
        used_sockets.extend(first_sockets);
    }
    assert_eq!(used_sockets.len(), 2);
}

/// Builds the first or the last fragment of a UDP datagram, for IPv4 and for IPv6. `offset` is in
/// units of 8 bytes.
fn fragments(from: Endpoint, to: Endpoint, offset: u16) -> [Vec<u8>; 2] {
    let udp = [&from.port.to_be_bytes()[..], &to.port.to_be_bytes(), &[5, 0, 0, 0], &[9; 64]];
    let (is_first, offset) = (offset == 0, IpFragOffset::try_new(offset).unwrap());
    let mut ipv4 = Ipv4Header::new(72, 64, IpNumber::UDP, from.v4(), to.v4()).unwrap();
    (ipv4.dont_fragment, ipv4.more_fragments, ipv4.fragment_offset) = (false, is_first, offset);
    ipv4.header_checksum = ipv4.calc_header_checksum();
    let fragment = Ipv6FragmentHeader::new(IpNumber::UDP, offset, is_first, 4711).to_bytes();
    let v6_headers =
        [&[0x86, 0xdd, 0x60, 0, 0, 0, 0, 80, 44, 64][..], &from.v6(), &to.v6(), &fragment];
    [[&[0x08, 0x00][..], &ipv4.to_bytes()].concat(), v6_headers.concat()]
        .map(|headers| [&to.mac()[..], &from.mac(), &headers, &udp.concat()].concat())
}
