//! Published ports for local clients, which appear as the host's underlay address.

use std::net::IpAddr;

use dataplane::wire::protocol;

use crate::bench::{Bench, GATEWAY, UNDERLAY, mac, v4};
use crate::outside::{AT_HOST, HOST, OWN, REMOTE, exit, lead_out};
use crate::overlay::{HERE, THERE};
use crate::routing::{address, ip};
use crate::service_fragments::cut;
use crate::service_ingress::{PUBLISHED, TARGET, complaint, publish, quoted, second};
use crate::services::packet;

/// A program's socket, whose port its host has chosen.
const PROGRAM: (&str, u16) = (AT_HOST[0], 40_067);

fn bench(backend: u8) -> Bench {
    Bench::with(|tables| {
        publish(tables, HERE, THERE, &[(backend, 1)]);
        exit(tables);
    })
}

fn program() -> (IpAddr, u16) {
    (ip(PROGRAM.0), PROGRAM.1)
}

/// What a program sends.
fn question(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet([mac(HOST), GATEWAY], [program(), (ip(OWN[0]), PUBLISHED)], protocol, payload)
}

/// What it gets.
fn answer(protocol: u8, payload: &[u8]) -> Vec<u8> {
    packet([GATEWAY, mac(HOST)], [(ip(OWN[0]), PUBLISHED), program()], protocol, payload)
}

/// As whom backends know it.
fn client() -> (IpAddr, u16) {
    (ip(HERE), PROGRAM.1)
}

#[test]
fn a_program_reaches_a_backend_of_its_host() {
    let backend = (IpAddr::from(v4(1)), TARGET);
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut bench = bench(1);
        let arrived = bench.send(HOST.into(), &question(protocol, b"odd")).only(1);
        assert_eq!(arrived, packet([GATEWAY, mac(1)], [client(), backend], protocol, b"odd"));
        let sent = packet([mac(1), GATEWAY], [backend, client()], protocol, b"answer");
        assert_eq!(bench.send(1, &sent).only(HOST.into()), answer(protocol, b"answer"));
    }
}

#[test]
fn a_program_reaches_a_backend_of_another_host_in_fragments_too() {
    let backend = (IpAddr::from(v4(70)), TARGET);
    let payload: Vec<u8> = (0..=250).cycle().take(4_001).collect();
    let (mut entry, mut second) = (bench(70), second(&[(70, 1)]));
    let expected = packet([GATEWAY, mac(70)], [client(), backend], protocol::UDP, &payload);
    let pieces = cut(&question(protocol::UDP, &payload), 7);
    for (piece, expected) in pieces.iter().zip(cut(&expected, 7)) {
        let between = entry.send(HOST.into(), piece).only(UNDERLAY.0);
        assert_eq!(second.send(UNDERLAY.0, &between).only(1), expected);
    }
    let sent = packet([mac(70), GATEWAY], [backend, client()], protocol::UDP, &payload);
    for (piece, expected) in cut(&sent, 9).iter().zip(cut(&answer(protocol::UDP, &payload), 9)) {
        let between = second.send(1, piece).only(UNDERLAY.0);
        assert_eq!(entry.send(UNDERLAY.0, &between).only(HOST.into()), expected);
    }
}

#[test]
fn errors_speak_of_what_each_end_knows() {
    let backend = (IpAddr::from(v4(1)), TARGET);
    let own = (ip(OWN[0]), PUBLISHED);
    let mut bench = bench(1);
    let arrived = bench.send(HOST.into(), &question(protocol::UDP, b"?")).only(1);
    // Nobody listens there.
    let refusal = complaint([mac(1), GATEWAY], [backend.0, client().0], &arrived);
    let refused = bench.send(1, &refusal).only(HOST.into());
    assert_eq!((&refused[26..30], quoted(&refused)), (&[169, 254, 104, 1][..], [program(), own]));
    // The program has gone.
    let sent = packet([mac(1), GATEWAY], [backend, client()], protocol::UDP, b"answer");
    let got = bench.send(1, &sent).only(HOST.into());
    let refusal = complaint([mac(HOST), GATEWAY], [program().0, own.0], &got);
    let refused = bench.send(HOST.into(), &refusal).only(1);
    assert_eq!(quoted(&refused), [backend, client()]);
    // What does not fit the way to another host.
    let mut question = question(protocol::UDP, &[7; 1_472]);
    question[20] |= 0x40;
    dataplane::wire::ipv4::fill_checksum(&mut question[14..34]);
    let report = self::bench(70).send(HOST.into(), &question).only(HOST.into());
    assert_eq!((&report[..6], quoted(&report)), (&mac(HOST).0[..], [program(), own]));
}

/// What an endpoint has sent outside may be too big for the way there, of which its host tells it as itself.
#[test]
fn the_host_complains_to_endpoints_too() {
    let mut bench = Bench::with(|tables| {
        lead_out(tables);
        publish(tables, HERE, THERE, &[(1, 1)]);
    });
    let ends = [(address(0, false), 50_000), (ip(REMOTE[0]), 443)];
    let sent = packet([mac(0), GATEWAY], ends, protocol::UDP, b"question");
    let got = bench.send(0, &sent).only(HOST.into());
    let complaint = complaint([mac(HOST), GATEWAY], [program().0, ip(OWN[0])], &got);
    assert_eq!(quoted(&bench.send(HOST.into(), &complaint).only(0)), ends);
}

#[test]
fn what_is_not_published_is_for_heddle_itself() {
    let other = packet([mac(HOST), GATEWAY], [program(), (ip(OWN[0]), 81)], protocol::TCP, b"");
    let fate = bench(1).send(HOST.into(), &other);
    assert_eq!((fate.ports(), fate.punted), (vec![], 1));
    // Only the host itself is known by its address.
    let guest = (ip("198.51.100.7"), PROGRAM.1);
    let other = packet([mac(HOST), GATEWAY], [guest, (ip(OWN[0]), PUBLISHED)], protocol::TCP, b"");
    assert_eq!(bench(1).send(HOST.into(), &other).punted, 1);
}
