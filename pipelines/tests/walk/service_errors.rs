//! NAT of ICMP errors: the receiver recognises the quoted packet.

use std::net::IpAddr;

use dataplane::ids::MacAddr;
use dataplane::wire::protocol;

use crate::bench::{Bench, GATEWAY, mac};
use crate::frames::ip_headers;
use crate::services::{VIPS, bench, ip_of, packet, request};

/// An ICMP port unreachable error that quotes `quoted` bytes of a packet.
pub(crate) fn error(
    macs: [MacAddr; 2],
    ends: [IpAddr; 2],
    original: &[u8],
    quoted: usize,
) -> Vec<u8> {
    let ip = ip_headers(macs, ends);
    let quoted = &original[14..original.len().min(14 + quoted)];
    let mut frame = Vec::new();
    match ends[0] {
        IpAddr::V4(_) => ip.icmpv4_raw(3, 3, [0; 4]).write(&mut frame, quoted),
        IpAddr::V6(_) => ip.icmpv6_raw(1, 4, [0; 4]).write(&mut frame, quoted),
    }
    .unwrap();
    frame
}

/// Sends a request to a VIP. Returns it as sent and as received, and the backend's port.
fn send_request(bench: &mut Bench, vip: &str, protocol: u8) -> (Vec<u8>, Vec<u8>, u8) {
    let sent = request(1_000, vip, protocol, b"question");
    let mut outcome = bench.send(0, &sent);
    let (to, arrived, _) = outcome.out.remove(0);
    (sent, arrived, u8::try_from(to).unwrap())
}

/// Quote lengths: the whole packet, or the minimum of RFC 792, which omits TCP's checksum.
const LENGTHS: [usize; 2] = [500, 8];

#[test]
fn backend_error_quotes_the_clients_original_packet() {
    for (vip, protocol) in [(0, 6), (0, 17), (1, 6), (1, 17)].map(|(n, p)| (VIPS[n], p)) {
        for length in LENGTHS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (sent, arrived, to) = send_request(&mut bench, vip, protocol);
            let quoted = length + if is_v6 { 40 } else { 20 };
            let rejection =
                error([mac(to), mac(0)], [ip_of(to, is_v6), ip_of(0, is_v6)], &arrived, quoted);
            let delivered = bench.send(to.into(), &rejection).only(0);
            let ends = [vip.parse().unwrap(), ip_of(0, is_v6)];
            assert_eq!(
                delivered,
                error([GATEWAY, mac(0)], ends, &sent, quoted),
                "{vip} {protocol}"
            );
        }
    }
}

#[test]
fn third_party_error_keeps_its_source_address() {
    let mut bench = bench();
    let (sent, arrived, to) = send_request(&mut bench, VIPS[0], protocol::UDP);
    let other = 3 - to;
    let (macs, ends) = ([mac(other), mac(0)], [ip_of(other, false), ip_of(0, false)]);
    let delivered = bench.send(other.into(), &error(macs, ends, &arrived, 28)).only(0);
    assert_eq!(delivered, error(macs, ends, &sent, 28));
}

#[test]
fn client_error_quotes_the_backends_original_reply() {
    for (vip, protocol) in [(0, 6), (0, 17), (1, 6), (1, 17)].map(|(n, p)| (VIPS[n], p)) {
        for length in LENGTHS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (_, _, to) = send_request(&mut bench, vip, protocol);
            let ends = [(ip_of(to, is_v6), 8080), (ip_of(0, is_v6), 1_000)];
            let reply = packet([mac(to), mac(0)], ends, protocol, b"answer");
            let delivered = bench.send(to.into(), &reply).only(0);
            let quoted = length + if is_v6 { 40 } else { 20 };
            let ends = [ip_of(0, is_v6), vip.parse().unwrap()];
            let rejection = bench.send(0, &error([mac(0), GATEWAY], ends, &delivered, quoted));
            let ends = [ip_of(0, is_v6), ip_of(to, is_v6)];
            let expected = error([mac(0), mac(to)], ends, &reply, quoted);
            assert_eq!(rejection.only(to.into()), expected, "{vip} {protocol}");
        }
    }
}

#[test]
fn errors_about_untranslated_packets_pass_unchanged() {
    let mut bench = bench();
    let original =
        packet([mac(0), mac(1)], [(ip_of(0, false), 7), (ip_of(1, false), 9)], 17, b"hello");
    let rejection = error([mac(1), mac(0)], [ip_of(1, false), ip_of(0, false)], &original, 28);
    assert_eq!(bench.send(1, &rejection).only(0), rejection);
    // An error that quotes another host's packet is not translated.
    let (_, arrived, to) = send_request(&mut bench, VIPS[0], protocol::UDP);
    let rejection =
        error([mac(to), mac(3 - to)], [ip_of(to, false), ip_of(3 - to, false)], &arrived, 28);
    assert_eq!(bench.send(to.into(), &rejection).only((3 - to).into()), rejection);
}
