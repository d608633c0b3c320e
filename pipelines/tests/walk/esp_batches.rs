//! Batches of ESP datagrams: they must have the same effect as the single datagrams.

use dataplane::ids::WorkerId;
use dataplane::port::udp::Batch;
use dataplane::wire::checksum;
use dataplane::wire::gso::{Finish, Segmentation};

use crate::esp::{add_encryption, remote};
use crate::overlay::change_tunnel;
use crate::prelude::*;

const MSS: u16 = 1_300;

/// An endpoint that accepts GSO packets, and one that does not.
const WITH_GSO: u8 = 1;
const WITHOUT_GSO: u8 = 0;

/// A peer with endpoint 70 at its port 0, and the local host. Both use ESP in UDP, as over sockets.
struct Link {
    peer: Bench,
    local: Bench,
    /// The length of the outer Ethernet, IP and UDP headers.
    headers_len: usize,
}

impl Link {
    fn new(is_v6: bool) -> Self {
        let ends = if is_v6 { (LOCAL6, PEERS6) } else { (LOCAL, PEERS) };
        let local = Bench::with(|tables| {
            overlay(tables, ends.0, ends.1, false);
            add_encryption(tables, true);
        });
        let mut peer = remote(0, ends, true);
        peer.change(|tables| {
            change_tunnel(tables, TUNNELS[0], |tunnel| {
                std::sync::Arc::make_mut(&mut tunnel.underlay).checksum = false;
            });
        });
        Self { peer, local, headers_len: if is_v6 { 62 } else { 42 } }
    }

    /// The ESP datagram that the peer sends for each frame.
    fn encrypt(&mut self, frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
        frames.iter().map(|frame| self.peer.send(0, frame).only(UNDERLAY.0)).collect()
    }

    /// Receives each group of datagrams as one batch, all in one call.
    fn receive(&mut self, groups: &[&[Vec<u8>]]) -> Outcome {
        let join = |datagrams: &&[Vec<u8>]| {
            let payloads = datagrams.iter().flat_map(|datagram| &datagram[self.headers_len..]);
            let frame = datagrams[0][..self.headers_len].iter().chain(payloads).copied().collect();
            let payload_len = u16::try_from(datagrams[0].len() - self.headers_len).unwrap();
            (frame, if datagrams.len() > 1 { Batch::offload(payload_len) } else { Offload::PLAIN })
        };
        self.local.send_datagram_batches(&Vec::from_iter(groups.iter().map(join)))
    }
}

/// A GSO packet from endpoint 70 with `len` bytes of payload.
fn gso_packet(to: u8, len: usize) -> (Vec<u8>, Offload) {
    let payload: Vec<u8> = (0..=250).cycle().take(len).collect();
    let ip = PacketBuilder::ethernet2(mac(70).0, mac(to).0).ipv4(v4(70), v4(to), 64);
    let mut frame = Vec::new();
    ip.tcp(67, 257, 1, 2).ack(3).psh().write(&mut frame, &payload).unwrap();
    let seed = checksum::pseudo_v4(v4(70), v4(to), 6, u16::try_from(20 + len).unwrap()).fold();
    frame[50..52].copy_from_slice(&seed.to_bytes());
    (frame, tcp4_gso(MSS, 34))
}

/// The frames that a packet is on a wire.
fn segments((frame, offload): &(Vec<u8>, Offload)) -> Vec<Vec<u8>> {
    let Ok(plan) = Segmentation::plan(frame, *offload) else { return vec![frame.clone()] };
    let segment = |index| {
        let mut buffer = vec![0; plan.segment_len()];
        let (len, _) = plan.write(index, frame, &mut buffer, Finish::Complete).unwrap();
        buffer[..len].to_vec()
    };
    (0..plan.count()).map(segment).collect()
}

fn delivered(outcome: Outcome) -> Vec<Vec<u8>> {
    outcome.out.into_iter().flat_map(|(_, frame, offload)| segments(&(frame, offload))).collect()
}

/// Nine full segments and a short one.
fn bulk_segments(to: u8) -> Vec<Vec<u8>> {
    segments(&gso_packet(to, 9 * usize::from(MSS) + 67))
}

/// The payloads of the transmitted datagrams, each with its outer addresses and ports.
fn datagrams(outcome: &Outcome, headers_len: usize) -> Vec<Vec<u8>> {
    let addresses = if headers_len == 42 { 26..38 } else { 22..58 };
    let mut datagrams = Vec::new();
    for (_, frame, offload) in &outcome.out {
        let size = if offload.gso == Gso::Udp { offload.gso_size.into() } else { frame.len() };
        let payloads = frame[headers_len..].chunks(size);
        datagrams.extend(payloads.map(|payload| [&frame[addresses.clone()], payload].concat()));
    }
    datagrams
}

#[test]
fn transmitted_batches_have_the_bytes_and_counts_of_single_datagrams() {
    for is_v6 in [false, true] {
        let (mut singly, mut batched) = (Link::new(is_v6), Link::new(is_v6));
        batched.peer.send_batches_on(UNDERLAY);
        // Last segments of every padding and of full size, at the ends of groups, and more than one slot holds.
        for len in [1_301, 2_599, 2_600, 3_902, 5_199, 5_200, 5_201, 10_400, 65_400] {
            let (frame, offload) = gso_packet(0, len);
            let expected = singly.peer.send_with(0, &frame, offload);
            let outcome = batched.peer.send_with(0, &frame, offload);
            assert_eq!(outcome.out.len(), if len < 65_000 { 1 } else { 2 }, "{len} bytes");
            let headers_len = singly.headers_len;
            assert!(datagrams(&outcome, headers_len) == datagrams(&expected, headers_len), "{len}");
            assert_eq!(batched.peer.counters(), singly.peer.counters(), "{len} bytes");
        }
    }
}

