//! Batches of ESP datagrams: they must have the same effect as the single datagrams.

use dataplane::ids::WorkerId;
use dataplane::port::udp::Batch;
use dataplane::wire::gso::{Finish, Segmentation};

use crate::esp::{encrypted_bench, negotiated_peer_sas, peer_bench};
use crate::prelude::*;

const MSS: u16 = 1_300;

/// The port of an endpoint that accepts GSO packets.
const GSO_PORT: u8 = 1;
const NON_GSO_PORT: u8 = 0;

/// A peer with endpoint 70 at its port 0, and the local host. Both use ESP in UDP, as over sockets.
struct Link {
    peer: Bench,
    local: Bench,
    /// The length of the outer Ethernet, IP and UDP headers.
    headers_len: usize,
}

impl Link {
    fn new(is_v6: bool) -> Self {
        let underlay_ips = if is_v6 { (VTEP6, PEERS6) } else { (VTEP, PEERS) };
        let (local, mut peer) =
            (encrypted_bench(underlay_ips, false, true), peer_bench(0, underlay_ips, true));
        peer.change_first_tunnel(|tunnel| Arc::make_mut(&mut tunnel.underlay).checksum = false);
        Self { peer, local, headers_len: if is_v6 { 62 } else { 42 } }
    }

    fn encrypt(&mut self, frames: &[Vec<u8>]) -> Vec<Vec<u8>> {
        frames.iter().map(|frame| self.peer.send(0, frame).only(UNDERLAY.0)).collect()
    }

    /// Receives each group of datagrams as one UDP GRO packet, all in a single receive batch.
    fn receive(&mut self, groups: &[&[Vec<u8>]]) -> Outcome {
        let build_batch = |datagrams: &&[Vec<u8>]| {
            let payloads = datagrams.iter().flat_map(|datagram| &datagram[self.headers_len..]);
            let frame = datagrams[0][..self.headers_len].iter().chain(payloads).copied().collect();
            let payload_len = u16::try_from(datagrams[0].len() - self.headers_len).unwrap();
            (frame, if datagrams.len() > 1 { Batch::offload(payload_len) } else { Offload::PLAIN })
        };
        self.local.send_datagram_batches(&Vec::from_iter(groups.iter().map(build_batch)))
    }
}

fn gso_packet(to: u8, len: usize) -> (Vec<u8>, Offload) {
    let tcp = ethernet(mac(70), mac(to)).ipv4(v4(70), v4(to), 64).tcp(67, 257, 1, 2).ack(3).psh();
    let frame = build(|frame| tcp.write(frame, &counting_bytes(len)));
    (with_partial_checksum(frame, 16).0, tcp4_gso(MSS, 34))
}

/// The frames into which a GSO packet is segmented on the wire.
fn segments((frame, offload): &(Vec<u8>, Offload)) -> Vec<Vec<u8>> {
    let Ok(plan) = Segmentation::plan(frame, *offload) else { return vec![frame.clone()] };
    let segment = |index| {
        let mut buffer = vec![0; plan.segment_len()];
        let (len, _) = plan.write(index, frame, &mut buffer, Finish::Complete).unwrap();
        buffer[..len].to_vec()
    };
    (0..plan.count()).map(segment).collect()
}

fn delivered_frames(outcome: Outcome) -> Vec<Vec<u8>> {
    outcome.sent.into_iter().flat_map(|(_, frame, offload)| segments(&(frame, offload))).collect()
}

/// The TCP segments of a bulk transfer to endpoint `to`: nine of full size and a short one.
fn bulk_segments(to: u8) -> Vec<Vec<u8>> {
    segments(&gso_packet(to, 9 * usize::from(MSS) + 67))
}

