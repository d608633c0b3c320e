//! NAT of ICMP errors: the receiver recognises the quoted packet.

use crate::prelude::*;
use crate::services::{VIP_PROTOCOLS, bench, reply, request};

/// An ICMP port unreachable error that quotes `len` bytes of a packet.
pub(crate) fn error(macs: [MacAddr; 2], ends: [IpAddr; 2], packet: &[u8], len: usize) -> Vec<u8> {
    let (ip, quoted) = (ip_headers(macs, ends), &packet[14..packet.len().min(14 + len)]);
    build(|frame| match ends[0] {
        IpAddr::V4(_) => ip.icmpv4_raw(3, 3, [0; 4]).write(frame, quoted),
        IpAddr::V6(_) => ip.icmpv6_raw(1, 4, [0; 4]).write(frame, quoted),
    })
}

/// Sends a request to a VIP. Returns it as sent and as received, and the backend's port.
fn send_request(bench: &mut Bench, vip: &str, protocol: u8) -> (Vec<u8>, Vec<u8>, u8) {
    let tx_request = request(1_000, vip, protocol, b"question");
    let (backend, rx_request, _) = bench.send(0, &tx_request).sent.remove(0);
    (tx_request, rx_request, u8::try_from(backend).unwrap())
}

/// Quote lengths: the whole packet, or the minimum of RFC 792, which omits TCP's checksum.
const QUOTE_LENS: [usize; 2] = [500, 8];

#[test]
fn icmp_error_from_a_backend_quotes_the_request_as_the_client_sent_it() {
    for (vip, protocol) in VIP_PROTOCOLS {
        for length in QUOTE_LENS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (tx_request, rx_request, backend) = send_request(&mut bench, vip, protocol);
            let quote_len = length + if is_v6 { 40 } else { 20 };
            let addrs = [ip_of(backend, is_v6), ip_of(0, is_v6)];
            let rejection = error([mac(backend), mac(0)], addrs, &rx_request, quote_len);
            let rx_frame = bench.send(backend.into(), &rejection).only(0);
            let expected = error([GATEWAY, mac(0)], [ip(vip), addrs[1]], &tx_request, quote_len);
            assert_eq!(rx_frame, expected, "{vip} {protocol}");
        }
    }
}

#[test]
fn icmp_error_from_a_host_other_than_the_backend_keeps_its_source_address() {
    let mut bench = bench();
    let (tx_request, rx_request, backend) = send_request(&mut bench, VIPS[0], UDP);
    let third_party = 3 - backend;
    let (macs, ends) = ([mac(third_party), mac(0)], [ip_of(third_party, false), ip_of(0, false)]);
    let rx_frame = bench.send(third_party.into(), &error(macs, ends, &rx_request, 28)).only(0);
    assert_eq!(rx_frame, error(macs, ends, &tx_request, 28));
}

#[test]
fn icmp_error_from_a_client_quotes_the_reply_as_the_backend_sent_it() {
    for (vip, protocol) in VIP_PROTOCOLS {
        for length in QUOTE_LENS {
            let (is_v6, mut bench) = (vip.contains(':'), bench());
            let (_, _, backend) = send_request(&mut bench, vip, protocol);
            let reply = reply(backend.into(), 1_000, is_v6, protocol);
            let rx_frame = bench.send(backend.into(), &reply).only(0);
            let quote_len = length + if is_v6 { 40 } else { 20 };
            let addrs = [ip_of(0, is_v6), ip(vip)];
            let rejection = bench.send(0, &error([mac(0), GATEWAY], addrs, &rx_frame, quote_len));
            let addrs = [ip_of(0, is_v6), ip_of(backend, is_v6)];
            let expected = error([mac(0), mac(backend)], addrs, &reply, quote_len);
            assert_eq!(rejection.only(backend.into()), expected, "{vip} {protocol}");
        }
    }
}

#[test]
fn errors_about_untranslated_packets_pass_unchanged() {
    let mut bench = bench();
    let original = packet([mac(0), mac(1)], [v4_sock(0, 7), v4_sock(1, 9)], 17, b"hello");
    let rejection = error([mac(1), mac(0)], [ip_of(1, false), ip_of(0, false)], &original, 28);
    assert_eq!(bench.send(1, &rejection).only(0), rejection);
    // An error that quotes another host's packet is not translated.
    let (_, rx_request, backend) = send_request(&mut bench, VIPS[0], UDP);
    let ports = [backend, 3 - backend];
    let rejection = error(ports.map(mac), ports.map(|port| ip_of(port, false)), &rx_request, 28);
    assert_eq!(bench.send(backend.into(), &rejection).only((3 - backend).into()), rejection);
}
