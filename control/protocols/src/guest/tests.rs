//! Replies to unusual and damaged requests. The end-to-end tests run real clients.

use std::net::SocketAddr;

use proptest::prelude::*;
use smoltcp::wire::{DhcpMessageType as Type, DhcpPacket, DhcpRepr};

use super::*;

const MAC: MacAddr = MacAddr([0x52, 0x54, 0, 0, 0, 5]);

fn settings(address: &str) -> Settings {
    Settings {
        name: "v".repeat(63),
        mac: MAC,
        server_mac: MacAddr([2, 0x42, 10, 0, 9, 1]),
        addresses: vec![address.parse().unwrap()],
        gateway: None,
        router: None,
        resolvers: vec![address.parse::<ipnet::IpNet>().unwrap().network(); 8],
        domain: Some("n".repeat(63)),
        mtu: 1450,
    }
}

fn parse(ends: [&str; 2], payload: &[u8]) -> Option<Message> {
    let [source, destination]: [SocketAddr; 2] = ends.map(|end| end.parse().unwrap());
    Message::parse(&Datagram { source, destination, payload }.frame(MAC, MacAddr::BROADCAST))
}

fn dhcp_request(client: MacAddr, client_ip: [u8; 4], options: &[u8]) -> Option<dhcp::Message> {
    let head = [1, 1, 6, 0, 0, 0, 0, 67, 0, 0, 0, 0];
    let cookie = [0x63, 0x82, 0x53, 0x63];
    let payload =
        [&head[..], &client_ip, &[0; 12], &client.0, &[0; 202], &cookie, options].concat();
    match parse(["0.0.0.0:68", "255.255.255.255:67"], &payload)? {
        Message::Dhcp(message) => Some(message),
        _ => None,
    }
}

fn reply_type(request: Option<dhcp::Message>) -> Option<Type> {
    let frame = request.unwrap().reply(&settings("10.0.9.5/24"))?;
    let packet = DhcpPacket::new_checked(Datagram::parse(&frame).unwrap().payload).unwrap();
    Some(DhcpRepr::parse(&packet).unwrap().message_type)
}

#[test]
fn guest_gets_only_its_own_address() {
    let request = |host| dhcp_request(MAC, [0; 4], &[53, 1, 3, 50, 4, 10, 0, 9, host]);
    assert_eq!(reply_type(request(5)), Some(Type::Ack));
    assert_eq!(reply_type(request(6)), Some(Type::Nak));
    assert_eq!(reply_type(dhcp_request(MAC, [10, 0, 9, 5], &[53, 1, 3])), Some(Type::Ack));
    assert_eq!(reply_type(dhcp_request(MacAddr([2; 6]), [0; 4], &[53, 1, 1])), None);
}

#[test]
fn guest_can_neither_grant_a_lease_nor_release_that_of_another() {
    let own = ["10.0.9.5/24".parse().unwrap()];
    let release = |mac, host| dhcp_request(mac, [10, 0, 9, host], &[53, 1, 7]).unwrap();
    assert!(release(MAC, 5).is_request_of(MAC, &own));
    assert!(!release(MAC, 6).is_request_of(MAC, &own));
    assert!(!release(MacAddr([2; 6]), 5).is_request_of(MAC, &own));
    let ack = dhcp_request(MAC, [0; 4], &[53, 1, 5, 51, 4, 0, 0, 1, 0]).unwrap();
    assert_eq!(ack.lease_for(MAC), None);
}

proptest! {
    #[test]
    fn damaged_options_get_a_valid_reply_or_none(
        kind in 0_u8..14,
        options in prop::collection::vec(prop_oneof![Just(0), 0_u8..6, 50_u8..55, any::<u8>()], 0..300),
    ) {
        let v4 = dhcp_request(MAC, [0; 4], &[&[53, 1, kind][..], &options].concat());
        let mut replies = vec![v4.unwrap().reply(&settings("10.0.9.5/24"))];
        let payload = [&[kind, 0, 0, 67][..], &options].concat();
        let Some(Message::Dhcp6(v6)) = parse(["[fe80::5]:546", "[ff02::1:2]:547"], &payload) else {
            panic!("a DHCPv6 header is enough");
        };
        replies.push(v6.reply(&settings("fd00::5/64")));
        for frame in replies.into_iter().flatten() {
            prop_assert!(frame.len() <= 1294 && Datagram::parse(&frame).is_some());
        }
    }

    #[test]
    fn damaged_frames_are_parsed_without_a_panic(at in 0_usize..80, byte: u8, len in 12_usize..600) {
        let dhcp = dhcp_request(MAC, [0; 4], &[53, 1, 1]).unwrap().into_frame();
        let notice = Notice::LoopProbe { host: 67, token: 257, hops: 1 }.frame(1);
        for mut frame in [dhcp, notice, router::solicitation(MAC), rarp(MAC)] {
            prop_assert!(Message::parse(&frame).is_some());
            frame.resize(len, 0);
            frame[at % len] = byte;
            prop_assert!(Event::parse(PortId(1), PortId(1), &frame).is_some());
        }
    }
}
