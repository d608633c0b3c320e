//! Transmit: choice of socket, order, and errors.

use std::collections::{HashMap, HashSet};

use super::*;

/// Groups payloads by flow, which their first byte identifies.
fn group_by_flow(payloads: Vec<Vec<u8>>) -> HashMap<Option<u8>, Vec<Vec<u8>>> {
    let mut flows: HashMap<_, Vec<_>> = HashMap::new();
    payloads.into_iter().for_each(|p| flows.entry(p.first().copied()).or_default().push(p));
    flows
}

fn source_ports(host: &mut Host) -> HashSet<u16> {
    host.drain().iter().map(|frame| source_port(frame)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// For any mix of flows, sizes and traffic classes, every packet arrives, in order within its
    /// flow.
    #[test]
    fn packets_of_each_flow_arrive_in_order(
        packets in prop::collection::vec((0u8..5, 0usize..4, 0u8..2), 1..600), v6 in any::<bool>()
    ) {
        netdev::require_root!(Ok(()));
        let mut host = Host::on_loopback(LOOPBACK[usize::from(v6)]);
        let to = host.local;
        let sizes = [1400, 2000, 67, 1];
        let sent: Vec<_> = packets.iter().enumerate()
            .map(|(n, &(flow, size, _))| payload(flow, n, sizes[size]))
            .collect();
        let frames: Vec<_> = sent.iter().zip(&packets)
            .map(|(p, &(flow, _, class))| frame(to, 50_000 + u16::from(flow), class, p))
            .collect();
        prop_assert_eq!(host.transmit(&frames), Refused::default());
        // Appends each packet's traffic class to its payload.
        let received: Vec<_> = host.drain().into_iter().map(|frame| {
            let traffic_class = if v6 { frame[14] << 4 | frame[15] >> 4 } else { frame[15] };
            [&frame[if v6 { 62 } else { 42 }..], &[traffic_class]].concat()
        }).collect();
        let sent: Vec<_> =
            sent.iter().zip(&packets).map(|(p, packet)| [&p[..], &[packet.2]].concat()).collect();
        prop_assert_eq!(received.len(), sent.len());
        prop_assert!(group_by_flow(received) == group_by_flow(sent));
    }
}

#[test]
fn flows_get_distinct_and_stable_source_ports() {
    netdev::require_root!();
    let mut host = Host::on_loopback(LOOPBACK[0]);
    let mut ports = HashSet::new();
    for flow in 60_000..60_008 {
        let frames = (0..67).map(|n| frame(host.local, flow, 0, &payload(1, n, 100 + n % 3)));
        host.transmit(&Vec::from_iter(frames));
        let seen_ports = source_ports(&mut host);
        assert_eq!(seen_ports.len(), 1);
        ports.extend(seen_ports);
    }
    assert_eq!(ports.len(), 8);
}

#[test]
fn each_flow_reaches_one_worker_and_all_workers_get_flows() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    let options = Options { workers: 3, sending: 67, ..Options::on(LOOPBACK[1], PORT) };
    let mut hosts: Vec<_> =
        open(&namespace, &options).unwrap().into_iter().map(|s| Host::new(s, GEOMETRY)).collect();
    let to = hosts[0].local;
    for _ in 0..2 {
        let frames: Vec<_> = (0..257).map(|n| frame(to, n, 0, &[1; 100])).collect();
        assert_eq!(hosts[0].transmit(&frames), Refused::default());
        let seen_ports: Vec<_> = hosts.iter_mut().map(source_ports).collect();
        assert!(seen_ports.iter().all(|ports| !ports.is_empty()), "{seen_ports:?}");
        assert_eq!(seen_ports.iter().map(HashSet::len).sum::<usize>(), 67, "{seen_ports:?}");
    }
}

#[test]
fn datagrams_above_the_mtu_fail_and_others_are_sent() {
    netdev::require_root!();
    for address in LOOPBACK {
        let mut host = Host::with_ethernet_mtu(address);
        let headers_len = if address.is_ipv4() { 42 } else { 62 };
        let max_len = 1500 - headers_len + 14;
        // The sizes form a GSO batch in which only the last datagram fits the MTU, a batch that
        // fits, and one oversized datagram.
        let sizes = [max_len + 1, max_len + 1, max_len, max_len - 1, max_len - 1, max_len + 67];
        let sent: Vec<_> = (0..).zip(sizes).map(|(n, size)| payload(1, n, size)).collect();
        let refused = host.send(host.local, &sent);
        let bytes = 2 * (max_len + 1) + max_len + 67 + 3 * headers_len;
        assert_eq!(refused, Refused { failed: 3, bytes: bytes as u64, ..Refused::default() });
        assert!(host.receive_payloads() == sent[2..5]);
    }
}

#[test]
fn unroutable_and_malformed_packets_fail_and_others_are_sent() {
    netdev::require_root!();
    let mut host = Host::on_loopback(LOOPBACK[0]);
    let (to, bytes) = (host.local, payload(1, 1, 100));
    let valid_frame = frame(to, 50_000, 0, &bytes);
    let unreachable = frame("203.0.113.1:4789".parse().unwrap(), 50_000, 0, &bytes);
    let other_family = frame("[::1]:4789".parse().unwrap(), 50_000, 0, &bytes);
    let with_byte = |offset: usize, value| {
        let mut frame = valid_frame.clone();
        frame[offset] = value;
        frame
    };
    // Malformed frames: a wrong ethertype, IPv4 options, a wrong IP protocol, and a truncation in
    // each header.
    let mut bad_frames =
        vec![unreachable, other_family, with_byte(13, 6), with_byte(14, 0x46), with_byte(23, 6)];
    bad_frames.extend([41, 33, 13, 1, 0].map(|len| valid_frame[..len].to_vec()));
    let bad_count = bad_frames.len() as u64;
    let frames: Vec<_> =
        bad_frames.into_iter().flat_map(|bad_frame| [valid_frame.clone(), bad_frame]).collect();
    let refused = host.transmit(&frames);
    assert_eq!((refused.full, refused.failed), (0, bad_count));
    assert!(host.receive_payloads() == vec![bytes; frames.len() / 2]);
}

#[test]
fn full_send_buffer_counts_as_a_queue_full_drop() {
    netdev::require_root!();
    let (namespace, peer) = (TempNetns::create(), TempNetns::create());
    namespace.bring_up(namespace.add_veth("near", &peer)[0], 1);
    let options = Options { send_bytes: 64 << 10, ..Options::on(addresses(1)[0], PORT) };
    // The datagrams stay in the kernel, waiting for ARP resolution of an absent neighbour.
    let to = SocketAddr::new(addresses(2)[0], PORT);
    let refused = Host::in_namespace(&namespace, &options).send(to, &payloads(257, 1400, 1400));
    assert!(refused.full > 0 && refused.full < 257 && refused.failed == 0, "{refused:?}");
    assert_eq!(refused.bytes, refused.full * 1442);
}
