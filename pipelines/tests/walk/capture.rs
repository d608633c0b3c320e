//! Packet capture: frames as received, as transmitted, and with their drop reason.

use dataplane::drops::{NO_RECEIVER, Reason};
use pipelines::drops::{SPOOFED_IP, STALE_EGRESS, TOO_BIG};

use crate::prelude::*;
use crate::vlan::{self, UPLINK, VM, tagged};

pub(crate) const ALL_FRAMES: CaptureSpec =
    CaptureSpec { port: None, filter: Filter::ANY, snaplen: usize::MAX };

/// A record's port, event, frame length and captured bytes.
type Record = (u16, Event, usize, Vec<u8>);

pub(crate) fn take_records(recording: &mut Recording) -> Vec<Record> {
    let mut frame = Vec::new();
    let next_record = || {
        let record = recording.take(&mut frame)?;
        Some((record.port.0, record.event, record.len.try_into().unwrap(), frame.clone()))
    };
    std::iter::from_fn(next_record).collect()
}

pub(crate) fn record_of(port: u16, event: Event, frame: &[u8]) -> Record {
    (port, event, frame.len(), frame.to_vec())
}

fn drop_records(port: u16, reason: Reason, frame: &[u8]) -> [Record; 2] {
    [record_of(port, Event::Received, frame), record_of(port, Event::Lost(reason), frame)]
}

fn start_capture() -> (Bench, Recording) {
    let mut bench = Bench::new();
    let recording = bench.capture(ALL_FRAMES);
    (bench, recording)
}

#[test]
fn frame_is_captured_on_ingress_and_egress() {
    let (mut bench, mut recording) = start_capture();
    let frame = udp_between(0, 1);
    bench.send(0, &frame);
    let expected = [record_of(0, Event::Received, &frame), record_of(1, Event::Sent, &frame)];
    assert_eq!(take_records(&mut recording), expected);
}

#[test]
fn arp_reply_built_in_place_does_not_change_the_captured_request() {
    let (mut bench, mut recording) = start_capture();
    let request = arp_request(0, V4_GATEWAY);
    let reply = bench.send(0, &request).only(0);
    let expected = [record_of(0, Event::Received, &request), record_of(0, Event::Sent, &reply)];
    assert_eq!(take_records(&mut recording), expected);
}

#[test]
fn every_copy_of_a_flood_is_captured() {
    let (mut bench, mut recording) = start_capture();
    let frame = broadcast(3);
    bench.send(3, &frame);
    let rx_record = record_of(3, Event::Received, &frame);
    let [sent_4, sent_5] = [4, 5].map(|port| record_of(port, Event::Sent, &frame));
    assert_eq!(take_records(&mut recording), [rx_record.clone(), sent_4, sent_5.clone()]);
    // One copy is dropped on egress.
    bench.change(|tables| *tables.port_mut(4) = Default::default());
    bench.send(3, &frame);
    let lost_record = record_of(3, Event::Lost(STALE_EGRESS), &frame);
    assert_eq!(take_records(&mut recording), [rx_record, lost_record, sent_5]);
}

#[test]
fn drop_is_captured_with_its_reason() {
    let (mut bench, mut recording) = start_capture();
    let spoofed_frame = udp(mac(0), mac(1), v4(1), 67);
    assert_eq!(bench.send(0, &spoofed_frame).dropped, ["spoofed_ip"]);
    let drop_record = record_of(0, Event::Dropped(SPOOFED_IP), &spoofed_frame);
    assert_eq!(take_records(&mut recording), [drop_record]);
    // The pipeline floods the frame, and its only copy is dropped on egress.
    bench.change(|tables| tables.segment_mut(SECURED).members = vec![PortId(0), PortId(1)].into());
    let oversized = udp(mac(0), MacAddr::BROADCAST, v4(0), 1_473);
    assert_eq!(bench.send(0, &oversized).dropped, ["too_big"]);
    assert_eq!(take_records(&mut recording), drop_records(0, TOO_BIG, &oversized));
    bench.change(|tables| tables.segment_mut(LEARNING).members = vec![PortId(3)].into());
    assert_eq!(bench.send(3, &broadcast(3)).dropped, ["no_receiver"]);
    assert_eq!(take_records(&mut recording), drop_records(3, NO_RECEIVER, &broadcast(3)));
}

