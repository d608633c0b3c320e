//! NAT of ICMP errors: the receiver recognises the quoted packet.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::wire::protocol;
use etherparse::PacketBuilder;

use crate::bench::{Bench, GATEWAY, mac};
use crate::services::{VIPS, bench, own, packet, request};

/// *Port unreachable* about a packet, of which `quoted` bytes are quoted.
pub(crate) fn error(macs: [MacAddr; 2], ends: [IpAddr; 2], about: &[u8], quoted: usize) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(macs[0].0, macs[1].0);
    let quoted = &about[14..about.len().min(14 + quoted)];
    let mut frame = Vec::new();
    match ends {
        [IpAddr::V4(from), IpAddr::V4(to)] => {
            let ip = ethernet.ipv4(from.octets(), to.octets(), 64);
            ip.icmpv4_raw(3, 3, [0; 4]).write(&mut frame, quoted)
        }
        [IpAddr::V6(from), IpAddr::V6(to)] => {
            let ip = ethernet.ipv6(from.octets(), to.octets(), 64);
            ip.icmpv6_raw(1, 4, [0; 4]).write(&mut frame, quoted)
        }
        other => panic!("{other:?}"),
    }
    .unwrap();
    frame
}

/// A connection by a virtual address: the request as it was sent and as it arrived, and who answers.
fn ask(bench: &mut Bench, vip: &str, protocol: u8) -> (Vec<u8>, Vec<u8>, u8) {
    let sent = request(1_000, vip, protocol, b"question");
    let mut fate = bench.send(0, &sent);
    let (to, arrived, _) = fate.out.remove(0);
    (sent, arrived, u8::try_from(to).unwrap())
}

/// How much is quoted: everything, or what must be (RFC 792), which is too little for TCP's checksum.
const LENGTHS: [usize; 2] = [500, 8];

#[test]
fn a_client_knows_the_packet_that_a_backend_refuses() {
    for (vip, protocol) in [(0, 6), (0, 17), (1, 6), (1, 17)].map(|(n, p)| (VIPS[n], p)) {
        for length in LENGTHS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (sent, arrived, to) = ask(&mut bench, vip, protocol);
            let quoted = length + if is_v6 { 40 } else { 20 };
            let refusal =
                error([mac(to), mac(0)], [own(to, is_v6), own(0, is_v6)], &arrived, quoted);
            let told = bench.send(to.into(), &refusal).only(0);
            let ends = [vip.parse().unwrap(), own(0, is_v6)];
            assert_eq!(told, error([GATEWAY, mac(0)], ends, &sent, quoted), "{vip} {protocol}");
        }
    }
}

/// A router on the way speaks for itself.
#[test]
fn others_that_complain_to_a_client_keep_their_address() {
    let mut bench = bench();
    let (sent, arrived, to) = ask(&mut bench, VIPS[0], protocol::UDP);
    let other = 3 - to;
    let (macs, ends) = ([mac(other), mac(0)], [own(other, false), own(0, false)]);
    let told = bench.send(other.into(), &error(macs, ends, &arrived, 28)).only(0);
    assert_eq!(told, error(macs, ends, &sent, 28));
}

#[test]
fn a_backend_knows_the_answer_that_a_client_refuses() {
    for (vip, protocol) in [(0, 6), (0, 17), (1, 6), (1, 17)].map(|(n, p)| (VIPS[n], p)) {
        for length in LENGTHS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (_, _, to) = ask(&mut bench, vip, protocol);
            let ends = [(own(to, is_v6), 8080), (own(0, is_v6), 1_000)];
            let answer = packet([mac(to), mac(0)], ends, protocol, b"answer");
            let told = bench.send(to.into(), &answer).only(0);
            let quoted = length + if is_v6 { 40 } else { 20 };
            let ends = [own(0, is_v6), vip.parse().unwrap()];
            let refusal = bench.send(0, &error([mac(0), GATEWAY], ends, &told, quoted));
            let ends = [own(0, is_v6), own(to, is_v6)];
            let expected = error([mac(0), mac(to)], ends, &answer, quoted);
            assert_eq!(refusal.only(to.into()), expected, "{vip} {protocol}");
        }
    }
}

#[test]
fn errors_about_nothing_that_was_translated_pass_as_they_are() {
    let mut bench = bench();
    let about = packet([mac(0), mac(1)], [(own(0, false), 7), (own(1, false), 9)], 17, b"hello");
    let refusal = error([mac(1), mac(0)], [own(1, false), own(0, false)], &about, 28);
    assert_eq!(bench.send(1, &refusal).only(0), refusal);
    // One that quotes a packet of somebody else says nothing of its receiver's.
    let (_, arrived, to) = ask(&mut bench, VIPS[0], protocol::UDP);
    let refusal = error([mac(to), mac(3 - to)], [own(to, false), own(3 - to, false)], &arrived, 28);
    assert_eq!(bench.send(to.into(), &refusal).only((3 - to).into()), refusal);
}
