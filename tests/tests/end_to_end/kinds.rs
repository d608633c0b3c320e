//! Every kind of port with every other: TCP with checked contents, both families, one stream and
//! eight, both directions, container offloads on and off.

use tests::prelude::*;

use super::tcp::transfer_in_every_way;

test_cases! {
    all_port_kinds_carry_tcp_with_offloads_at_mtu_1500: check_all_pairs(1500, true),
    all_port_kinds_carry_tcp_with_offloads_at_mtu_9000: check_all_pairs(9000, true),
    all_port_kinds_carry_tcp_without_offloads_at_mtu_1500: check_all_pairs(1500, false),
    all_port_kinds_carry_tcp_without_offloads_at_mtu_9000: check_all_pairs(9000, false),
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
    transfer_in_every_way(&bed, 4 << 20, |transfer, _, count| {
        println!("figure: {case}, {transfer}: {count} retransmissions")
    });
    assert_eq!(bed.drops("port_failed"), failed_at_start, "{case}");
    bed.assert_no_drops(&["no_memory", "bad_offload", "too_big"]);
    // With AF_XDP, TCP finds the available rate through queue drops. Other kinds must not drop.
    let has_xdp = kind_a.is_xdp() || kind_b.is_xdp();
    assert!(has_xdp || bed.drops("queue_full") == 0, "{case}: queue_full");
}
