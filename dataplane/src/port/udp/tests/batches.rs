//! Batches of datagrams in one packet, in both directions.

use super::super::Batch;
use super::*;
use crate::wire::esp;

impl Host {
    fn transmit_batches(&mut self, groups: &[&[Vec<u8>]]) -> Refused {
        let to_packet = |payloads: &&[Vec<u8>]| {
            let frame = [frame(self.local, 50_000, 0, &[]), payloads.concat()].concat();
            let mut packet = Packet::holding(&mut self.pool, PortId(3), &frame).unwrap();
            packet.offload = Batch::offload(payloads[0].len().try_into().unwrap());
            packet
        };
        let mut packets = groups.iter().map(to_packet).collect();
        self.queue.as_mut().unwrap().transmit(&mut self.pool, &mut packets)
    }

    /// Receives all queued payloads, grouped by packet.
    fn receive_batches(&mut self) -> Vec<Vec<Vec<u8>>> {
        let (queue, mut packets) = (self.queue.as_mut().unwrap(), Vec::new());
        while queue.receive_batches(&mut self.pool, &mut packets, BUDGET, Nanos(0), &self.counters)
            == ReceiveStatus::More
        {}
        let split_datagrams = |packet: Packet| {
            let payload_len =
                Batch::received(&packet).map_or(packet.len(), |batch| batch.payload_len);
            let payloads = packet.data()[Batch::headers_len(&packet)..].chunks(payload_len);
            let payloads = payloads.map(<[u8]>::to_vec).collect();
            self.pool.give(packet.into_frame());
            payloads
        };
        packets.into_iter().map(split_datagrams).collect()
    }
}

#[test]
fn gso_batches_are_regrouped_into_maximum_size_messages() {
    netdev::require_root!();
    let mut host =
        Host::in_namespace(&TempNetns::create(), &Options::on(LOOPBACK[0], esp::UDP_PORT));
    let sent = payloads(100, 1472, 67);
    let refused = host.transmit_batches(&[&sent[..46], &sent[46..48], &sent[48..94], &sent[94..]]);
    assert_eq!(refused, Refused::default());
    assert!(host.receive_batches() == [&sent[..44], &sent[44..88], &sent[88..]]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// Batches must arrive intact for any datagram sizes, whether or not the previous receive call
    /// kept GRO batches unsplit.
    #[test]
    fn gso_batches_arrive_intact(
        rounds in prop::collection::vec(
            (prop::collection::vec((0usize..6, 1usize..130, 1usize..=4), 1..40), any::<bool>()),
            1..5,
        ),
        v6 in any::<bool>(),
    ) {
        netdev::require_root!(Ok(()));
        let options = Options::on(LOOPBACK[usize::from(v6)], esp::UDP_PORT);
        let mut host = Host::in_namespace(&TempNetns::create(), &options);
        for (shapes, takes_batches) in rounds {
            let make_batch = |(size, count, quarters): (usize, usize, usize)| {
                let size = [68, 508, 512, 1472, 2756, 8972][size];
                payloads(count.min(68_000 / size), size, size * quarters / 4)
            };
            let groups: Vec<_> = shapes.into_iter().map(make_batch).collect();
            let refused = host.transmit_batches(&Vec::from_iter(groups.iter().map(Vec::as_slice)));
            prop_assert_eq!(refused, Refused::default());
            let received = if takes_batches { host.receive_batches().concat() } else { host.receive_payloads() };
            prop_assert!(received == groups.concat());
        }
    }
}

#[test]
fn gro_batches_stay_unsplit_only_on_the_esp_port() {
    netdev::require_root!();
    let mut host = Host::on_loopback(LOOPBACK[0]);
    let sent = payloads(7, 1400, 1400);
    host.transmit_batches(&[&sent]);
    assert!(host.receive_batches().into_iter().eq(sent.chunks(1)));
}

#[test]
fn each_datagram_of_a_failed_gso_batch_counts_as_a_drop() {
    netdev::require_root!();
    let mut host = Host::with_ethernet_mtu(LOOPBACK[0]);
    let sent = payloads(7, 1476, 67);
    let refused = host.transmit_batches(&[&sent]);
    assert_eq!(refused, Refused { failed: 6, bytes: 6 * (1476 + 42), ..Refused::default() });
    assert!(host.receive_payloads() == sent[6..]);
}