#[test]
fn gso_packet_is_captured_whole_and_then_as_segments() {
    let mut bench = Bench::new();
    let mut recording = bench.capture(CaptureSpec { snaplen: 67, ..ALL_FRAMES });
    let offload = tcp4_gso(1_448, 34);
    let frame = tcp(1, 2, 4_000);
    let segments = bench.send_with(1, &frame, offload).sent;
    let mut bytes = Vec::new();
    let record = recording.take(&mut bytes).unwrap();
    assert_eq!((record.event, record.offload), (Event::Received, offload));
    assert_eq!((record.len, &bytes[..]), (54 + 4_000, &frame[..67]));
    let sent: Vec<Record> =
        segments.iter().map(|(_, s, _)| (2, Event::Sent, s.len(), s[..67].to_vec())).collect();
    assert_eq!(sent.len(), 3);
    assert_eq!(take_records(&mut recording), sent);
    // A GSO packet that is not segmented is captured whole on egress too.
    bench.send_with(0, &tcp(0, 1, 60_000), offload);
    let lengths = take_records(&mut recording).into_iter().map(|(_, _, len, _)| len);
    assert_eq!(Vec::from_iter(lengths), [54 + 60_000; 2]);
}

#[test]
fn capture_shows_the_vlan_tags_that_each_port_has_on_the_wire() {
    let mut bench = vlan::bench();
    let mut recording = bench.capture(ALL_FRAMES);
    let frame = udp(mac(70), MacAddr::BROADCAST, v4(3), 67);
    bench.send(UPLINK, &tagged(&frame, 67));
    let mut expected = vec![record_of(UPLINK, Event::Received, &tagged(&frame, 67))];
    expected.extend([3, VM, 5].map(|port| record_of(port, Event::Sent, &frame)));
    assert_eq!(take_records(&mut recording), expected);
    bench.send(3, &frame);
    let sent = take_records(&mut recording).pop();
    assert_eq!(sent, Some(record_of(UPLINK, Event::Sent, &tagged(&frame, 67))));
}

#[test]
fn capture_records_only_frames_matching_its_port_and_filter() {
    let mut bench = Bench::new();
    let filter = Filter { l4_port: Some(257), protocol: Some(6), ..Filter::ANY };
    let mut recording = bench.capture(CaptureSpec { port: Some(PortId(1)), filter, ..ALL_FRAMES });
    bench.send(0, &udp_between(0, 1));
    bench.send(0, &tcp(0, 2, 67));
    bench.send(0, &udp(mac(0), mac(1), v4(1), 67));
    assert_eq!(take_records(&mut recording), []);
    let (forward, reverse) = (tcp(0, 1, 67), tcp(1, 0, 67));
    bench.send(0, &forward);
    bench.send(1, &reverse);
    let expected = [record_of(1, Event::Sent, &forward), record_of(1, Event::Received, &reverse)];
    assert_eq!(take_records(&mut recording), expected);
}

#[test]
fn capture_does_not_allocate_and_can_be_stopped() {
    assert!(dataplane::alloc::is_counting());
    let (mut bench, mut recording) = start_capture();
    let mut run_batch = |bench: &mut Bench| {
        bench.assert_no_allocation(0, &udp_between(0, 1), 67);
        take_records(&mut recording).len()
    };
    // Run two batches, to check that neither the first nor a later one allocates.
    assert_eq!(run_batch(&mut bench), 2 * 67);
    assert_eq!(run_batch(&mut bench), 2 * 67);
    assert!(bench.stop_capturing());
    assert_eq!(run_batch(&mut bench), 0);
    assert!(!bench.stop_capturing());
}
