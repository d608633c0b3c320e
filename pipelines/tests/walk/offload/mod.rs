//! Flow offload, with the real tc programs. These tests need root.

pub(crate) mod acls;
pub(crate) mod differential;
mod domains;
mod harness;
mod idle;
mod lans;
mod outage;
mod parents;
mod port_classes;
mod published;
mod return_paths;
mod scope;
mod sequences;
mod services;
mod small_table;
mod tunnels;

use dataplane::flows::SLOTS;

use crate::prelude::*;
use harness::Offloaded;

const SWEEP_INTERVAL: Duration = Duration::from_millis(200);

#[test]
fn one_offloaded_flow_covers_all_connections_between_endpoints_without_nat_or_acls() {
    netdev::require_root!();
    // The network has a service, but neither endpoint of these connections is its backend.
    let mut offloaded = Offloaded::new(with_backends(&[(2, 1)]));
    assert!(!offloaded.send(0, &direct_segment(0, 40_000, SYN)));
    for (port, flags) in (40_001..40_067).zip([SYN, ACK, FIN | ACK, RST].into_iter().cycle()) {
        assert!(offloaded.send(0, &direct_segment(0, port, flags)));
    }
    assert_eq!(offloaded.flows(), 1);
}

#[test]
fn conntrack_state_is_updated_by_offloaded_packets() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    assert_eq!(offloaded.bench.phases(), [Phase::Opening]);
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.bench.phases(), [Phase::Open]);
    assert!(offloaded.send(0, &request(FIN | ACK)) && offloaded.send(1, &reply(FIN | ACK)));
    assert!(offloaded.send(0, &request(ACK)));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.bench.phases(), [Phase::Closing]);
    (0..3).for_each(|_| offloaded.sweep_after(SWEEP_INTERVAL));
    assert_eq!(offloaded.flow_entries().count(), 0);
}

#[test]
fn offload_does_not_route_a_packet_with_a_bad_ipv4_checksum() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::with(add_routing));
    let tuple = [v4_sock(0, 40_000), (address(2, false), 80)];
    let mut frame = segment([mac(0), GATEWAY], tuple, Some(ACK), 0);
    assert!(!offloaded.send(0, &frame) && offloaded.send(0, &frame));
    frame[24] ^= 1;
    assert_eq!(offloaded.run_tc(0, &frame), None);
    assert!(offloaded.bench.send(0, &frame).ports().is_empty());
}

#[test]
fn reply_of_a_newly_added_backend_is_translated_before_flows_are_revalidated() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(with_backends(&[(2, 1)]));
    assert!(!offloaded.send(1, &direct_segment(1, 40_000, ACK)));
    offloaded.publish(|tables| set_backends(tables, &[(1, 1)]));
    assert!(!offloaded.send(0, &request(SYN)));
    let replies = [reply(SYN | ACK), reply(ACK)];
    let kernel_frames = replies.each_ref().map(|frame| offloaded.run_tc(1, frame).unwrap());
    assert_eq!(replies.map(|frame| offloaded.bench.send(1, &frame).only(0)), kernel_frames);
}

#[test]
fn offloaded_packets_do_not_reopen_a_reset_connection() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert!(offloaded.send(0, &request(ACK)) && !offloaded.send(0, &request(RST)));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.bench.phases(), [Phase::ClientReset]);
}

#[test]
fn forged_rst_and_repeated_syn_ack_have_the_same_effect_with_offload() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    assert!(!offloaded.send(0, &request(RST)) && !offloaded.send(0, &request(ACK)));
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.bench.phases(), [Phase::Open]);
    assert!(!offloaded.send(1, &reply(SYN | ACK)));
    assert_eq!(offloaded.bench.phases(), [Phase::SynAckRepeated]);
}

