//! NAT of fragmented datagrams, where only the first fragment has ports.

use std::net::IpAddr;
use std::time::Duration;

use dataplane::wire::protocol;
use etherparse::PacketBuilder;

use crate::bench::{GATEWAY, V6_GATEWAY, mac, v6};
use crate::frames::{counting, echo6};
use crate::services::{VIPS, bench, own, packet, request};

/// The reasons that are met here.
pub(crate) const REASONS: [&str; 2] = ["early_fragment", "overlapping_fragment"];

/// Bytes of layer 4 in each fragment but the last.
const PIECE: usize = 1_400;

/// A datagram in fragments, as RFC 791 and RFC 8200, 4.5 have them.
pub(crate) fn cut(datagram: &[u8], identification: u8) -> Vec<Vec<u8>> {
    let is_v6 = datagram[12] == 0x86;
    let start = if is_v6 { 54 } else { 34 };
    let (headers, content) = datagram.split_at(start);
    let last = content.len().div_ceil(PIECE) - 1;
    let pieces = content.chunks(PIECE).enumerate().map(|(index, piece)| {
        let mut frame = headers.to_vec();
        let offset = u16::try_from(index * PIECE).unwrap();
        if is_v6 {
            let length = u16::try_from(8 + piece.len()).unwrap();
            frame[18..20].copy_from_slice(&length.to_be_bytes());
            let next = std::mem::replace(&mut frame[20], protocol::FRAGMENT);
            let [high, low] = (offset | u16::from(index < last)).to_be_bytes();
            frame.extend([next, 0, high, low, 0, 0, 0, identification]);
        } else {
            let length = u16::try_from(20 + piece.len()).unwrap();
            frame[16..18].copy_from_slice(&length.to_be_bytes());
            frame[19] = identification;
            let more = u16::from(index < last) << 13;
            frame[20..22].copy_from_slice(&((offset / 8) | more).to_be_bytes());
            dataplane::wire::ipv4::fill_checksum(&mut frame[14..34]);
        }
        frame.extend_from_slice(piece);
        frame
    });
    pieces.collect()
}

/// In order and with the first one behind the second; both ways.
#[test]
fn fragments_go_where_the_first_one_goes() {
    let payload: Vec<u8> = (0..=250).cycle().take(4_001).collect();
    for vip in [VIPS[0], VIPS[1]] {
        for first in [0, 1] {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let mut pieces = cut(&request(1_000, vip, protocol::UDP, &payload), 7);
            pieces.swap(0, first);
            let fate =
                bench.send_all(&pieces.into_iter().map(|piece| (0, piece)).collect::<Vec<_>>());
            let to = u8::try_from(fate.out[0].0).unwrap();
            let ends = [(own(0, is_v6), 1_000), (own(to, is_v6), 8080)];
            let expected = cut(&packet([mac(0), mac(to)], ends, protocol::UDP, &payload), 7);
            let mut arrived: Vec<_> = fate.out.into_iter().map(|(_, frame, _)| frame).collect();
            assert_eq!(arrived.len(), 3, "{:?}", fate.dropped);
            arrived.sort_by_key(|frame| expected.iter().position(|other| other == frame));
            assert_eq!(arrived, expected);

            let [client, backend] = ends;
            let answer = packet([mac(to), mac(0)], [backend, client], protocol::UDP, &payload);
            let answer: Vec<_> =
                cut(&answer, 9).into_iter().map(|piece| (to.into(), piece)).collect();
            let fate = bench.send_all(&answer);
            let ends = [(vip.parse().unwrap(), 80), client];
            let expected = cut(&packet([GATEWAY, mac(0)], ends, protocol::UDP, &payload), 9);
            let arrived: Vec<_> = fate.out.into_iter().map(|(_, frame, _)| frame).collect();
            assert_eq!(arrived, expected);
        }
    }
}

