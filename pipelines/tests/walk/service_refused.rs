//! External clients without a backend are rejected as by a closed port.

use std::net::IpAddr;
use std::time::Duration;

use dataplane::wire::protocol;
use etherparse::{
    Icmpv4Type, Icmpv6Type, PacketBuilder, SlicedPacket, TransportSlice, icmpv4, icmpv6,
};
use pipelines::observe::trace::TraceEvent;

use crate::bench::{Bench, PUNTS, UNDERLAY};
use crate::overlay::{HERE, HERE6, THERE, THERE6};
use crate::service_ingress::{CLIENT, PUBLISHED, ROUTER, STATION, publish, request, second};
use crate::services::packet;

const CLIENT6: &str = "2001:db8:7::7";

/// The entry and its peers, and a client.
fn families() -> [(&'static str, [&'static str; 2], IpAddr); 2] {
    [(HERE, THERE, CLIENT.0), (HERE6, THERE6, CLIENT6.parse().unwrap())]
}

/// The reset that the client gets from `entry`.
fn reset(entry: &str, client: IpAddr, sequence: u32, acknowledged: Option<u32>) -> Vec<u8> {
    let ethernet = PacketBuilder::ethernet2(STATION.0, ROUTER.0);
    let ip = match (entry.parse().unwrap(), client) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ethernet.ipv4(from.octets(), to.octets(), 64),
        (IpAddr::V6(from), IpAddr::V6(to)) => ethernet.ipv6(from.octets(), to.octets(), 64),
        other => panic!("{other:?}"),
    };
    let tcp = ip.tcp(PUBLISHED, CLIENT.1, sequence, 0).rst();
    let tcp = if let Some(number) = acknowledged { tcp.ack(number) } else { tcp };
    let mut frame = Vec::new();
    tcp.write(&mut frame, &[]).unwrap();
    frame
}

/// Whether the frame says that nobody listens to the port that `original` was for.
fn says_unreachable(frame: &[u8], original: &[u8]) -> bool {
    assert_eq!((&frame[..6], &frame[6..12]), (&ROUTER.0[..], &STATION.0[..]));
    let packet = SlicedPacket::from_ethernet(frame).unwrap();
    match packet.transport.unwrap() {
        TransportSlice::Icmpv4(icmp) => {
            let unreachable =
                Icmpv4Type::DestinationUnreachable(icmpv4::DestUnreachableHeader::Port);
            assert_eq!(icmp.icmp_type().calc_checksum(icmp.payload()), icmp.checksum());
            assert_eq!((&frame[26..30], &frame[30..34]), (&original[30..34], &original[26..30]));
            icmp.icmp_type() == unreachable && icmp.payload() == &original[14..]
        }
        TransportSlice::Icmpv6(icmp) => {
            let unreachable = Icmpv6Type::DestinationUnreachable(icmpv6::DestUnreachableCode::Port);
            let ends = [&frame[22..38], &frame[38..54]].map(|end| end.try_into().unwrap());
            assert!(icmp.is_checksum_valid(ends[0], ends[1]));
            assert_eq!((&frame[22..38], &frame[38..54]), (&original[38..54], &original[22..38]));
            icmp.icmp_type() == unreachable && icmp.payload() == &original[14..]
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_published_port_without_a_backend_refuses() {
    for (here, there, client) in families() {
        let mut bench = Bench::with(|tables| publish(tables, here, there, &[]));
        let ends = [(client, CLIENT.1), (here.parse().unwrap(), PUBLISHED)];
        let ask = |protocol, payload: &[u8]| packet([ROUTER, STATION], ends, protocol, payload);
        // A SYN counts as a byte; what acknowledges something is told that number.
        let fate = bench.send(UNDERLAY.0, &ask(protocol::TCP, b""));
        assert_eq!(fate.only(UNDERLAY.0), reset(here, client, 0, Some(2)));
        let fate = bench.send(UNDERLAY.0, &ask(protocol::TCP, b"odd"));
        assert_eq!(fate.only(UNDERLAY.0), reset(here, client, 7, None));
        let question = ask(protocol::UDP, b"odd");
        assert!(says_unreachable(&bench.send(UNDERLAY.0, &question).only(UNDERLAY.0), &question));
        assert!(bench.told(UNDERLAY.0, &ask(protocol::TCP, b"")).contains(&TraceEvent::Reset));
        bench.forget();
    }
}

#[test]
fn a_reset_acknowledges_what_came_without_the_padding_behind_it() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[]));
    let mut frame = Vec::new();
    let (IpAddr::V4(client), own) = (CLIENT.0, [192, 0, 2, 11]) else { panic!() };
    let ip = PacketBuilder::ethernet2(ROUTER.0, STATION.0).ipv4(client.octets(), own, 64);
    let options = [etherparse::TcpOptionElement::MaximumSegmentSize(1_400)];
    let tcp = ip.tcp(CLIENT.1, PUBLISHED, u32::MAX, 2).syn().fin().options(&options).unwrap();
    tcp.write(&mut frame, b"odd").unwrap();
    frame.resize(67, 0xff);
    let fate = bench.send(UNDERLAY.0, &frame);
    assert_eq!(fate.only(UNDERLAY.0), reset(HERE, CLIENT.0, 0, Some(4)));
}

#[test]
fn answers_are_not_refused_and_only_so_much_is() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[]));
    for acknowledged in [None, Some(1)] {
        let mut answer = reset(HERE, CLIENT.0, 7, acknowledged);
        let (from, to) = (answer[26..30].to_vec(), answer[30..34].to_vec());
        answer[26..34].copy_from_slice(&[to, from].concat());
        answer[34..38].copy_from_slice(&[CLIENT.1, PUBLISHED].map(u16::to_be_bytes).concat());
        assert_eq!(bench.send(UNDERLAY.0, &answer).dropped, ["no_backend"]);
    }
    let question = request(HERE, protocol::TCP, b"");
    for _ in 0..PUNTS / 10 {
        assert_eq!(bench.send(UNDERLAY.0, &question).ports(), [UNDERLAY.0]);
    }
    assert_eq!(bench.send(UNDERLAY.0, &question).dropped, ["no_backend"]);
    bench.wait(Duration::from_millis(10));
    assert_eq!(bench.send(UNDERLAY.0, &question).ports(), [UNDERLAY.0]);
}

/// The entry has not heard yet that the backend is gone. What it is told passes on to the client.
#[test]
fn the_host_of_a_backend_that_is_gone_refuses_by_the_entry() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = Bench::with(|tables| publish(tables, HERE, THERE, &[(70, 1)]));
        let mut second = second(&[]);
        let question = request(HERE, protocol, b"odd");
        let between = entry.send(UNDERLAY.0, &question).only(UNDERLAY.0);
        let between = second.send(UNDERLAY.0, &between).only(UNDERLAY.0);
        let refusal = entry.send(UNDERLAY.0, &between).only(UNDERLAY.0);
        if protocol == protocol::TCP {
            assert_eq!(refusal, reset(HERE, CLIENT.0, 7, None));
        } else {
            assert!(says_unreachable(&refusal, &question));
        }
    }
}

/// A backend of which nobody knows where it is.
#[test]
fn a_backend_that_is_nowhere_is_none() {
    let mut bench = Bench::with(|tables| publish(tables, HERE, THERE, &[(99, 1)]));
    let refusal = bench.send(UNDERLAY.0, &request(HERE, protocol::TCP, b"")).only(UNDERLAY.0);
    assert_eq!(refusal, reset(HERE, CLIENT.0, 0, Some(2)));
}
