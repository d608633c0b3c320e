//! Fanout of flows over several sockets.

use std::collections::HashSet;

use etherparse::{IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, PacketBuilder};

use super::*;

const MACS: [[u8; 6]; 2] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];

#[derive(Clone, Copy, Debug)]
struct Endpoint {
    mac: [u8; 6],
    host: u8,
    port: u16,
}

fn endpoints(flow: u8) -> [Endpoint; 2] {
    let port = 40_000 + 257 * u16::from(flow);
    [
        Endpoint { mac: MACS[0], host: 1, port },
        Endpoint { mac: MACS[1], host: 2 + flow % 3, port: 443 },
    ]
}

fn v4(host: u8) -> [u8; 4] {
    [10, 0, 9, host]
}

fn v6(host: u8) -> [u8; 16] {
    [0xfd, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, host]
}

/// Frames of one flow in one direction: TCP and UDP, over IPv4 (once with options) and IPv6.
fn frames(from: Endpoint, to: Endpoint) -> [Vec<u8>; 5] {
    let ethernet = || PacketBuilder::ethernet2(from.mac, to.mac);
    let ipv4 = || ethernet().ipv4(v4(from.host), v4(to.host), 64);
    let ipv6 = || ethernet().ipv6(v6(from.host), v6(to.host), 64);
    let mut options = Ipv4Header::new(0, 64, IpNumber::UDP, v4(from.host), v4(to.host)).unwrap();
    options.options = [7, 7, 4, 0, 0, 0, 0, 0].into();
    let with_options = ethernet().ip(etherparse::IpHeaders::Ipv4(options, Default::default()));
    let payload = [9; 67];
    let mut frames: [Vec<u8>; 5] = Default::default();
    ipv4().tcp(from.port, to.port, 1, 1).write(&mut frames[0], &payload).unwrap();
    ipv4().udp(from.port, to.port).write(&mut frames[1], &payload).unwrap();
    ipv6().tcp(from.port, to.port, 1, 1).write(&mut frames[2], &payload).unwrap();
    ipv6().udp(from.port, to.port).write(&mut frames[3], &payload).unwrap();
    with_options.udp(from.port, to.port).write(&mut frames[4], &payload).unwrap();
    frames
}

/// Two workers' sockets on one device.
struct FanoutGroup {
    queues: Vec<Queue>,
    sender: Socket,
    receiver: Receiver,
    _veth: Veth,
}

impl FanoutGroup {
    fn new() -> Self {
        let veth = Veth::quiet();
        let queues = veth.near(Options { sockets: 2, ..Options::default() });
        let sender = veth.sender();
        Self { queues, sender, receiver: Receiver::new(), _veth: veth }
    }

    /// Sends a frame, and returns the index of the only socket that receives it.
    fn socket_for(&mut self, frame: &[u8]) -> usize {
        send(&self.sender, frame, Offload::PLAIN);
        let received: Vec<usize> =
            self.queues.iter_mut().map(|queue| self.receiver.drain(queue).len()).collect();
        assert_eq!(received.iter().sum::<usize>(), 1, "{received:?} of one frame");
        received.iter().position(|&count| count == 1).unwrap()
    }
}

#[test]
fn fanout_is_symmetric_and_uses_all_sockets() {
    let mut group = FanoutGroup::new();
    let mut used_sockets =
        [HashSet::new(), HashSet::new(), HashSet::new(), HashSet::new(), HashSet::new()];
    for flow in 0..67 {
        let [client, server] = endpoints(flow);
        let pairs = frames(client, server).into_iter().zip(frames(server, client));
        for ((forward, reverse), used_sockets) in pairs.zip(&mut used_sockets) {
            let socket = group.socket_for(&forward);
            assert_eq!(group.socket_for(&reverse), socket, "{client:?} {server:?}");
            used_sockets.insert(socket);
        }
    }
    assert!(used_sockets.iter().all(|used_sockets| used_sockets.len() == 2), "{used_sockets:?}");
}

#[test]
fn vlan_tag_does_not_change_the_fanout_socket() {
    let mut group = FanoutGroup::new();
    for flow in 0..67 {
        let [client, server] = endpoints(flow);
        for frame in frames(client, server) {
            let socket = group.socket_for(&frame);
            let tagged = [&frame[..12], &[0x81, 0, 0x20, 0x0a], &frame[12..]].concat();
            assert_eq!(group.socket_for(&tagged), socket);
        }
    }
}

#[test]
fn all_fragments_of_a_packet_reach_one_socket() {
    let mut group = FanoutGroup::new();
    let mut used_sockets = HashSet::new();
    for host in 0..67 {
        let [client, mut server] = endpoints(host);
        server.host = 2 + host;
        let sockets = fragments(client, server).map(|fragment| group.socket_for(&fragment));
        assert_eq!((sockets[0], sockets[2]), (sockets[1], sockets[3]), "{sockets:?}");
        used_sockets.extend(sockets);
    }
    assert_eq!(used_sockets.len(), 2);
}

/// The first and a later fragment of a UDP datagram, over IPv4 and IPv6; the first has ports.
fn fragments(from: Endpoint, to: Endpoint) -> [Vec<u8>; 4] {
    let udp = [&from.port.to_be_bytes()[..], &to.port.to_be_bytes(), &[5, 0, 0, 0], &[9; 64]];
    let payload = udp.concat();
    [0, 1]
        .map(|index| v4_fragment(from, to, index, &payload))
        .into_iter()
        .chain([0, 1].map(|index| v6_fragment(from, to, index, &payload)))
        .collect::<Vec<_>>()
        .try_into()
        .unwrap()
}

fn v4_fragment(from: Endpoint, to: Endpoint, index: u16, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(payload.len()).unwrap();
    let mut header =
        Ipv4Header::new(length, 64, IpNumber::UDP, v4(from.host), v4(to.host)).unwrap();
    (header.dont_fragment, header.more_fragments) = (false, index == 0);
    header.fragment_offset = IpFragOffset::try_new(index * 9).unwrap();
    header.header_checksum = header.calc_header_checksum();
    [&to.mac[..], &from.mac, &[0x08, 0x00], &header.to_bytes(), payload].concat()
}

fn v6_fragment(from: Endpoint, to: Endpoint, index: u16, payload: &[u8]) -> Vec<u8> {
    let length = u16::try_from(payload.len() + 8).unwrap();
    let mut header = [0; 40];
    (header[0], header[6], header[7]) = (0x60, 44, 64);
    header[4..6].copy_from_slice(&length.to_be_bytes());
    header[8..24].copy_from_slice(&v6(from.host));
    header[24..].copy_from_slice(&v6(to.host));
    let offset = IpFragOffset::try_new(index * 9).unwrap();
    let fragment = Ipv6FragmentHeader::new(IpNumber::UDP, offset, index == 0, 4711);
    [&to.mac[..], &from.mac, &[0x86, 0xdd], &header, &fragment.to_bytes(), payload].concat()
}