#[test]
fn handshake_packets_in_any_order_give_the_same_conntrack_state_as_without_offload() {
    netdev::require_root!();
    let requests = [(0, request(SYN)), (0, request(ACK)), (0, request(FIN | ACK))];
    let replies = [(1, reply(SYN | ACK)), (1, reply(ACK)), (1, reply(FIN | ACK))];
    let (packets, mut offloaded) = ([requests, replies].concat(), with_connection());
    let mut without_offload = with_backends(&[(1, 1)]);
    // Tries every sequence of three packets: each base-6 digit of `number` selects one.
    for number in 0..packets.len().pow(3) {
        without_offload.flush_conntrack();
        offloaded.bench.flush_conntrack();
        offloaded.flow_entries().for_each(|entry| entry.retire());
        (0..2).for_each(|_| offloaded.sweep_after(SWEEP_INTERVAL));
        without_offload.advance_clock(2 * SWEEP_INTERVAL);
        let sequence = [0, number % 6, number / 6 % 6, number / 36].map(|digit| &packets[digit]);
        for (port, frame) in sequence {
            offloaded.send(*port, frame);
            without_offload.send(*port, frame);
        }
        offloaded.revalidate();
        assert_eq!(offloaded.bench.phases(), without_offload.phases(), "sequence {number}");
    }
}

#[test]
fn table_change_does_not_establish_a_half_open_connection() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(with_backends(&[(1, 1)]));
    assert!(!offloaded.send(0, &request(SYN)) && offloaded.send(1, &reply(SYN | ACK)));
    offloaded.revalidate();
    assert_eq!(offloaded.bench.phases(), [Phase::SynAckSent]);
}

#[test]
fn offloaded_packets_refresh_the_idle_timeout() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(crate::services::bench());
    let datagram = segment([mac(0), GATEWAY], [v4_sock(0, 40_000), VIP], None, 7);
    assert!(!offloaded.send(0, &datagram));
    for _ in 0..67 {
        assert!(offloaded.send(0, &datagram));
        offloaded.sweep_after(Duration::from_secs(2));
        assert_eq!(offloaded.bench.phases().len(), 1);
    }
    offloaded.sweep_after(Duration::from_secs(40));
    assert_eq!((offloaded.flows(), offloaded.bench.phases().len()), (0, 0));
}

#[test]
fn offloaded_packet_does_not_overtake_a_queued_one() {
    netdev::require_root!();
    let (mut offloaded, frame) = (Offloaded::new(Bench::new()), direct_segment(0, 40_000, ACK));
    assert_eq!([offloaded.run_tc(0, &frame), offloaded.run_tc(0, &frame)], [None, None]);
    offloaded.bench.send(0, &frame);
    assert_eq!((offloaded.flows(), offloaded.run_tc(0, &frame)), (1, None));
    offloaded.bench.send_all(&[(0, frame.clone()), (0, frame.clone())]);
    assert!(offloaded.send(0, &frame));
}

#[test]
fn packets_on_the_fast_path_do_not_delay_later_offload() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(with_backends(&[(1, 1)]));
    let frame = direct_segment(0, 40_000, ACK);
    offloaded.set_offload_enabled(false);
    assert!((0..67).all(|_| !offloaded.send(0, &frame)));
    assert_eq!((offloaded.bench.switch().fast_path_packets(), offloaded.flows()), (67, 0));
    offloaded.set_offload_enabled(true);
    assert!(!offloaded.send(0, &frame) && offloaded.send(0, &frame));
}

#[test]
fn packet_lost_between_kernel_and_worker_delays_offload_by_at_most_two_seconds() {
    netdev::require_root!();
    let (mut offloaded, frame) = (Offloaded::new(Bench::new()), direct_segment(0, 40_000, ACK));
    assert_eq!(offloaded.run_tc(0, &frame), None);
    for _ in 0..2 {
        assert!(!offloaded.send(0, &frame));
        offloaded.sweep_after(Duration::from_secs(1));
    }
    assert!(offloaded.send(0, &frame));
}

#[test]
fn port_scan_evicts_no_offloaded_flow_and_does_not_starve_other_ports() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::with(|tables| set_acl(tables, 1, &[ANY])));
    let established_frame = direct_segment(0, 1, ACK);
    // The first packet creates the receiver's ACL entry only on egress, so the flow is installed by
    // the second.
    assert!(!offloaded.send(0, &established_frame) && !offloaded.send(0, &established_frame));
    for port in (2..40_000).flat_map(|port| [port; 2]) {
        assert_eq!(offloaded.bench.send(0, &direct_segment(0, port, ACK)).ports(), [1]);
    }
    assert!((SLOTS / 4..=SLOTS / 3 + 1).contains(&offloaded.flows()), "{}", offloaded.flows());
    assert!(offloaded.send(0, &established_frame));
    let is_offloaded =
        |port: &u16| [(); 2].map(|()| offloaded.send(1, &direct_segment(1, *port, ACK)))[1];
    assert!((1..=100).filter(is_offloaded).count() >= 95);
}