/// The payloads of the transmitted datagrams, each with its outer addresses and ports.
fn datagrams(outcome: &Outcome, headers_len: usize) -> Vec<Vec<u8>> {
    let address_range = if headers_len == 42 { 26..38 } else { 22..58 };
    let mut datagrams = Vec::new();
    for (_, frame, offload) in &outcome.sent {
        let size = if offload.gso == Gso::Udp { offload.gso_size.into() } else { frame.len() };
        let payloads = frame[headers_len..].chunks(size);
        datagrams.extend(payloads.map(|payload| [&frame[address_range.clone()], payload].concat()));
    }
    datagrams
}

#[test]
fn batched_esp_transmit_gives_the_same_bytes_and_counters_as_unbatched() {
    for is_v6 in [false, true] {
        let (mut unbatched, mut batched) = (Link::new(is_v6), Link::new(is_v6));
        batched.peer.send_batches_on(UNDERLAY);
        // The lengths cover every ESP padding of the last segment, full last segments, encryption
        // group boundaries, and several buffers.
        for len in [1_301, 2_599, 2_600, 3_902, 5_199, 5_200, 5_201, 10_400, 65_400] {
            let (frame, offload) = gso_packet(0, len);
            let expected = unbatched.peer.send_with(0, &frame, offload);
            let outcome = batched.peer.send_with(0, &frame, offload);
            assert_eq!(outcome.sent.len(), if len < 65_000 { 1 } else { 2 }, "{len} bytes");
            let headers_len = unbatched.headers_len;
            assert!(datagrams(&outcome, headers_len) == datagrams(&expected, headers_len), "{len}");
            assert_eq!(batched.peer.counters(), unbatched.peer.counters(), "{len} bytes");
        }
    }
}

/// Two hosts with the same state stand for two restores of one memory snapshot.
#[test]
fn restored_copies_of_a_negotiated_sa_use_different_ivs() {
    let mut ivs = std::collections::BTreeSet::new();
    for sends_batches in [false, false, true, true] {
        let mut link = Link::new(false);
        link.peer.change_first_tunnel(|tunnel| tunnel.sealing = Some(negotiated_peer_sas()));
        if sends_batches {
            link.peer.send_batches_on(UNDERLAY);
        }
        for _ in 0..2 {
            let (frame, offload) = gso_packet(0, 3 * usize::from(MSS));
            let outcome = link.peer.send_with(0, &frame, offload);
            let packets = datagrams(&outcome, link.headers_len);
            // The addresses and ports take 12 bytes, and the SPI and the sequence number 8.
            let new_ivs = Vec::from_iter(packets.iter().map(|packet| packet[20..28].to_vec()));
            assert!(ivs.iter().all(|iv: &Vec<u8>| iv[..4] != new_ivs[0][..4]), "an old prefix");
            ivs.extend(new_ivs);
        }
    }
    assert_eq!(ivs.len(), 4 * 2 * 3);
}

#[test]
fn batch_stops_when_the_sa_runs_out_of_sequence_numbers() {
    let mut link = Link::new(false);
    link.peer.send_batches_on(UNDERLAY);
    let tables = link.peer.tables();
    let Role::Tunnel(tunnel) = &tables.port(TUNNELS[0]).role else { panic!("no tunnel") };
    let sa = tunnel.sealing.as_ref().unwrap().of(WorkerId(0)).unwrap();
    sa.take_over([sa.max_packets() - 5, 0]);
    let (frame, offload) = gso_packet(0, 13_000);
    let outcome = link.peer.send_with(0, &frame, offload);
    assert_eq!(datagrams(&outcome, link.headers_len).len(), 5);
    assert_eq!(outcome.dropped, ["sequence_exhausted"]);
}

#[test]
fn received_segments_are_merged_across_batches() {
    for is_v6 in [false, true] {
        let mut link = Link::new(is_v6);
        let (frame, offload) = gso_packet(GSO_PORT, 65_000);
        let datagrams = link.encrypt(&segments(&(frame.clone(), offload)));
        let outcome = link.receive(&[&datagrams[..44], &datagrams[44..]]);
        assert!(outcome.sent == [(GSO_PORT.into(), frame, offload)]);
        assert_eq!(link.local.tunnels[0].rx_packets.read(), 1);

        let frames = bulk_segments(NON_GSO_PORT);
        let datagrams = link.encrypt(&frames);
        let outcome = link.receive(&[&datagrams[..3], &datagrams[3..4], &datagrams[4..]]);
        assert!(outcome.sent.iter().map(|(_, frame, _)| frame).eq(&frames));
    }
}

