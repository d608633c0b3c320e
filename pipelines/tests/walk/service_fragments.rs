//! NAT of fragmented datagrams, where only the first fragment has ports.

use crate::prelude::*;
use crate::services::{bench, request};

/// The payload length of each fragment but the last.
const FRAGMENT_LEN: usize = 1_400;

/// Fragments a datagram as in RFC 791 and RFC 8200, 4.5.
pub(crate) fn fragment_packet(datagram: &[u8], identification: u8) -> Vec<Vec<u8>> {
    let is_v6 = datagram[12] == 0x86;
    let l4_offset = if is_v6 { 54 } else { 34 };
    let (headers, content) = datagram.split_at(l4_offset);
    let last_index = content.len().div_ceil(FRAGMENT_LEN) - 1;
    let fragments = content.chunks(FRAGMENT_LEN).enumerate().map(|(index, fragment)| {
        let mut frame = headers.to_vec();
        let offset = u16::try_from(index * FRAGMENT_LEN).unwrap();
        if is_v6 {
            let length = u16::try_from(8 + fragment.len()).unwrap();
            frame[18..20].copy_from_slice(&length.to_be_bytes());
            let next_header = std::mem::replace(&mut frame[20], protocol::FRAGMENT);
            let [high, low] = (offset | u16::from(index < last_index)).to_be_bytes();
            frame.extend([next_header, 0, high, low, 0, 0, 0, identification]);
        } else {
            let length = u16::try_from(20 + fragment.len()).unwrap();
            frame[16..18].copy_from_slice(&length.to_be_bytes());
            frame[19] = identification;
            let more_flag = u16::from(index < last_index) << 13;
            frame[20..22].copy_from_slice(&((offset / 8) | more_flag).to_be_bytes());
            fill_checksum(&mut frame[14..34]);
        }
        frame.extend_from_slice(fragment);
        frame
    });
    fragments.collect()
}

pub(crate) fn on_port(port: u16, frames: Vec<Vec<u8>>) -> Vec<(u16, Vec<u8>)> {
    frames.into_iter().map(|frame| (port, frame)).collect()
}

/// Asserts the transmitted frames and their ports, in any order.
#[track_caller]
pub(crate) fn assert_same_frames(outcome: Outcome, expected: Vec<(u16, Vec<u8>)>) {
    let (dropped, mut frames) = (outcome.dropped.clone(), outcome.frames());
    frames.sort_by_key(|frame| expected.iter().position(|other| other == frame));
    assert_eq!(frames, expected, "{dropped:?}");
}

/// Tests both directions, in order and with the first two fragments swapped.
#[test]
fn all_fragments_reach_the_same_backend_as_the_first_fragment() {
    let payload = counting_bytes(4_001);
    for vip in [VIPS[0], VIPS[1]] {
        for first in [0, 1] {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let mut fragments = fragment_packet(&request(1_000, vip, UDP, &payload), 7);
            fragments.swap(0, first);
            let outcome = bench.send_all(&on_port(0, fragments));
            let server = u8::try_from(outcome.sent[0].0).unwrap();
            let (client, backend) = ((ip_of(0, is_v6), 1_000), (ip_of(server, is_v6), 8080));
            let fragmented =
                |macs, ends, id| fragment_packet(&packet(macs, ends, UDP, &payload), id);
            let expected = fragmented([mac(0), mac(server)], [client, backend], 7);
            assert_same_frames(outcome, on_port(server.into(), expected));

            let reply =
                on_port(server.into(), fragmented([mac(server), mac(0)], [backend, client], 9));
            let expected = fragmented([GATEWAY, mac(0)], [(ip(vip), 80), client], 9);
            assert_eq!(bench.send_all(&reply).frames(), on_port(0, expected));
        }
    }
}

#[test]
fn orphaned_and_overlapping_fragments_are_dropped() {
    let mut bench = bench();
    let fragments = fragment_packet(&request(1_000, VIPS[0], UDP, &[7; 4_001]), 7);
    assert_eq!(bench.send(0, &fragments[1]).dropped, ["early_fragment"]);
    assert_eq!(bench.send(0, &fragments[0]).sent.len(), 1);
    let overlapping = patch_ipv4(fragments[1].clone(), 20, &[0x20, 1]);
    assert_eq!(bench.send(0, &overlapping).dropped, ["overlapping_fragment"]);
    assert_eq!(bench.send(0, &fragments[1]).sent.len(), 1);
}

/// The host stack reassembles fragments for heddle itself.
#[test]
fn fragments_for_a_vip_port_without_a_service_are_punted_to_the_gateway() {
    let mut bench = bench();
    let tuple = [v4_sock(0, 1_000), (ip(VIPS[0]), 81)];
    for fragment in fragment_packet(&packet([mac(0), GATEWAY], tuple, UDP, &[7; 4_001]), 7) {
        assert_eq!(bench.send(0, &fragment).punted, 1);
    }
}

#[test]
fn out_of_order_fragments_wait_for_the_first_fragment_in_both_directions() {
    let (mut bench, pause) = (bench(), Duration::from_millis(300));
    let reversed_fragments =
        |datagram: &[u8]| -> Vec<_> { fragment_packet(datagram, 7).into_iter().rev().collect() };
    let datagram = request(1_000, VIPS[0], UDP, &[7; 4_001]);
    let outcome = bench.send_spaced(0, &reversed_fragments(&datagram), pause);
    assert_eq!((outcome.sent.len(), &outcome.dropped), (3, &vec![]));
    let server = u8::try_from(outcome.sent[0].0).unwrap();
    let tuple = [v4_sock(server, 8080), v4_sock(0, 1_000)];
    let reply = packet([mac(server), mac(0)], tuple, UDP, &[7; 4_001]);
    let outcome = bench.send_spaced(server.into(), &reversed_fragments(&reply), pause);
    let source_ips: Vec<_> = outcome.sent.iter().map(|(_, frame, _)| &frame[26..30]).collect();
    assert_eq!(source_ips, [[10, 0, 9, 200]; 3]);
}

#[test]
fn one_port_cannot_fill_the_queue_for_early_fragments() {
    let mut bench = bench();
    let datagram = request(1_000, VIPS[0], UDP, &[7; 4_001]);
    let orphans = (0..200).map(|id| fragment_packet(&datagram, id).remove(1)).collect();
    let other_datagram = packet([mac(1), GATEWAY], [v4_sock(1, 1_000), VIP], UDP, &[7; 4_001]);
    let reversed = fragment_packet(&other_datagram, 7).into_iter().rev().collect();
    let outcome = bench.send_all(&[on_port(0, orphans), on_port(1, reversed)].concat());
    assert_eq!((outcome.sent.len(), outcome.dropped), (3, vec!["early_fragment"]));
}

#[test]
fn a_fragmented_ipv6_echo_request_is_answered() {
    let IpAddr::V6(vip) = ip(VIPS[1]) else { panic!("no IPv6") };
    for address in [V6_GATEWAY, vip.octets()] {
        let request = fragment_packet(&ping6(mac(0), GATEWAY, (v6(0), address), 3_000), 7);
        let echo = ethernet(GATEWAY, mac(0)).ipv6(address, v6(0), 64).icmpv6_echo_reply(67, 257);
        let reply = build(|frame| echo.write(frame, &counting_bytes(3_000)));
        let mut bench = bench();
        let replies = request.iter().map(|fragment| bench.send(0, fragment).only(0));
        assert_eq!(Vec::from_iter(replies), fragment_packet(&reply, 7));
    }
}