#[test]
fn fragments_without_a_first_one_and_over_it_are_dropped() {
    let mut bench = bench();
    let pieces = cut(&request(1_000, VIPS[0], protocol::UDP, &[7; 4_001]), 7);
    assert_eq!(bench.send(0, &pieces[1]).dropped, ["early_fragment"]);
    assert_eq!(bench.send(0, &pieces[0]).out.len(), 1);
    let mut over = pieces[1].clone();
    over[20..22].copy_from_slice(&(0x2000_u16 | 1).to_be_bytes());
    dataplane::wire::ipv4::fill_checksum(&mut over[14..34]);
    assert_eq!(bench.send(0, &over).dropped, ["overlapping_fragment"]);
    assert_eq!(bench.send(0, &pieces[1]).out.len(), 1);
}

/// What is for heddle itself is put together by its host stack.
#[test]
fn fragments_for_no_service_reach_the_gateway() {
    let mut bench = bench();
    let ends = [(own(0, false), 1_000), (VIPS[0].parse().unwrap(), 81)];
    let pieces = cut(&packet([mac(0), GATEWAY], ends, protocol::UDP, &[7; 4_001]), 7);
    for piece in pieces {
        assert_eq!(bench.send(0, &piece).punted, 1);
    }
}

#[test]
fn early_fragments_of_requests_and_replies_wait() {
    let (mut bench, pause) = (bench(), Duration::from_millis(300));
    let reversed = |datagram: &[u8]| -> Vec<_> { cut(datagram, 7).into_iter().rev().collect() };
    let fate =
        bench.send_apart(0, &reversed(&request(1_000, VIPS[0], protocol::UDP, &[7; 4_001])), pause);
    assert_eq!((fate.out.len(), &fate.dropped), (3, &vec![]));
    let to = u8::try_from(fate.out[0].0).unwrap();
    let ends = [(own(to, false), 8080), (own(0, false), 1_000)];
    let reply = packet([mac(to), mac(0)], ends, protocol::UDP, &[7; 4_001]);
    let fate = bench.send_apart(to.into(), &reversed(&reply), pause);
    let sources: Vec<_> = fate.out.iter().map(|(_, frame, _)| &frame[26..30]).collect();
    assert_eq!(sources, [[10, 0, 9, 200]; 3]);
}

#[test]
fn one_port_cannot_take_all_room_for_early_fragments() {
    let mut bench = bench();
    let datagram = request(1_000, VIPS[0], protocol::UDP, &[7; 4_001]);
    let orphans = (0..200).map(|identification| (0, cut(&datagram, identification).remove(1)));
    let ends = [(own(1, false), 1_000), (VIPS[0].parse().unwrap(), 80)];
    let other = cut(&packet([mac(1), GATEWAY], ends, protocol::UDP, &[7; 4_001]), 7);
    let frames: Vec<_> = orphans.chain(other.into_iter().rev().map(|piece| (1, piece))).collect();
    let fate = bench.send_all(&frames);
    assert_eq!((fate.out.len(), fate.dropped), (3, vec!["early_fragment"]));
}

#[test]
fn a_fragmented_ipv6_echo_request_is_answered() {
    let IpAddr::V6(vip) = VIPS[1].parse().unwrap() else { panic!("no IPv6") };
    for address in [V6_GATEWAY, vip.octets()] {
        let request = cut(&echo6(mac(0), GATEWAY, (v6(0), address), 3_000), 7);
        let (mut reply, link) = (Vec::new(), PacketBuilder::ethernet2(GATEWAY.0, mac(0).0));
        let echo = link.ipv6(address, v6(0), 64).icmpv6_echo_reply(67, 257);
        echo.write(&mut reply, &counting(3_000)).unwrap();
        let mut bench = bench();
        let answered: Vec<_> = request.iter().map(|piece| bench.send(0, piece).only(0)).collect();
        assert_eq!(answered, cut(&reply, 7));
    }
}