#[test]
fn merged_tcp_segments_do_not_exceed_the_maximum_outer_ip_length() {
    let mut link = Link::new(false);
    let frames = segments(&gso_packet(GSO_PORT, 65_480));
    let datagrams = link.encrypt(&frames);
    let outcome = link.receive(&[&datagrams[..44], &datagrams[44..]]);
    assert_eq!(outcome.sent.len(), 2);
    assert!(delivered_frames(outcome) == frames);
}

#[test]
fn merging_does_not_repair_a_segment_with_a_bad_checksum() {
    // Corrupts the inner IPv4 header checksum or a payload byte, in the first, a middle and the
    // last segment.
    for (index, offset) in [0, 4, 9].into_iter().flat_map(|index| [(index, 24), (index, 100)]) {
        let (mut link, mut frames) = (Link::new(false), bulk_segments(GSO_PORT));
        frames[index][offset] ^= 1;
        let (datagrams, mut unbatched) = (link.encrypt(&frames), Link::new(false).local);
        let expected: Vec<_> =
            datagrams.iter().flat_map(|datagram| unbatched.receive(datagram).sent).collect();
        let outcome = link.receive(&[&datagrams]);
        let corrupt_output = (GSO_PORT.into(), frames[index].clone(), Offload::PLAIN);
        assert_eq!(outcome.sent.contains(&corrupt_output), expected.contains(&corrupt_output));
        assert!(delivered_frames(outcome).iter().eq(expected.iter().map(|(_, frame, _)| frame)));
    }
}

#[test]
fn invalid_datagram_is_dropped_from_its_batch() {
    type Damage = fn(&mut [Vec<u8>]);
    let cases: [(&str, Damage); 4] = [
        ("bad_icv", |datagrams| datagrams[4][257] ^= 1),
        ("unknown_spi", |datagrams| datagrams[4][42] ^= 1),
        ("not_tunneled", |datagrams| datagrams[4][42..46].fill(0)),
        ("replayed", |datagrams| datagrams[4] = datagrams[3].clone()),
    ];
    for (reason, damage) in cases {
        let (mut link, mut frames) = (Link::new(false), bulk_segments(GSO_PORT));
        let mut datagrams = link.encrypt(&frames);
        damage(&mut datagrams);
        let outcome = link.receive(&[&datagrams]);
        frames.remove(4);
        assert_eq!(outcome.dropped, [reason]);
        assert!(delivered_frames(outcome) == frames, "{reason}");
    }
}

#[test]
fn outer_ecn_mark_reaches_only_the_segments_of_its_own_batch() {
    let (mut link, frames) = (Link::new(false), bulk_segments(GSO_PORT));
    let mut datagrams = link.encrypt(&frames);
    datagrams[5][15] |= 0b11;
    let outcome = link.receive(&[&datagrams[..5], &datagrams[5..]]);
    assert_eq!(outcome.dropped, ["congested"], "the segments are not ECN-capable");
    assert!(delivered_frames(outcome) == frames[..5]);
}

#[test]
fn udp_datagrams_and_other_flows_are_not_merged() {
    let mut link = Link::new(false);
    let datagram = udp(mac(70), mac(GSO_PORT), v4(70), usize::from(MSS) + 12);
    let (first, second) = (bulk_segments(GSO_PORT), bulk_segments(NON_GSO_PORT));
    let frames = [&first[0], &second[1], &first[1], &datagram, &datagram].map(Vec::clone);
    let datagrams = link.encrypt(&frames);
    let outcome = link.receive(&[&datagrams]);
    let expected = [1, 0, 2, 3, 4].map(|index| &frames[index]);
    assert!(outcome.sent.iter().map(|(_, frame, _)| frame).eq(expected));
}
