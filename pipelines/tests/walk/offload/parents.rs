//! Offloaded flows to and from a host whose MAC address was learned on a parent (uplink) device.

use pipelines::tables::trunk::Tagging;

use super::SWEEP_INTERVAL;
use super::harness::Offloaded;
use crate::prelude::*;
use crate::vlan::{add_trunk_port, trunk};

const LEARNED_HOST: u8 = 67;

/// Creates a switch with trunks on ports 1 and 4, and offloaded flows to and from a host learned on
/// port 1. Returns a frame of each flow.
fn with_parent_flow() -> (Offloaded, Vec<u8>, Vec<u8>) {
    with_trunks(&[1, 4])
}

fn with_trunks(ports: &[u16]) -> (Offloaded, Vec<u8>, Vec<u8>) {
    let role = trunk([(SECURED, Tagging::Native(None))]);
    let mut offloaded = Offloaded::new(Bench::with(|tables| {
        ports.iter().for_each(|port| add_trunk_port(tables, *port, role.clone()));
    }));
    let [inbound, outbound] = [[LEARNED_HOST, 0], [0, LEARNED_HOST]]
        .map(|ends| segment(ends.map(mac), ends.map(|end| v4_sock(end, 443)), Some(ACK), 0));
    for (port, frame) in [(1, &inbound), (0, &outbound)] {
        assert!(!offloaded.send(port, frame));
        assert_eq!(offloaded.run_tc(port, frame).as_ref(), Some(frame));
    }
    (offloaded, inbound, outbound)
}

#[test]
fn offloaded_packets_refresh_the_fdb_and_flows_end_when_the_mac_ages_out() {
    netdev::require_root!();
    let (mut offloaded, inbound, outbound) = with_parent_flow();
    for _ in 0..2 * AGEING_SECONDS {
        assert!(offloaded.send(1, &inbound));
        offloaded.sweep_after(Duration::from_secs(1));
    }
    assert_eq!(offloaded.bench.send(0, &outbound).ports(), [1]);
    offloaded.sweep_after(Duration::from_secs(AGEING_SECONDS + 2));
    assert_eq!(offloaded.flows(), 0);
}

#[test]
fn an_idle_connection_does_not_refresh_the_fdb() {
    netdev::require_root!();
    let (mut offloaded, inbound, outbound) = with_parent_flow();
    offloaded.change(|tables| set_acl(tables, 0, &[ANY]));
    for (port, frame) in [(0, &outbound), (1, &inbound)].repeat(3) {
        offloaded.send(port, frame);
    }
    (0..AGEING_SECONDS - 2).for_each(|_| offloaded.sweep_after(Duration::from_secs(1)));
    assert_eq!(offloaded.flows(), 1, "the flow from the learned host");
    (0..4).for_each(|_| offloaded.sweep_after(Duration::from_secs(1)));
    assert_eq!(offloaded.flows(), 0);
    assert!(offloaded.bench.send(0, &outbound).ports().len() > 1, "the frame is flooded");
}

#[test]
fn mac_move_revokes_offloaded_flows_and_is_not_undone_by_a_sweep() {
    netdev::require_root!();
    let (mut offloaded, inbound, outbound) = with_parent_flow();
    offloaded.bench.send(4, &inbound);
    offloaded.sweep_after(SWEEP_INTERVAL);
    assert_eq!(offloaded.flows(), 0);
    assert_eq!(offloaded.bench.send(0, &outbound).ports(), [4]);
}

#[test]
fn idle_flows_need_frequent_sweeps_only_if_their_mac_can_move_or_is_about_to_age_out() {
    netdev::require_root!();
    for (trunks, can_move) in [(&[1][..], false), (&[1, 4], true)] {
        let (mut offloaded, ..) = with_trunks(trunks);
        offloaded.change(|tables| {
            for port in [0, 2, 3, 4].into_iter().filter(|port| !trunks.contains(port)) {
                tables.ports.row_mut(port.into()).learns = false;
            }
        });
        (0..3).for_each(|_| offloaded.sweep_after(Duration::from_secs(1)));
        assert_eq!((offloaded.flows(), offloaded.sweeper.has_active_flows()), (2, can_move));
        while offloaded.flows() == 2 {
            let was_active = offloaded.sweeper.has_active_flows();
            offloaded.sweep_after(Duration::from_secs(1));
            assert!(offloaded.flows() == 2 || was_active, "the end was not foreseen");
        }
    }
}
