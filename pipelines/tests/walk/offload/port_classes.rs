//! The packets that a flow for any ports leaves to the workers, because a stage reads their ports.

use pipelines::tables::{Features, SegmentFlags};

use super::harness::Offloaded;
use crate::prelude::*;

const PORTS: [u16; 13] = [52, 53, 54, 66, 67, 68, 69, 546, 547, 32_767, 32_768, 61_439, 61_440];
const KERNEL: u16 = 1;

/// The `PORTS` for which the flow of `frame(40_000)` does not match `frame(port)`.
fn left_out(offloaded: &mut Offloaded, from: u16, frame: impl Fn(u16) -> Vec<u8>) -> Vec<u16> {
    assert!(offloaded.send(from, &frame(40_000)) || offloaded.send(from, &frame(40_000)));
    PORTS.into_iter().filter(|port| offloaded.run_tc(from, &frame(*port)).is_none()).collect()
}

fn with_host_port(change: impl FnOnce(&mut Tables)) -> Offloaded {
    let bench = Bench::with(|tables| {
        crate::egress_nat::add_egress_nat(tables);
        let subnet = Subnet::new((ip("10.0.9.0"), 24), Some(V4_GATEWAY.into())).on_link();
        Arc::make_mut(&mut tables.host).routes = Arc::new(vec![(subnet, SECURED)]);
        let row = tables.port_mut(KERNEL);
        (row.identity, row.isolation) = (None, Isolation::HOST_PORT);
        tables.add_mac(SECURED, GATEWAY, PortId(KERNEL));
    });
    Offloaded::new(bench.and(change))
}

fn from_gateway(port: u16, flags: Option<u8>) -> Vec<u8> {
    segment([GATEWAY, mac(0)], [(V4_GATEWAY.into(), port), v4_sock(0, 40_001)], flags, 0)
}

#[test]
fn a_guests_udp_has_one_flow_which_leaves_out_dhcp() {
    netdev::require_root!();
    let bench = Bench::with(|tables| tables.port_mut(0).features = Features::GUEST);
    let mut offloaded = Offloaded::new(bench);
    let frame =
        |port, flags| segment([mac(0), mac(2)], [v4_sock(0, 67), v4_sock(2, port)], flags, 0);
    assert_eq!(left_out(&mut offloaded, 0, |port| frame(port, None)), [67, 68, 546, 547]);
    assert_eq!(left_out(&mut offloaded, 0, |port| frame(port, Some(ACK))), []);
    assert_eq!(offloaded.flows(), 2);
    offloaded.bench.send(0, &frame(68, None)).assert_dropped("rogue_dhcp");
}

#[test]
fn flows_with_the_gateway_leave_out_the_ports_that_heddle_may_use_there() {
    netdev::require_root!();
    let mut offloaded = with_host_port(|_| ());
    let to_gateway = |port| {
        segment([mac(0), GATEWAY], [v4_sock(0, 40_001), (V4_GATEWAY.into(), port)], Some(SYN), 0)
    };
    assert_eq!(left_out(&mut offloaded, 0, to_gateway), [53, 61_440]);
    let mut left_out_with =
        |flags| left_out(&mut offloaded, KERNEL, |port| from_gateway(port, flags));
    assert_eq!(left_out_with(Some(SYN | ACK)), [61_440]);
    assert_eq!(left_out_with(None), [61_440]);
    assert_eq!(left_out_with(Some(SYN)), [&PORTS[..10], &[61_440]].concat());
    // Its entry makes the gateway's address tracked.
    offloaded.bench.send(KERNEL, &from_gateway(32_767, Some(SYN)));
    assert!(offloaded.live_flows().iter().all(|flow| flow.matched.has_ports()));
}

#[test]
fn the_hosts_datagrams_are_tracked_once_peers_can_use_the_gateways_address() {
    netdev::require_root!();
    let mut offloaded = with_host_port(|_| ());
    let reply = from_gateway(5353, None);
    assert!(!offloaded.send(KERNEL, &reply) && offloaded.send(KERNEL, &reply));
    assert_eq!(offloaded.bench.phases(), []);
    offloaded.change(|tables| tables.segment_mut(SECURED).flags = SegmentFlags::OVERLAY);
    assert!(!offloaded.send(KERNEL, &reply));
    assert_eq!(offloaded.bench.phases(), [Phase::Opening]);
}
