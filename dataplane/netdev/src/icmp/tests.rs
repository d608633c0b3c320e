//! Tests of the raw ICMP sockets.

use std::net::{Ipv4Addr, Ipv6Addr};

use etherparse::{Icmpv4Type, Icmpv6Type, PacketBuilder, icmpv4};
use proptest::prelude::*;

use super::*;
use crate::testing::{TempNetns, wait_until};

const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
const LOCAL_IP: [u8; 4] = [192, 0, 2, 11];
const PEER_IP: [u8; 4] = [192, 0, 2, 12];
const ROUTER_IP: [u8; 4] = [192, 0, 2, 254];

fn next_message(socket: &Socket) -> Result<Message, Ignored> {
    let mut message = None;
    wait_until("an ICMP message arrives", || {
        message = socket.receive(&mut [0; 2048]);
        message.is_some()
    });
    message.unwrap()
}

fn loopback_sockets(namespace: &TempNetns) -> [Socket; 2] {
    namespace.with_netlink(|netlink| {
        netlink.set_mtu(1, 1500).unwrap();
        LOOPBACK.map(|address| Socket::open(address).unwrap())
    })
}

#[test]
fn echo_requests_up_to_the_mtu_get_replies() {
    crate::require_root!();
    let namespace = TempNetns::create();
    for socket in loopback_sockets(&namespace) {
        let to = socket.address();
        for (sequence, size) in (0..).zip([MIN_SIZE, 67, 257, 1280, 1499, 1500]) {
            let token = u64::MAX - u64::from(size);
            socket.send(to, Probe { size, identifier: 7, sequence, token }).unwrap();
            let size = usize::from(size);
            let reply = Message::Reply { from: to, size, identifier: 7, sequence, token };
            assert_eq!(next_message(&socket), Ok(reply));
        }
        assert_eq!(socket.receive(&mut [0; 2048]), None, "the request itself is filtered");
    }
}

#[test]
fn invalid_probe_sizes_and_foreign_addresses_are_rejected() {
    crate::require_root!();
    let namespace = TempNetns::create();
    for socket in loopback_sockets(&namespace) {
        let new_probe = |size| Probe { size, identifier: 7, sequence: 1, token: 2 };
        let send = |size| socket.send(socket.address(), new_probe(size));
        assert_eq!(send(1501), Err(SendError::TooLong(1501)));
        assert_eq!(send(65_535), Err(SendError::TooLong(65_535)));
        let min_size = if socket.address().is_ipv4() { 36 } else { 56 };
        for size in [0, 19, 20, min_size - 1] {
            assert_eq!(send(size), Err(SendError::TooShort(size)));
        }
        assert_eq!(send(min_size), Ok(()));
    }
    let foreign_ip = "192.0.2.1".parse().unwrap();
    let error = namespace.run(|| Socket::open(foreign_ip)).unwrap_err();
    assert_eq!((error.step, error.source), ("bind", Errno::ADDRNOTAVAIL));
}

#[test]
fn port_unreachable_error_identifies_the_original_datagram() {
    crate::require_root!();
    let namespace = TempNetns::create();
    for socket in loopback_sockets(&namespace) {
        let local = socket.address();
        let send_datagram = || {
            let sender = std::net::UdpSocket::bind((local, 0)).unwrap();
            sender.send_to(&[0; 67], (local, 4789)).unwrap();
            sender.local_addr().unwrap().port()
        };
        let source_port = namespace.run(send_datagram);
        let quoted = Quoted::Datagram { source_port, destination_port: 4789 };
        let (code, ip) = if local.is_ipv4() { (icmp::PORT_UNREACHABLE, 20) } else { (4, 40) };
        let quote = Quote { source: local, destination: local, length: ip + 8 + 67, quoted };
        assert_eq!(next_message(&socket), Ok(Message::Unreachable { code, quote }));
    }
}

