//! TCP between containers, with every byte verified. Faults with partial checksums and GSO packets
//! break TCP but not ping.

use tests::prelude::*;

test_cases! {
    tcp_is_intact_with_offloads_at_mtu_1500: check_transfers(1500, [true, true]),
    tcp_is_intact_with_offloads_at_mtu_9000: check_transfers(9000, [true, true]),
    tcp_is_intact_without_offloads_at_mtu_1500: check_transfers(1500, [false, false]),
    tcp_is_intact_without_offloads_at_mtu_9000: check_transfers(9000, [false, false]),
    /// One container sends GSO packets and partial checksums, which the switch must complete for
    /// the other.
    tcp_is_intact_with_offloads_on_one_side_only: check_transfers(1500, [true, false]),
}

fn check_transfers(mtu: u32, offloads: [bool; 2]) {
    // Uses TAPs, because veths reorder a sender's packets between CPUs, which causes
    // retransmissions. The module `kinds` tests veths.
    let testbed = Testbed::start(Plan::pair(&format!("mtu = {mtu}")).with_all_ports_as(Kind::Tap));
    // During the start, frames can be flooded to a port that is not up yet.
    let failed_at_start = testbed.drops("port_failed");
    for (port, is_on) in ["a", "b"].into_iter().zip(offloads) {
        testbed.set_offloads(port, is_on);
        assert_eq!(testbed.link(port).unwrap().mtu, mtu);
    }
    tune_for_delays(&testbed, "a", "b");
    tune_for_delays(&testbed, "b", "a");
    // After the first reply the devices are up, so no further packet may be lost.
    assert_eq!(testbed.ping("a", "b", V6).lost(), 0);
    let old_counts = ["a", "b"].map(|port| testbed.device_counters(port));
    transfer_matrix(&testbed, ["a", "b"], 16 << 20, |case, streams, count| {
        assert!(count <= streams, "{case}: {count} retransmissions")
    });
    assert_eq!(testbed.drops("port_failed"), failed_at_start);
    testbed.assert_no_drops(&["no_memory", "port_full", "bad_offload", "too_big"]);
    for ((port, is_on), before) in ["a", "b"].into_iter().zip(offloads).zip(old_counts) {
        let counters = testbed.device_counters(port) - before;
        assert_eq!((counters.rx_lost, counters.tx_lost), (0, 0), "lost at {port}'s device");
        // Only GSO packets can raise the average packet size above the MTU.
        let has_gso = counters.tx_bytes / counters.tx_packets > u64::from(mtu);
        assert_eq!(has_gso, is_on, "GSO packets sent by {port}: {counters:?}");
    }
}

/// Sends about `bytes` between two ports over IPv4 and IPv6, with one and with eight streams, in
/// both directions. `check` gets each transfer's description, streams and retransmissions.
pub(super) fn transfer_matrix(
    testbed: &Testbed,
    [a, b]: [&str; 2],
    bytes: u64,
    check: impl Fn(&str, u64, u64),
) {
    for pair in Family::BOTH.map(|family| testbed.pair(a, b, family)) {
        for streams in [1, 8] {
            for direction in [Direction::ClientSends, Direction::ServerSends] {
                // Each stream sends 67 extra bytes, so that its length is not a multiple of the
                // segment size.
                let result = transfer(&pair, streams, bytes / streams + 67, direction);
                let case = format!("{}, {streams} streams, {direction:?}", pair.address);
                check(&case, streams, result.retransmissions());
            }
        }
    }
}

/// Keeps a sender from retransmitting or overflowing a queue while a worker or its peer waits for a
/// CPU.
fn tune_for_delays(testbed: &Testbed, port: &str, peer: &str) {
    let netns = testbed.netns(port);
    // Tail loss probes count as retransmissions.
    netns.set_sysctl("ipv4/tcp_early_retrans", "0");
    // The send buffer is small enough that the data of eight streams fits into a TAP's queue.
    netns.set_sysctl("ipv4/tcp_wmem", "4096 16384 524288");
    for peer in Family::BOTH.map(|family| testbed.address(peer, family)) {
        netns.exec(&format!("ip route add {peer} dev {DEVICE} rto_min 2s"));
    }
}
