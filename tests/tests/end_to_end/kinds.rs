//! Every kind of port with every other: TCP with checked contents, both families, one stream and
//! eight, both directions, container offloads on and off.

use tests::prelude::*;

use super::tcp::transfer_matrix;

test_cases! {
    all_port_kinds_carry_tcp_with_offloads_at_mtu_1500: check_all_pairs(1500, true),
    all_port_kinds_carry_tcp_with_offloads_at_mtu_9000: check_all_pairs(9000, true),
    all_port_kinds_carry_tcp_without_offloads_at_mtu_1500: check_all_pairs(1500, false),
    all_port_kinds_carry_tcp_without_offloads_at_mtu_9000: check_all_pairs(9000, false),
}

fn check_all_pairs(mtu: u32, offloads: bool) {
    let ports =
        ["a", "b"].map(|side| Kind::ALL.map(|kind| (format!("{side}-{}", kind as u8), kind)));
    let plan = Plan::new().network("web", &format!("mtu = {mtu}"));
    let add_port = |plan: Plan, (port, kind): &(String, Kind)| plan.port(port, "").of(*kind);
    let testbed = Testbed::start(ports.as_flattened().iter().fold(plan, add_port));
    for (port, kind) in ports.as_flattened() {
        if kind.is_precreated() {
            testbed.set_mtu(port, mtu);
        }
        assert_eq!(testbed.link(port).unwrap().mtu, mtu);
        if !(offloads && kind.is_xdp()) {
            testbed.set_offloads(port, offloads);
        }
    }
    // Frames can be flooded to a port that is not up yet, and a kernel may drop packets while a
    // device changes.
    ports[0].iter().zip(&ports[1]).for_each(|((a, _), (b, _))| testbed.wait_for_pings(b, a));
    let failed_at_start = testbed.drops("port_failed");
    let pairs = (0..Kind::ALL.len()).flat_map(|b| (0..=b).map(move |a| (a, b)));
    let mut pairs = Vec::from_iter(pairs.map(|(a, b)| (&ports[0][a], &ports[1][b])));
    // Pairs without AF_XDP run first, because they must have no queue drops. With AF_XDP, drops are
    // TCP's normal congestion signal.
    pairs.sort_by_key(|((_, a), (_, b))| a.is_xdp() || b.is_xdp());
    for ((a, kind_a), (b, kind_b)) in pairs {
        let case = format!("{kind_a:?} and {kind_b:?}");
        println!("{case}");
        assert_eq!(testbed.ping(a, b, V6).lost(), 0, "{case}");
        let old_stats = testbed.port(a);
        transfer_matrix(&testbed, [a, b], short_or_full(1 << 20, 4 << 20), |_, _, _| ());
        if *kind_a == Kind::DevicePacket && *kind_b == Kind::DevicePacket {
            let after = testbed.port(a);
            let mean_size =
                (after.rx_bytes - old_stats.rx_bytes) / (after.rx_packets - old_stats.rx_packets);
            assert_eq!(
                mean_size > u64::from(mtu),
                offloads,
                "GSO packets of {mean_size} bytes on average"
            );
        }
        assert_eq!(testbed.drops("port_failed"), failed_at_start, "{case}");
        testbed.assert_no_drops(&["no_memory", "bad_offload", "too_big"]);
        assert!(kind_a.is_xdp() || kind_b.is_xdp() || testbed.drops("queue_full") == 0, "{case}");
    }
}