#[test]
fn offload_stops_during_a_trace_and_when_its_lease_is_withdrawn() {
    netdev::require_root!();
    let (mut offloaded, frame) = (Offloaded::new(Bench::new()), direct_segment(0, 40_000, ACK));
    assert!(!offloaded.send(0, &frame) && offloaded.send(0, &frame));
    offloaded.programs.table().lease(Nanos(0));
    assert_eq!(offloaded.run_tc(0, &frame), None);
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert!(offloaded.send(0, &frame));
    offloaded.bench.trace(0, &frame);
    assert_eq!((offloaded.flows(), offloaded.run_tc(0, &frame)), (0, None));
}

#[test]
fn flows_that_do_not_match_a_trace_filter_stay_offloaded() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    let port_filter = |port| Filter { l4_port: Some(port), ..Filter::ANY };
    offloaded.bench.trace_filtered(port_filter(53), 0, &request(ACK));
    assert!(offloaded.send(0, &request(ACK)) && offloaded.send(1, &reply(ACK)));
    // A filter on the backend's port matches the flow only after DNAT, and must revoke it too.
    offloaded.bench.trace_filtered(port_filter(8080), 2, &[0; 60]);
    assert_eq!(offloaded.flows(), 0);
}

#[test]
fn reply_with_a_changed_dscp_is_still_un_natted() {
    netdev::require_root!();
    let mut offloaded = with_connection();
    let marked_reply = with_tos(reply(ACK), 0x10);
    assert_eq!(offloaded.run_tc(1, &marked_reply), None);
    let translated = offloaded.bench.send(1, &marked_reply).only(0);
    assert_eq!(translated[26..30], VIPS[0].parse::<Ipv4Addr>().unwrap().octets());
}

#[test]
fn a_new_acl_blocks_existing_offloaded_flows_to_a_udp_server() {
    netdev::require_root!();
    let mut offloaded = Offloaded::new(Bench::with(|tables| set_acl(tables, 0, &[ANY])));
    let tuple = [v4_sock(0, 40_000), v4_sock(1, 53)];
    let query = segment([mac(0), mac(1)], tuple, None, 7);
    let response = segment([mac(1), mac(0)], [tuple[1], tuple[0]], None, 7);
    for _ in 0..3 {
        offloaded.send(0, &query);
        offloaded.send(1, &response);
    }
    assert_eq!(offloaded.flows(), 2);
    offloaded.change(|tables| set_acl(tables, 1, &[OUTBOUND_ONLY]));
    assert_eq!(offloaded.run_tc(0, &query), None);
    assert_eq!(offloaded.bench.send(0, &query).dropped, ["denied"]);
}

#[test]
fn offload_does_not_dnat_a_packet_with_a_bad_ipv4_checksum() {
    netdev::require_root!();
    let (mut offloaded, mut frame) = (with_connection(), request(ACK));
    frame[24] ^= 1;
    assert_eq!(offloaded.run_tc(0, &frame), None);
    let outcome = offloaded.bench.send(0, &frame);
    assert_eq!((outcome.ports().len(), outcome.dropped.len()), (0, 1));
}

/// Creates a switch with flow offload and one established TCP connection to a service.
fn with_connection() -> Offloaded {
    let mut offloaded = Offloaded::new(with_backends(&[(1, 1)]));
    assert!(!offloaded.send(0, &request(SYN)) && offloaded.send(1, &reply(SYN | ACK)));
    assert!(offloaded.send(0, &request(ACK)));
    offloaded
}

fn request(flags: u8) -> Vec<u8> {
    segment([mac(0), GATEWAY], [v4_sock(0, 40_000), VIP], Some(flags), 0)
}

fn reply(flags: u8) -> Vec<u8> {
    segment([mac(1), mac(0)], [v4_sock(1, 8080), v4_sock(0, 40_000)], Some(flags), 0)
}

/// A segment between ports 0 and 1.
fn direct_segment(from: u8, port: u16, flags: u8) -> Vec<u8> {
    let tuple = [v4_sock(from, port), v4_sock(1 - from, 443)];
    segment([mac(from), mac(1 - from)], tuple, Some(flags), 0)
}
