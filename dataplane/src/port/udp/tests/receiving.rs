//! Receive: synthesised headers, and GRO batches of any size.

use std::net::UdpSocket;

use super::*;
use crate::drops;

/// Datagram sizes: typical ones for small and large MTUs, and ones around the limits of the receive
/// buffers.
const DATAGRAM_SIZES: [usize; 12] =
    [1, 67, 257, 511, 512, 1400, 1472, 2751, 2752, 2753, 8972, 20_000];

#[test]
fn outer_headers_are_reconstructed_for_a_received_datagram() {
    netdev::require_root!();
    for address in LOOPBACK {
        let mut host = Host::on_loopback(address);
        let (to, sent) = (host.local, payload(3, 1, 257));
        for class in [0, 1, 2, 0xb9, 0xff] {
            assert_eq!(host.transmit(&[frame(to, 50_000, class, &sent)]), Refused::default());
            let received = host.drain().remove(0);
            // The comparison includes the IPv4 header checksum.
            assert_eq!(received, frame(to, source_port(&received), class, &sent), "{address}");
            assert_ne!(source_port(&received), PORT);
        }
    }
}

#[test]
fn gro_batches_arrive_intact_for_any_sequence_of_sizes() {
    netdev::require_root!();
    for address in LOOPBACK {
        let mut host = Host::on_loopback(address);
        // Each round uses another order of the sizes.
        for (round, count) in [1, 2, 67, 257, 3].into_iter().enumerate() {
            let sizes = DATAGRAM_SIZES.iter().cycle().skip(round * 5).step_by(round * 2 + 1);
            for &size in sizes.take(DATAGRAM_SIZES.len()).filter(|&size| size * count < 3 << 20) {
                let sent = payloads(count, size, size.div_ceil(2));
                assert_eq!(host.send(host.local, &sent), Refused::default(), "{count} of {size}");
                assert!(host.receive_payloads() == sent, "{count} of {size} to {address}");
            }
        }
        assert_eq!(host.counters.drops.total(), 0);
    }
}

#[test]
fn gro_batch_of_the_predicted_size_is_not_copied() {
    netdev::require_root!();
    for size in [1472, 8972] {
        let mut host = Host::on_loopback(LOOPBACK[0]);
        let sent = payloads(64_000 / size, size, size);
        host.send(host.local, &sent);
        assert_eq!(host.drain().len(), sent.len(), "a wrong guess");
        host.send(host.local, &sent);
        let slot_addresses = host.queue().buffers.slot_addresses();
        let batch = host.receive_all(257);
        let packet_addresses: Vec<_> = batch.iter().map(|p| p.frame().bytes().as_ptr()).collect();
        assert_eq!(packet_addresses, slot_addresses[..sent.len()], "datagrams of {size} bytes");
        batch.into_iter().for_each(|packet| host.pool.give(packet.into_frame()));
    }
}

#[test]
fn empty_and_maximum_size_datagrams_arrive() {
    netdev::require_root!();
    for (address, max_len) in LOOPBACK.into_iter().zip([65_507, 65_527]) {
        let namespace = TempNetns::create();
        let mut host = Host::in_namespace(&namespace, &Options::on(address, PORT));
        let peer = namespace.run(|| UdpSocket::bind((address, 0))).unwrap();
        for size in [0, 1, 65_000, max_len, 0] {
            let sent = payload(2, 5, size);
            assert_eq!(peer.send_to(&sent, host.local).unwrap(), size);
            assert!(host.receive_payloads() == [sent], "{size} bytes");
        }
    }
}

#[test]
fn without_memory_datagrams_are_dropped_and_counted() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    let sockets = open(&namespace, &Options::on(LOOPBACK[0], PORT)).unwrap().remove(0);
    let mut sender = Host::in_namespace(&namespace, &Options::on([127, 0, 0, 2].into(), PORT));
    let (mut host, mut lost) = (Host::new(sockets, Geometry { owners: 1, small: 8, runs: 2 }), 0);
    // Send single datagrams, and GRO batches that need more buffers than the pool has.
    for count in [44, 1, 67, 44, 2, 257, 1, 1] {
        let sent = payloads(count, 1400, 1400);
        assert_eq!(sender.send(host.local, &sent), Refused::default());
        let batch = host.receive_all(BUDGET);
        lost += count - batch.len();
        assert!(batch.len() <= 8 && (count > 1 || batch.len() == 1), "{count}");
        assert_eq!(host.counters.drops.of(drops::NO_MEMORY).read(), lost as u64, "{count}");
        for (packet, payload) in batch.into_iter().zip(sent) {
            assert!(packet.data()[42..] == payload);
            host.pool.give(packet.into_frame());
        }
    }
}

#[test]
fn socket_buffer_overflows_are_counted() {
    netdev::require_root!();
    let namespace = TempNetns::create();
    let options = Options { receive_bytes: 128 << 10, ..Options::on(LOOPBACK[0], PORT) };
    let mut host = Host::in_namespace(&namespace, &options);
    let peer = namespace.run(|| UdpSocket::bind((LOOPBACK[0], 0))).unwrap();
    let sent_count = 257;
    for round in 1..=3 {
        for n in 0..sent_count {
            peer.send_to(&payload(1, n, 67), host.local).unwrap();
        }
        let received = host.drain().len();
        assert!(received > super::super::DROP_POLL_MESSAGES && received < sent_count);
        let drop_count = host.counters.drops.of(drops::QUEUE_FULL).read();
        assert_eq!(drop_count, (sent_count - received) as u64 * round);
    }
}
