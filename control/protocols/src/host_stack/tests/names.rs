//! Tests of DNS queries to the gateway: delivery to the DNS thread and the response's return path.

use std::net::SocketAddr;

use etherparse::PacketHeaders;
use pipelines::drops;

use super::dns_streams::{Connection, QUERY};
use super::frames::{self, L3_OFFSET};
use super::{Command, GATEWAY, PortId, Rig};
use crate::dns::gateway_channel::{GatewayClient, GatewayMessage, ReturnPath};

/// Passes a response to the host stack, and returns the frames that it sends.
fn respond(rig: &mut Rig, client: GatewayClient) -> Vec<(PortId, Vec<u8>)> {
    let response = GatewayMessage { visitor: client, message: b"an answer".to_vec() };
    rig.dns.answers.push(response).unwrap();
    rig.take_sent()
}

#[test]
fn udp_dns_query_and_its_response_are_relayed_through_the_gateway() {
    for (version, client) in [(4, "10.0.9.2:40000"), (6, "[fd00:9::2]:40000")] {
        let mut rig = Rig::new();
        let query = frames::datagram_to(version, 53, b"question");
        assert_eq!(rig.exchange(&query).len(), 0);
        let GatewayMessage { visitor, message } = rig.dns.questions.pop().unwrap();
        assert_eq!((&*message, visitor.host), (&b"question"[..], GATEWAY));
        assert_eq!(visitor.client, client.parse::<SocketAddr>().unwrap());
        let ReturnPath::Datagram { room, .. } = visitor.route else { panic!("{visitor:?}") };
        assert_eq!(room, if version == 4 { 1472 } else { 1452 });

        let sent = respond(&mut rig, visitor);
        let [(GATEWAY, reply)] = &sent[..] else { panic!("{sent:?}") };
        assert_eq!(&reply[..12], &[frames::CLIENT_MAC, frames::GATEWAY_MAC].concat()[..]);
        let packet = PacketHeaders::from_ethernet_slice(reply).unwrap();
        let udp = packet.transport.unwrap().udp().unwrap();
        assert_eq!((udp.source_port, udp.destination_port), (53, 40_000));
        assert_eq!(packet.payload.slice(), b"an answer");
        frames::parse_checked(reply);
    }
}

#[test]
fn dns_queries_are_dropped_if_corrupt_or_if_the_queue_is_full() {
    let mut rig = Rig::new();
    let mut corrupt_query = frames::datagram_to(4, 53, b"question");
    corrupt_query[L3_OFFSET + 30] ^= 1;
    assert_eq!((rig.exchange(&corrupt_query).len(), rig.dns.questions.slots()), (0, 0));
    // One client cannot fill the queue.
    for client in (10..110).cycle().take(1031) {
        let [a, b, c, _] = frames::CLIENT_IP;
        assert_eq!(rig.exchange(&frames::datagram_from([a, b, c, client])).len(), 0);
    }
    assert_eq!(rig.drop_count(dataplane::drops::HANDOFF_FULL), 7);
    assert_eq!(rig.drop_count(drops::PUNT_LIMIT), 0);
    assert_eq!(rig.dns.questions.slots(), 1024);
}

/// Sends a DNS query over TCP from source port `port`, and returns the client as the DNS thread
/// sees it.
fn query_over_tcp(rig: &mut Rig, port: u16) -> GatewayClient {
    Connection::open(rig, 2, port).send(rig, QUERY);
    rig.dns.questions.pop().unwrap().visitor
}

/// Two cases: the gateway is reconfigured, and then another network reuses its port ID.
#[test]
fn late_dns_response_is_not_delivered_to_a_newer_connection_or_network() {
    let mut rig = Rig::new();
    let is_delivered = |rig: &mut Rig, client| {
        respond(rig, client).iter().any(|(_, frame)| frame.ends_with(b"an answer"))
    };
    rig.exchange(&frames::datagram_to(4, 53, b"question"));
    let udp_client = rig.dns.questions.pop().unwrap().visitor;
    let first_client = query_over_tcp(&mut rig, 40_000);
    rig.add_network(GATEWAY);
    let second_client = query_over_tcp(&mut rig, 40_001);
    assert!(!is_delivered(&mut rig, first_client), "its connection is gone");
    assert!(is_delivered(&mut rig, second_client));
    assert!(is_delivered(&mut rig, udp_client));

    let (reply_sender, _confirmation) = std::sync::mpsc::channel();
    rig.commands.send(Command::Leave(GATEWAY, reply_sender)).unwrap();
    rig.add_network(GATEWAY);
    assert!(!is_delivered(&mut rig, udp_client));
}
