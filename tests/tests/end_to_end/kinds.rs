//! Every kind of port with every other: TCP with checked contents, both families, one stream and
//! eight, both directions, container offloads on and off.

use perf::lab::traffic::tcp::Direction;
use tests::{Family, Kind, Plan, Testbed, transfer, wait_until};

/// The bytes of each transfer across all streams. Each stream adds an odd remainder.
const BYTES: u64 = 4 << 20;
const ODD_BYTES: u64 = 67;

#[test]
fn all_port_kinds_carry_tcp_with_offloads_at_mtu_1500() {
    check_all_pairs(1500, true);
}

#[test]
fn all_port_kinds_carry_tcp_with_offloads_at_mtu_9000() {
    check_all_pairs(9000, true);
}

#[test]
fn all_port_kinds_carry_tcp_without_offloads_at_mtu_1500() {
    check_all_pairs(1500, false);
}

#[test]
fn all_port_kinds_carry_tcp_without_offloads_at_mtu_9000() {
    check_all_pairs(9000, false);
}

fn check_all_pairs(mtu: u32, offloads: bool) {
    for (index, kind_a) in Kind::ALL.into_iter().enumerate() {
        for kind_b in Kind::ALL.into_iter().skip(index) {
            check_pair(kind_a, kind_b, mtu, offloads);
        }
    }
}

fn check_pair(kind_a: Kind, kind_b: Kind, mtu: u32, offloads: bool) {
    let plan = Plan::new().network("web", &format!("mtu = {mtu}"));
    let bed = Testbed::start(plan.port("a", "").of(kind_a).port("b", "").of(kind_b));
    let case = format!("{kind_a:?} and {kind_b:?}");
    // During the start, frames can be flooded to a port that is not up yet.
    let failed_at_start = bed.drops("port_failed");
    for (port, kind) in [("a", kind_a), ("b", kind_b)] {
        if kind.is_existing() {
            bed.set_mtu(port, mtu);
        }
        assert_eq!(bed.link(port).unwrap().mtu, mtu);
        if !(offloads && kind.is_xdp()) {
            bed.set_offloads(port, offloads);
        }
    }
    // A kernel may drop packets while a device's offloads change, but not afterwards.
    wait_until("the offloads are changed", || bed.can_ping("b", "a", Family::V6));
    assert_eq!(bed.ping("a", "b", Family::V6).lost(), 0, "{case}");
    for family in Family::BOTH {
        for streams in [1, 8] {
            for direction in [Direction::ClientSends, Direction::ServerSends] {
                let case = format!("{case}, {family:?}, {streams} streams, {direction:?}");
                let pair = bed.pair("a", "b", family);
                let result = transfer(&pair, streams, BYTES / streams + ODD_BYTES, direction);
                println!("figure: {case}: {} retransmissions", result.retransmissions());
            }
        }
    }
    assert_eq!(bed.drops("port_failed"), failed_at_start, "{case}");
    for reason in ["no_memory", "bad_offload", "too_big"] {
        assert_eq!(bed.drops(reason), 0, "{case}: {reason}");
    }
    // With AF_XDP, TCP finds the available rate through queue drops. Other kinds must not drop.
    let has_xdp = kind_a.is_xdp() || kind_b.is_xdp();
    assert!(has_xdp || bed.drops("queue_full") == 0, "{case}: queue_full");
}
