//! Tests of DNS queries to the gateway: delivery to the DNS thread and the response's return path.

use std::net::SocketAddr;

use etherparse::{NetHeaders, PacketHeaders, SlicedPacket, TransportSlice};
use pipelines::drops;

use super::frames::{self, L3};
use super::{Command, GATEWAY, Rig, Wiring};
use crate::dns::gateway_channel::{DnsServerEnd, GatewayClient, GatewayMessage, ReturnPath, open};

/// A host stack whose questions somebody answers.
pub(super) fn rig() -> (Rig, DnsServerEnd) {
    let bell = || Wiring::new().unwrap().bell();
    let (desk, office) = open(bell(), bell());
    let mut rig = Rig::new();
    rig.stack.set_desk(desk);
    (rig, office)
}

#[test]
fn a_datagram_is_handed_on_and_its_answer_goes_back() {
    for (version, client) in [(4, "10.0.9.2:40000"), (6, "[fd00:9::2]:40000")] {
        let (mut rig, mut office) = rig();
        let question = frames::datagram_to(version, 53, b"question");
        assert_eq!(rig.ask(&question).len(), 0);
        let GatewayMessage { visitor, message } = office.questions.pop().unwrap();
        assert_eq!((&*message, visitor.host), (&b"question"[..], GATEWAY));
        assert_eq!(visitor.client, client.parse::<SocketAddr>().unwrap());
        let ReturnPath::Datagram { room, .. } = visitor.route else { panic!("{visitor:?}") };
        assert_eq!(room, if version == 4 { 1472 } else { 1452 });

        office.answers.push(GatewayMessage { visitor, message: b"an answer".to_vec() }).unwrap();
        let sent = rig.sent();
        let [(GATEWAY, answer)] = &sent[..] else { panic!("{sent:?}") };
        assert_eq!(&answer[..12], &[frames::CLIENT_MAC, frames::GATEWAY_MAC].concat()[..]);
        let packet = PacketHeaders::from_ethernet_slice(answer).unwrap();
        let udp = packet.transport.unwrap().udp().unwrap();
        assert_eq!((udp.source_port, udp.destination_port), (53, 40_000));
        let sum = match packet.net.unwrap() {
            NetHeaders::Ipv4(ip, _) => {
                assert_eq!(ip.header_checksum, ip.calc_header_checksum());
                udp.calc_checksum_ipv4(&ip, b"an answer")
            }
            NetHeaders::Ipv6(ip, _) => udp.calc_checksum_ipv6(&ip, b"an answer"),
            NetHeaders::Arp(_) => panic!("ARP"),
        };
        assert_eq!(udp.checksum, sum.unwrap());
        rig.all_home();
    }
}

#[test]
fn damaged_questions_are_none_and_too_many_are_dropped() {
    let (mut rig, mut office) = rig();
    let good = frames::datagram_to(4, 53, b"question");
    let mut bad = good.clone();
    bad[L3 + 30] ^= 1;
    assert_eq!((rig.ask(&bad).len(), office.questions.slots()), (0, 0));
    for _ in 0..1031 {
        rig.pool.collect();
        assert_eq!(rig.ask(&good).len(), 0);
    }
    assert_eq!(rig.dropped(dataplane::drops::HANDOFF_FULL), 7);
    assert_eq!(rig.dropped(drops::PUNT_LIMIT), 0);
    assert_eq!(office.questions.slots(), 1024);
    while office.questions.pop().is_ok() {}
    rig.all_home();
}

/// Who does not finish a handshake doesn't keep others from theirs, and is forgotten.
#[test]
fn connections_are_accepted_however_many_come() {
    let (mut rig, _office) = rig();
    for port in 40_000..40_067 {
        let answers = rig.ask(&frames::syn_to(port, 53));
        let accepted = answers.iter().any(|answer| {
            let packet = SlicedPacket::from_ethernet(answer).unwrap();
            matches!(packet.transport, Some(TransportSlice::Tcp(tcp)) if tcp.syn() && tcp.ack())
        });
        assert!(accepted, "port {port}");
    }
    rig.now.0 += 60_000_000_000;
    rig.sent();
    rig.now.0 += 60_000_000_000;
    assert_eq!(rig.sent(), []);
    rig.all_home();
}

/// Asks by a connection from this port. Answers who waits then.
fn ask_by_stream(rig: &mut Rig, office: &mut DnsServerEnd, port: u16) -> GatewayClient {
    let accepted = rig.ask(&frames::syn_to(port, 53)).into_iter().find_map(|answer| {
        match SlicedPacket::from_ethernet(&answer).unwrap().transport {
            Some(TransportSlice::Tcp(tcp)) if tcp.syn() => Some(tcp.sequence_number()),
            _ => None,
        }
    });
    rig.ask(&frames::segment_from(port, accepted.unwrap() + 1, b"\0\x08question"));
    office.questions.pop().unwrap().visitor
}

/// heddle's addresses in the network change, and then another network has the port.
#[test]
fn an_answer_finds_only_who_has_asked() {
    let (mut rig, mut office) = rig();
    let answer = |rig: &mut Rig, office: &mut DnsServerEnd, visitor| {
        office.answers.push(GatewayMessage { visitor, message: b"an answer".to_vec() }).unwrap();
        let sent = rig.sent();
        sent.iter().any(|(_, frame)| frame.ends_with(b"an answer"))
    };
    rig.ask(&frames::datagram_to(4, 53, b"question"));
    let datagram = office.questions.pop().unwrap().visitor;
    let first = ask_by_stream(&mut rig, &mut office, 40_000);
    rig.join(GATEWAY);
    let second = ask_by_stream(&mut rig, &mut office, 40_001);
    assert!(!answer(&mut rig, &mut office, first), "its connection is gone");
    assert!(answer(&mut rig, &mut office, second));
    assert!(answer(&mut rig, &mut office, datagram));

    let (done, _gone) = std::sync::mpsc::channel();
    rig.commands.send(Command::Leave(GATEWAY, done)).unwrap();
    rig.join(GATEWAY);
    assert!(!answer(&mut rig, &mut office, datagram));
    rig.all_home();
}
