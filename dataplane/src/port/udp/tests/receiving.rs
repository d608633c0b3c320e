//! Receive: synthesised headers, and GRO batches of any size.

use std::net::UdpSocket;

use super::*;
use crate::drops;

/// Datagram sizes: typical ones for small and large MTUs, and those around the slot limits.
const SIZES: [usize; 12] = [1, 67, 257, 511, 512, 1400, 1472, 2751, 2752, 2753, 8972, 20_000];

#[test]
fn received_datagram_gets_its_outer_headers() {
    for address in LOOPBACK {
        let guard = Guard::new();
        let mut host = Host::on_loopback(&guard, address);
        let to = host.local;
        for class in [0, 1, 2, 0xb9, 0xff] {
            let sent = payload(3, 1, 257);
            assert_eq!(host.transmit(&[frame(to, 50_000, class, &sent)]), Refused::default());
            let received = host.drain().remove(0);
            let sliced = SlicedPacket::from_ethernet(&received).unwrap();
            let Some(etherparse::TransportSlice::Udp(udp)) = sliced.transport else { panic!() };
            let from = SocketAddr::new(address, 0);
            let expected = frame_from(from, to, udp.source_port(), class, &sent);
            // The comparison includes the IPv4 header checksum.
            assert_eq!(received, expected, "{address}");
            assert_ne!(udp.source_port(), PORT);
        }
    }
}

#[test]
fn gro_batches_arrive_intact_for_any_sequence_of_sizes() {
    for address in LOOPBACK {
        let guard = Guard::new();
        let mut host = Host::on_loopback(&guard, address);
        let to = host.local;
        // Each round uses another order of the sizes.
        for (round, count) in [1, 2, 67, 257, 3].into_iter().enumerate() {
            let sizes = SIZES.iter().cycle().skip(round * 5).step_by(round * 2 + 1);
            for &size in sizes.take(SIZES.len()).filter(|&size| size * count < 3 << 20) {
                let last_len = size.div_ceil(2);
                let len = |n: usize| if n + 1 == count { last_len } else { size };
                let sent: Vec<_> = (0..count).map(|n| payload(1, n, len(n))).collect();
                let frames: Vec<_> = sent.iter().map(|p| frame(to, 50_000, 0, p)).collect();
                assert_eq!(host.transmit(&frames), Refused::default(), "{count} of {size}");
                assert!(host.payloads() == sent, "{count} of {size} to {address}");
            }
        }
        assert_eq!(host.counters.drops.total(), 0);
    }
}

#[test]
fn gro_batch_of_the_predicted_size_is_not_copied() {
    let guard = Guard::new();
    for size in [1472, 8972] {
        let mut host = Host::on_loopback(&guard, LOOPBACK[0]);
        let (to, count) = (host.local, 64_000 / size);
        let frames: Vec<_> =
            (0..count).map(|n| frame(to, 50_000, 0, &payload(1, n, size))).collect();
        host.transmit(&frames);
        assert_eq!(host.drain().len(), count, "a wrong guess");
        host.transmit(&frames);
        let mut batch = Vec::new();
        let slot_addresses = host.queue().buffers.addresses();
        let Host { queue, pool, counters, .. } = &mut host;
        let queue = queue.as_mut().unwrap();
        while queue.receive(pool, &mut batch, 257, Nanos(0), counters) != ReceiveStatus::Empty {}
        let packet_addresses: Vec<_> = batch.iter().map(|p| p.frame().bytes().as_ptr()).collect();
        assert_eq!(packet_addresses, slot_addresses[..count], "datagrams of {size} bytes");
        batch.drain(..).for_each(|packet| pool.give(packet.into_frame()));
    }
}

#[test]
fn empty_and_maximum_size_datagrams_arrive() {
    for (address, max_len) in LOOPBACK.into_iter().zip([65_507, 65_527]) {
        let guard = Guard::new();
        let mut host = Host::on_loopback(&guard, address);
        let bind = || UdpSocket::bind((address, 0)).unwrap();
        let peer = guard.netns.run(bind).unwrap();
        for size in [0, 1, 65_000, max_len, 0] {
            let sent = payload(2, 5, size);
            assert_eq!(peer.send_to(&sent, host.local).unwrap(), size);
            assert!(host.payloads() == [sent], "{size} bytes");
        }
    }
}

#[test]
fn without_memory_datagrams_are_dropped_and_counted() {
    let guard = Guard::new();
    let sockets = open(&guard, &Options::on(LOOPBACK[0], PORT)).unwrap().remove(0);
    let local = sockets.local;
    let mut sender = Host::on_loopback(&guard, "127.0.0.2".parse().unwrap());
    let mut host = Host::new(sockets, Geometry { owners: 1, small: 8, runs: 2 });
    let (mut batch, mut lost) = (Vec::new(), 0);
    // GRO batches that each need more slots than the pool has, and single datagrams.
    for count in [44, 1, 67, 44, 2, 257, 1, 1] {
        let frames: Vec<_> =
            (0..count).map(|n| frame(local, 50_000, 0, &payload(1, n, 1400))).collect();
        assert_eq!(sender.transmit(&frames), Refused::default());
        let Host { queue, pool, counters, .. } = &mut host;
        let queue = queue.as_mut().unwrap();
        while queue.receive(pool, &mut batch, BUDGET, Nanos(0), counters) != ReceiveStatus::Empty {}
        lost += count - batch.len();
        assert!(batch.len() <= 8 && (count > 1 || batch.len() == 1), "{count}");
        assert_eq!(counters.drops.of(drops::NO_MEMORY).read(), lost as u64, "{count}");
        for (n, packet) in batch.drain(..).enumerate() {
            assert!(packet.data()[42..] == payload(1, n, 1400));
            pool.give(packet.into_frame());
        }
    }
}

#[test]
fn socket_buffer_overflows_are_counted() {
    let guard = Guard::new();
    let options = Options { receive_bytes: 128 << 10, ..Options::on(LOOPBACK[0], PORT) };
    let mut host = Host::with(&guard, &options);
    let peer = guard.netns.run(|| UdpSocket::bind((LOOPBACK[0], 0)).unwrap()).unwrap();
    let count = 257;
    for round in 1..=3 {
        for n in 0..count {
            peer.send_to(&payload(1, n, 67), host.local).unwrap();
        }
        let received = host.drain().len();
        assert!(received > super::super::DROP_POLL_MESSAGES && received < count);
        let lost = host.counters.drops.of(drops::QUEUE_FULL).read();
        assert_eq!(lost, (count - received) as u64 * round);
    }
}
