//! External clients without a backend are rejected as by a closed port.

use std::net::IpAddr;
use std::time::Duration;

use dataplane::wire::protocol;
use etherparse::{
    Icmpv4Type, Icmpv6Type, PacketBuilder, SlicedPacket, TransportSlice, icmpv4, icmpv6,
};
use pipelines::observe::trace::TraceEvent;

use crate::bench::{Bench, PUNT_RATE, UNDERLAY};
use crate::frames::ip_headers;
use crate::overlay::{LOCAL, LOCAL6, PEERS, PEERS6};
use crate::published::{
    CLIENT, PUBLISHED, ROUTER, UNDERLAY_MAC, entry_host, publish, remote_host, request,
};
use crate::services::packet;

const CLIENT6: &str = "2001:db8:7::7";

/// For each IP version: the entry host, its peers and a client.
fn families() -> [(&'static str, [&'static str; 2], IpAddr); 2] {
    [(LOCAL, PEERS, CLIENT.0), (LOCAL6, PEERS6, CLIENT6.parse().unwrap())]
}

/// The reset that the client gets from `entry`.
fn reset(entry: &str, client: IpAddr, sequence: u32, acknowledged: Option<u32>) -> Vec<u8> {
    let ip = ip_headers([UNDERLAY_MAC, ROUTER], [entry.parse().unwrap(), client]);
    let tcp = ip.tcp(PUBLISHED, CLIENT.1, sequence, 0).rst();
    let tcp = if let Some(number) = acknowledged { tcp.ack(number) } else { tcp };
    let mut frame = Vec::new();
    tcp.write(&mut frame, &[]).unwrap();
    frame
}

/// Whether a frame is an ICMP port unreachable error about `original`.
fn is_port_unreachable(frame: &[u8], original: &[u8]) -> bool {
    assert_eq!((&frame[..6], &frame[6..12]), (&ROUTER.0[..], &UNDERLAY_MAC.0[..]));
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
fn published_port_without_a_backend_rejects_clients() {
    for (local, peers, client) in families() {
        let mut bench = Bench::with(|tables| publish(tables, local, peers, &[]));
        let ends = [(client, CLIENT.1), (local.parse().unwrap(), PUBLISHED)];
        let client_packet =
            |protocol, payload: &[u8]| packet([ROUTER, UNDERLAY_MAC], ends, protocol, payload);
        // A SYN counts as one byte. The RST for an ACK takes its acknowledgment number as sequence number.
        let outcome = bench.send(UNDERLAY.0, &client_packet(protocol::TCP, b""));
        assert_eq!(outcome.only(UNDERLAY.0), reset(local, client, 0, Some(2)));
        let outcome = bench.send(UNDERLAY.0, &client_packet(protocol::TCP, b"odd"));
        assert_eq!(outcome.only(UNDERLAY.0), reset(local, client, 7, None));
        let probe = client_packet(protocol::UDP, b"odd");
        assert!(is_port_unreachable(&bench.relay(&probe), &probe));
        assert!(
            bench
                .trace(UNDERLAY.0, &client_packet(protocol::TCP, b""))
                .contains(&TraceEvent::Reset)
        );
        bench.discard_output();
    }
}

#[test]
fn rst_acknowledges_the_segment_without_ethernet_padding() {
    let mut bench = entry_host(&[]);
    let mut frame = Vec::new();
    let (IpAddr::V4(client), entry) = (CLIENT.0, [192, 0, 2, 11]) else { panic!() };
    let ip = PacketBuilder::ethernet2(ROUTER.0, UNDERLAY_MAC.0).ipv4(client.octets(), entry, 64);
    let options = [etherparse::TcpOptionElement::MaximumSegmentSize(1_400)];
    let tcp = ip.tcp(CLIENT.1, PUBLISHED, u32::MAX, 2).syn().fin().options(&options).unwrap();
    tcp.write(&mut frame, b"odd").unwrap();
    frame.resize(67, 0xff);
    let outcome = bench.send(UNDERLAY.0, &frame);
    assert_eq!(outcome.only(UNDERLAY.0), reset(LOCAL, CLIENT.0, 0, Some(4)));
}

#[test]
fn rst_gets_no_rst_and_rejects_are_rate_limited() {
    let mut bench = entry_host(&[]);
    for acknowledged in [None, Some(1)] {
        let mut rst = reset(LOCAL, CLIENT.0, 7, acknowledged);
        let (from, to) = (rst[26..30].to_vec(), rst[30..34].to_vec());
        rst[26..34].copy_from_slice(&[to, from].concat());
        rst[34..38].copy_from_slice(&[CLIENT.1, PUBLISHED].map(u16::to_be_bytes).concat());
        assert_eq!(bench.send(UNDERLAY.0, &rst).dropped, ["no_backend"]);
    }
    let probe = request(LOCAL, protocol::TCP, b"");
    for _ in 0..PUNT_RATE / 10 {
        assert_eq!(bench.send(UNDERLAY.0, &probe).ports(), [UNDERLAY.0]);
    }
    assert_eq!(bench.send(UNDERLAY.0, &probe).dropped, ["no_backend"]);
    bench.wait(Duration::from_millis(10));
    assert_eq!(bench.send(UNDERLAY.0, &probe).ports(), [UNDERLAY.0]);
}

/// The entry host does not know yet that the backend is gone, and relays the rejection to the client.
#[test]
fn rejection_by_the_backend_host_returns_through_the_entry_host() {
    for protocol in [protocol::TCP, protocol::UDP] {
        let mut entry = entry_host(&[(70, 1)]);
        let mut remote = remote_host(&[]);
        let probe = request(LOCAL, protocol, b"odd");
        let vxlan = entry.relay(&probe);
        let vxlan = remote.relay(&vxlan);
        let rejection = entry.relay(&vxlan);
        if protocol == protocol::TCP {
            assert_eq!(rejection, reset(LOCAL, CLIENT.0, 7, None));
        } else {
            assert!(is_port_unreachable(&rejection, &probe));
        }
    }
}

/// The backend has no known MAC address or port.
#[test]
fn backend_without_a_known_port_counts_as_absent() {
    let mut bench = entry_host(&[(99, 1)]);
    let rejection = bench.relay(&request(LOCAL, protocol::TCP, b""));
    assert_eq!(rejection, reset(LOCAL, CLIENT.0, 0, Some(2)));
}