#[test]
fn batch_ends_with_the_last_sequence_number() {
    let mut link = Link::new(false);
    link.peer.send_batches_on(UNDERLAY);
    let tables = link.peer.tables();
    let Role::Tunnel(tunnel) = &tables.port(TUNNELS[0]).role else { panic!("no tunnel") };
    let sa = tunnel.sealing.as_ref().unwrap().of(WorkerId(0)).unwrap();
    sa.take_over([sa.most_packets() - 5, 0]);
    let (frame, offload) = gso_packet(0, 13_000);
    let outcome = link.peer.send_with(0, &frame, offload);
    assert_eq!(datagrams(&outcome, link.headers_len).len(), 5);
    assert_eq!(outcome.dropped, ["sequence_exhausted"]);
}

#[test]
fn received_segments_are_merged_across_batches() {
    for is_v6 in [false, true] {
        let mut link = Link::new(is_v6);
        let (frame, offload) = gso_packet(WITH_GSO, 65_000);
        let sealed = link.encrypt(&segments(&(frame.clone(), offload)));
        let outcome = link.receive(&[&sealed[..44], &sealed[44..]]);
        assert!(outcome.out == [(WITH_GSO.into(), frame, offload)]);
        assert_eq!(link.local.tunnels[0].rx_packets.read(), 1);

        let frames = bulk_segments(WITHOUT_GSO);
        let sealed = link.encrypt(&frames);
        let outcome = link.receive(&[&sealed[..3], &sealed[3..4], &sealed[4..]]);
        assert!(outcome.out.iter().map(|(_, frame, _)| frame).eq(&frames));
    }
}

#[test]
fn merged_packet_fits_into_its_outer_packet() {
    let mut link = Link::new(false);
    let frames = segments(&gso_packet(WITH_GSO, 65_480));
    let sealed = link.encrypt(&frames);
    let outcome = link.receive(&[&sealed[..44], &sealed[44..]]);
    assert_eq!(outcome.out.len(), 2);
    assert!(delivered(outcome) == frames);
}

#[test]
fn segment_with_a_bad_checksum_stays_invalid() {
    // The IPv4 header's checksum, and a byte of the payload.
    for (index, offset) in [0, 4, 9].into_iter().flat_map(|index| [(index, 24), (index, 100)]) {
        let (mut link, mut frames) = (Link::new(false), bulk_segments(WITH_GSO));
        frames[index][offset] ^= 1;
        let (sealed, mut singly) = (link.encrypt(&frames), Link::new(false).local);
        let expected: Vec<_> =
            sealed.iter().flat_map(|datagram| singly.send(UNDERLAY.0, datagram).out).collect();
        let outcome = link.receive(&[&sealed]);
        let corrupt = (WITH_GSO.into(), frames[index].clone(), Offload::PLAIN);
        assert_eq!(outcome.out.contains(&corrupt), expected.contains(&corrupt));
        assert!(delivered(outcome).iter().eq(expected.iter().map(|(_, frame, _)| frame)));
    }
}

#[test]
fn invalid_datagram_is_dropped_from_its_batch() {
    type Damage = fn(&mut [Vec<u8>]);
    let cases: [(&str, Damage); 4] = [
        ("bad_icv", |sealed| sealed[4][257] ^= 1),
        ("unknown_spi", |sealed| sealed[4][42] ^= 1),
        ("not_tunneled", |sealed| sealed[4][42..46].fill(0)),
        ("replayed", |sealed| sealed[4] = sealed[3].clone()),
    ];
    for (reason, damage) in cases {
        let (mut link, mut frames) = (Link::new(false), bulk_segments(WITH_GSO));
        let mut sealed = link.encrypt(&frames);
        damage(&mut sealed);
        let outcome = link.receive(&[&sealed]);
        frames.remove(4);
        assert_eq!(outcome.dropped, [reason]);
        assert!(delivered(outcome) == frames, "{reason}");
    }
}

#[test]
fn congestion_mark_applies_only_to_its_batch() {
    let (mut link, frames) = (Link::new(false), bulk_segments(WITH_GSO));
    let mut sealed = link.encrypt(&frames);
    sealed[5][15] |= 0b11;
    let outcome = link.receive(&[&sealed[..5], &sealed[5..]]);
    assert_eq!(outcome.dropped, ["congested"], "the segments are not ECN-capable");
    assert!(delivered(outcome) == frames[..5]);
}

#[test]
fn udp_datagrams_and_other_flows_are_not_merged() {
    let mut link = Link::new(false);
    let datagram = udp(mac(70), mac(WITH_GSO), v4(70), usize::from(MSS) + 12);
    let (first, second) = (bulk_segments(WITH_GSO), bulk_segments(WITHOUT_GSO));
    let frames = [&first[0], &second[1], &first[1], &datagram, &datagram].map(Vec::clone);
    let sealed = link.encrypt(&frames);
    let outcome = link.receive(&[&sealed]);
    let by_port = [1, 0, 2, 3, 4].map(|index| &frames[index]);
    assert!(outcome.out.iter().map(|(_, frame, _)| frame).eq(by_port));
}
