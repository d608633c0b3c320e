//! Tests of the host stack's limits: rate limits, full rings, removed networks, arbitrary bytes.

use std::sync::mpsc::channel;

use dataplane::engine::BATCH;
use dataplane::ids::PortId;
use dataplane::memory::Packet;
use dataplane::offload::{Checksum, Gso, Offload};
use pipelines::drops;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::{Command, GATEWAY, INGRESS_PORT, Rig, frames};

const OTHER_GATEWAY: PortId = PortId(9);

#[test]
fn flood_of_one_traffic_class_or_network_does_not_starve_others() {
    let mut rig = Rig::new();
    rig.add_network(OTHER_GATEWAY);
    for _ in 0..257 {
        rig.punt(GATEWAY, &frames::syn(4), Offload::PLAIN);
    }
    // The burst is a tenth of the rate.
    assert_eq!(rig.take_sent().len(), 200);
    assert_eq!(rig.drop_count(drops::PUNT_LIMIT), 57);
    assert_eq!(rig.exchange(&frames::syn(6)).len(), 0);
    assert_eq!(rig.exchange(&frames::datagram(4, b"")).len(), 1);
    rig.punt(OTHER_GATEWAY, &frames::syn(4), Offload::PLAIN);
    assert_eq!(rig.take_sent()[0].0, OTHER_GATEWAY);
    rig.now.0 += 1_000_000_000;
    assert_eq!(rig.exchange(&frames::syn(4)).len(), 1);
}

#[test]
fn igmp_reports_reach_the_control_thread_unless_corrupt_or_the_queue_is_full() {
    let mut rig = Rig::new();
    let mut frame = frames::igmp_report();
    for _ in 0..1031 {
        rig.punt(GATEWAY, &frame, Offload::PLAIN);
        rig.stack.poll_once(rig.now);
    }
    let events = std::iter::from_fn(|| rig.memberships.pop().ok());
    let ports: Vec<_> = events.map(|event| (event.host, event.from)).collect();
    assert_eq!(ports, [(GATEWAY, INGRESS_PORT); 1024]);
    assert_eq!(rig.drop_count(dataplane::drops::NO_HOST_STACK), 7);
    frame[40] ^= 1;
    rig.punt(GATEWAY, &frame, Offload::PLAIN);
    assert!(rig.take_sent().is_empty() && rig.memberships.is_empty());
    assert_eq!(rig.drop_count(drops::BAD_MEMBERSHIP), 1);
}

#[test]
fn replies_are_counted_as_drops_when_the_worker_ring_is_full() {
    let mut rig = Rig::new();
    for _ in 0..150 {
        rig.punt(GATEWAY, &frames::syn(4), Offload::PLAIN);
        rig.punt(GATEWAY, &frames::syn(6), Offload::PLAIN);
        rig.punt(GATEWAY, &frames::datagram(4, b"x"), Offload::PLAIN);
    }
    assert_eq!(rig.take_sent().len(), BATCH);
    assert_eq!(rig.drop_count(dataplane::drops::HANDOFF_FULL), 300 - BATCH as u64);
}

#[test]
fn replies_without_packet_memory_are_counted_as_drops() {
    let mut rig = Rig::new();
    let alloc_packet = || Packet::with_room(&mut rig.stack.output.pool, GATEWAY, 64).ok();
    let packets: Vec<Packet> = std::iter::from_fn(alloc_packet).collect();
    assert_eq!(rig.exchange(&frames::syn(4)).len(), 0);
    assert_eq!(rig.drop_count(dataplane::drops::NO_MEMORY), 1);
    packets.into_iter().for_each(|packet| rig.pool.give(packet.into_frame()));
    rig.take_sent();
    assert_eq!(rig.exchange(&frames::syn(4)).len(), 1);
}

#[test]
fn removing_a_network_answers_its_queued_packets_and_ignores_later_ones() {
    let mut rig = Rig::new();
    for _ in 0..300 {
        rig.punt(GATEWAY, &frames::fragment(0, &[8, 0, 0, 0, 0, 0, 0, 0], true), Offload::PLAIN);
    }
    rig.punt(GATEWAY, &frames::syn(4), Offload::PLAIN);
    let (reply_sender, confirmation) = channel();
    rig.commands.send(Command::Leave(GATEWAY, reply_sender)).unwrap();
    rig.stack.poll_once(rig.now);
    confirmation.try_recv().expect("one poll drains the queue and confirms the removal");
    assert_eq!(rig.take_sent().len(), 1);
    assert_eq!(rig.exchange(&frames::syn(4)).len(), 0);
    rig.add_network(GATEWAY);
    assert_eq!(rig.exchange(&frames::syn(4)).len(), 1);
}

fn seed_frames() -> Vec<Vec<u8>> {
    let mut seed_frames = frames::echo_fragments(&[1; 67], 16);
    seed_frames.extend([frames::fragment_v6(&[128; 64]), frames::data_segment(&[2; 257])]);
    seed_frames.extend([4, 6].map(frames::syn));
    seed_frames.extend([4, 6].map(|version| frames::datagram(version, &[3; 67])));
    seed_frames.push(vec![0; 67]);
    seed_frames
}

prop_compose! {
    fn offload()(
        checksum in prop::sample::select(vec![Checksum::Unverified, Checksum::Partial]),
        gso in prop::sample::select(vec![Gso::None, Gso::None, Gso::Tcp4, Gso::Tcp6, Gso::Udp]),
        (gso_size, csum_start, csum_offset) in (0..80_u16, 0..80_u16, 0..20_u16),
    ) -> Offload {
        Offload { checksum, gso, gso_size, csum_start, csum_offset }
    }
}

proptest! {
    /// Corrupt frames with any offload state cause no panic and leak no buffer.
    #[test]
    fn corrupt_frames_cause_no_panic_or_leak(
        inputs in vec((any::<Index>(), vec(any::<(Index, u8)>(), 0..9), any::<Index>(), offload()), 1..67)
    ) {
        let mut rig = Rig::new();
        let seed_frames = seed_frames();
        for (seed, corruptions, end, offload) in inputs {
            let mut frame = seed.get(&seed_frames).clone();
            for (index, byte) in corruptions {
                *index.get_mut(&mut frame) = byte;
            }
            if offload.csum_start % 3 == 0 {
                frame.truncate(end.index(frame.len()));
            }
            rig.now.0 += 100_000_000;
            rig.punt(GATEWAY, &frame, offload);
            for (port, reply) in rig.take_sent() {
                prop_assert_eq!(port, GATEWAY);
                prop_assert!(reply.len() <= 1514);
            }
        }
    }
}