/// A router's *fragmentation needed* error for a 1,500-byte datagram.
fn too_big_v4(mtu: u16) -> Vec<u8> {
    let (mut datagram, mut packet) = (Vec::new(), Vec::new());
    let quoted = PacketBuilder::ipv4(LOCAL_IP, PEER_IP, 60).udp(50_000, 4789);
    quoted.write(&mut datagram, &[0; 1472]).unwrap();
    let header = icmpv4::DestUnreachableHeader::FragmentationNeeded { next_hop_mtu: mtu };
    let kind = Icmpv4Type::DestinationUnreachable(header);
    let ip = PacketBuilder::ipv4(ROUTER_IP, LOCAL_IP, 64);
    ip.icmpv4(kind).write(&mut packet, &datagram[..28]).unwrap();
    packet
}

fn too_big_v6(mtu: u32) -> Vec<u8> {
    let (mut datagram, mut packet) = (Vec::new(), Vec::new());
    let quoted = PacketBuilder::ipv6([0xfd; 16], [0xfe; 16], 60).udp(50_000, 4789);
    quoted.write(&mut datagram, &[0; 1452]).unwrap();
    let ip = PacketBuilder::ipv6([0xfc; 16], [0xfd; 16], 64);
    ip.icmpv6(Icmpv6Type::PacketTooBig { mtu }).write(&mut packet, &datagram[..48]).unwrap();
    packet.split_off(ipv6::HEADER_LEN)
}

#[test]
fn packet_too_big_is_parsed_with_its_quoted_packet() {
    let quoted = Quoted::Datagram { source_port: 50_000, destination_port: 4789 };
    let quote =
        Quote { source: LOCAL_IP.into(), destination: PEER_IP.into(), length: 1500, quoted };
    assert_eq!(Message::of_v4(&too_big_v4(1400)), Ok(Message::TooBig { mtu: 1400, quote }));
    let quote = Quote { source: [0xfd; 16].into(), destination: [0xfe; 16].into(), ..quote };
    let from = IpAddr::from([0xfc; 16]);
    for mtu in [1280, 70_000] {
        assert_eq!(Message::of_v6(from, &too_big_v6(mtu)), Ok(Message::TooBig { mtu, quote }));
    }
}

#[test]
fn truncated_corrupt_and_unrelated_errors_are_ignored() {
    let packet = too_big_v4(1400);
    for length in 0..packet.len() {
        assert!(Message::of_v4(&packet[..length]).is_err(), "{length} bytes");
    }
    let packet = too_big_v6(1400);
    for length in 0..packet.len() {
        let parsed = Message::of_v6([0xfc; 16].into(), &packet[..length]);
        assert!(matches!(parsed, Err(Ignored::Short | Ignored::Quote)), "{length} bytes");
    }
    let mut corrupt_packet = too_big_v4(1400);
    corrupt_packet[27] ^= 1;
    assert_eq!(Message::of_v4(&corrupt_packet), Err(Ignored::Checksum));
    // Errors that quote a fragment or a TCP segment are ignored.
    for (offset, value) in [(28 + 6, 0x20), (28 + 9, 6)] {
        let mut message = too_big_v4(1400);
        message[offset] = value;
        message[22..24].fill(0);
        let checksum = Sum::of(&message[20..]).checksum();
        message[22..24].copy_from_slice(checksum.as_bytes());
        assert_eq!(Message::of_v4(&message), Err(Ignored::Quote));
    }
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic_the_parser(bytes in prop::collection::vec(any::<u8>(), 0..257), offset in 0..64usize) {
        let _ = Message::of_v4(&bytes);
        let _ = Message::of_v6([0xfc; 16].into(), &bytes);
        // Also mutate valid packets, which exercises more of the parser than random bytes do.
        for mut packet in [too_big_v4(1400), too_big_v6(1400)] {
            for (target, byte) in packet[offset % 48..].iter_mut().zip(&bytes) {
                *target ^= byte;
            }
            let _ = Message::of_v4(&packet);
            let _ = Message::of_v6([0xfc; 16].into(), &packet);
        }
    }
}
